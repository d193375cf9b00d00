"""The server's side of anchored rounds: send students, and collect and store the replies.

Each step is stored when it ends, with the clients that completed it. A resumed run therefore asks
for nothing twice, and trains the same students.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, fields, replace

import numpy as np

from fedkd._utils.arrays import Float64Array, FloatArray
from fedkd._utils.files import read_arrays, read_json, write_arrays, write_json
from fedkd.calibration.validation import ValidationSums
from fedkd.callbacks import RoundMetrics
from fedkd.errors import Notice, PolicyError, QuorumError, ReleaseError
from fedkd.federation.privacy.secure_aggregation.fixed_point import SumWeighting, fixed_point_scale
from fedkd.federation.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.federation.privacy.secure_aggregation.sizes import size_settings
from fedkd.federation.privacy.secure_aggregation.terms import anchor_digest, validation_digest
from fedkd.federation.protocol.encoding import probability_dtype, round_trip
from fedkd.federation.protocol.fields import Fields, Scalar
from fedkd.federation.releases.statistic import Query
from fedkd.federation.releases.validation import StudentValidation
from fedkd.federation.run_directory import ROUNDS_DIR, RunDirectory
from fedkd.generators.perturbation import COUNT_NOISE
from fedkd.models.safe_load import weights_hash
from fedkd.pipeline.rounds import Reply, Roster, RoundStudent, Validation

from ..protocol import accept_metrics, collect_chunks, discover_clients
from ..requests import Request
from ..secure_aggregation import SecureAggregationServer
from ..statistics import collect
from ..store import PublicSet
from ..task import RunContext
from .client_evaluation import optional_statistic_context, send_student
from .protocol import ProtocolSettings
from .secure_aggregation import eligible_members, store_aggregate
from .store import PredictionStore

_ROSTER_FILE = "roster.json"


def read_roster(context: RunContext) -> Roster:
    """Ask the clients whether they accept validation and anchored rounds, or recall their answers.

    Raises:
        QuorumError: If too few clients describe themselves.
    """
    file = context.folder.root / ROUNDS_DIR / _ROSTER_FILE
    if not file.is_file():
        dispatcher = context.dispatcher
        sizes = discover_clients(dispatcher, context.clients, context.quorum, context.label_id)
        is_secure = context.plan.privacy.secure_aggregation
        if is_secure:
            sizes = eligible_members(context.folder, sizes)
        roles = {name: dispatcher.anchoring.get(name) for name in sizes}
        write_json(file, asdict(Roster.of(sizes, roles, secure=is_secure)))
    return Roster(**read_json(file))


@dataclass
class RoundsCollector:
    """Implements :class:`fedkd.pipeline.rounds.AnchoredCollector` with the run's clients.

    Round r has the directory ``rounds/r``, and starts by validating student r − 1. A client that
    fails is left out of that round, and can rejoin in the next if it has received student 0.

    Attributes:
        context: The run.
        settings: The public sets, and the generator that the clients need for the first student.
        roster: The clients that accept anchored rounds.
    """

    context: RunContext
    settings: ProtocolSettings
    roster: Roster

    def __post_init__(self) -> None:
        self._student_hash = ""
        self._first_hash = ""

    def validate(self, index: int, student: RoundStudent) -> Validation:
        """Send student ``index`` to the clients, and return the sums of those that reply."""
        folder = self.context.folder.at_round(index + 1)
        self._student_hash = weights_hash(student.folder)
        if not index:
            self._first_hash = self._student_hash
        if not folder.validation.is_file():
            sums: Validation = {}
            with self._requesting(folder, "validation", index):
                sums = self._collect_validation(student, is_first=not index)
            names = [field.name for field in fields(ValidationSums)]
            stacked = {name: np.array([getattr(s, name) for s in sums.values()]) for name in names}
            write_arrays(folder.validation, {"clients": np.array(list(sums), str), **stacked})
        arrays = dict(read_arrays(folder.validation))
        return {
            str(client): ValidationSums(**{name: array[row] for name, array in arrays.items()})
            for row, client in enumerate(arrays.pop("clients"))
        }

    def teach(self, index: int, sizes: Mapping[str, int], rows: range) -> Iterator[Reply]:
        """Have clients train on the student that they last received, and predict these queries."""
        context = self.context
        folder = context.folder.at_round(index)
        public = replace(self.settings.transfer, query_range=(rows.start, rows.stop))
        store = self._store(folder, public)
        if not folder.checkpoint.is_file():
            clients: list[str] = []
            with self._requesting(folder, "anchored teachers", index):
                clients = self._collect_predictions(store, sizes)
            write_json(folder.checkpoint, {"clients": clients})
        clients = read_json(folder.checkpoint)["clients"]
        groups = {AGGREGATE_NAME: clients} if self._is_secure else {c: [c] for c in clients}
        predictions = store.load_predictions(dict.fromkeys(groups if clients else (), 1))
        for position, name in enumerate(predictions.clients):
            if predictions.mask is None or predictions.mask[position].all():
                probs = predictions.read(position, slice(0, len(rows)))
                yield Reply(groups[name], probs, self._as_received)

    def report(self, metrics: RoundMetrics) -> None:
        """Record and show the outcome of a round."""
        self.context.progress.end_round(metrics)

    def warn(self, notice: Notice) -> None:
        """Record a warning in the run directory."""
        self.context.folder.warn(notice)

    def _store(self, folder: RunDirectory, public: PublicSet) -> PredictionStore:
        store, _ = replace(self.settings, transfer=public).stores(folder)
        return store

    @property
    def _is_secure(self) -> bool:
        return self.context.plan.privacy.secure_aggregation

    def _as_received(self, probs: Float64Array) -> FloatArray:
        release = self.context.plan.release
        if self._is_secure:  # Masked values are not quantized.
            return probs.astype(probability_dtype(release.encoding))
        return round_trip(probs, release.encoding, release.top_k)

    @contextmanager
    def _requesting(self, folder: RunDirectory, stage: str, index: int) -> Iterator[None]:
        """Tag requests with their round. Too few replies end the rounds, and never the run."""
        context = self.context
        dispatcher = context.dispatcher
        try:
            if not dispatcher.nodes:  # A resumed run may not have contacted any client yet.
                discover_clients(dispatcher, context.clients, 1, context.label_id)
            dispatcher.folder = folder
            with folder.stage(stage, shown=False):
                yield
        except (PolicyError, QuorumError, ReleaseError) as error:
            error.hint = None  # It says to run again, which would not repeat this round.
            text = f"Round {index} has no {stage}. {error}"
            self.warn(Notice(text, code="round_failed", round=index))
        finally:
            dispatcher.folder = context.folder

    def _members(self, clients: Iterable[str]) -> list[str]:
        """Return those that may answer, or raise ``QuorumError`` if a secure sum would lack one."""
        if self._is_secure:
            folder = self.context.dispatcher.folder  # A round also looks at the teachers' sums.
            return list(eligible_members(folder, dict.fromkeys(clients, 0)))
        return list(clients)

    def _collect_validation(self, student: RoundStudent, *, is_first: bool) -> Validation:
        context = optional_statistic_context(self.context)
        sizes = self.roster.validators
        generator = self.settings.generator if is_first else {}
        members = self._members(sizes)
        received = send_student(
            context.dispatcher, student.folder, members, generator, "train.round_student"
        )
        statistic = StudentValidation()
        digest = validation_digest(self._student_hash, self._first_hash, self.settings.transfer.id)
        query = Query(len(self.settings.class_names), (), {"sha256": digest})
        asked = {name: sizes[name] for name in self._members(received)}
        total = collect(context, statistic, query, asked, secure=self._is_secure, with_parts=True)
        if total.parts:
            return {name: statistic.decode(arrays) for name, arrays in total.parts.items()}
        sums = statistic.decode(total.arrays)  # No client's part of it could be checked.
        sums.check(total.num_samples, COUNT_NOISE * len(asked) ** 0.5)
        return {AGGREGATE_NAME: sums}

    def _collect_predictions(self, store: PredictionStore, sizes: Mapping[str, int]) -> list[str]:
        """Train the teachers, store their predictions, and return who delivered all of them."""
        dispatcher = self.context.dispatcher
        sizes = {name: sizes[name] for name in self._members(sizes)}
        total = sum(sizes.values())
        task: dict[str, Scalar] = {"total_samples": total}
        requests = [Request(name, "train.anchored", f"anchor/{name}", task) for name in sizes]
        title = f"round {dispatcher.folder.round}"
        trained = dispatcher.send(requests, accept_metrics, f"{title}: training teachers")
        if self._is_secure:
            terms = size_settings(SumWeighting(), sizes)
            terms["consensus"] = anchor_digest(self._student_hash, total)
            return self._sum_securely(store, self._members(trained), terms)
        requests = [Request(name, "query.anchored", f"predict/transfer/{name}") for name in trained]
        collect_chunks(dispatcher, store, requests, f"{title}: predicting samples")
        return self._delivered(store, trained, sizes)

    def _delivered(
        self, store: PredictionStore, trained: Iterable[str], asked: Iterable[str]
    ) -> list[str]:
        """Return the clients whose predictions are complete, and warn about the others."""
        delivered = [name for name in trained if not store.missing_chunks(name)]
        if absent := [name for name in asked if name not in delivered]:
            index = self.context.dispatcher.folder.round
            text = f"Round {index} lacks the teachers of {', '.join(absent)}."
            self.warn(Notice(text, code="missing_teachers", clients=absent))
        return delivered

    def _sum_securely(self, store: PredictionStore, clients: list[str], given: Fields) -> list[str]:
        context = self.context
        terms = {**given, "transfer_id": store.public.id}
        server = SecureAggregationServer(
            context.dispatcher, store.public, clients, terms, context.plan.privacy, len(clients)
        )
        total, survivors = server.run(store.label_id, store.num_classes + 1)
        unit = fixed_point_scale(len(server.terms.members), "uniform")
        store_aggregate(store, (total[:, :-1] / (unit * len(survivors))).astype(np.float32))
        return survivors
