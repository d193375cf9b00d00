"""Serve a request for a statistic: integer arrays, such as histograms, that the server sums.

Statistics usually open a run, where their sum is used to fit the generator of a synthetic transfer
set. The final student's evaluation is one too. Here, a *query* is a statistic's public inputs and
the parameters that the server chooses. This module checks the query and computes the values, and
:mod:`clients.sums` adds any DP noise and masks.

The server chooses once per run whether a generator's statistics get the whole DP budget, or leave a
share for later rounds (:mod:`fedkd.federation.privacy.budget_split`). If they get all of it, the
client refuses those rounds, so that the shares sum to at most 1.
"""

from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.files import read_json, read_json_or_none, write_json
from fedkd.data.samples import Samples
from fedkd.errors import DataError, PolicyError, ReleaseError
from fedkd.federation.privacy.config import get_mechanism
from fedkd.federation.privacy.people import sum_over_people
from fedkd.federation.privacy.secure_aggregation.shared_noise import SHARED_PROCESSING
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.release import Release, check_field
from fedkd.federation.releases import ENCODER_STATISTICS, EVALUATION
from fedkd.federation.releases.generators import GeneratorStatistic, Words
from fedkd.federation.releases.statistic import (
    STATISTIC_ROWS,
    PrivateData,
    Query,
    Statistic,
)
from fedkd.federation.step import Step
from fedkd.generators.perturbation import SiteShare

from .client import Client
from .declarations import check_layout
from .gate import get_gate
from .public_sets import read_template
from .secure_aggregation import SecureAggregationClient
from .student_evaluation import bind_test_set, check_evaluation, load_test_data
from .sums import Draw, Drawn, Term

QUERIES_DIR = "queries"
_SHARE_FILE = "statistics_share.json"


