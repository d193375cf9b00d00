"""From the teachers' answers to a student for each method."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import read_json_or_none, write_arrays, write_json
from fedkd._utils.seeds import derive_seed
from fedkd.data.samples import TextDataset
from fedkd.engines.workers import parallel_starmap
from fedkd.errors import ModelError
from fedkd.methods.base import Method, Targets
from fedkd.metrics.calibration import negative_log_likelihood
from fedkd.models import Classifier, TrainableModel, classifier
from fedkd.models.determinism import fork_rng, single_thread
from fedkd.models.inputs import Inputs, Subset
from fedkd.models.serialization import HISTORY_FILE
from fedkd.models.subclass_head import DEFAULT_LAYOUT, MarginalizedClassifier, OutputLayout
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.run_directory import RunDirectory
from fedkd.training.calibration import calibrate, fold_temperature
from fedkd.training.feature_hooks import FeatureDistillationWrapper
from fedkd.training.trainer import (
    History,
    LossFunction,
    as_inputs,
    fit,
    predict_proba,
    train_val_split,
)
from fedkd.transport.ground_cost import LabelSpace

from .subclass_view import write_subclasses

TUNING_FRACTION = 0.25


Record = tuple[str, Mapping[str, Any]]


@dataclass(frozen=True)
class DistillationTask:
    """What makes a student.

    Attributes:
        method: makes the targets and the loss.
        predictions: the teachers' answers on the transfer set, as this method reads them.
        space: the labels and their ground cost.
    """

    method: Method
    predictions: TeacherPredictions
    space: LabelSpace


@dataclass(frozen=True)
class BufferedRunDirectory(RunDirectory):
    """A run folder whose records are kept for whoever writes them."""

    buffer: list[Record] = field(default_factory=list)

    def log(self, name: str, record: Mapping[str, Any]) -> None:
        """Keep a record for ``<name>.jsonl``."""
        self.buffer.append((name, record))


@dataclass(frozen=True)
class StudentTrainer:
    """Trains the students of one run, all from the same first weights.

    A comparison between two of them thus differs in targets and loss alone.

    Attributes:
        folder: the run folder.
        model: the students' kind and settings.
        class_names: names of the labels.
        seed: of the run.
        transfer: texts of the transfer set.
        test: texts of the public test set.
        init_from: folder of a saved classifier as which students begin. None: with first weights.
        validation: labeled rows that choose among students. None: the teachers' consensus does.
        calibration_set: labeled rows by which a finished student is made as sure as it is right. None:
            it stays as sure as its targets are.
        previous_round: the round before, as whose students these begin. None: there was none.
        vocab_texts: texts that features are made of, where a round has only some of them.
    """

    folder: RunDirectory
    model: TrainableModel
    class_names: tuple[str, ...]
    seed: int
    transfer: Sequence[str]
    test: Sequence[str]
    init_from: Path | None = None
    validation: TextDataset | None = None
    calibration_set: TextDataset | None = None
    previous_round: RunDirectory | None = None
    vocab_texts: Sequence[str] | None = None
    _inputs: dict[str, Inputs] = field(default_factory=dict, init=False, repr=False)

    def __getstate__(self) -> dict[str, Any]:
        """Leave featurized texts behind on the way to another process, which makes its own."""
        return {**vars(self), "_inputs": {}}

    def distill_all(self, tasks: Sequence[DistillationTask]) -> dict[str, Float64Array]:
        """Return what each method's student says of the test set, (rows, labels), by method key.

        Students are trained side by side where the run has workers. One that is on disk already,
        from a run that was stopped, is used as it is.
        """
        files = {t.method.key: self.folder.student(t.method.key) / "predictions.npz" for t in tasks}
        missing = [task for task in tasks if not files[task.method.key].is_file()]
        taught = parallel_starmap(distill_student, ((self, task) for task in missing))
        for task, (probs, records, seconds) in zip(missing, taught, strict=True):
            for name, record in records:
                self.folder.log(name, record)
            write_arrays(files[task.method.key], {"test": probs})
            self.folder.end_stage(f"distill {task.method.key}", seconds)
        return {key: load_predictions(file) for key, file in files.items()}

    def distill(
        self, method: Method, predictions: TeacherPredictions, space: LabelSpace
    ) -> Float64Array:
        """Train and save a method's student; return what it says of the test set, (rows, labels).

        Args:
            method: makes the targets and the loss.
            predictions: the teachers' answers on the transfer set, as this method reads them.
            space: the labels and their ground cost.
        """
        if self.previous_round is not None:
            warm = replace(
                self, init_from=self.previous_round.student(method.key), previous_round=None
            )
            return warm.distill(method, predictions, space)
        folder = self.folder.student(method.key)
        strength = round(predictions.prior_strength, 4)
        self.folder.log(
            "events", {"event": "targets", "method": method.key, "prior_strength": strength}
        )
        tuned = self.tune(method, predictions, space)
        targets = tuned.build_targets(predictions, space)
        write_subclasses(
            self.folder,
            method.key,
            targets,
            class_names=self.class_names,
            clients=predictions.clients,
            texts=self.transfer if self.model.text_inputs else [],
        )
        student, history = self.train_student(tuned, targets, predictions, space)
        with single_thread():
            student, temperature = self._calibrate(method, student)
            probs = predict_proba(student, self._featurize(student, "test", self.test))
        student.save(folder, self.class_names)
        self._log_history(method, folder, history, temperature)
        for warning in targets.warnings:
            self.folder.warn(f"{method.key}: {warning}")
        if not history.best_epoch and self.init_from is None:
            self.folder.warn(
                f"{method.key}: its student is untrained, for no epoch brought it nearer to the "
                "answers on held-out rows: they are too few, too flat or too noisy to learn from. "
                "Try more transfer rows"
            )
        return probs

    def _calibrate(self, method: Method, student: Classifier) -> tuple[Classifier, float]:
        """Return the student as sure as it is right, where labels tell, and its temperature."""
        if self.calibration_set is None:
            return student, 1.0
        inputs = self._featurize(student, "judged", self.calibration_set.text)
        try:
            return calibrate(student, inputs, self.calibration_set.label)
        except ModelError as error:
            self.folder.warn(f"{method.key} stays as sure as its targets are. {error}")
            return student, 1.0

    def tune(self, method: Method, predictions: TeacherPredictions, space: LabelSpace) -> Method:
        """Return the candidate whose student, kept from some transfer rows, answers them best.

        A quarter of the rows is held out for each candidate; the score is the cross-entropy of the
        student's untempered answer to the teachers' consensus there. No label is looked at, unless
        there are ``judged`` rows, whose labels take the place of the consensus.
        """
        candidates = method.tuning_candidates
        if len(candidates) == 1:
            return candidates[0]
        inputs = self._featurize(self.build_student(), "transfer", self.transfer)
        rows = train_val_split(len(inputs), TUNING_FRACTION, self.student_seed)
        scores = [
            self._held_out_score(
                candidate, candidate.build_targets(predictions, space), inputs, rows
            )
            for candidate in candidates
        ]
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
        self, method: Method, targets: Targets, predictions: TeacherPredictions, space: LabelSpace
    ) -> tuple[Classifier, History]:
        """Train a fresh student, with the method's auxiliary module if it has one.

        Args:
            method: gives the loss and the auxiliary module.
            targets: what it made of the intake.
            predictions: the teachers' answers, as this method reads them.
            space: the label space in which it made them.
        Returns:
            The student as it answers for labels, and the course of its training.
        """

        title = f"student {method.key}"
        with single_thread():
            student = self.build_student(targets.layout)
            inputs = self._featurize(student, "transfer", self.transfer)
            device = next(student.module.parameters()).device
            targets = targets.to(device)

            def loss(logits: Tensor, indices: Tensor) -> Tensor:
                return method.loss(logits, targets, indices)

            answered = np.flatnonzero(
                predictions.read_mask(slice(0, predictions.num_samples)).any(axis=0)
            )
            index = torch.from_numpy(answered)

            judge = self._judge(self._for_labels(student, targets.layout))

            def fit_stage(
                trained: Classifier,
                loss: LossFunction,
                title: str,
                judge: Callable[[], float] | None = judge,
            ) -> History:
                read, read_loss = inputs, loss
                if len(answered) < len(inputs):  # what nobody has answered teaches nothing
                    read = Subset(inputs, answered)
                    read_loss = lambda outputs, rows: loss(outputs, index[rows])  # noqa: E731
                seed = self.student_seed
                return fit(
                    trained,
                    read,
                    read_loss,
                    self.model,
                    seed=seed,
                    progress=title,
                    val_loss_fn=judge,
                )

            with fork_rng(derive_seed(self.student_seed, "", 0, "beside")):
                auxiliary = method.auxiliary_module(predictions, space, student)
            if auxiliary is None:
                history = fit_stage(student, loss, title)
            else:
                tap = FeatureDistillationWrapper(student, auxiliary.to(device))
                if method.pretrain_auxiliary:
                    fit_stage(tap, tap.auxiliary_loss, f"{title}, hints", None)
                    history = fit_stage(student, loss, title)
                else:
                    history = fit_stage(tap, tap.with_auxiliary(loss), title)
        return self._for_labels(student, targets.layout), history

    @property
    def student_seed(self) -> int:
        """What the first weights and the order of the rows follow from."""
        return derive_seed(self.seed, "server", self.folder.round or 0, "student")

    def build_student(self, layout: OutputLayout = DEFAULT_LAYOUT) -> Classifier:
        """Return a student before its training, with the outputs that a layout asks for."""
        if self.init_from is not None:
            assert layout == DEFAULT_LAYOUT, "checked with the scenario"
            student = classifier.load_classifier(self.init_from, self.folder.root / "cache")
            # A student that was made surer would hardly learn: it begins as it ended its training.
            temperature = (read_json_or_none(self.init_from / HISTORY_FILE) or {}).get(
                "temperature", 1.0
            )
            return student if temperature == 1 else fold_temperature(student, 1 / temperature)
        texts = self.transfer if self.vocab_texts is None else self.vocab_texts
        return self.model.build(
            layout.num_outputs(len(self.class_names)),
            seed=self.student_seed,
            public_texts=texts,
            fit_texts=texts,
            cache_dir=self.folder.root / "cache",
        )

    def _held_out_score(
        self, method: Method, targets: Targets, inputs: Inputs, rows: tuple[Int64Array, Int64Array]
    ) -> float:
        """Return how far a student is from the consensus on the second rows, trained on the first.

        The cross-entropy: the mean of −Σ_c p_c log s_c, p the consensus and s the student's answer.
        """
        training_rows, held_out = rows
        index = torch.from_numpy(training_rows)
        with single_thread():
            student = self.build_student(targets.layout)
            moved = targets.to(next(student.module.parameters()).device)
            label_classifier = self._for_labels(student, targets.layout)
            judge = self._judge(label_classifier)
            fit(
                student,
                Subset(inputs, training_rows),
                lambda logits, rows: method.loss(logits, moved, index[rows]),
                self.model,
                seed=self.student_seed,
                progress=f"choosing for {method.key}",
                val_loss_fn=judge,
            )
            if judge is not None:
                return judge()
            probs = predict_proba(label_classifier, Subset(inputs, held_out))
        consensus = targets.probs[torch.from_numpy(held_out)].double().numpy()
        return float(-(consensus * np.log(np.maximum(probs, 1e-12))).sum(axis=1).mean())

    def _judge(self, student: Classifier) -> Callable[[], float] | None:
        """Return what measures a student by the server's labels; None where it has none to spare.

        The measure is the mean of −log s_y, y the true label and s the student's answer.
        """
        if self.validation is None:
            return None
        inputs, label = (
            self._featurize(student, "judged", self.validation.text),
            self.validation.label,
        )
        return lambda: negative_log_likelihood(predict_proba(student, inputs), label)

    def _for_labels(self, student: Classifier, layout: OutputLayout) -> Classifier:
        """Return the student as it answers for labels, whatever outputs it has."""
        if layout == DEFAULT_LAYOUT:
            return student
        return MarginalizedClassifier(len(self.class_names), student, layout)

    def _featurize(self, student: Classifier, name: str, texts: Sequence[str]) -> Inputs:
        """Return a public set as the students read it, the same for all of them."""
        if name not in self._inputs:
            self._inputs[name] = as_inputs(student, texts)
        return self._inputs[name]

    def _log_history(
        self, method: Method, folder: Path, history: History, temperature: float
    ) -> None:
        losses = history.val_loss
        facts = {"val_loss": losses, "best_epoch": history.best_epoch}
        if self.calibration_set is not None:
            facts["temperature"] = temperature
        write_json(folder / HISTORY_FILE, facts)
        # Not in the student's folder, whose digest is the same on every machine.
        seconds = {"event": "epoch", "student": method.key, "seconds": history.seconds}
        self.folder.log("events", seconds)
        for epoch, loss in enumerate(losses):
            self.folder.log("metrics", {"student": method.key, "epoch": epoch, "val_loss": loss})


def distill_student(
    trainer: StudentTrainer, task: DistillationTask
) -> tuple[Float64Array, list[Record], float]:
    """Distill one student, perhaps in a process of its own.

    Returns:
        What it says of the test set; the records for the run folder, which one process writes in
        the order of the methods; the seconds that it took.
    """
    start = time.perf_counter()
    folder = BufferedRunDirectory(
        **{item.name: getattr(trainer.folder, item.name) for item in fields(RunDirectory)}
    )
    shared = replace(trainer, folder=folder)
    shared._inputs.update(trainer._inputs)
    probs = shared.distill(task.method, task.predictions, task.space)
    trainer._inputs.update(shared._inputs)
    return probs, folder.buffer, time.perf_counter() - start


def load_predictions(path: Path) -> Float64Array:
    """Return the stored test probabilities (rows, labels) float64."""
    with np.load(path, allow_pickle=False) as arrays:
        probs: Float64Array = arrays["test"].astype(np.float64)
    return probs
