"""A Flower strategy that aggregates predictions instead of model weights."""

from __future__ import annotations

import time
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import deepcopy
from functools import partial
from inspect import getfullargspec
from typing import Any, TypeVar

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy
from torch import nn

from fedkd._utils.array_checks import as_array
from fedkd._utils.arrays import AnyArray
from fedkd.data.config import DEFAULT_NUM_SAMPLED
from fedkd.data.types.base import Inputs
from fedkd.distillation.api import DistillResult, distill
from fedkd.distillation.augmentation import AugmentedSet, unwrap
from fedkd.distillation.inputs import default_columns, read_inputs
from fedkd.distillation.options import parse_method
from fedkd.distillation.students import parse_student
from fedkd.distillation.teachers import as_names
from fedkd.errors import ArgumentError, QuorumError, ReleaseError, StructuredError
from fedkd.flower.follow_ups import (
    check_num_subclasses,
    follow_up_request,
    missing_follow_up,
    read_follow_up,
)
from fedkd.flower.replies import Reply, check_count, describe_task, logger, read_reply
from fedkd.flower.statistics import (
    MESSAGE_TYPE,
    ClientStatistics,
    NodeStatistics,
    describe_statistics,
    read_statistics,
)
from fedkd.flower.synthetic import RECORD, SyntheticSet
from fedkd.generators import Generator, GeneratorKind
from fedkd.methods import Method
from fedkd.methods.subclass.query import FollowUpQuery
from fedkd.pipeline.queries import QuerySource, draw_queries

TRIAL_SAMPLES = 16
# Arguments of `distill` that describe the teachers.
FROM_REPLIES = (
    "sizes",
    "bias",
    "odds",
    "class_counts",
    "label_maps",
    "label_sets",
    "embeddings",
    "head_weights",
    "follow_up",
    "generator",
)
T = TypeVar("T")