@dataclass(frozen=True)
class StatisticRequest:
    """A request for one of the statistics in a client's policy."""

    client: Client
    statistic: Statistic
    query: Query
    public_id: str
    budget_share: float = 1.0

    @classmethod
    def parse(cls, client: Client, statistic: Statistic, fields: Fields) -> StatisticRequest:
        """Read an authorized request, raising a ``FedkdError`` if it does not fit the job."""
        name = statistic.name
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
        return cls(client, statistic, query, public_id, share)

    def release(self, session: SecureAggregationClient | None) -> Release:
        """Release the statistic, with masks if there is a ``session``.

        Raises:
            ReleaseError: If the query differs from the one that the peers agreed on.
        """
        client = self.client
        statistic = self.statistic
        mechanism = get_mechanism(client.policy)
        reveals = statistic.describe_content(
            uses_dp=mechanism.unit is not None, min_document_frequency=client.min_document_frequency
        )
        header = Release(
            statistic.name,
            {},
            self.public_id,
            client.label_id,
            STATISTIC_ROWS,
            applied_mechanism=mechanism.name,
            reveals=reveals,
        )
        term = Term(client, header, statistic, self.query, self.budget_share, self.compute)
        if session is None:
            self._admit()
            return term.plain(self._draw_once)
        share = term.agreed_noise(session)
        for name, digest in statistic.parameter_digests(self.query).items():
            if digest != session.terms.settings.get(name):
                raise ReleaseError("$key differs from the one that the peers agreed on.", key=name)
        self._admit()
        kind = statistic.generator
        site_share = session.site_share() if kind and kind.shares_noise else None
        if site_share is None:
            return term.masked(session, share, statistic.name)
        term = replace(term, compute=partial(self.compute, site_share))
        subject = f"{statistic.name} {session.terms.digest}"  # Replay it in no other sum.
        return term.masked(session, share, subject, processing=SHARED_PROCESSING)

    def _draw_once(self, header: Release, draw: Draw) -> Drawn:
        """Compute the release or replay it: across jobs under DP, and otherwise within the run."""
        client = self.client
        key = self.statistic.replay_key(self.query)
        job = None if client.policy.protected_unit else client.run_name
        subject: tuple[object, ...] = (self.statistic.model_dump(), key, job)
        if self.budget_share < 1:
            subject += (self.budget_share,)
        return get_gate(client).draw_once(header, subject, draw, step=header.kind)

    def _admit(self) -> None:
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

    def compute(self, site_share: SiteShare | None = None) -> Int64Array:
        """Return the values of an admitted query before DP noise, shape (num_values,).

        Masked values get the same protection as plain ones, because a server that knows the peers'
        values can subtract them from the sum. The exception is a ``site_share``, with which the
        peers' noise completes this client's. Call this only for a new release. If replays called
        it, the server could time the computation repeatedly without spending any budget.
        """
        client = self.client
        unit = client.policy.protected_unit
        data = self._read_data()
        if site_share is not None:
            assert data.perturbation is not None, "a client with DP refuses to share this noise"
            data = replace(data, perturbation=replace(data.perturbation, share=site_share))

        def encode(samples: Samples) -> Int64Array:
            return self._encode(replace(data, samples=samples), client_level=unit == "client")

        if unit == "person":
            sensitivity = self.statistic.sent_sensitivity(self.query)
            return sum_over_people(encode, data.samples, sensitivity)
        return encode(data.samples)

    def _encode(self, data: PrivateData, *, client_level: bool) -> Int64Array:
        declared = self.statistic.declare(self.query)
        arrays = {
            name: array.astype(np.int64) if array.dtype.kind in "biu" else array
            for name, array in self.statistic.compute(data, self.query).items()
        }
        try:
            check_layout(declared, Release(declared.kind, arrays, "", "", STATISTIC_ROWS))
        except ReleaseError as error:
            # A plugin's shapes may depend on the data, so raise a `DataError`, which a deployed
            # client redacts and counts toward its limit of failures.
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
        # The first student learns from the generator and is validated on the held-out samples, so
        # the generator must not see them. Any other statistic covers all samples.
        is_for_generator = isinstance(self.statistic, GeneratorStatistic | Words)
        samples = client.load_private_data("private", with_held_out=not is_for_generator)
        model = client.feature_model
        if self.statistic.name == ENCODER_STATISTICS:
            assert client.config.algorithm is not None, "every job with a student has one"
            model = client.config.algorithm.student
        return PrivateData(
            samples,
            teacher=model,
            cache_dir=client.cache_dir,
            public_cache_dir=client.public_cache_dir,
            perturbation=client.perturbation,
        )

    def _pin_query(self, folder: Path) -> None:
        """Pin the query in a run's or a job's ``folder``, and refuse any other.

        Each further choice of parameters would be a new question about the same records.
        """
        name = self.statistic.name
        key = self.statistic.replay_key(self.query)
        file = folder / QUERIES_DIR / f"{name}.json"
        if not file.is_file():
            write_json(file, key)
        if read_json(file) != key:
            message = "This job already requested the statistic $value with other parameters."
            raise PolicyError(message, value=name, code="second_query", hint="Submit a new job.")


def claim_share(client: Client, statistic: str, requested: float) -> float:
    """Return the share of a release's budget that a statistic gets.

    Raises:
        PolicyError: If the request names another share than the job and the run's choice allow.
    """
    kind = client.policy.generator
    is_for_generator = kind is not None and statistic == kind.statistic
    allowed = {1.0, client.schedule.statistics_share} if is_for_generator else {1.0}
    if requested not in allowed:
        message = f"This client gives {statistic!r} a $key of {sorted(allowed)}, not $value."
        raise PolicyError(message, key="budget_share", value=requested)
    # Pin the share even if no step needs the rest now, because a later approval could add one.
    if is_for_generator:
        if not (client.folder / _SHARE_FILE).is_file():
            write_json(client.folder / _SHARE_FILE, requested)
        _check_share(client, requested)
    return requested


def check_share_is_left(client: Client, step: Step) -> None:
    """Raise ``PolicyError`` if a step needs a share that the statistics have not left it."""
    if step.statistics_share < 1:
        _check_share(client, step.statistics_share)


def _check_share(client: Client, share: float) -> None:
    if read_json_or_none(client.folder / _SHARE_FILE) != share:
        message = "This run's statistics have not left that $key of the privacy budget."
        raise PolicyError(message, key="budget_share", code="second_split")
