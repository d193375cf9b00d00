"""Use the model trained on the server's labeled data as a teacher, warm start and baseline."""

from dataclasses import replace
from pathlib import Path
from typing import Literal

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_arrays, write_arrays
from fedkd._utils.gradient_steps import ALL_ROWS, StepCounter, log_steps, use_counter
from fedkd._utils.seeds import derive_seed, make_rng
from fedkd.aggregation.ensemble import AddedTeacher
from fedkd.aggregation.weights import bias_vector
from fedkd.data.samples import Samples
from fedkd.data.server_config import SERVER, SERVER_LABELS_BASELINE, SERVER_MODEL, ServerConfig
from fedkd.data.split.server_data import ServerDataset
from fedkd.data.types import concat_inputs, to_inputs
from fedkd.data.types.embedded import Embedded
from fedkd.federation.protocol.config import ReleaseConfig
from fedkd.federation.tasks import Task, run_tasks
from fedkd.metrics.calibration import negative_log_likelihood
from fedkd.models import Classifier, saved_classifier
from fedkd.models.determinism import single_thread
from fedkd.models.training.trainer import fit, hard_label_loss, predict_proba
from fedkd.students.student_trainer import StudentTrainer


class ServerTeacher:
    """A classifier trained on the server's labeled data or loaded, as the teacher ``server``."""

    def __init__(
        self, settings: ServerConfig, release: ReleaseConfig, trainer: StudentTrainer
    ) -> None:
        self.settings = settings
        self.release = release
        self.trainer = trainer
        folder = trainer.folder.server
        path = settings.model_path
        data = ServerDataset.read(folder)
        self.validation = data.validation
        self.dataset = data.train if path is None else data.validation
        self.model_dir = folder / "model" if path is None else Path(path)
        file = folder / "predictions.npz"
        name = f"seed {trainer.seed}, {SERVER_MODEL}"
        list(run_tasks([Task(self._prepare, (data, file), name, model=dict(trainer.model))]))
        self.probs = {name: array.astype(np.float64) for name, array in read_arrays(file).items()}

    def configure_trainer(self, trainer: StudentTrainer) -> StudentTrainer:
        """Return ``trainer`` with the configured warm start and calibration."""
        return replace(
            trainer,
            init_from=self.model_dir if self.settings.starts_students else None,
            calibration_set=self.validation if self.settings.calibrates_students else None,
        )

    @property
    def baselines(self) -> dict[str, Float64Array]:
        """Test probabilities of the models trained on the server's data, by baseline name."""
        keys = {SERVER_MODEL: "test_probs", SERVER_LABELS_BASELINE: "server_only_probs"}
        return {name: self.probs[key] for name, key in keys.items() if key in self.probs}

    def predict(
        self, name: Literal["transfer", "test"], *, with_bias: bool, mean_size: float
    ) -> AddedTeacher | None:
        """Return the predictions of the server's model, if ``use_as_teacher``.

        Without samples, it counts as a client of the ``mean_size``.
        """
        if not self.settings.use_as_teacher:
            return None
        bias = self.bias() if with_bias else None
        return AddedTeacher(
            SERVER, self.probs[f"{name}_probs"], len(self.dataset) or mean_size, bias
        )

    def score_student(self, student: Path) -> float:
        """Return a saved student's mean log-likelihood on the server's validation set."""
        with single_thread():
            model = saved_classifier.load_classifier(student, self.trainer.folder.cache.root)
            probs = predict_proba(model, self.validation.inputs)
        return -negative_log_likelihood(probs, self.validation.label)

    def _prepare(self, data: ServerDataset, file: Path) -> None:
        folder = self.trainer.folder
        helps_students = self.settings.use_as_teacher or self.settings.starts_students
        rows = [SERVER_MODEL, ALL_ROWS] if helps_students else [SERVER_MODEL]
        with log_steps(folder.root, "server", SERVER_MODEL, rows):
            folder.cache.run(
                "baselines",
                [self.trainer.cache_inputs, data, self.settings.model_path and self.model_dir],
                file.parent,
                ["model", file.name],
                lambda: write_arrays(file, self._train_and_predict(data)),
            )

    @single_thread()
    def _train_and_predict(self, data: ServerDataset) -> dict[str, Float64Array]:
        """Train or load the server's own classifier; train a baseline on all its labeled data."""
        trainer = self.trainer
        if self.settings.model_path is None:
            self._train(data.train, SERVER_MODEL).save(self.model_dir, trainer.class_names)
        model = saved_classifier.load_classifier(self.model_dir, trainer.folder.cache.root)
        probs = {
            "transfer_probs": predict_proba(model, trainer.transfer),
            "test_probs": predict_proba(model, trainer.test),
        }
        if self.settings.has_samples:
            with use_counter(StepCounter()):  # The server's model does not depend on this baseline.
                baseline = self._train(data.samples, SERVER_LABELS_BASELINE)
            probs["server_only_probs"] = predict_proba(baseline, trainer.test)
        return probs

    def _train(self, dataset: Samples, name: str) -> Classifier:
        trainer = self.trainer
        # The seed label is fixed: changing it would change the trained weights.
        seed = derive_seed(trainer.seed, SERVER, 0, "global" if name == SERVER_MODEL else name)
        public = trainer.transfer if trainer.fit_inputs is None else trainer.fit_inputs
        # Synthetic embeddings cannot be joined with samples, and their encoder is frozen anyway.
        parts = [dataset.inputs] if isinstance(public, Embedded) else [public, dataset.inputs]
        model = trainer.model.build(
            len(trainer.class_names),
            seed=seed,
            public_inputs=public,
            fit_inputs=concat_inputs(parts),
            cache_dir=trainer.folder.cache.root,
        )
        loss = hard_label_loss(dataset.label)
        fit(
            model,
            dataset.inputs,
            loss,
            trainer.model,
            seed=seed,
            progress=name,
            groups=dataset.group,
        )
        return model

    def bias(self) -> Float64Array:
        """Return the mean prediction on random inputs, shape (num_classes,)."""
        rng = make_rng(self.trainer.seed, "", 0, "random inputs")  # the same as on the clients
        inputs = to_inputs(self.trainer.transfer).content_free(self.release.num_bias_inputs, rng)
        with single_thread():
            probs = predict_proba(saved_classifier.load_classifier(self.model_dir), inputs)
        return bias_vector(probs, self.release.bias_estimator)