class DistillationStrategy(Strategy):
    """Train a student on the clients' predictions for a transfer set (Guha et al., 2019).

    Each round queries all connected nodes and passes the valid replies to ``fedkd.distill``. For
    LELP and feature distillation, it then sends those nodes a ``query`` message, which they handle
    with :func:`reply_to_follow_up`.

    Without public data, pass a kind of generator as ``transfer``. The first round then begins with
    a ``query.statistics`` message for :func:`reply_with_statistics`. Later requests carry the
    fitted generator and a seed, from which the clients regenerate the samples.

    Args:
        transfer: Public texts, an array of shape (num_samples, ...), a DataFrame, a Dataset or
            the result of ``fedkd.augment``. For a synthetic transfer set, a ``GeneratorKind`` or an
            already fitted ``Generator`` from ``fedkd.generators``.
        student: A built-in model type or a module that is trained in place, as in ``distill``.
        class_names: Classes in the order of the student's outputs.
        min_replies: Minimum number of valid replies per round.
        min_available_nodes: Number of nodes to wait for, if more than ``min_replies``.
        input_column: The input column of a DataFrame or Dataset, or a list for pairs or tables.
        num_samples: Size of a synthetic transfer set, 8,000 by default.
        options: Further arguments of ``distill``, such as ``method``, ``cost`` and ``epochs``.

    Attributes:
        distilled: The ``DistillResult`` of the last completed round, or None before the first.
        generator: The generator of a synthetic transfer set once it is fitted, and otherwise None.
        failures: The error of each node with a missing or invalid reply in the last round, by node
            ID. If only its statistics or follow-up failed, its predictions were still used.

    Raises:
        ValueError: If ``distill`` rejects an argument, or needs something that clients do not send.
        TypeError: If the transfer set or the student has an unsupported type.

    Example:
        >>> strategy = DistillationStrategy(np.eye(8), nn.Linear(8, 2), class_names=["no", "yes"])
        >>> def main(grid, context):
        ...     strategy.start(grid)
        ...     strategy.distilled.save("student")
    """

    def __init__(
        self,
        transfer: Any,
        student: Any = None,
        *,
        class_names: Sequence[Any],
        min_replies: int = 2,
        min_available_nodes: int = 1,
        input_column: str | Sequence[str] = "text",
        num_samples: int | None = None,
        **options: Any,
    ) -> None:
        method = _check_options(options)
        self._needs = method.requirements
        self.min_replies = check_count("min_replies", min_replies)
        self.min_available_nodes = check_count("min_available_nodes", min_available_nodes)
        self.distilled: DistillResult | None = None
        self.failures: dict[int, StructuredError] = {}
        self.generator = transfer if isinstance(transfer, Generator) else None
        self._classes = classes = as_names(class_names, "class_names")
        self._kind = transfer if isinstance(transfer, GeneratorKind) else None
        self._seed = options.get("seed", 0)
        self._recipe: dict[str, ConfigRecord] = {}  # of a synthetic transfer set, for each request
        self._node_ids: list[int] = []
        self._grid: Grid | None = None
        self._timeout = 3600.0
        model = student.get("model") if isinstance(student, Mapping) else student
        self._has_raw_inputs = isinstance(model, nn.Module)
        if isinstance(transfer, GeneratorKind | Generator):
            input_column = self._plan_synthetic(transfer, num_samples)
        elif num_samples is not None:
            message = "$key only applies to a synthetic transfer set."
            raise ArgumentError(message, key="num_samples", value=num_samples)
        else:
            transfer, num_augmented = unwrap(transfer)
            input_column = default_columns(transfer, input_column)
            inputs = read_inputs(transfer, input_column, "transfer")
            self._task = describe_task(inputs, classes)
            self._shape = (len(inputs), len(classes))
            inputs = transfer if isinstance(transfer, Inputs) else inputs
            self._transfer = AugmentedSet(inputs, num_augmented)
        inputs = self._transfer.samples
        config, *_ = parse_student(student, inputs, input_column, epochs=options.get("epochs"))
        self._model = config.model
        if isinstance(self._model, nn.Module) and not self._needs.one_output_per_class:
            message = f"$key must be built in for {method.name}, which has outputs for each reply."
            raise ArgumentError(message, key="student", hint="Use a model type such as 'mlp'.")
        options |= {"class_names": list(class_names), "input_column": input_column}
        self._distill = partial(distill, student=student, **options)
        # A short trial rejects invalid options before any client trains its teacher.
        sample = inputs[:TRIAL_SAMPLES]
        uniform = np.full((len(sample), len(classes)), 1 / len(classes))
        trial: dict[str, Any] = {"transfer": sample, "student": deepcopy(student)}
        if config.uses_gradients:
            trial["epochs"] = 1
        if self._needs.follow_ups:
            trial["follow_up"] = lambda query: [missing_follow_up(query)]
        with warnings.catch_warnings(action="ignore"):
            self._distill(teachers=[uniform], **trial)

    def start(  # noqa: PLR0917 (Flower's signature)
        self,
        grid: Grid,
        initial_arrays: ArrayRecord | None = None,
        num_rounds: int = 1,
        timeout: float = 3600,
        train_config: ConfigRecord | None = None,
        evaluate_config: ConfigRecord | None = None,
        evaluate_fn: Callable[[int, ArrayRecord], MetricRecord | None] | None = None,
    ) -> Result:
        """Run Flower's ``Strategy.start``. The result's ``arrays`` are the student's weights.

        Args:
            grid: Flower's connection to the nodes.
            initial_arrays: Initial weights of an ``nn.Module`` student.
            num_rounds: Number of rounds.
            timeout: Seconds to wait for the nodes and for their replies in each round.
            train_config: Values to send to the nodes with each request.
            evaluate_config: Not supported, since the student stays on the server.
            evaluate_fn: Evaluates the student's weights on the server, given the round number.

        Raises:
            QuorumError: If a round has fewer than ``min_replies`` valid replies.
        """
        check_count("num_rounds", num_rounds)
        if evaluate_config:
            raise ArgumentError("$key is not supported. Use `evaluate_fn`.", key="evaluate_config")
        arrays = ArrayRecord()
        if isinstance(self._model, nn.Module):
            if initial_arrays:
                self._model.load_state_dict(initial_arrays.to_torch_state_dict())
            arrays = _weights(self._model)
        elif initial_arrays:
            raise ArgumentError("$key requires an `nn.Module` student.", key="initial_arrays")
        self.distilled = None
        self._timeout = timeout

        def evaluate(server_round: int, weights: ArrayRecord) -> MetricRecord | None:
            # A built-in student does not exist before the first round.
            return evaluate_fn(server_round, weights) if evaluate_fn and weights else None

        hook = evaluate if evaluate_fn else None
        return super().start(grid, arrays, num_rounds, timeout, train_config, None, hook)

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Ask every node for predictions, attaching the previous round's soft labels, if any.

        Args:
            server_round: Number of the round, from 1.
            arrays: The student's weights, which are not sent.
            config: Values to send with each request.
            grid: Flower's connection to the nodes.
        """
        expected = max(self.min_replies, self.min_available_nodes if server_round == 1 else 0)
        deadline = time.monotonic() + self._timeout
        while len(nodes := sorted(grid.get_node_ids())) < expected and time.monotonic() < deadline:
            logger.info("Waiting for nodes: %d of %d are connected.", len(nodes), expected)
            time.sleep(1)
        self._grid = grid
        self._node_ids = nodes
        self.failures = {}
        self._check_quorum(len(nodes))
        config = ConfigRecord({**config, "server-round": server_round})
        if self._kind is not None and server_round == 1:
            source = QuerySource(self._classes, None, self._kind, self._shape[0], self._seed)
            collector = NodeStatistics(partial(self._request_statistics, grid, config))
            self.generator = draw_queries(source, collector).generator
            assert self.generator is not None
            self._use(SyntheticSet(self.generator, self._shape[0], self._seed))
        content = RecordDict({"config": config, "task": self._task, **self._recipe})
        if self.distilled is not None:
            content["arrays"] = ArrayRecord({"soft-labels": Array(self.distilled.soft_labels)})
        return [Message(content, node, "train") for node in nodes]

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord, MetricRecord]:
        """Distill the valid replies, and return the student's weights and the round's metrics."""
        read = partial(read_reply, task=self._task, shape=self._shape)
        # Rounding depends on the teachers' order, and node IDs are random, so sort by content.
        valid = sorted(self._read(replies, self._node_ids, read).values(), key=lambda r: r.sort_key)
        arguments = _teacher_arguments(valid)
        if self.generator is not None and self.generator.has_classifier:
            arguments["generator"] = self.generator
        if self._needs.follow_ups:
            arguments["follow_up"] = partial(self._follow_up, [reply.node_id for reply in valid])
        self.distilled = self._distill(transfer=self._transfer, **arguments)
        metrics = MetricRecord({"num-teachers": len(valid), "num-failures": len(self.failures)})
        return _weights(self.distilled.model.module), metrics

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Return no messages, since the student stays on the server.

        Args:
            server_round: Number of the round, from 1.
            arrays: The student's weights.
            config: Flower's evaluation settings.
            grid: Flower's connection to the nodes.
        """
        return []

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> None:
        """Return no metrics, since clients do not evaluate the student."""

    def summary(self) -> None:
        """Log the size of the transfer set."""
        logger.info("\t└──> Transfer set: %d samples, %d classes", *self._shape)

    def _plan_synthetic(self, source: GeneratorKind | Generator, size: int | None) -> list[str]:
        """Use a fitted generator, or placeholders until there is one. Return the input columns."""
        size = DEFAULT_NUM_SAMPLED if size is None else check_count("num_samples", size)
        if isinstance(source, Generator):
            synthetic = SyntheticSet(source, size, self._seed)
        else:
            synthetic = SyntheticSet.placeholder(source, size, self._seed)
        describe_statistics(synthetic.generator.kind, self._classes)  # checks the class count
        self._use(synthetic)
        return synthetic.columns

    def _use(self, synthetic: SyntheticSet) -> None:
        """Make a synthetic transfer set the subject of all further requests."""
        samples = synthetic.samples
        if self._has_raw_inputs:
            samples = read_inputs(synthetic.to_python(), synthetic.columns, "transfer")
        self._transfer = AugmentedSet(samples, 0)
        self._task = synthetic.describe_task(self._classes)
        self._shape = (synthetic.num_samples, len(self._classes))
        self._recipe = {RECORD: synthetic.to_record()}

    def _request_statistics(
        self, grid: Grid, config: ConfigRecord, kind: GeneratorKind
    ) -> Iterable[ClientStatistics]:
        """Ask every node for its statistics, and return the valid replies."""
        task = describe_statistics(kind, self._classes)
        content = RecordDict({"config": config, "task": task})
        messages = [Message(content, node, MESSAGE_TYPE) for node in self._node_ids]
        replies = grid.send_and_receive(messages, timeout=self._timeout)
        valid = self._read(replies, self._node_ids, partial(read_statistics, task=task, kind=kind))
        return valid.values()

    def _follow_up(self, nodes: Sequence[int], query: FollowUpQuery) -> list[AnyArray]:
        """Send a query to the nodes that made predictions, and return their arrays in order."""
        assert self._grid is not None, "set by configure_train"
        content = follow_up_request(query, self._task)
        content.update(self._recipe)
        messages = [Message(content, node, "query") for node in nodes]
        replies = self._grid.send_and_receive(messages, timeout=self._timeout)
        min_dim = self._needs.min_embedding_dim
        arrays = self._read(
            replies, nodes, lambda reply: read_follow_up(reply, self._task, query, min_dim)
        )
        return [arrays[node] if node in arrays else missing_follow_up(query) for node in nodes]

    def _read(
        self, replies: Iterable[Message], nodes: Sequence[int], read: Callable[[Message], T]
    ) -> dict[int, T]:
        """Return the valid replies by node, record the failures and check the quorum."""
        by_node = defaultdict(list)
        valid = {}
        for reply in replies:
            by_node[reply.metadata.src_node_id].append(reply)
        for node in nodes:
            try:
                count = len(by_node[node])
                if count != 1:
                    message = "Expected one reply, but received $value."
                    raise ReleaseError(message, value=count, code="reply_count")
                valid[node] = read(by_node[node][0])
            except StructuredError as error:
                self.failures[node] = error
                logger.warning("Skipping the reply of node %d. %s", node, error)
        self._check_quorum(len(valid))
        return valid

    def _check_quorum(self, count: int) -> None:
        if count < self.min_replies:
            message = f"$key is $value, but the number of usable nodes is {count}."
            hint = " ".join(f"Node {node}: {error}" for node, error in self.failures.items())
            raise QuorumError(message, key="min_replies", value=self.min_replies, hint=hint)


