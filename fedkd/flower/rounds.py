"""The strategy's side of anchored rounds: send students to the nodes, and validate the replies."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, astuple, dataclass, field
from typing import Any, TypeVar

import numpy as np
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict

from fedkd._utils.array_checks import as_array, as_non_negative, check_distributions
from fedkd._utils.arrays import Float64Array
from fedkd._utils.compression import compress
from fedkd._utils.spool import LazySequence
from fedkd.aggregation.config import AggregationConfig
from fedkd.algorithms.anchored import TEACHING, VALIDATION, AnchoredRounds, Roster
from fedkd.calibration.validation import ValidationSums
from fedkd.callbacks import RoundMetrics
from fedkd.distillation.rounds import FederatedRounds
from fedkd.errors import ArgumentError, Notice, ReleaseError
from fedkd.federation.algorithm import Member, Opening, Part, Total
from fedkd.federation.protocol.client_config import Facts
from fedkd.federation.releases.base import Arrays
from fedkd.federation.releases.steps import Values
from fedkd.flower.replies import Reply as TeacherReply
from fedkd.flower.replies import check_count, check_task, content_key, logger, read_array
from fedkd.generators.perturbation import COUNT_NOISE
from fedkd.methods import Method
from fedkd.models.safe_load import architecture_hash, pack_weights
from fedkd.models.serialization import METADATA_FILE
from fedkd.pipeline.rounds import Distiller, RoundsResult, RoundStudent
from fedkd.pipeline.settings import DEFAULT_NUM_ROUNDS, query_range

MESSAGE_TYPE = "train.anchored"
# Names of records: a node's consent, and a request's step, current student and student 0.
OFFER = "anchoring"
STEP = "step"
STUDENT = "student"
FIRST_STUDENT = "first-student"
ONE_SHOT = "one-shot"  # a key of the config: no validation follows, so teachers use all samples

T = TypeVar("T")
Exchange = Callable[[str, Mapping[int, RecordDict], Callable[[Message], Any]], dict[int, Any]]
"""Sends each node its content with a message type, and returns what it reads from valid replies."""


@dataclass(frozen=True)
class Offer:
    """A node's consent to anchored rounds, which comes with its statistics or predictions.

    Attributes:
        size: Its number of samples.
        is_correction: Whether its teacher has another architecture than the student.
    """

    size: int
    is_correction: bool

    @classmethod
    def read(cls, reply: Message) -> Offer | None:
        """Return the offer in an untrusted reply, or None if its node answers only one round."""
        record = reply.content.config_records.get(OFFER)
        if record is None:
            return None
        metrics = reply.content.metric_records.get("metrics", MetricRecord())
        size = check_count("num-examples", metrics.get("num-examples"))
        return cls(size, record.get("teacher") != "student")


@dataclass
class NodeRounds:
    """Implements :class:`fedkd.federation.algorithm.Federation` for the steps of ``AnchoredNode``.

    Each request carries the students that it needs, so a node that misses one can answer the next.
    Replies are sorted by content, since rounding depends on their order and node IDs are random.

    Attributes:
        exchange: The connection to the nodes.
        task: The class order and transfer set hash that replies must have.
        num_classes: Number of classes.
        offers: The nodes that take part, by ID.
        on_round_end: Receives the outcome of each round.
        algorithm: The settings of the rounds.
        members: Those nodes and the independent teachers of the others, by name.
        seed: Unused, since every node teaches in every round.
    """

    exchange: Exchange
    task: ConfigRecord
    num_classes: int
    offers: Mapping[int, Offer]
    on_round_end: Callable[[RoundMetrics], None]
    algorithm: AnchoredRounds
    members: Mapping[str, Member]
    seed: int = 0
    facts: Facts = field(init=False)
    distiller: Distiller = field(init=False)

    def __post_init__(self) -> None:
        self._students: list[ConfigRecord] = []  # student 0, and then the latest

    def run(self, distiller: Distiller) -> RoundsResult:
        """Call the algorithm's server function."""
        self.distiller = distiller
        self.facts = Facts(self.num_classes, next(iter(distiller.starts.values())).num_samples)
        return self.algorithm.improve(self)  # type: ignore[arg-type]

    def send(self, name: str, index: int, value: Mapping[str, Any] | RoundStudent) -> None:
        """Keep the student for the next requests."""
        assert isinstance(value, RoundStudent)
        self._students = [*self._students[:1], _student_record(value)]

    def sum(self, name: str, index: int, among: Collection[str] | None = None) -> Total:
        """Have all nodes validate the latest student, or teach from it."""
        return self._validate(index - 1) if name == VALIDATION else self._teach(index)

    def gather(
        self, name: str, index: int, among: Collection[str] | None = None
    ) -> dict[str, Values]:
        """Return each node's part of :meth:`sum`."""
        return {part.clients[0]: part.arrays for part in self.sum(name, index, among).parts}

    def once(self, key: str, compute: Callable[[], Arrays]) -> Arrays:
        """Compute arrays. A strategy never resumes, so they need not be stored."""
        return compute()

    def report(self, event: RoundMetrics | Notice) -> None:
        """Pass the outcome of a round to the strategy, or write a warning to Flower's log."""
        if isinstance(event, RoundMetrics):
            self.on_round_end(event)
        else:
            logger.warning("%s", event)

    def _validate(self, index: int) -> Total:
        content = RecordDict({STEP: ConfigRecord({"name": "validate", "round": index})})
        content[STUDENT] = self._students[-1]
        if index:
            content[FIRST_STUDENT] = self._students[0]
        sums = self.exchange(MESSAGE_TYPE, dict.fromkeys(self.offers, content), self._read_sums)
        ordered = sorted(sums, key=lambda node: [a.tobytes() for a in astuple(sums[node])])
        parts = [Part((_name(node),), asdict(sums[node])) for node in ordered]
        return Total(tuple(map(_name, ordered)), parts)

    def _teach(self, index: int) -> Total:
        rows = query_range(index, self.facts.num_queries)
        total = sum(offer.size for offer in self.offers.values())
        contents = {}
        for node, offer in self.offers.items():
            step = ConfigRecord({"name": "teach", "round": index, "share": offer.size / total})
            contents[node] = RecordDict({STEP: step, STUDENT: self._students[-1]})

        def check(reply: Message) -> Message:
            self._read_probs(reply, len(rows))
            return reply  # It stays compressed until it is added to the sum.

        replies = self.exchange(MESSAGE_TYPE, contents, check)

        def read(node: int) -> Part:
            return Part((_name(node),), {"probs": self._read_probs(replies[node], len(rows))})

        ordered = sorted(replies, key=lambda node: content_key(replies[node]))
        return Total(tuple(map(_name, ordered)), LazySequence(read, ordered))

    def _read_sums(self, reply: Message) -> ValidationSums:
        check_task(reply, self.task)
        arrays = {}
        for name, shape in ValidationSums.shapes(self.num_classes).items():
            array = as_array(name, read_array(reply, name, shape)).astype(np.float64)
            if array.shape != shape:
                message = f"$key must have shape {shape}, got $value."
                raise ReleaseError(message, key=name, value=array.shape)
            if not np.isfinite(array).all():
                raise ReleaseError("$key contains NaN or infinity.", key=name, code="not_finite")
            arrays[name] = array
        sums = ValidationSums(**arrays)
        sums.check(self.offers[reply.metadata.src_node_id].size, COUNT_NOISE)
        return sums

    def _read_probs(self, reply: Message, num_queries: int) -> Float64Array:
        check_task(reply, self.task)
        shape = (num_queries, self.num_classes)
        probs = as_non_negative("probs", read_array(reply, "probs", shape), shape)
        check_distributions("probs", probs)
        return probs


