"""The server's own teacher beside the parties': its answers join theirs without any message."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

import numpy as np

from fedkd.aggregation.weights import bias_vector
from fedkd.arrays import AnyArray, Float64Array
from fedkd.classification.global_model import GlobalModel, GlobalTrainer
from fedkd.data.rows import Rows
from fedkd.data.server_rows import ServerRows
from fedkd.data.transfer import random_inputs
from fedkd.files import write_array
from fedkd.metrics.calibration import negative_log_likelihood
from fedkd.models import classifier, training
from fedkd.models.determinism import single_thread
from fedkd.privacy.keystream import NoiseKey
from fedkd.privacy.statistics import density_ratios
from fedkd.protocol.intake import Intake
from fedkd.scenario.server import GLOBAL, SERVER, SERVER_LABELS, ServerData
from fedkd.scenario.tables import ReleaseSettings

from .distil import StudentTrainer


@dataclass(frozen=True)
class OwnTeacher:
    """The global model as a teacher called ``server``.

    Attributes:
        settings: the scenario's ``[server]``.
        release: how parties measure their bias vectors, and so does this one.
        model: what answers.
        judged: labelled rows that it has not learnt.
        trainer: of the students, before it knows of any of this.
    """

    settings: ServerData
    release: ReleaseSettings
    model: GlobalModel
    judged: Rows
    trainer: StudentTrainer

    @classmethod
    def open(
        cls, settings: ServerData, release: ReleaseSettings, trainer: StudentTrainer
    ) -> OwnTeacher:
        """Train the global model, unless it is there; arguments as the attributes say."""
        folder = trainer.folder
        model = GlobalTrainer(
            folder.server,
            trainer.model,
            trainer.labels,
            trainer.seed,
            trainer.transfer,
            trainer.test,
            folder.root / "cache",
        ).open(settings.path)
        judged = ServerRows.read(folder.server).judged
        return cls(settings, release, model, judged, trainer)

    def prepare(self, trainer: StudentTrainer) -> StudentTrainer:
        """Return what trains students from the global model on, chosen by labels, as is asked."""
        pretrained = self.settings.start == "pretrained"
        return replace(
            trainer,
            start=self.model.folder if pretrained else None,
            judged=self.judged if self.settings.choose else None,
            calibrating=self.judged if self.settings.calibrate else None,
        )

    @property
    def references(self) -> dict[str, Float64Array]:
        """What the server's own models say of the test set, by the name of the reference."""
        return {GLOBAL: self.model.test, SERVER_LABELS: self.model.alone}

    def join(self, intake: Intake, name: Literal["transfer", "test"]) -> Intake:
        """Return the parties' answers for a public set with this teacher's among them, if it is."""
        if not self.settings.teacher:
            return intake
        probs = self.model.transfer if name == "transfer" else self.model.test
        file = intake.folder / SERVER / "probs.npy"
        file.parent.mkdir(parents=True, exist_ok=True)
        write_array(file, probs.astype(np.float32))
        place = sum(party < SERVER for party in intake.parties)

        def insert(values: AnyArray | None, own: AnyArray) -> Float64Array | None:
            return None if values is None else np.insert(values, place, own, axis=0)

        return replace(
            intake,
            parties=(*intake.parties[:place], SERVER, *intake.parties[place:]),
            sizes=np.insert(intake.sizes, place, len(self.model.rows)),
            bias=None if intake.bias is None else insert(intake.bias, self._bias()),
            domain=None if intake.domain is None else insert(intake.domain, self._ratios(name)),
            present=None
            if intake.present is None
            else np.insert(intake.present, place, True, axis=0),
        )

    def judge(self, student: Path) -> float:
        """Return how well a saved student knows the rows that judge, by the mean log-likelihood."""
        with single_thread():
            model = classifier.load(student, self.trainer.folder.root / "cache")
            probs = training.predict(model, self.judged.text)
        return -negative_log_likelihood(probs, self.judged.label)

    def _bias(self) -> Float64Array:
        inputs = random_inputs(self.trainer.transfer, self.release.bias_inputs, self.trainer.seed)
        return bias_vector(self.model.predict(inputs), self.release.bias)

    def _ratios(self, name: str) -> Float64Array:
        stream = NoiseKey(self.trainer.seed, SERVER).stream("", "")  # nothing is drawn from it
        ratios = density_ratios(
            self.model.rows.text, self.trainer.transfer, self.trainer.test, None, stream
        )
        split = len(self.trainer.transfer)
        return ratios[:split] if name == "transfer" else ratios[split:]
