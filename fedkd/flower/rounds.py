"""The strategy's side of anchored rounds: send students to the nodes, and validate the replies."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from typing import Any, TypeVar

import numpy as np
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict

from fedkd._utils.array_checks import as_array, as_non_negative, check_distributions
from fedkd._utils.arrays import Float64Array
from fedkd._utils.compression import compress
from fedkd.aggregation.config import AggregationConfig
from fedkd.calibration.validation import ValidationSums
from fedkd.callbacks import RoundMetrics
from fedkd.distillation.rounds import AnchoredRounds
from fedkd.errors import ArgumentError, Notice, ReleaseError
from fedkd.flower.replies import Reply as TeacherReply
from fedkd.flower.replies import check_count, check_task, content_key, logger, read_array
from fedkd.generators.perturbation import COUNT_NOISE
from fedkd.methods import Method
from fedkd.models.safe_load import architecture_hash, pack_weights
from fedkd.models.serialization import METADATA_FILE
from fedkd.pipeline.rounds import (
    Anchoring,
    Reply,
    Roster,
    RoundStudent,
    Validation,
    check_roster,
    choose_first_round,
)
from fedkd.pipeline.settings import (
    DEFAULT_NUM_ROUNDS,
    PipelineSettings,
    RoundSettings,
    needs_independent_teachers,
)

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
    """Implements :class:`fedkd.pipeline.rounds.AnchoredCollector` with Flower nodes.

    Each request carries the students that it needs, so a node that misses one can answer the next.
    Replies are sorted by content, since rounding depends on their order and node IDs are random.

    Attributes:
        exchange: The connection to the nodes.
        task: The class order and transfer set hash that replies must have.
        num_classes: Number of classes.
        offers: The nodes that take part, by ID.
        on_round_end: Receives the outcome of each round.
    """

    exchange: Exchange
    task: ConfigRecord
    num_classes: int
    offers: Mapping[int, Offer]
    on_round_end: Callable[[RoundMetrics], None]

    def __post_init__(self) -> None:
        self._students: list[ConfigRecord] = []  # student 0, and then the latest
        self._nodes = {_name(node): node for node in self.offers}

    def validate(self, index: int, student: RoundStudent) -> Validation:
        """Send student ``index`` to the nodes, and return the sums of those that reply."""
        record = _student_record(student)
        self._students = [*self._students[:1], record]
        content = RecordDict({STEP: ConfigRecord({"name": "validate", "round": index})})
        content[STUDENT] = record
        if index:
            content[FIRST_STUDENT] = self._students[0]
        sums = self.exchange(MESSAGE_TYPE, dict.fromkeys(self.offers, content), self._read_sums)
        ordered = sorted(sums, key=lambda node: [a.tobytes() for a in astuple(sums[node])])
        return {_name(node): sums[node] for node in ordered}

    def teach(self, index: int, sizes: Mapping[str, int], rows: range) -> Iterator[Reply]:
        """Have nodes train on the latest student, and predict these queries."""
        total = sum(sizes.values())
        contents = {}
        for name, size in sizes.items():
            step = ConfigRecord({"name": "teach", "round": index, "share": size / total})
            contents[self._nodes[name]] = RecordDict({STEP: step, STUDENT: self._students[-1]})

        def check(reply: Message) -> Message:
            self._read_probs(reply, len(rows))
            return reply  # It stays compressed until it is added to the sum.

        replies = self.exchange(MESSAGE_TYPE, contents, check)
        for node in sorted(replies, key=lambda node: content_key(replies[node])):
            yield Reply([_name(node)], self._read_probs(replies[node], len(rows)))

    def report(self, metrics: RoundMetrics) -> None:
        """Pass the outcome of a round to the strategy."""
        self.on_round_end(metrics)

    def warn(self, notice: Notice) -> None:
        """Write to Flower's log."""
        logger.warning("%s", notice)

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
        is_robust = aggregation.robust != "none"
        self.offers: dict[int, Offer] = {}
        self._pipeline = PipelineSettings([method], aggregation, {})
        self._is_portable = is_portable
        # One node can falsify the statistics, which would bypass a robust rule.
        self._needs_teachers = is_robust or needs_independent_teachers([method])
        is_bounded = is_robust if bounded is None else bounded
        self._settings = RoundSettings(DEFAULT_NUM_ROUNDS, bounded=is_bounded)

    def begin(self, max_rounds: int) -> None:
        """Forget all offers. With ``max_rounds`` = 0, no new ones are recorded."""
        self.offers = {}
        can_skip = max_rounds > 1 and not self._needs_teachers
        self._settings = replace(self._settings, count=max_rounds, starts_from_statistics=can_skip)

    def noting_offers(self, read: Callable[[Message], T]) -> Callable[[Message], T]:
        """Extend a reader of statistics or predictions to record the offer of each valid reply."""

        def read_and_note(reply: Message) -> T:
            result = read(reply)
            offer = Offer.read(reply)
            if offer is not None and self._settings.count:
                self.offers[reply.metadata.src_node_id] = offer
            return result

        return read_and_note

    @property
    def is_one_shot(self) -> bool:
        """Whether nodes have offered rounds, but have too few samples to validate them."""
        return bool(self.offers) and not self._roster([]).can_judge

    def needs_teachers(self, nodes: Sequence[int]) -> bool:
        """Return whether to ask for independent teachers, once the statistics have arrived."""
        roster = self._roster([_name(node) for node in nodes if node not in self.offers])
        if self._obstacle(roster):
            return True
        settings = replace(self._pipeline, rounds=self._settings)
        return choose_first_round(settings, roster, has_generator=True).has_teachers

    def plan(
        self,
        teachers: Sequence[TeacherReply],
        exchange: Exchange,
        task: ConfigRecord,
        num_classes: int,
        on_round_end: Callable[[RoundMetrics], None],
    ) -> AnchoredRounds | None:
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
        roster = self._roster(others)
        has_label_sets = any(reply.groups is not None for reply in teachers)
        obstacle = "a node has its own label set" if has_label_sets else self._obstacle(roster)
        if obstacle:
            logger.warning("There are no anchored rounds, because %s.", obstacle)
            return None
        for notice in check_roster(roster, replace(self._pipeline, rounds=self._settings)):
            logger.warning("%s", notice)
        collector = NodeRounds(exchange, task, num_classes, self.offers, on_round_end)
        settings = replace(self._settings, starts_from_statistics=not teachers)
        return AnchoredRounds(settings, Anchoring(roster, collector))

    def _roster(self, others: Sequence[str]) -> Roster:
        sizes = {_name(node): offer.size for node, offer in self.offers.items()}
        return Roster(sizes, others, any(offer.is_correction for offer in self.offers.values()))

    def _obstacle(self, roster: Roster) -> str:
        """Return why these nodes cannot have anchored rounds, or ""."""
        if not self._is_portable:
            return "nodes cannot rebuild this student from its weights"
        if not roster.sizes:
            return "no node offers them"
        if roster.is_capped(self._pipeline.aggregation.max_client_weight):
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
