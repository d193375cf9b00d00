"""A Flower strategy that aggregates predictions instead of model weights."""

from __future__ import annotations

import time
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy
from torch import nn

from fedkd._utils.array_checks import as_array
from fedkd._utils.arrays import AnyArray
from fedkd.callbacks import Callback, CallbackList, RoundMetrics
from fedkd.data.config import DEFAULT_NUM_SAMPLED
from fedkd.data.types.base import Inputs
from fedkd.distillation.api import DistillResult, distill
from fedkd.distillation.augmentation import AugmentedSet, unwrap
from fedkd.distillation.inputs import default_columns, read_inputs
from fedkd.distillation.students import parse_student
from fedkd.distillation.teachers import as_names
from fedkd.errors import ArgumentError, QuorumError, ReleaseError, StructuredError
from fedkd.flower.arguments import check_options, teacher_arguments
from fedkd.flower.follow_ups import (
    follow_up_request,
    missing_follow_up,
    read_follow_up,
)
from fedkd.flower.local_models import is_module
from fedkd.flower.replies import Reply, check_count, describe_task, logger, read_reply
from fedkd.flower.rounds import ONE_SHOT, RoundPlanner
from fedkd.flower.statistics import (
    MESSAGE_TYPE,
    ClientStatistics,
    NodeStatistics,
    describe_statistics,
    read_statistics,
)
from fedkd.flower.synthetic import RECORD, SyntheticSet
from fedkd.generators import Generator, GeneratorKind
from fedkd.methods.subclass.query import FollowUpQuery
from fedkd.pipeline.queries import Queries, QuerySource, draw_queries
from fedkd.pipeline.settings import DEFAULT_NUM_ROUNDS

TRIAL_SAMPLES = 16
T = TypeVar("T")


