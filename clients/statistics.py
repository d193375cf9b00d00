"""Release any additive statistic: plain or masked, and exact or with local or distributed noise."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import GenericArray, Int64Array
from fedkd._utils.files import read_json, write_json
from fedkd.errors import DataError, PolicyError, ReleaseError
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.budget_split import share_noise
from fedkd.federation.privacy.config import get_mechanism
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.privacy.keystream import NoiseStream
from fedkd.federation.privacy.people import sum_over_people
from fedkd.federation.privacy.policy import check_statistics
from fedkd.federation.protocol.client_config import TOPIC_CONFIG_FILE
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.release import PrivacyCost, Release, check_field
from fedkd.federation.releases import EVALUATION
from fedkd.federation.releases.generators import GeneratorStatistic, Words
from fedkd.federation.releases.statistic import (
    STATISTIC_ROWS,
    PrivateData,
    Query,
    Statistic,
    TopicTeacher,
)

from .budget_split import claim_share
from .client import Client
from .declarations import check_layout
from .evaluation import bind_test_set, check_evaluation, load_test_data
from .gate import get_gate
from .public_sets import read_template
from .secure_aggregation import SecureAggregationClient

QUERIES_DIR = "queries"


@dataclass(frozen=True)
class StatisticRequest:
    """A request for one of the statistics in a client's policy."""

    client: Client
    statistic: Statistic
    query: Query
    public_id: str
    budget_share: float = 1.0

    @classmethod
    def parse(cls, client: Client, fields: Fields) -> StatisticRequest:
        """Read a request, raising ``PolicyError`` unless the policy lists and covers it."""
        name = str(fields["statistic"])
        policy = client.policy
        statistic = policy.served_statistics.get(name)
        if statistic is None:
            message = "This client has not agreed to release the statistic $value."
            raise PolicyError(message, key="statistic", value=name[:100])
        check_statistics(policy, deployed=client.config.deployed)
        parameters = {key: fields[key] for key in statistic.parameter_names if key in fields}
        if name == EVALUATION:
            check_evaluation(client, parameters.get("sha256"))
        public_id = str(fields["transfer_id"])
        num_classes = len(client.config.class_names)
        sampling = client.config.sampling
        if sampling and sampling.statistic:  # Statistics come before the transfer set.
            template = read_template(client.folder, client.config)
            check_field("transfer_id", public_id, template.id)
            query = template.query(num_classes, parameters)
        else:
            query = Query(num_classes, client.check_public_set("transfer", public_id), parameters)
        share = claim_share(client, name, float(fields.get("budget_share", 1)))
        # No statistic depends on the round, so naming another must not draw new noise.
        return cls(client.at_round(0), statistic, query, public_id, share)

    @property
    def header(self) -> Release:
        """The release, still without arrays."""
        return Release(
            self.statistic.name, {}, self.public_id, self.client.label_id, STATISTIC_ROWS
        )

    @property
    def noise_multiplier(self) -> float:
        """The noise that the client's policy requires, or 0."""
        mechanism = get_mechanism(self.client.policy)
        return share_noise(mechanism.scale, self.budget_share) if mechanism.unit else 0.0

    def admit(self) -> None:
        """Raise a ``FedkdError`` for a query that the job does not allow, before computing it."""
        client = self.client
        mechanism = get_mechanism(client.policy)
        self.statistic.declare(self.query)
        if not mechanism.unit:
            self.statistic.check_exact(self.query)
        if client.config.deployed:
            if not (mechanism.unit or self.statistic.allows_query_per_seed):
                self._pin_query(client.folder.parent)
            self._pin_query(client.folder)
            if self.statistic.name == EVALUATION:
                bind_test_set(client)

    def compute(self) -> Int64Array:
        """Return the values of an admitted query before DP noise, shape (num_values,).

        They are the same with and without masks, since the server may know the peers' values.
        Call this only for a new release: each replay would let the server time it again for free.
        """
        client = self.client
        unit = client.policy.protected_unit
        data = self._read_data()
        encode = partial(self._encode, client_level=unit == "client")
        if unit == "person":
            values = sum_over_people(encode, data, self.statistic.sent_sensitivity(self.query))
        else:
            values = encode(data)
        if unit:  # There is no teacher. Later jobs see this file and plan for a replay.
            write_json(client.teacher_dir / "teacher.json", {})
        return values

    def _encode(self, data: PrivateData, *, client_level: bool) -> Int64Array:
        declared = self.statistic.declare(self.query)
        arrays = {
            name: array.astype(np.int64) if array.dtype.kind in "biu" else array
            for name, array in self.statistic.compute(data, self.query).items()
        }
        try:
            check_layout(declared, replace(self.header, arrays=arrays))
        except ReleaseError as error:
            # A plugin's shapes may depend on the data. Deployed clients redact and count this type.
            raise DataError(
                "The statistic $value computed other arrays than it declares ($key).",
                key=error.key,
                value=self.statistic.name,
                code=error.code,
                hint="Make `compute` return integer arrays of the declared `shapes` for any data.",
            ) from error
        return self.statistic.encode(arrays, self.query, client_level=client_level)

    def _read_data(self) -> PrivateData:
        client = self.client
        if self.statistic.name == EVALUATION:
            return load_test_data(client)
        sampling = client.config.sampling
        # Held-out samples must not shape student 0. A user's own statistic describes all of them.
        is_for_generator = isinstance(self.statistic, GeneratorStatistic | Words)
        columns = client.load_private_data("private", with_held_out=not is_for_generator)
        return PrivateData(
            inputs=columns["inputs"],
            labels=np.asarray(columns["label"], np.int64),
            teacher=(sampling and sampling.encoder) or client.config.teacher,
            cache_dir=client.cache_dir,
            public_cache_dir=client.public_cache_dir,
            groups=columns.get("group", ()),
            perturbation=client.perturbation,
            topic_teacher=_topic_teacher(client),
        )

    def _pin_query(self, folder: Path) -> None:
        """Refuse a second query for a run's or a job's directory, before reading any data."""
        name = self.statistic.name
        key = self.statistic.replay_key(self.query)
        file = folder / QUERIES_DIR / f"{name}.json"
        if not file.is_file():
            write_json(file, key)
        if read_json(file) != key:
            message = "This job already requested the statistic $value with other parameters."
            raise PolicyError(message, value=name, code="second_query", hint="Submit a new job.")


