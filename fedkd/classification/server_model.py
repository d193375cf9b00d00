"""The global model: the student's kind of classifier, trained on labeled rows of the server's own.

In KNOT's published code (Bhardwaj et al., COLING 2022) it starts the student, and teaches too.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import write_arrays
from fedkd._utils.seeds import derive_seed
from fedkd.data.samples import TextDataset, concat_datasets
from fedkd.data.server_data import ServerDataset
from fedkd.errors import ModelError, ScenarioError, expected, key_called
from fedkd.methods.base import Method
from fedkd.models import Classifier, TrainableModel, classifier
from fedkd.models.determinism import single_thread
from fedkd.models.serialization import read_metadata
from fedkd.scenario.server import SERVER, SERVER_LABELS_BASELINE, SERVER_MODEL, ServerConfig
from fedkd.training import trainer


def check_server(
    server: ServerConfig | None, methods: Sequence[Method], *, secure_aggregation: bool
) -> None:
    """Refuse what ``[server]`` cannot do for these methods, before any data is read.

    Args:
        server: the table; None where there is none.
        methods: those of the scenario.
        secure_aggregation: whether the server sees one sum of the teachers' answers.

    Raises:
        ScenarioError: naming the key.
    """
    if server is None:
        return
    if secure_aggregation and server.use_as_teacher:
        relation = "be false with secure_aggregation, whose answers are one sum already"
        raise ScenarioError(
            expected("server.use_as_teacher", True, relation, "use_as_teacher = false")
        )
    for method in methods:
        if server.warm_start and not method.one_output_per_class:
            relation = f"be false for {method.key!r}, whose student has outputs of its own"
            raise ScenarioError(expected("server.warm_start", True, relation, "warm_start = false"))


def check_server_model(
    server: ServerConfig,
    student: TrainableModel,
    class_names: Sequence[str],
    clients: Sequence[str],
    *,
    client_evaluation: bool,
) -> None:
    """Raise where the global model cannot teach these clients' student, or start it.

    Args:
        server: the scenario's ``[server]``.
        student: its kind and settings.
        class_names: their names, in order.
        clients: their names, of which none may be that of the server's teacher.
        client_evaluation: whether clients build the student by these settings, to measure it.

    Raises:
        ScenarioError: a client has the teacher's name.
        ModelError: a model that was trained before is of another kind, has other labels, or would
            make a student that clients cannot build.
    """
    if server.use_as_teacher and SERVER in clients:
        relation = f"be false beside a client that is called {SERVER!r}"
        raise ScenarioError(
            expected("server.use_as_teacher", True, relation, "another name for it")
        )
    if server.model_path is None:
        return
    with key_called("folder", "server.model_path"):
        saved, names = (
            read_metadata(Path(server.model_path)),
            classifier.load_class_names(Path(server.model_path)),
        )
    if names != tuple(class_names):
        relation = f"have the labels {', '.join(class_names)} in this order, not {', '.join(names)}"
        remedy = "labels.keep, which orders them, or another model"
        raise ModelError(expected("server.model_path", server.model_path, relation, remedy))
    if not server.warm_start:
        return
    if saved.kind != student.model:
        relation = f"be of the student's kind, {student.model!r}, to start it, not {saved.kind!r}"
        raise ModelError(
            expected("server.model_path", server.model_path, relation, "warm_start = false")
        )
    settings = student.model_dump(mode="json")
    for key, value in saved.values.items() if client_evaluation else ():
        if settings.get(key, value) != value:
            relation = f"have {key} = {settings[key]}, by which clients build it to measure it"
            remedy = f"{key} = {value} under [student]"
            raise ModelError(expected("server.model_path", server.model_path, relation, remedy))


@dataclass(frozen=True)
class ServerModel:
    """A trained global model.

    Attributes:
        folder: where it is saved.
        dataset: what it learned; of a model that was trained before, the rows that judge it.
        transfer_probs: its probabilities for the transfer set, (rows, labels).
        test_probs: for the test set, (rows, labels).
        server_only_probs: for the test set those of a student on all labeled rows of the server.
    """

    folder: Path
    dataset: TextDataset
    transfer_probs: Float64Array
    test_probs: Float64Array
    server_only_probs: Float64Array

    def predict(self, texts: Sequence[str]) -> Float64Array:
        """Return its probabilities (texts, labels)."""
        with single_thread():
            return trainer.predict_proba(classifier.load_classifier(self.folder), texts)


@dataclass(frozen=True)
class ServerModelTrainer:
    """Trains the global model, once a run.

    Attributes:
        server_dir: the server's own folder in the run; what is there already is used as it is.
        student: the kind and settings of the students, and so of this model.
        class_names: their names.
        seed: of the run.
        transfer: texts of the transfer set, by which features are made too.
        test: texts of the public test set.
        cache_dir: folder for embeddings.
    """

    server_dir: Path
    student: TrainableModel
    class_names: tuple[str, ...]
    seed: int
    transfer: Sequence[str]
    test: Sequence[str]
    cache_dir: Path

    def load_or_train(self, path: str | None) -> ServerModel:
        """Return the model saved at ``path``, or else the one that the server's rows make."""
        rows, file = ServerDataset.read(self.server_dir), self.server_dir / "predictions.npz"
        folder = self.server_dir / "model" if path is None else Path(path)
        if not file.is_file():
            with single_thread():
                if path is None:
                    self._train(rows.train, SERVER_MODEL).save(folder, self.class_names)
                model = classifier.load_classifier(folder, self.cache_dir)
                alone = self._train(
                    concat_datasets([rows.validation, rows.train]), SERVER_LABELS_BASELINE
                )
                answers = {
                    "transfer_probs": trainer.predict_proba(model, self.transfer),
                    "test_probs": trainer.predict_proba(model, self.test),
                    "server_only_probs": trainer.predict_proba(alone, self.test),
                }
            write_arrays(file, answers)
        with np.load(file, allow_pickle=False) as stored:
            answers = {name: stored[name].astype(np.float64) for name in stored}
        return ServerModel(folder, rows.train if path is None else rows.validation, **answers)

    def _train(self, dataset: TextDataset, name: str) -> Classifier:
        """Return a classifier that has learned the labels of these rows."""
        # The seed label is fixed: changing it would change the trained weights.
        seed = derive_seed(self.seed, SERVER, 0, "global" if name == SERVER_MODEL else name)
        model = self.student.build(
            len(self.class_names),
            seed=seed,
            public_texts=self.transfer,
            fit_texts=[*self.transfer, *dataset.text],
            cache_dir=self.cache_dir,
        )
        loss = trainer.hard_label_loss(dataset.label)
        trainer.fit(model, dataset.text, loss, self.student, seed=seed, progress=name)
        return model
