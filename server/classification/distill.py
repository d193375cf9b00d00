"""Train one student per distillation method on the teachers' predictions."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.cache.keys import digest, fields_except
from fedkd._utils.files import read_arrays, read_json_or_none, write_arrays, write_json
from fedkd._utils.seeds import derive_seed
from fedkd.app.engines.tasks import Task, run_tasks
from fedkd.data.samples import Samples
from fedkd.data.types import to_inputs
from fedkd.data.types.spec import InputSpec
from fedkd.errors import ModelError, Notice, rescope_error_key
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.federation.run_directory import RunDirectory
from fedkd.methods.base import Method, Targets, TunableMixin, checked_targets
from fedkd.methods.feature_distillation import FeatureMethod
from fedkd.methods.transfer import StudentSamples
from fedkd.metrics.calibration import negative_log_likelihood
from fedkd.models import Classifier, TrainableModel, classifier
from fedkd.models.determinism import fork_rng, single_thread
from fedkd.models.inputs import ModelInputs, Subset
from fedkd.models.serialization import HISTORY_FILE
from fedkd.models.subclass_head import DEFAULT_LAYOUT, MarginalizedClassifier, OutputLayout
from fedkd.models.training.calibration import calibrate, fold_temperature
from fedkd.models.training.checkpoints import checkpointing
from fedkd.models.training.feature_hooks import FeatureDistillationWrapper
from fedkd.models.training.trainer import (
    History,
    LossFunction,
    as_inputs,
    fit,
    mean_loss,
    predict_proba,
    reindex,
    train_val_split,
)
from fedkd.transport.ground_cost import LabelSpace

from .subclass_view import write_subclasses

TUNING_FRACTION = 0.25


Record = tuple[str, Mapping[str, Any]]


@dataclass(frozen=True)
class BufferedRunDirectory(RunDirectory):
    """A run directory that buffers log records, so that only the main process writes logs."""

    buffer: list[Record] = field(default_factory=list)

    def log(self, name: str, record: Mapping[str, Any]) -> None:
        """Buffer a record for ``<name>.jsonl``."""
        self.buffer.append((name, record))


@dataclass(frozen=True)
class StudentTrainer:
    """Train all students of a run from the same initialization, so that methods are comparable.

    Attributes:
        folder: Run directory.
        model: Model type and hyperparameters of the students.
        class_names: Class names, in index order.
        seed: Run seed.
        transfer: Texts of the transfer set.
        test: Texts of the public test set.
        init_from: Directory of a saved classifier to warm-start from, if any.
        validation: Labeled data for model selection. If None, held-out soft labels are used.
        calibration_set: Labeled data for temperature scaling. If None, calibration is skipped.
        previous_round: Directory of the previous round, whose students are trained further.
        fit_inputs: Samples to fit the featurizer on, if ``transfer`` is only this round's subset.
        input_columns: The columns that saved students read.
        samples: Which transfer samples to train and validate on.
        code_version: The user's version of custom code, for cache keys.
    """

    folder: RunDirectory
    model: TrainableModel
    class_names: tuple[str, ...]
    seed: int
    transfer: Sequence[str]
    test: Sequence[str]
    init_from: Path | None = None
    validation: Samples | None = None
    calibration_set: Samples | None = None
    previous_round: RunDirectory | None = None
    fit_inputs: Sequence[Any] | None = None
    samples: StudentSamples = field(default_factory=StudentSamples)
    code_version: str | None = None
    input_columns: Sequence[str] = ()
    _inputs: dict[str, ModelInputs] = field(default_factory=dict, init=False, repr=False)

    def __getstate__(self) -> dict[str, Any]:
        """Omit the feature cache when pickling; worker processes rebuild it."""
        return {**vars(self), "_inputs": {}}

    @property
    def cache_inputs(self) -> object:
        """The settings and data that all students depend on."""
        return fields_except(self, "folder", "previous_round", "_inputs")

    def distill_all(
        self,
        methods: Sequence[Method],
        predictions: Mapping[str, TeacherPredictions],
        spaces: Mapping[str, LabelSpace],
    ) -> dict[str, Float64Array]:
        """Train all students and return their test probabilities by method key.

        Training is parallel if the run has workers. Cached students are reused.
        """
        files = {m.key: self.folder.student(m.key) / "predictions.npz" for m in methods}
        results = run_tasks(
            Task(
                distill_student,
                (self, method, predictions[method.key], spaces[method.key]),
                name=f"seed {self.seed}, {method.key}",
                model=dict(self.model),
                reads=[predictions[method.key].folder],
            )
            for method in methods
        )
        for method, (records, seconds) in zip(methods, results, strict=True):
            if any(dict(record) not in self.folder.records(name) for name, record in records):
                for name, record in records:  # unless an interrupted run has logged them
                    self.folder.log(name, record)
                self.folder.end_stage(f"distill {method.key}", seconds)
        return {key: read_arrays(file)["test"].astype(np.float64) for key, file in files.items()}

    def distill(
        self, method: Method, predictions: TeacherPredictions, space: LabelSpace
    ) -> Float64Array:
        """Tune, train, calibrate and save one student; return its test probabilities."""
        folder = self.folder.student(method.key)
        strength = round(predictions.prior_strength, 4)
        self.folder.log(
            "events", {"event": "targets", "method": method.key, "prior_strength": strength}
        )
        tuned = self.tune(method, predictions, space)
        targets = checked_targets(tuned, predictions, space)
        write_subclasses(
            self.folder,
            method.key,
            targets,
            class_names=self.class_names,
            clients=predictions.clients,
            texts=to_inputs(self.transfer).as_text(),
        )
        student, history = self.train_student(tuned, targets, predictions, space)
        with single_thread():
            student, temperature = self._calibrate(method, student)
            probs = predict_proba(student, self._featurize(student, "test", self.test))
        student.save(folder, self.class_names)
        InputSpec.of(to_inputs(self.transfer), self.input_columns).save(folder)
        self._log_history(method, folder, history, temperature)
        for warning in (*targets.warnings, *history.warnings):
            self.folder.warn(Notice(f"{method.key}: {warning}", code=getattr(warning, "code", "")))
        if not (history.best_epoch or history.head_fitted) and self.init_from is None:
            message = (
                f"The {method.key} student is untrained: no epoch improved the validation loss. "
                "The soft labels may be too few, uniform or noisy. Try a larger transfer set."
            )
            self.folder.warn(Notice(message, code="student_untrained", method=method.key))
        return probs

    def _calibrate(self, method: Method, student: Classifier) -> tuple[Classifier, float]:
        """Apply temperature scaling if there is calibration data; return (student, temperature)."""
        if self.calibration_set is None:
            return student, 1.0
        inputs = self._featurize(student, "validation", self.calibration_set.inputs)
        try:
            return calibrate(student, inputs, self.calibration_set.label)
        except ModelError as error:
            message = f"The {method.key} student could not be calibrated. {error}"
            self.folder.warn(Notice(message, code="calibration_failed", method=method.key))
            return student, 1.0

    def tune(self, method: Method, predictions: TeacherPredictions, space: LabelSpace) -> Method:
        """Return the method's hyperparameter candidate with the lowest validation loss.

        Candidates are scored by cross-entropy at temperature 1: on ``validation`` if set, else on
        the soft labels of the reserved validation samples or of a quarter of the transfer set.
        """
        candidates = method.tuning_candidates if isinstance(method, TunableMixin) else (method,)
        if len(candidates) == 1:
            return candidates[0]
        train, val = self.samples.split(predictions)
        if not len(val):
            parts = train_val_split(len(train), TUNING_FRACTION, self.student_seed)
            train, val = (train[part] for part in parts)

        @single_thread()
        def score(candidate: Method) -> float:
            targets = checked_targets(candidate, predictions, space)
            student, _ = self.train_student(candidate, targets, predictions, space, subset=train)
            if val_loss_fn := self._make_val_loss(student):
                return val_loss_fn()
            probs = predict_proba(student, self._transfer_inputs(student, val))
            consensus = targets.probs.double().numpy()[val]
            return float(-(consensus * np.log(np.maximum(probs, 1e-12))).sum(axis=1).mean())

        scores = [score(candidate) for candidate in candidates]
        best = int(np.argmin(scores))
        self.folder.log(
            "events",
            {
                "event": "chosen",
                "method": method.key,
                "candidate": best,
                "scores": ", ".join(f"{score:.4f}" for score in scores),
            },
        )
        return candidates[best]

    def train_student(
        self,
        method: Method,
        targets: Targets,
        predictions: TeacherPredictions,
        space: LabelSpace,
        subset: Int64Array | None = None,
    ) -> tuple[Classifier, History]:
        """Train a new student with the method's loss and auxiliary module, if it has one.

        ``subset`` restricts training and early stopping to these transfer samples, for tuning.

        Returns:
            The student, with any subclass outputs marginalized, and its training history.
        """
        title = f"{'student' if subset is None else 'tuning'} {method.key}"
        with single_thread():
            student = self.build_student(targets.layout)
            device = next(student.module.parameters()).device
            targets = targets.to(device)

            def loss(logits: Tensor, indices: Tensor) -> Tensor:
                return method.loss(logits, targets, indices)

            train, val = self.samples.split(predictions) if subset is None else (subset, subset[:0])
            data = self._transfer_inputs(student, train)
            val_loss_fn = self._make_val_loss(self._marginalize(student, targets.layout))

            def fit_stage(
                trained: Classifier,
                loss: LossFunction,
                title: str,
                val_loss_fn: Callable[[], float] | None = val_loss_fn,
            ) -> History:
                loss_fn = reindex(loss, train)
                if val_loss_fn is None and len(val):
                    inputs, rows = self._transfer_inputs(student, val), np.arange(len(val))
                    val_loss_fn = partial(mean_loss, trained, inputs, reindex(loss, val), rows)
                return fit(
                    trained,
                    data,
                    loss_fn,
                    self.model,
                    seed=self.student_seed,
                    progress=title,
                    retry=self.init_from is None,
                    val_loss_fn=val_loss_fn,
                )

            if not isinstance(method, FeatureMethod):
                history = fit_stage(student, loss, title)
            else:
                with fork_rng(derive_seed(self.student_seed, "", 0, "beside")):
                    auxiliary = method.auxiliary_module(predictions, space, student)
                wrapper = FeatureDistillationWrapper(student, auxiliary.to(device))
                if method.pretrain_auxiliary:
                    fit_stage(wrapper, wrapper.auxiliary_loss, f"{title}, hints", None)
                    history = fit_stage(student, loss, title)
                else:
                    history = fit_stage(wrapper, wrapper.with_auxiliary(loss), title)
        return self._marginalize(student, targets.layout), history

    @property
    def student_seed(self) -> int:
        """Seed for weight initialization and data shuffling."""
        return derive_seed(self.seed, "server", self.folder.round or 0, "student")

    def build_student(self, layout: OutputLayout = DEFAULT_LAYOUT) -> Classifier:
        """Initialize a student with the output heads in ``layout``, or load a warm start."""
        if self.init_from is not None and layout == DEFAULT_LAYOUT:
            student = classifier.load_classifier(self.init_from, self.folder.cache.root)
            # Undo temperature scaling, since a sharpened student would barely learn.
            history = read_json_or_none(self.init_from / HISTORY_FILE) or {}
            temperature = history.get("temperature", 1.0)
            return student if temperature == 1 else fold_temperature(student, 1 / temperature)
        inputs = self.transfer if self.fit_inputs is None else self.fit_inputs
        return self.model.build(
            layout.num_outputs(len(self.class_names)),
            seed=self.student_seed,
            public_inputs=inputs,
            fit_inputs=inputs,
            cache_dir=self.folder.cache.root,
        )

    def _make_val_loss(self, student: Classifier) -> Callable[[], float] | None:
        """Return a function that computes the NLL on the labeled validation set, if any."""
        if self.validation is None:
            return None
        inputs = self._featurize(student, "validation", self.validation.inputs)
        label = self.validation.label
        return lambda: negative_log_likelihood(predict_proba(student, inputs), label)

    def _marginalize(self, student: Classifier, layout: OutputLayout) -> Classifier:
        """Wrap a student to sum its LELP pseudo-subclass probabilities into class probabilities."""
        if layout == DEFAULT_LAYOUT:
            return student
        return MarginalizedClassifier(len(self.class_names), student, layout)

    def _featurize(self, student: Classifier, name: str, inputs: Sequence[Any]) -> ModelInputs:
        """Featurize texts once for all students, caching the result under ``name``."""
        if name not in self._inputs:
            self._inputs[name] = as_inputs(student, inputs)
        return self._inputs[name]

    def _transfer_inputs(self, student: Classifier, indices: Int64Array) -> ModelInputs:
        """Featurize the transfer samples at ``indices``."""
        inputs = self._featurize(student, "transfer", self.transfer)
        return inputs if len(indices) == len(inputs) else Subset(inputs, indices)

    def _log_history(
        self, method: Method, folder: Path, history: History, temperature: float
    ) -> None:
        losses = history.val_loss
        record = {"val_loss": losses, "best_epoch": history.best_epoch}
        if self.calibration_set is not None:
            record["temperature"] = temperature
        write_json(folder / HISTORY_FILE, record)
        for epoch, loss in enumerate(losses):
            self.folder.log("metrics", {"student": method.key, "epoch": epoch, "val_loss": loss})


def distill_student(
    trainer: StudentTrainer, method: Method, predictions: TeacherPredictions, space: LabelSpace
) -> tuple[list[Record], float]:
    """Distill or restore a student in a worker; return its log records and the seconds taken."""
    start = time.perf_counter()
    folder = BufferedRunDirectory(
        **{item.name: getattr(trainer.folder, item.name) for item in fields(RunDirectory)}
    )
    student, previous = folder.student(method.key), trainer.previous_round

    @checkpointing(folder.root, lambda: digest(key))
    @rescope_error_key("model", "student")
    def distill() -> list[Record]:
        init_from = previous.student(method.key) if previous else trainer.init_from
        buffered = replace(trainer, folder=folder, init_from=init_from)
        buffered._inputs.update(trainer._inputs)
        probs = buffered.distill(method, predictions, space)
        write_arrays(student / "predictions.npz", {"test": probs})
        if previous is None:  # Otherwise each student has its own saved featurizer.
            trainer._inputs.update(buffered._inputs)
        return folder.buffer

    key = [trainer.cache_inputs, previous and previous.student(method.key), method, space]
    key += [fields_except(predictions, "folder", "headers")]
    key += predictions.files(follow_ups=bool(method.requirements.follow_ups))
    outputs = [str(student.relative_to(folder.root)), f"subclasses/{student.name}.json"]
    records = folder.cache.run("students", key, folder.root, outputs, distill)
    return records, time.perf_counter() - start
