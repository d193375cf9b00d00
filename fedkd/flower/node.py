"""A ClientApp's side of anchored rounds."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import KW_ONLY, asdict, dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np
import torch
from flwr.app import ConfigRecord, Context, Message, MetricRecord, RecordDict

from fedkd._utils.arrays import AnyArray, Float32Array, Int64Array
from fedkd._utils.seeds import derive_seed
from fedkd.calibration.validation import UNITS, ValidationSums
from fedkd.distillation.augmentation import unwrap
from fedkd.distillation.inputs import default_columns
from fedkd.distillation.open_set import open_set_odds
from fedkd.distillation.students import ModuleConfig
from fedkd.distillation.teachers import as_names
from fedkd.errors import ArgumentError, PolicyError, ReleaseError
from fedkd.flower import rounds, statistics
from fedkd.flower.local_models import LocalModels
from fedkd.flower.replies import array_record, error_reply, read_request, reply_with_predictions
from fedkd.flower.synthetic import SyntheticSet
from fedkd.generators import Generator, GeneratorKind, Perturbation
from fedkd.generators.base import check_integer
from fedkd.models import Classifier
from fedkd.models.base import TrainableModel
from fedkd.models.training.anchored import has_same_architecture
from fedkd.pipeline.local_data import LocalData
from fedkd.pipeline.settings import DEFAULT_NUM_ROUNDS, query_range

STATE = "fedkd"  # name of the record in `context.state`
NUM_PLACEHOLDERS = 16


@dataclass(frozen=True, eq=False)
class AnchoredNode:
    """One client's data, with which it answers a :class:`DistillationStrategy` in anchored rounds.

    The node holds out a tenth of its people to validate each student, and trains teachers from the
    student on the rest. Like a scenario's client, it removes rare words and categories for built-in
    models, adds noise to class sizes, and loads only checked weights into a student that it builds
    itself. In one Flower run, it accepts one student and trains one teacher per round. If the
    federation is too small to validate, its teacher trains on all samples.

    There is no differential privacy, and a server can build a student that reveals single samples.
    Arguments are checked when a request arrives, so that no error's text reaches the server.

    Args:
        transfer: The public transfer set or the kind of generator, as on the server.
        inputs: The private samples, in any format that the student's ``predict`` accepts.
        labels: Their classes, as in ``class_names``, shape (num_samples,).
        student: A built-in model type, a module or a dict of settings, with the architecture of the
            server's student. A module is copied.
        class_names: The server's classes, in the same order.
        perturbation: The source of the held-out split and of all noise. Keep its key secret and
            reuse it, or the server can average several replies.
        teacher: The settings of a built-in teacher, by default the student's. With another
            architecture, it learns a correction to the student's logits.
        groups: The ID of each sample's person, shape (num_samples,).
        input_column: The input column of a DataFrame or Dataset, or a list for pairs or tables.
        min_document_frequency: Number of people who must have a word or category. 1 keeps all.
        max_rounds: The largest number of rounds that the node serves.

    Example:
        >>> from flwr.clientapp import ClientApp
        >>> app = ClientApp()
        >>> @app.query("statistics")
        ... @app.train()
        ... @app.train("anchored")
        ... def reply(message, context):
        ...     options = {"class_names": ["no", "yes"], "perturbation": Perturbation(secret_key)}
        ...     return AnchoredNode(kind, rows, labels, "mlp", **options).reply(message, context)
    """

    transfer: Any = field(repr=False)
    inputs: Any = field(repr=False)
    labels: Any = field(repr=False)
    student: Any = None
    _: KW_ONLY
    class_names: Sequence[Any]
    perturbation: Perturbation
    teacher: Any = None
    groups: Any = field(default=None, repr=False)
    input_column: str | Sequence[str] = "text"
    min_document_frequency: int = 2
    max_rounds: int = DEFAULT_NUM_ROUNDS

    @property
    def train_indices(self) -> Int64Array:
        """The samples that are not held out, shape (num_train,). Fit any own model on these."""
        train, _ = self._data.split
        return train

    def reply(self, message: Message, context: Context, model: Any = None) -> Message:
        """Answer a ``query.statistics``, ``train`` or ``train.anchored`` message.

        Args:
            message: The message that the ClientApp's handler received.
            context: The node's context, whose ``state`` records what has been answered.
            model: For a ``train`` message, a teacher that you fitted on :attr:`train_indices`, as
                in ``reply_with_predictions``. By default, the node trains ``teacher``.

        Returns:
            The reply. If an argument or the request is invalid, the exception is logged and an
            error reply is returned.
        """
        try:
            message_type = message.metadata.message_type
            if message_type == rounds.MESSAGE_TYPE:
                return self._reply_to_round(message, context)
            if message_type == statistics.MESSAGE_TYPE:
                return self._with_offer(self._reply_with_statistics(message))
            return self._with_offer(self._reply_with_predictions(message, context, model))
        except Exception as error:
            return error_reply(message, error)

    def validate(self, message: Message, context: Context) -> ValidationSums:
        """Evaluate the student in a ``train.anchored`` message on the held-out samples.

        Raises:
            PolicyError: If the round exceeds ``max_rounds``, or already had another student.
            ReleaseError: If the message is about other samples, or its student is invalid.
        """
        models = self._read_models(message, context)
        index = self._read_round(message, minimum=0)
        records = message.content.config_records
        current = _receive(models, records[rounds.STUDENT], context, index)
        first = _receive(models, records[rounds.FIRST_STUDENT], context, 0) if index else current
        sums = asdict(self._data_for(models).validate(current, first, models.student))
        return ValidationSums(**{name: np.rint(UNITS * a) / UNITS for name, a in sums.items()})

    def teach(self, message: Message, context: Context) -> Float32Array:
        """Train an anchored teacher from the student in a ``train.anchored`` message.

        Returns:
            Its probabilities at temperature 2, shape (num_queries, num_classes).

        Raises:
            PolicyError: If the round exceeds ``max_rounds``, or already had another teacher.
            ReleaseError: If the message is about other samples, or its student is invalid.
        """
        models = self._read_models(message, context)
        index = self._read_round(message, minimum=1)
        records = message.content.config_records
        share = records[rounds.STEP].get("share")
        if not (isinstance(share, float) and 0 < share <= 1):
            raise ReleaseError("$key must be in (0, 1], got $value.", key="share", value=share)
        student = _receive(models, records[rounds.STUDENT], context, index - 1)
        _pin(context, "share", index, repr(share))
        rows = query_range(index, len(models.queries))
        queries = models.queries[rows.start : rows.stop]
        with torch.enable_grad():
            probs = self._data_for(models).teach(
                student,
                models.student,
                models.teacher,
                queries,
                share=share,
                seed=self._seed(index),
            )
        return probs.astype(np.float32)

    @cached_property
    def _classes(self) -> tuple[str, ...]:
        return as_names(self.class_names, "class_names")

    @cached_property
    def _data(self) -> LocalData:
        """The checked labels and protections, with ``inputs`` as the user gave them."""
        statistics.check_perturbation(self.perturbation)
        check_integer("min_document_frequency", self.min_document_frequency, 1, 2**63)
        labels = statistics.encode_labels(self.labels, self._classes)
        groups = [] if self.groups is None else list(map(str, self.groups))
        if labels.shape != (len(self.inputs),) or not len(labels):
            message = "$key must have one class for each of at least one sample in `inputs`."
            raise ArgumentError(message, key="labels")
        if self.groups is not None and len(groups) != len(labels):
            raise ArgumentError("$key must have one ID for each sample in `inputs`.", key="groups")
        frequency = self.min_document_frequency
        return LocalData(self.inputs, labels, self.perturbation, groups, frequency)

    def _data_for(self, models: LocalModels) -> LocalData:
        return replace(self._data, inputs=models.read_private(self.inputs, self.input_column))

    def _seed(self, index: int) -> int:
        """Return a seed for a round that differs between nodes, and is the same in a retry."""
        name = hashlib.sha256(self.perturbation.key + b"teachers").hexdigest()
        return derive_seed(0, name, index, "anchored teacher")

    def _with_offer(self, reply: Message) -> Message:
        """Tell the server that this node takes part in anchored rounds."""
        if reply.has_error():
            return reply
        is_correction = False
        if self.teacher is not None:
            models = self._parse_models(None)
            is_correction = not has_same_architecture(models.teacher, models.student)
        offer = ConfigRecord({"teacher": "correction" if is_correction else "student"})
        reply.content[rounds.OFFER] = offer
        reply.content["metrics"] = MetricRecord({"num-examples": len(self._data.labels)})
        return reply

    def _reply_with_statistics(self, message: Message) -> Message:
        kind = self.transfer
        if not isinstance(kind, GeneratorKind):
            text = "The server asked for statistics, but $key is not a kind of generator."
            raise ArgumentError(text, key="transfer")
        train = self.train_indices
        samples = statistics.read_private(self.inputs, kind, self.input_column)
        return statistics.reply_with_statistics(
            message,
            kind,
            [samples[row] for row in train] if isinstance(samples, list) else samples[train],
            np.take(self._classes, self._data.training_labels),
            class_names=self._classes,
            perturbation=self.perturbation,
            groups=self._data.training_groups or None,
        )

    def _reply_with_predictions(self, message: Message, context: Context, model: Any) -> Message:
        """Answer the round of independent teachers, which some federations and methods need."""
        odds = None
        data = self._data
        if model is None:
            models = self._read_models(message, context)
            is_one_shot = rounds.ONE_SHOT in message.content.config_records.get("config", {})
            data = replace(self._data_for(models), holds_out=not is_one_shot)
            model = models.predict_independently(data, self._seed(0))
            odds = self._open_set_odds(models, data)
        labels = data.training_labels
        people = data.training_groups or range(len(labels))
        classes_of_people = [label for label, _ in set(zip(labels, people, strict=True))]
        return reply_with_predictions(
            message,
            model,
            self.transfer,
            class_names=self.class_names,
            num_examples=len(labels),
            input_column=self.input_column,
            odds=odds,
            class_counts=np.bincount(classes_of_people, minlength=len(self._classes)),
            perturbation=self.perturbation,
        )

    def _open_set_odds(self, models: LocalModels, data: LocalData) -> Float32Array | None:
        """Return a built-in teacher's instance weights, shape (num_samples,)."""
        teacher = models.teacher
        if isinstance(teacher, ModuleConfig):
            return None
        is_network = isinstance(teacher, TrainableModel) and teacher.uses_gradients
        train, _ = data.split
        return open_set_odds(
            data.inputs[train],
            data.training_labels,
            models.queries,
            teacher.model_dump(exclude_unset=True) if is_network else None,
            groups=data.training_groups or None,
            min_document_frequency=data.min_frequency,
            seed=self._seed(0),
        )

    def _reply_to_round(self, message: Message, context: Context) -> Message:
        arrays: dict[str, AnyArray]
        if message.content.config_records[rounds.STEP].get("name") == "validate":
            arrays = asdict(self.validate(message, context))
        else:
            arrays = {"probs": self.teach(message, context)}
        record = array_record(arrays)
        task = message.content.config_records["task"]  # checked by both methods
        return Message(RecordDict({"arrays": record, "task": task}), reply_to=message)

    def _read_round(self, message: Message, minimum: int) -> int:
        index: Any = message.content.config_records[rounds.STEP].get("round")
        check_integer("round", index, minimum, 2**63)
        if index > self.max_rounds:
            raise PolicyError("The server asked for round $value. See $key.", key="max_rounds")
        return int(index)

    def _read_models(self, message: Message, context: Context) -> LocalModels:
        """Check the request's transfer set, which then stays the same for the whole run."""
        _, _, task = read_request(message, self.transfer, self._classes, self.input_column)
        _pin(context, "transfer", 0, str(task["transfer-hash"]))
        return self._parse_models(message)

    def _parse_models(self, message: Message | None) -> LocalModels:
        """Return the models for a request. Without one, synthetic samples are placeholders."""
        transfer = self.transfer
        if isinstance(transfer, GeneratorKind | Generator):
            if message is None:
                kind = transfer.kind if isinstance(transfer, Generator) else transfer
                synthetic = SyntheticSet.placeholder(kind, NUM_PLACEHOLDERS, 0)
            else:
                synthetic = SyntheticSet.read(message, transfer)
            samples = synthetic.samples
            columns = synthetic.columns
        else:
            samples, _ = unwrap(transfer)
            columns = default_columns(samples, self.input_column)
        return LocalModels.parse(self.student, self.teacher, samples, columns, self._classes)


def _receive(models: LocalModels, record: ConfigRecord, context: Context, index: int) -> Classifier:
    """Load an untrusted student, unless the server has sent another one with this index."""
    student = models.load_student(record)
    weights = record["weights"]
    assert isinstance(weights, bytes), "checked when loading"
    _pin(context, "student", index, hashlib.sha256(weights).hexdigest())
    return student


def _pin(context: Context, key: str, index: int, value: str) -> None:
    """Remember a part of a round's request, since each variation of it would reveal more."""
    if STATE not in context.state:
        context.state[STATE] = ConfigRecord()
    pinned = context.state.config_records[STATE]
    if pinned.setdefault(f"{key}-{index}", value) != value:
        message = "This node has already answered for another $key in this run and round."
        raise PolicyError(message, key=key, code="second_request")