def _check_options(options: Mapping[str, Any]) -> Method:
    """Refuse the arguments of ``distill`` that do not work with clients; return the method."""
    for key in options:
        if key in FROM_REPLIES:
            message = "Unsupported $key: per-teacher values only come from the replies."
            raise ArgumentError(message, key=key)
    count = options.get("num_augmented")
    if count:
        message = "Unsupported $key: clients must predict the augmented samples too."
        hint = "Pass `fedkd.augment(transfer)` as the transfer set of the server and all clients."
        raise ArgumentError(message, key="num_augmented", value=count, hint=hint)
    names = getfullargspec(distill).kwonlyargs
    settings = {key: value for key, value in options.items() if key not in names}
    method, aggregation = parse_method(
        options.get("method", "knot"),
        settings,
        plugins=options.get("plugins", ()),
        other_names=names,
    )
    if method.weights == "bias":
        message = "$key cannot be $value, since clients send no bias."
        raise ArgumentError(message, key="weights", value="bias")
    for _, split in method.requirements.follow_ups:
        check_num_subclasses(split.subclasses)
    given = {*settings, *(method.aggregation.model_fields_set if method.aggregation else ())}
    if aggregation.robust != "none" and "max_client_weight" not in given:
        message = "`robust` requires $key, or one client can overstate its size and dominate."
        raise ArgumentError(message, key="max_client_weight", hint="Try 1 / num_clients.")
    return method


def _teacher_arguments(replies: Sequence[Reply]) -> dict[str, Any]:
    """Convert the replies to arguments of ``distill``."""
    num_samples, num_classes = replies[0].probs.shape
    arguments: dict[str, Any] = {
        "teachers": [reply.probs for reply in replies],
        "sizes": [reply.size for reply in replies],
        "label_sets": {k: r.groups for k, r in enumerate(replies) if r.groups is not None},
    }
    if any(reply.odds is not None or reply.class_counts is not None for reply in replies):
        odds = [np.ones(num_samples) if r.odds is None else r.odds for r in replies]
        counts = [
            np.zeros(num_classes) if r.class_counts is None else r.class_counts for r in replies
        ]
        arguments |= {"odds": np.stack(odds, axis=1), "class_counts": np.stack(counts)}
    return arguments


def _weights(module: nn.Module) -> ArrayRecord:
    return ArrayRecord({k: Array(as_array(k, v)) for k, v in module.state_dict().items()})