class DistillationStrategy(Strategy):
    """Train a student on the clients' predictions for a transfer set (Guha et al., 2019).

    Each round queries all connected nodes and passes the valid replies to ``fedkd.distill``. For
    LELP and feature distillation, it then sends those nodes a ``query`` message, which they handle
    with :func:`reply_to_follow_up`.

    Without public data, pass a kind of generator as ``transfer``. The first round then begins with
    a ``query.statistics`` message for :func:`reply_with_statistics`. Later requests carry the
    fitted generator and a seed, from which the clients regenerate the samples.

    Nodes that reply through an :class:`AnchoredNode` then correct the student in anchored rounds,
    until their held-out loss stops falling. If all do and there are statistics, the student starts
    from the generator's classifier, and no node is asked for an independent teacher.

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
        bounded: Whether to strictly limit each node's influence on anchored rounds, which stops
            backdoors but slows learning. By default, only with ``robust``.
        callbacks: ``fedkd.Callback`` objects, which receive each round's validation loss live.
        options: Further arguments of ``distill``, such as ``method``, ``cost`` and ``epochs``.

    Attributes:
        distilled: The ``DistillResult`` of the last completed round, or None before the first.
        generator: The generator of a synthetic transfer set once it is fitted, and otherwise None.
        failures: The error of each node with a missing or invalid reply in the last round, by node
            ID. Its other replies were still used.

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
        bounded: bool | None = None,
        callbacks: Sequence[Callback] = (),
        **options: Any,
    ) -> None:
        self._callback = CallbackList(callbacks)
        method, aggregation = check_options(options)
        self._needs = method.requirements
        self.min_replies = check_count("min_replies", min_replies)
        self.min_available_nodes = check_count("min_available_nodes", min_available_nodes)
        self.failures: dict[int, StructuredError] = {}
        self.generator = transfer if isinstance(transfer, Generator) else None
        self._classes = classes = as_names(class_names, "class_names")
        self._kind = transfer if isinstance(transfer, GeneratorKind) else None
        self._seed = options.get("seed", 0)
        self._recipe: dict[str, ConfigRecord] = {}  # of a synthetic transfer set, for each request
        self._reset(timeout=3600, num_rounds=None)
        self._has_raw_inputs = is_module(student)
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
        is_portable = config.is_portable or self._has_raw_inputs
        self._planner = RoundPlanner(method, aggregation, bounded=bounded, is_portable=is_portable)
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

    def _reset(self, timeout: float, num_rounds: int | None) -> None:
        """Forget the state of any earlier run."""
        self.distilled: DistillResult | None = None
        self._timeout = timeout
        self._max_rounds = num_rounds or DEFAULT_NUM_ROUNDS
        self._num_flower_rounds = num_rounds or 1
        self._grid: Grid | None = None
        self._config = ConfigRecord()
        self._node_ids: list[int] = []
        self._queries: Queries | None = None  # drawn from the nodes' statistics
        self._has_teachers = True
        self._is_finished = False  # Anchored rounds leave nothing for Flower's later rounds.

    def start(  # noqa: PLR0917 (Flower's signature)
        self,
        grid: Grid,
        initial_arrays: ArrayRecord | None = None,
        num_rounds: int | None = None,
        timeout: float = 3600,
        train_config: ConfigRecord | None = None,
        evaluate_config: ConfigRecord | None = None,
        evaluate_fn: Callable[[int, ArrayRecord], MetricRecord | None] | None = None,
    ) -> Result:
        """Run Flower's ``Strategy.start``. The result's ``arrays`` are the student's weights.

        Args:
            grid: Flower's connection to the nodes.
            initial_arrays: Initial weights of an ``nn.Module`` student.
            num_rounds: The largest number of anchored rounds, 5 by default, which all take place
                in Flower's first round. Without them, the number of rounds, 1 by default.
            timeout: Seconds to wait for the nodes and for their replies to each request.
            train_config: Values to send to the nodes with each request.
            evaluate_config: Not supported. Nodes only validate the students of anchored rounds.
            evaluate_fn: Evaluates the student's weights on the server, given the round number.

        Raises:
            QuorumError: If a round has fewer than ``min_replies`` valid replies.
        """
        if num_rounds is not None:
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
        self._reset(timeout, num_rounds)

        def evaluate(server_round: int, weights: ArrayRecord) -> MetricRecord | None:
            # A built-in student does not exist before the first round.
            is_new = bool(weights) and not (self._is_finished and server_round > 1)
            return evaluate_fn(server_round, weights) if evaluate_fn and is_new else None

        hook = evaluate if evaluate_fn else None
        self._callback.on_train_begin(self._seed)
        result = super().start(
            grid, arrays, self._num_flower_rounds, timeout, train_config, None, hook
        )
        self._callback.on_train_end(self._seed)
        return result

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
        if self._is_finished:
            return []
        expected = max(self.min_replies, self.min_available_nodes if server_round == 1 else 0)
        deadline = time.monotonic() + self._timeout
        while len(nodes := sorted(grid.get_node_ids())) < expected and time.monotonic() < deadline:
            logger.info("Waiting for nodes: %d of %d are connected.", len(nodes), expected)
            time.sleep(1)
        self._grid = grid
        self._node_ids = nodes
        self.failures = {}
        self._check_quorum(len(nodes))
        self._planner.begin(self._max_rounds if server_round == 1 else 0)
        self._has_teachers = True
        self._config = config = ConfigRecord({**config, "server-round": server_round})
        if self._kind is not None and server_round == 1:
            source = QuerySource(self._classes, None, self._kind, self._shape[0], self._seed)
            collector = NodeStatistics(partial(self._request_statistics, grid, config))
            self._queries = draw_queries(source, collector)
            self.generator = self._queries.generator
            assert self.generator is not None
            self._use(SyntheticSet(self.generator, self._shape[0], self._seed))
            self._has_teachers = self._planner.needs_teachers(nodes)
        if not self._has_teachers:
            return []
        return self._prediction_requests(nodes)

    def _prediction_requests(self, nodes: Iterable[int]) -> list[Message]:
        if self._planner.is_one_shot:
            self._config = ConfigRecord({**self._config, ONE_SHOT: True})
        content = RecordDict({"config": self._config, "task": self._task, **self._recipe})
        if self.distilled is not None:
            content["arrays"] = ArrayRecord({"soft-labels": Array(self.distilled.soft_labels)})
        return [Message(content, node, "train") for node in nodes]

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Distill the valid replies and run any anchored rounds; return weights and metrics."""
        if self._is_finished:
            return None, None
        valid: list[Reply] = []
        if self._has_teachers:
            read = self._planner.noting_offers(
                partial(read_reply, task=self._task, shape=self._shape)
            )
            by_node = self._read(replies, self._node_ids, read)
            if self._planner.is_one_shot and ONE_SHOT not in self._config:
                # Without statistics, only these replies reveal that nodes held samples out in vain.
                assert self._grid is not None, "set by configure_train"
                nodes = list(self._planner.offers)
                requests = self._prediction_requests(nodes)
                replies = self._grid.send_and_receive(requests, timeout=self._timeout)
                by_node |= self._read_valid(replies, nodes, read)
            # Rounding depends on the teachers' order, and node IDs are random, so sort by content.
            valid = sorted(by_node.values(), key=lambda reply: reply.sort_key)
            arguments = teacher_arguments(valid)
        else:
            queries = self._queries
            assert queries is not None, "only statistics replace the teachers"
            probs = queries.classify(queries.samples)
            arguments = {"teachers": {"generator": probs}, "sizes": [queries.num_private]}
        if self.generator is not None and self.generator.has_classifier:
            arguments["generator"] = self.generator
        if self._needs.follow_ups:
            arguments["follow_up"] = partial(self._follow_up, [reply.node_id for reply in valid])
        rounds = self._planner.plan(
            valid, self._exchange, self._task, len(self._classes), self._report
        )
        self.distilled = self._distill(transfer=self._transfer, rounds=rounds, **arguments)
        self._is_finished = rounds is not None or self._planner.is_one_shot
        num_teachers = len({*self._planner.offers, *(reply.node_id for reply in valid)})
        metrics = MetricRecord({"num-teachers": num_teachers, "num-failures": len(self.failures)})
        if self._planner.is_one_shot:
            self._report(RoundMetrics(1, 1))
        elif rounds is not None:
            metrics["best-round"] = self.distilled.best_round
        else:
            self._report(RoundMetrics(server_round, self._num_flower_rounds))
        return _weights(self.distilled.model.module), metrics

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Return no messages. Anchored rounds send their own for validation.

        Args:
            server_round: Number of the round, from 1.
            arrays: The student's weights.
            config: Flower's evaluation settings.
            grid: Flower's connection to the nodes.
        """
        return []

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> None:
        """Return no metrics, since there is no such request."""

    def summary(self) -> None:
        """Log the size of the transfer set."""
        logger.info("\t└──> Transfer set: %d samples, %d classes", *self._shape)

    def _report(self, metrics: RoundMetrics) -> None:
        logger.info("%s", metrics)
        self._callback.on_round_end(replace(metrics, seed=self._seed))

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
        read = self._planner.noting_offers(partial(read_statistics, task=task, kind=kind))
        return self._read(replies, self._node_ids, read).values()

    def _exchange(
        self, message_type: str, contents: Mapping[int, RecordDict], read: Callable[[Message], T]
    ) -> dict[int, T]:
        """Send a request of an anchored round, which needs no quorum; return the valid replies."""
        assert self._grid is not None, "set by configure_train"
        connected = set(self._grid.get_node_ids())  # Each absence would cost a whole timeout.
        shared = {"config": self._config, "task": self._task, **self._recipe}
        messages = [
            Message(RecordDict({**content, **shared}), node, message_type)
            for node, content in contents.items()
            if node in connected
        ]
        replies = self._grid.send_and_receive(messages, timeout=self._timeout)
        return self._read_valid(replies, list(contents), read)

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
        valid = self._read_valid(replies, nodes, read)
        self._check_quorum(len(valid))
        return valid

    def _read_valid(
        self, replies: Iterable[Message], nodes: Sequence[int], read: Callable[[Message], T]
    ) -> dict[int, T]:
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
        return valid

    def _check_quorum(self, count: int) -> None:
        if count < self.min_replies:
            message = f"$key is $value, but the number of usable nodes is {count}."
            hint = " ".join(f"Node {node}: {error}" for node, error in self.failures.items())
            raise QuorumError(message, key="min_replies", value=self.min_replies, hint=hint)


def _weights(module: nn.Module) -> ArrayRecord:
    return ArrayRecord({k: Array(as_array(k, v)) for k, v in module.state_dict().items()})