def _topic_teacher(client: Client) -> TopicTeacher | None:
    if not (client.folder / TOPIC_CONFIG_FILE).is_file():
        return None
    from .topics.client import load_topic_client  # noqa: PLC0415  # imports the text encoders

    topic_client = load_topic_client(client)
    return topic_client if topic_client.config.queries_words else None


def release_statistic(client: Client, fields: Fields) -> Release:
    """Release a statistic without masks, with all the noise that the client's policy requires."""
    request = StatisticRequest.parse(client, fields)
    client = request.client
    statistic = request.statistic
    query = request.query
    mechanism = get_mechanism(client.policy)
    request.admit()
    share = NoiseShare(request.noise_multiplier, statistic.sent_sensitivity(query))

    def draw(stream: NoiseStream) -> dict[str, GenericArray]:
        exact = request.compute()
        # One draw covers all arrays, because each call would restart the stream.
        values = share.add_to(exact, stream) if share.noise_multiplier else exact
        return statistic.unflatten(values, query)

    # Noisy values are replayed to later jobs. Exact ones only limit a job to one release per query.
    job = None if mechanism.unit else client.run_name
    subject: tuple[object, ...] = (statistic.model_dump(), statistic.replay_key(query), job)
    header = request.header
    if request.budget_share < 1:
        subject += (request.budget_share,)
        cost = PrivacyCost(event=PrivacyEvent("gaussian", share.noise_multiplier).to_dict())
        header = replace(header, privacy_cost=cost)
    arrays, origin = get_gate(client).draw_once(header, subject, draw)
    return replace(header, arrays=arrays, origin=origin, applied_mechanism=mechanism.name)


def contribute_statistic(
    session: SecureAggregationClient, fields: Fields
) -> tuple[Release, GenericArray]:
    """Return a statistic's header and the values to mask, shape (1, num_values).

    They include this client's share of the noise, which is new for every sum.

    Raises:
        ReleaseError: If the query differs from the one that the peers agreed on.
    """
    request = StatisticRequest.parse(session.client, fields)
    terms = session.terms
    sensitivity = request.statistic.sent_sensitivity(request.query)
    share = agreed_noise(session, NoiseShare(request.noise_multiplier, sensitivity))
    for name, digest in request.statistic.parameter_digests(request.query).items():
        if digest != terms.settings.get(name):
            raise ReleaseError("$key differs from the one that the peers agreed on.", key=name)
    request.admit()
    return add_noise_share(session, request.header, request.statistic.name, share, request.compute)


def add_noise_share(
    session: SecureAggregationClient,
    header: Release,
    subject: str,
    share: NoiseShare,
    compute: Callable[[], Int64Array],
) -> tuple[Release, GenericArray]:
    """Compute a client's term of a secure sum once, with its share of any noise.

    Args:
        session: The sum.
        header: The release, without arrays.
        subject: Tells the release from the others of the run.
        share: The result of :func:`agreed_noise`.
        compute: Returns the exact integers, shape (num_values,).

    Returns:
        The header with its privacy cost, and the values to mask, shape (1, num_values).
    """
    client = session.client.at_round(0)
    terms = session.terms

    def draw(stream: NoiseStream) -> dict[str, GenericArray]:
        exact = compute()
        return {"values": share.add_to(exact, stream) if share.noise_multiplier else exact}

    purpose = (subject, client.run_name, terms.members, terms.tolerance, share)
    arrays, origin = client.release_once(repr(purpose), "noise share", draw)
    session.pin("noise", origin)  # New noise under the same masks would reveal the difference.
    name = get_mechanism(client.policy).name
    header = replace(
        header, mechanism="exact", origin=origin or header.origin, applied_mechanism=name
    )
    if share.noise_multiplier:
        trust = asdict(terms.tolerance) | {"num_honest": share.num_honest}
        cost = PrivacyCost(parameters=trust, event=share.event.to_dict())
        header = replace(header, mechanism="noise share", privacy_cost=cost)
    return header, arrays["values"][None]


def agreed_noise(session: SecureAggregationClient, own: NoiseShare) -> NoiseShare:
    """Return the noise in the signed terms. Peers rely on it, even if this client needs less."""
    terms = session.terms
    required = own.noise_multiplier
    noise = float(terms.settings.get("noise_multiplier", 0))
    if not noise >= required:
        message = "The sum's $key is below the $value that this client's budget requires."
        raise PolicyError(message, key="noise_multiplier", value=required)
    share = NoiseShare(noise, own.sensitivity, terms.tolerance.num_honest)
    share.check_range(own.sensitivity, len(terms.members))
    return share
