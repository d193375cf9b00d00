"""A Flower strategy that aggregates predictions instead of model weights."""

from __future__ import annotations

import time
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import deepcopy
from functools import partial
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy
from torch import nn

from fedkd._utils.array_checks import as_array
from fedkd.data.types.base import Inputs
from fedkd.errors import ArgumentError, QuorumError, ReleaseError, StructuredError
from fedkd.flower.replies import Reply, check_count, describe_task, logger, read_reply
from fedkd.methods.distillation.api import DistillResult, distill
from fedkd.methods.distillation.inputs import default_columns, read_inputs
from fedkd.methods.distillation.students import parse_student
from fedkd.methods.distillation.teachers import as_names

TRIAL_SAMPLES = 16


class DistillationStrategy(Strategy):
    """Train a student on the clients' predictions for public data (Guha et al., 2019).

    Each round queries all connected nodes and passes the valid replies to ``fedkd.distill``.

    Args:
        transfer: Public texts, an array of shape (num_samples, ...), a DataFrame or a Dataset.
        student: A built-in model type or a module that is trained in place, as in ``distill``.
        class_names: Classes in the order of the student's outputs.
        min_replies: Minimum number of valid replies per round.
        min_available_nodes: Number of nodes to wait for, if more than ``min_replies``.
        input_column: The input column of a DataFrame or Dataset, or a list for pairs or tables.
        options: Further arguments of ``distill``, such as ``method``, ``cost`` and ``epochs``.

    Attributes:
        distilled: The ``DistillResult`` of the last completed round, or None before the first.
        failures: The error of each node that did not contribute to the last round, by node ID.

    Raises:
        ValueError: If ``distill`` rejects an argument or needs more than class probabilities.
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
        student: str | Mapping[str, Any] | nn.Module | None = None,
        *,
        class_names: Sequence[Any],
        min_replies: int = 2,
        min_available_nodes: int = 1,
        input_column: str | Sequence[str] = "text",
        **options: Any,
    ) -> None:
        per_teacher = ("sizes", "bias", "embeddings", "odds", "class_counts")
        for key, value in options.items():
            if key in per_teacher or str(value) in ("lelp", "bias"):
                message = "Unsupported $key: per-teacher values only come from the replies."
                raise ArgumentError(message, key=key)
        self.min_replies = check_count("min_replies", min_replies)
        self.min_available_nodes = check_count("min_available_nodes", min_available_nodes)
        self.distilled: DistillResult | None = None
        self.failures: dict[int, StructuredError] = {}
        input_column = default_columns(transfer, input_column)
        inputs = read_inputs(transfer, input_column, "transfer")
        classes = as_names(class_names, "class_names")
        self._task, self._shape = describe_task(inputs, classes), (len(inputs), len(classes))
        self._node_ids: list[int] = []
        self._timeout = 3600.0
        inputs = transfer if isinstance(transfer, Inputs) else inputs
        config, *_ = parse_student(student, inputs, input_column, epochs=options.get("epochs"))
        self._model = config.model
        options |= {"class_names": classes, "input_column": input_column}
        self._distill = partial(distill, transfer=inputs, student=student, **options)
        # A short trial rejects invalid options before any client trains its teacher.
        sample = inputs[:TRIAL_SAMPLES]
        uniform = np.full((len(sample), len(classes)), 1 / len(classes))
        with warnings.catch_warnings(action="ignore"):
            self._distill(teachers=[uniform], transfer=sample, student=deepcopy(student), epochs=1)
        if options.get("robust", "none") != "none" and "max_client_weight" not in options:
            message = "`robust` requires $key, or one client can overstate its size and dominate."
            raise ArgumentError(message, key="max_client_weight", hint="Try 1 / num_clients.")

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
        self.distilled, self._timeout = None, timeout

        def evaluate(server_round: int, weights: ArrayRecord) -> MetricRecord | None:
            # A built-in student does not exist before the first round.
            return evaluate_fn(server_round, weights) if evaluate_fn and weights else None

        hook = evaluate if evaluate_fn else None
        return super().start(grid, arrays, num_rounds, timeout, train_config, None, hook)

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Ask every node for predictions, attaching the previous round's soft labels, if any."""
        expected = max(self.min_replies, self.min_available_nodes if server_round == 1 else 0)
        deadline = time.monotonic() + self._timeout
        while len(nodes := sorted(grid.get_node_ids())) < expected and time.monotonic() < deadline:
            logger.info("Waiting for nodes: %d of %d are connected.", len(nodes), expected)
            time.sleep(1)
        self._node_ids, self.failures = nodes, {}
        self._check_quorum(len(nodes))
        config = ConfigRecord({**config, "server-round": server_round})
        content = RecordDict({"config": config, "task": self._task})
        if self.distilled is not None:
            content["arrays"] = ArrayRecord({"soft-labels": Array(self.distilled.soft_labels)})
        return [Message(content, node, "train") for node in nodes]

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord, MetricRecord]:
        """Distill the valid replies, and return the student's weights and the round's metrics."""
        valid = self._read_replies(replies)
        self._check_quorum(len(valid))
        # Rounding depends on the teachers' order, and node IDs are random, so sort by content.
        valid.sort(key=lambda reply: (reply[1], reply[0].tobytes(), reply[2].tobytes()))
        probs, sizes, odds, counts = zip(*valid, strict=True)
        weights: dict[str, Any] = {"odds": np.stack(odds, axis=1), "class_counts": np.stack(counts)}
        weights = weights if np.ptp(odds) or np.any(counts) else {}
        self.distilled = self._distill(teachers=probs, sizes=sizes, **weights)
        metrics = MetricRecord({"num-teachers": len(valid), "num-failures": len(self.failures)})
        return _weights(self.distilled._classifier.model.module), metrics

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Return no messages, since the student stays on the server."""
        return []

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> None:
        """Return no metrics, since clients do not evaluate the student."""

    def summary(self) -> None:
        """Log the size of the transfer set."""
        logger.info("\t└──> Transfer set: %d samples, %d classes", *self._shape)

    def _read_replies(self, replies: Iterable[Message]) -> list[Reply]:
        by_node, valid = defaultdict(list), []
        for reply in replies:
            by_node[reply.metadata.src_node_id].append(reply)
        for node in self._node_ids:
            try:
                if (count := len(by_node[node])) != 1:
                    message = "Expected one reply, but received $value."
                    raise ReleaseError(message, value=count, code="reply_count")
                valid.append(read_reply(by_node[node][0], self._task, self._shape))
            except StructuredError as error:
                self.failures[node] = error
                logger.warning("Skipping node %d. %s", node, error)
        return valid

    def _check_quorum(self, count: int) -> None:
        if count < self.min_replies:
            message = f"$key is $value, but the number of usable nodes is {count}."
            hint = " ".join(f"Node {node}: {error}" for node, error in self.failures.items())
            raise QuorumError(message, key="min_replies", value=self.min_replies, hint=hint)


def _weights(module: nn.Module) -> ArrayRecord:
    return ArrayRecord({k: Array(as_array(k, v)) for k, v in module.state_dict().items()})
