"""The global model: the student's kind of classifier, trained on labelled rows of the server's own.

In KNOT's published code (Bhardwaj et al., COLING 2022) it starts the student, and teaches too.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd.arrays import Float64Array
from fedkd.data.rows import Rows, join_rows
from fedkd.data.server_rows import ServerRows
from fedkd.errors import ModelError, ScenarioError, expected, key_called
from fedkd.files import write_arrays
from fedkd.methods.base import Method
from fedkd.models import Classifier, Model, classifier, training
from fedkd.models.determinism import single_thread
from fedkd.models.model_card import read_metadata
from fedkd.scenario.server import GLOBAL, SERVER, SERVER_LABELS, ServerData
from fedkd.seeds import seed_for


def check_server(server: ServerData | None, methods: Sequence[Method], *, summed: bool) -> None:
    """Refuse what ``[server]`` cannot do for these methods, before any data is read.

    Args:
        server: the table; None where there is none.
        methods: those of the scenario.
        summed: whether the server sees one sum of the teachers' answers.

    Raises:
        ScenarioError: naming the key.
    """
    if server is None:
        return
    if summed and server.teacher:
        relation = "be false with secure_sum, whose answers are one sum already"
        raise ScenarioError(expected("server.teacher", True, relation, "teacher = false"))
    for method in methods:
        if server.start == "pretrained" and not method.one_output_a_label:
            relation = f"be 'scratch' for {method.key!r}, whose student has outputs of its own"
            raise ScenarioError(expected("server.start", "pretrained", relation, "'scratch'"))


def check_global_model(
    server: ServerData,
    student: Model,
    labels: Sequence[str],
    parties: Sequence[str],
    *,
    measured: bool,
) -> None:
    """Raise where the global model cannot teach these parties' student, or start it.

    Args:
        server: the scenario's ``[server]``.
        student: its kind and settings.
        labels: their names, in order.
        parties: their names, of which none may be that of the server's teacher.
        measured: whether parties build the student by these settings, to measure it.

    Raises:
        ScenarioError: a party has the teacher's name.
        ModelError: a model that was trained before is of another kind, has other labels, or would
            make a student that parties cannot build.
    """
    if server.teacher and SERVER in parties:
        relation = f"be false beside a party that is called {SERVER!r}"
        raise ScenarioError(expected("server.teacher", True, relation, "another name for it"))
    if server.path is None:
        return
    with key_called("folder", "server.path"):
        saved, names = read_metadata(Path(server.path)), classifier.label_names(Path(server.path))
    if names != tuple(labels):
        relation = f"have the labels {', '.join(labels)} in this order, not {', '.join(names)}"
        remedy = "labels.keep, which orders them, or another model"
        raise ModelError(expected("server.path", server.path, relation, remedy))
    if server.start != "pretrained":
        return
    if saved.kind != student.model:
        relation = f"be of the student's kind, {student.model!r}, to start it, not {saved.kind!r}"
        raise ModelError(expected("server.path", server.path, relation, "start = 'scratch'"))
    settings = student.model_dump(mode="json")
    for key, value in saved.values.items() if measured else ():
        if settings.get(key, value) != value:
            relation = f"have {key} = {settings[key]}, by which parties build it to measure it"
            remedy = f"{key} = {value} under [student]"
            raise ModelError(expected("server.path", server.path, relation, remedy))


@dataclass(frozen=True)
class GlobalModel:
    """A trained global model.

    Attributes:
        folder: where it is saved.
        rows: what it learnt; of a model that was trained before, the rows that judge it.
        transfer: its probabilities for the transfer set, (rows, labels).
        test: for the test set, (rows, labels).
        alone: for the test set those of a student on all labelled rows of the server.
    """

    folder: Path
    rows: Rows
    transfer: Float64Array
    test: Float64Array
    alone: Float64Array

    def predict(self, texts: Sequence[str]) -> Float64Array:
        """Return its probabilities (texts, labels)."""
        with single_thread():
            return training.predict(classifier.load(self.folder), texts)


@dataclass(frozen=True)
class GlobalTrainer:
    """Trains the global model, once a run.

    Attributes:
        home: the server's own folder in the run; what is there already is used as it is.
        student: the kind and settings of the students, and so of this model.
        labels: their names.
        seed: of the run.
        transfer: texts of the transfer set, by which features are made too.
        test: texts of the public test set.
        cache: folder for embeddings.
    """

    home: Path
    student: Model
    labels: tuple[str, ...]
    seed: int
    transfer: Sequence[str]
    test: Sequence[str]
    cache: Path

    def open(self, path: str | None) -> GlobalModel:
        """Return the model saved at ``path``, or else the one that the server's rows make."""
        rows, file = ServerRows.read(self.home), self.home / "answers.npz"
        folder = self.home / "model" if path is None else Path(path)
        if not file.is_file():
            with single_thread():
                if path is None:
                    self._train(rows.learnt, GLOBAL).save(folder, self.labels)
                model = classifier.load(folder, self.cache)
                alone = self._train(join_rows([rows.judged, rows.learnt]), SERVER_LABELS)
                answers = {
                    "transfer": training.predict(model, self.transfer),
                    "test": training.predict(model, self.test),
                    "alone": training.predict(alone, self.test),
                }
            write_arrays(file, answers)
        with np.load(file, allow_pickle=False) as stored:
            answers = {name: stored[name].astype(np.float64) for name in stored}
        return GlobalModel(folder, rows.learnt if path is None else rows.judged, **answers)

    def _train(self, rows: Rows, name: str) -> Classifier:
        """Return a classifier that has learnt the labels of these rows."""
        seed = seed_for(self.seed, SERVER, 0, name)
        model = self.student.build(
            len(self.labels),
            seed=seed,
            public_text=self.transfer,
            fit_text=[*self.transfer, *rows.text],
            cache=self.cache,
        )
        loss = training.hard_labels(rows.label)
        training.fit(model, rows.text, loss, self.student, seed=seed, progress=name)
        return model
