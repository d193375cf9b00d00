"""Add differential privacy (DP) noise and masks to a client's contribution to a sum.

Statistics and the noisy or masked sums of steps pass through :class:`Term` on their way to the
gate, which charges their cost. ``Term._draw`` adds the discrete Gaussian noise, in one of two
amounts:

- :meth:`Term.plain` adds all the noise that the policy requires, because the server sees this
  client's values.
- :meth:`Term.masked` adds only a share. Under secure aggregation, the server sees only the total,
  in which the honest clients' shares add up to the required noise (distributed DP).
"""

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
    """One client's contribution to a sum, which is computed only when it is released.

    Attributes:
        client: The client.
        header: The release, without arrays.
        declared: The shapes and the sensitivity.
        query: The public inputs that determine those shapes and the sensitivity.
        budget_share: The fraction of a release's privacy budget that this term spends.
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

    @property
    def step(self) -> str:
        """The name of the statistic, or of the step and its round."""
        return f"{self.header.kind}: {self.header.mechanism}"

    def plain(self, draw_once: Callable[[Release, Draw], Drawn]) -> Release:
        """Release the term without masks, and with all the noise that the policy requires.

        ``draw_once`` checks the budget before new noise is drawn, or replays earlier values.
        """
        noise = self.noise
        header = self.header
        if noise.noise_multiplier:
            event = PrivacyEvent("gaussian", noise.noise_multiplier)
            header = replace(header, privacy_cost=PrivacyCost(event=event.to_dict()))
        arrays, origin = draw_once(header, partial(self._draw, noise))
        return replace(header, arrays=arrays, origin=origin or header.origin)

    def masked(
        self,
        session: SecureAggregationClient,
        share: NoiseShare,
        subject: str,
        *,
        is_stored: bool = False,
        processing: str = "exact",
    ) -> Release:
        """Release the term with masks and a noise share, drawn once per ``subject`` and run.

        Args:
            session: The secure sum.
            share: This client's share of the noise, which may be none.
            subject: Public values that identify the term within the run.
            is_stored: Whether ``compute`` reads values that are already stored. Without noise,
                they need no second copy, which would outlast their round.
            processing: What the ledger says of the values, unless they have DP noise.
        """
        client = self.client.at_round(0)
        terms = session.terms
        purpose = repr((subject, client.run_name, terms.members, terms.tolerance, share))
        # Of exact values that are stored elsewhere, keep only the ID that is pinned below.
        is_repeatable = is_stored and not share.noise_multiplier
        draw: Draw = (lambda _: {}) if is_repeatable else partial(self._draw, share)
        arrays, origin = client.release_once(purpose, "noise share", draw, step=self.step)
        if is_repeatable:
            arrays = self.declared.unflatten(self.compute(), self.query)
        # If two uploads had the same masks but different noise, the server could subtract them to
        # cancel the masks, and learn the difference.
        session.pin("noise", origin)
        header = replace(self.header, mechanism=processing, origin=origin or self.header.origin)
        if share.noise_multiplier:
            trust = asdict(terms.tolerance) | {"num_honest": share.num_honest}
            cost = PrivacyCost(parameters=trust, event=share.event.to_dict())
            header = replace(header, mechanism="noise share", privacy_cost=cost)
        return session.mask(header, self.declared.flatten(arrays, self.query)[None])

    def _draw(self, share: NoiseShare, stream: NoiseStream) -> dict[str, GenericArray]:
        """Compute the exact integers, and add discrete Gaussian noise if ``share`` has any."""
        exact = self.compute()
        # This marker tells the approval of a later job to plan for a replay of these values.
        if self.client.policy.protected_unit:
            write_json(self.client.teacher_dir / "teacher.json", {})
        # One draw covers all arrays, because each call would restart the stream.
        values = share.add_to(exact, stream) if share.noise_multiplier else exact
        return self.declared.unflatten(values, self.query)

    def agreed_noise(self, session: SecureAggregationClient) -> NoiseShare:
        """Return this client's share of the noise that the session's terms state.

        The client adds it even if its own policy needs less, because its peers' guarantees rely on
        it. If its policy needs more, this raises ``PolicyError``.
        """
        terms = session.terms
        own = self.noise
        noise = float(terms.settings.get("noise_multiplier", 0))
        if not noise >= own.noise_multiplier:
            message = "The sum's $key is below the $value that this client's budget requires."
            raise PolicyError(message, key="noise_multiplier", value=own.noise_multiplier)
        share = NoiseShare(noise, own.sensitivity, terms.tolerance.num_honest)
        share.check_range(own.sensitivity, len(terms.members))
        return share