class RoundPlanner:
    """Collects the nodes' offers, and decides whether and how anchored rounds run.

    Args:
        method: The distillation method.
        aggregation: Its aggregation settings.
        bounded: Whether to limit each node's influence, or None for only a robust rule.
        is_portable: Whether nodes can rebuild the student from its weights.

    Attributes:
        offers: The nodes that have accepted, by ID.
    """

    def __init__(
        self,
        method: Method,
        aggregation: AggregationConfig,
        *,
        bounded: bool | None,
        is_portable: bool,
    ) -> None:
        if not (bounded is None or isinstance(bounded, bool)):
            message = "$key must be True, False or None, got $value."
            raise ArgumentError(message, key="bounded", value=bounded)
        self.offers: dict[int, Offer] = {}
        self._method = method
        self._aggregation = aggregation
        self._is_portable = is_portable
        self._is_bounded = aggregation.robust != "none" if bounded is None else bounded
        self._max_rounds = DEFAULT_NUM_ROUNDS

    def begin(self, max_rounds: int) -> None:
        """Forget all offers. With ``max_rounds`` = 0, no new ones are recorded."""
        self.offers = {}
        self._max_rounds = max_rounds

    def noting_offers(self, read: Callable[[Message], T]) -> Callable[[Message], T]:
        """Extend a reader of statistics or predictions to record the offer of each valid reply."""

        def read_and_note(reply: Message) -> T:
            result = read(reply)
            offer = Offer.read(reply)
            if offer is not None and self._max_rounds:
                self.offers[reply.metadata.src_node_id] = offer
            return result

        return read_and_note

    @property
    def is_one_shot(self) -> bool:
        """Whether nodes have offered rounds, but have too few samples to validate them."""
        return bool(self.offers) and not Roster.of(self._members([])).can_judge

    def needs_teachers(self, nodes: Sequence[int]) -> bool:
        """Return whether to ask for independent teachers, once the statistics have arrived."""
        members = self._members([_name(node) for node in nodes if node not in self.offers])
        return bool(self._obstacle(members)) or self._opening(members).asks_teachers

    def plan(
        self,
        teachers: Sequence[TeacherReply],
        exchange: Exchange,
        task: ConfigRecord,
        num_classes: int,
        on_round_end: Callable[[RoundMetrics], None],
    ) -> FederatedRounds | None:
        """Return the anchored rounds, or None and a logged reason if the offers cannot be used.

        Args:
            teachers: Any independent teachers, in the order in which ``distill`` gets them.
            exchange: The connection to the nodes.
            task: The class order and transfer set hash that replies must have.
            num_classes: Number of classes.
            on_round_end: Receives the outcome of each round.
        """
        if not self.offers:
            return None
        # `distill` names the teachers by their position.
        others = [str(k) for k, reply in enumerate(teachers) if reply.node_id not in self.offers]
        members = self._members(others)
        has_label_sets = any(reply.groups is not None for reply in teachers)
        obstacle = "a node has its own label set" if has_label_sets else self._obstacle(members)
        if obstacle:
            logger.warning("There are no anchored rounds, because %s.", obstacle)
            return None
        opening = self._opening(members)
        for notice in opening.notices:
            logger.warning("%s", notice)
        if not opening.runs:
            return None
        nodes = NodeRounds(
            exchange, task, num_classes, self.offers, on_round_end, self._algorithm, members
        )
        return FederatedRounds(nodes, has_teachers=bool(teachers))

    @property
    def _algorithm(self) -> AnchoredRounds:
        return AnchoredRounds(count=self._max_rounds, bounded=self._is_bounded)

    def _members(self, others: Sequence[str]) -> dict[str, Member]:
        offering = {
            _name(node): Member(offer.size, (VALIDATION, TEACHING), not offer.is_correction)
            for node, offer in self.offers.items()
        }
        return offering | dict.fromkeys(others, Member(0))

    def _opening(self, members: Mapping[str, Member]) -> Opening:
        return self._algorithm.opening(
            members, [self._method], self._aggregation, has_generator=True
        )

    def _obstacle(self, members: Mapping[str, Member]) -> str:
        """Return why these nodes cannot have anchored rounds, or ""."""
        if not self._is_portable:
            return "nodes cannot rebuild this student from its weights"
        if not self.offers:
            return "no node offers them"
        if Roster.of(members).is_capped(self._aggregation.max_client_weight):
            return "they would count a node for more than `max_client_weight`"
        return ""


def _name(node: int) -> str:
    return f"node {node}"


def _student_record(student: RoundStudent) -> ConfigRecord:
    """Return a student's compressed safetensors file, and the hash of a built-in architecture."""
    folder = student.folder
    structure = architecture_hash(folder) if (folder / METADATA_FILE).is_file() else ""
    weights = compress(pack_weights(folder), itemsize=4)
    return ConfigRecord({"weights": weights, "structure": structure})
