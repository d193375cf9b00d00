"""Use the server model as an additional teacher, a warm start and a baseline."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Literal

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import write_array
from fedkd.aggregation.weights import bias_vector
from fedkd.classification.server_model import ServerModelTrainer
from fedkd.data.server_data import ServerDataset
from fedkd.data.transfer import random_inputs
from fedkd.metrics.calibration import negative_log_likelihood
from fedkd.models import classifier
from fedkd.models.determinism import single_thread
from fedkd.privacy.keystream import NoiseKey
from fedkd.privacy.statistics import density_ratios
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.scenario.config import ReleaseConfig
from fedkd.scenario.server import SERVER, SERVER_LABELS_BASELINE, SERVER_MODEL, ServerConfig
from fedkd.training.trainer import predict_proba

from .distill import StudentTrainer


class ServerTeacher:
    """The server model, loaded or trained on construction, as a teacher named ``server``."""

    def __init__(
        self, settings: ServerConfig, release: ReleaseConfig, trainer: StudentTrainer
    ) -> None:
        self.settings, self.release, self.trainer = settings, release, trainer
        self.model = ServerModelTrainer(
            trainer.folder.server,
            trainer.model,
            trainer.class_names,
            trainer.seed,
            trainer.transfer,
            trainer.test,
            trainer.folder.root / "cache",
        ).load_or_train(settings.model_path)
        self.validation = ServerDataset.read(trainer.folder.server).validation

    def configure_trainer(self, trainer: StudentTrainer) -> StudentTrainer:
        """Return ``trainer`` with the configured warm start, model selection and calibration."""
        return replace(
            trainer,
            init_from=self.model.folder if self.settings.warm_start else None,
            validation=self.validation if self.settings.select_on_validation else None,
            calibration_set=self.validation if self.settings.calibrate else None,
        )

    @property
    def baselines(self) -> dict[str, Float64Array]:
        """Test probabilities of the models trained on the server's data, by baseline name."""
        return {
            SERVER_MODEL: self.model.test_probs,
            SERVER_LABELS_BASELINE: self.model.server_only_probs,
        }

    def add_predictions(
        self, predictions: TeacherPredictions, name: Literal["transfer", "test"]
    ) -> TeacherPredictions:
        """Add the server model's predictions to the clients' if ``use_as_teacher`` is set."""
        if not self.settings.use_as_teacher:
            return predictions
        probs = self.model.transfer_probs if name == "transfer" else self.model.test_probs
        file = predictions.folder / SERVER / "probs.npy"
        file.parent.mkdir(parents=True, exist_ok=True)
        write_array(file, probs.astype(np.float32))
        index = sum(client < SERVER for client in predictions.clients)
        bias, ratios, mask = predictions.bias, predictions.density_ratios, predictions.mask
        return replace(
            predictions,
            clients=(*predictions.clients[:index], SERVER, *predictions.clients[index:]),
            client_sizes=np.insert(predictions.client_sizes, index, len(self.model.dataset)),
            bias=None if bias is None else np.insert(bias, index, self._bias(), axis=0),
            density_ratios=(
                None if ratios is None else np.insert(ratios, index, self._ratios(name), axis=0)
            ),
            mask=None if mask is None else np.insert(mask, index, True, axis=0),
        )

    def score_student(self, student: Path) -> float:
        """Return a saved student's mean log-likelihood on the server's validation set."""
        with single_thread():
            model = classifier.load_classifier(student, self.trainer.folder.root / "cache")
            probs = predict_proba(model, self.validation.text)
        return -negative_log_likelihood(probs, self.validation.label)

    def _bias(self) -> Float64Array:
        inputs = random_inputs(
            self.trainer.transfer, self.release.num_bias_inputs, self.trainer.seed
        )
        return bias_vector(self.model.predict(inputs), self.release.bias_estimator)

    def _ratios(self, name: str) -> Float64Array:
        stream = NoiseKey(self.trainer.seed, SERVER).stream("", "")  # unused: no noise is added
        ratios = density_ratios(
            self.model.dataset.text, self.trainer.transfer, self.trainer.test, None, stream
        )
        split = len(self.trainer.transfer)
        return ratios[:split] if name == "transfer" else ratios[split:]
