"""Release a client's term of a sum: plain or masked, and exact or with local or shared noise."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from functools import partial

from fedkd._utils.arrays import GenericArray, Int64Array
from fedkd._utils.files import write_json
from fedkd.errors import PolicyError
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.budget_split import share_noise
from fedkd.federation.privacy.config import get_mechanism
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.privacy.keystream import NoiseStream
from fedkd.federation.protocol.release import PrivacyCost, Release
from fedkd.federation.releases.statistic import AdditiveRelease, Query

from .client import Client
from .secure_aggregation import SecureAggregationClient

Draw = Callable[[NoiseStream], dict[str, GenericArray]]
Drawn = tuple[dict[str, GenericArray], str]  # the arrays, and the ID of their noise


@dataclass(frozen=True)
class Term:
    """A client's integers in a statistic or in a step's sums, which are not computed yet.

    Attributes:
        client: The client.
        header: The release, without arrays.
        declared: The shapes and the sensitivity.
        query: Their public inputs.
        budget_share: The fraction of a release's privacy budget that it spends.
        compute: Returns the exact integers, shape (num_values,). A replay does not call it.
    """

    client: Client
    header: Release
    declared: AdditiveRelease
    query: Query
    budget_share: float
    compute: Callable[[], Int64Array]

    @property
    def noise(self) -> NoiseShare:
        """All the noise that the client's policy requires."""
        mechanism = get_mechanism(self.client.policy)
        multiplier = share_noise(mechanism.scale, self.budget_share) if mechanism.unit else 0.0
        return NoiseShare(multiplier, self.declared.sent_sensitivity(self.query))

    def plain(self, draw_once: Callable[[Release, Draw], Drawn]) -> Release:
        """Release it without masks. ``draw_once`` checks the budget, or replays earlier values."""
        noise = self.noise
        header = self.header
        if noise.noise_multiplier:
            event = PrivacyEvent("gaussian", noise.noise_multiplier)
            header = replace(header, privacy_cost=PrivacyCost(event=event.to_dict()))
        arrays, origin = draw_once(header, partial(self._draw, noise))
        return replace(header, arrays=arrays, origin=origin or header.origin)

    def masked(self, session: SecureAggregationClient, share: NoiseShare, subject: str) -> Release:
        """Release it with masks and the agreed noise, drawn once per ``subject`` and run."""
        client = self.client.at_round(0)
        terms = session.terms
        purpose = repr((subject, client.run_name, terms.members, terms.tolerance, share))
        arrays, origin = client.release_once(purpose, "noise share", partial(self._draw, share))
        session.pin("noise", origin)  # New noise under the same masks would reveal the difference.
        header = replace(self.header, mechanism="exact", origin=origin or self.header.origin)
        if share.noise_multiplier:
            trust = asdict(terms.tolerance) | {"num_honest": share.num_honest}
            cost = PrivacyCost(parameters=trust, event=share.event.to_dict())
            header = replace(header, mechanism="noise share", privacy_cost=cost)
        return session.mask(header, self.declared.flatten(arrays, self.query)[None])

    def _draw(self, share: NoiseShare, stream: NoiseStream) -> dict[str, GenericArray]:
        exact = self.compute()
        if self.client.policy.protected_unit:  # Later approvals see this file, and plan a replay.
            write_json(self.client.teacher_dir / "teacher.json", {})
        # One draw covers all arrays, because each call would restart the stream.
        values = share.add_to(exact, stream) if share.noise_multiplier else exact
        return self.declared.unflatten(values, self.query)

    def agreed_noise(self, session: SecureAggregationClient) -> NoiseShare:
        """Return the signed noise. Peers rely on it, even if this client needs less."""
        terms = session.terms
        own = self.noise
        noise = float(terms.settings.get("noise_multiplier", 0))
        if not noise >= own.noise_multiplier:
            message = "The sum's $key is below the $value that this client's budget requires."
            raise PolicyError(message, key="noise_multiplier", value=own.noise_multiplier)
        share = NoiseShare(noise, own.sensitivity, terms.tolerance.num_honest)
        share.check_range(own.sensitivity, len(terms.members))
        return share
