"""The server's own teacher beside the clients': its answers join theirs without any message."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd._utils.files import write_array
from fedkd.aggregation.weights import bias_vector
from fedkd.classification.server_model import ServerModel, ServerModelTrainer
from fedkd.data.samples import TextDataset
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


@dataclass(frozen=True)
class ServerTeacher:
    """The global model as a teacher called ``server``.

    Attributes:
        settings: the scenario's ``[server]``.
        release: how clients measure their bias vectors, and so does this one.
        model: what answers.
        validation: labeled rows that it has not learned.
        trainer: of the students, before it knows of any of this.
    """

    settings: ServerConfig
    release: ReleaseConfig
    model: ServerModel
    validation: TextDataset
    trainer: StudentTrainer

    @classmethod
    def load_or_train(
        cls, settings: ServerConfig, release: ReleaseConfig, trainer: StudentTrainer
    ) -> ServerTeacher:
        """Train the global model, unless it is there; arguments as the attributes say."""
        folder = trainer.folder
        model = ServerModelTrainer(
            folder.server,
            trainer.model,
            trainer.class_names,
            trainer.seed,
            trainer.transfer,
            trainer.test,
            folder.root / "cache",
        ).load_or_train(settings.model_path)
        judged = ServerDataset.read(folder.server).validation
        return cls(settings, release, model, judged, trainer)

    def configure_trainer(self, trainer: StudentTrainer) -> StudentTrainer:
        """Return what trains students from the global model on, chosen by labels, as is asked."""
        pretrained = self.settings.warm_start
        return replace(
            trainer,
            init_from=self.model.folder if pretrained else None,
            validation=self.validation if self.settings.select_on_validation else None,
            calibration_set=self.validation if self.settings.calibrate else None,
        )

    @property
    def baselines(self) -> dict[str, Float64Array]:
        """What the server's own models say of the test set, by the name of the reference."""
        return {
            SERVER_MODEL: self.model.test_probs,
            SERVER_LABELS_BASELINE: self.model.server_only_probs,
        }

    def add_predictions(
        self, predictions: TeacherPredictions, name: Literal["transfer", "test"]
    ) -> TeacherPredictions:
        """Return the clients' answers for a public set with this teacher's among them, if it is."""
        if not self.settings.use_as_teacher:
            return predictions
        probs = self.model.transfer_probs if name == "transfer" else self.model.test_probs
        file = predictions.folder / SERVER / "probs.npy"
        file.parent.mkdir(parents=True, exist_ok=True)
        write_array(file, probs.astype(np.float32))
        place = sum(client < SERVER for client in predictions.clients)

        def insert(values: AnyArray | None, own: AnyArray) -> Float64Array | None:
            return None if values is None else np.insert(values, place, own, axis=0)

        return replace(
            predictions,
            clients=(*predictions.clients[:place], SERVER, *predictions.clients[place:]),
            client_sizes=np.insert(predictions.client_sizes, place, len(self.model.dataset)),
            bias=None if predictions.bias is None else insert(predictions.bias, self._bias()),
            density_ratios=None
            if predictions.density_ratios is None
            else insert(predictions.density_ratios, self._ratios(name)),
            mask=None
            if predictions.mask is None
            else np.insert(predictions.mask, place, True, axis=0),
        )

    def score_student(self, student: Path) -> float:
        """Return how well a saved student knows the rows that judge, by the mean log-likelihood."""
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
        stream = NoiseKey(self.trainer.seed, SERVER).stream("", "")  # nothing is drawn from it
        ratios = density_ratios(
            self.model.dataset.text, self.trainer.transfer, self.trainer.test, None, stream
        )
        split = len(self.trainer.transfer)
        return ratios[:split] if name == "transfer" else ratios[split:]
