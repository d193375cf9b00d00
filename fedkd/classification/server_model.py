"""The server model: the student architecture trained on the server's labeled data.

In the KNOT code (Bhardwaj et al., COLING 2022), it initializes the student and is also a teacher.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_arrays, write_arrays
from fedkd._utils.seeds import derive_seed
from fedkd.data.samples import TextDataset, concat_datasets
from fedkd.data.server_data import ServerDataset
from fedkd.errors import ModelError, ScenarioError, rescope_error_key
from fedkd.methods.base import Method
from fedkd.models import Classifier, TrainableModel, classifier
from fedkd.models.determinism import single_thread
from fedkd.models.serialization import read_metadata
from fedkd.scenario.server import SERVER, SERVER_LABELS_BASELINE, SERVER_MODEL, ServerConfig
from fedkd.training import trainer


def check_server(
    server: ServerConfig | None, methods: Sequence[Method], *, secure_aggregation: bool
) -> None:
    """Raise :class:`ScenarioError` if ``[server]`` conflicts with the methods or the protocol."""
    if server is None:
        return
    if secure_aggregation and server.use_as_teacher:
        message = "$key cannot be combined with secure aggregation. Set it to false."
        raise ScenarioError(message, key="server.use_as_teacher", value=True)
    for method in methods:
        if server.warm_start and not method.requirements.one_output_per_class:
            message = f"$key must be false, because {method.key!r} needs a different output layer."
            raise ScenarioError(message, key="server.warm_start", value=True)


def check_server_model(
    server: ServerConfig,
    student: TrainableModel,
    class_names: Sequence[str],
    clients: Sequence[str],
    *,
    client_evaluation: bool,
) -> None:
    """Check that the server model can be used as a teacher or warm start, as configured.

    Raises:
        ScenarioError: If a client has the name reserved for the server teacher.
        ModelError: If the model at ``server.model_path`` does not match the student's classes,
            model type or, with ``client_evaluation``, architecture settings.
    """
    if server.use_as_teacher and SERVER in clients:
        message = f"$key reserves the name {SERVER!r}, which a client uses. Rename that client."
        raise ScenarioError(message, key="server.use_as_teacher", value=True)
    if server.model_path is None:
        return
    with rescope_error_key("folder", "server.model_path"):
        saved = read_metadata(Path(server.model_path))
        names = classifier.load_class_names(Path(server.model_path))
    mismatch = partial(ModelError, key="server.model_path", value=server.model_path)
    if names != tuple(class_names):
        raise mismatch(
            f"The model at $key has classes {list(names)}, but the data has {list(class_names)}.",
            code="class_mismatch",
            hint="Select and order the classes with `labels.keep`, or use another model.",
        )
    if not server.warm_start:
        return
    if saved.kind != student.model:
        raise mismatch(
            f"The {saved.kind!r} model at $key cannot initialize a {student.model!r} student.",
            code="model_type_mismatch",
            hint="Set `server.warm_start = false`.",
        )
    settings = student.model_dump(mode="json")
    for key, value in saved.values.items() if client_evaluation else ():
        if settings.get(key, value) != value:
            raise mismatch(
                f"The model at $key has {key} = {value}, but clients would build the student for "
                f"evaluation with {key} = {settings[key]}.",
                code="architecture_mismatch",
                hint=f"Set `student.{key}` to {value!r}.",
            )


@dataclass(frozen=True)
class ServerModel:
    """A trained server model and its predictions, each of shape (num_samples, num_classes).

    Attributes:
        folder: Directory of the saved model.
        dataset: Its training set, or the server's validation set if the model is pretrained.
        transfer_probs: Probabilities on the transfer set.
        test_probs: Probabilities on the test set.
        server_only_probs: Test probabilities of a baseline trained on all of the server's data.
    """

    folder: Path
    dataset: TextDataset
    transfer_probs: Float64Array
    test_probs: Float64Array
    server_only_probs: Float64Array

    def predict(self, texts: Sequence[str]) -> Float64Array:
        """Predict class probabilities of shape (num_samples, num_classes)."""
        with single_thread():
            return trainer.predict_proba(classifier.load_classifier(self.folder), texts)


@dataclass(frozen=True)
class ServerModelTrainer:
    """Train the server model with the student's settings, caching the results in ``server_dir``."""

    server_dir: Path
    student: TrainableModel
    class_names: tuple[str, ...]
    seed: int
    transfer: Sequence[str]
    test: Sequence[str]
    cache_dir: Path

    def load_or_train(self, path: str | None) -> ServerModel:
        """Load the model at ``path``, or train one on the server's data if ``path`` is None."""
        data, file = ServerDataset.read(self.server_dir), self.server_dir / "predictions.npz"
        folder = self.server_dir / "model" if path is None else Path(path)
        if not file.is_file():
            with single_thread():
                if path is None:
                    self._train(data.train, SERVER_MODEL).save(folder, self.class_names)
                model = classifier.load_classifier(folder, self.cache_dir)
                baseline = self._train(
                    concat_datasets([data.validation, data.train]), SERVER_LABELS_BASELINE
                )
                probs = {
                    "transfer_probs": trainer.predict_proba(model, self.transfer),
                    "test_probs": trainer.predict_proba(model, self.test),
                    "server_only_probs": trainer.predict_proba(baseline, self.test),
                }
            write_arrays(file, probs)
        probs = {name: array.astype(np.float64) for name, array in read_arrays(file).items()}
        return ServerModel(folder, data.train if path is None else data.validation, **probs)

    def _train(self, dataset: TextDataset, name: str) -> Classifier:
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
