"""DP-SGD (Abadi et al., CCS 2016): a teacher whose training is paid for once and for all.

Proof. Each step sums gradients of a Poisson sample, each clipped to norm C, so adding or removing
one record moves the sum by at most C; Gaussian noise of deviation σC makes the step a sampled
Gaussian mechanism, the steps compose, and every later release of the teacher, however often it is
asked, is post-processing.
Sensitivity: C, in Euclidean norm. Event: Gaussian of σ, Poisson-sampled at rate q, as many times as
there are steps. Unit: one training record of the client, added or removed. Not covered: the number
of rows, and rows that only measure the teacher.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Literal

import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Int64Array
from fedkd._utils.files import hash_directory, read_json, write_json
from fedkd.errors import PolicyError, expected
from fedkd.models import Classifier, classifier, parse_model
from fedkd.models.determinism import single_thread
from fedkd.privacy.accountant import PrivacyEvent, calibrate_noise
from fedkd.privacy.mechanisms.base import Mechanism, TeacherSetup
from fedkd.scenario.base import Fraction, PositiveFloat, PositiveInt

PRIVACY_COST_FILE = "privacy.json"


class DPSGD(Mechanism):
    """A teacher trained on clipped gradients with Gaussian noise."""

    name: Literal["dp-sgd"] = "dp-sgd"
    noise_multiplier: PositiveFloat | None = Field(
        None, description="noise multiplier σ; calibrated to the budget when absent"
    )
    max_grad_norm: PositiveFloat = Field(1.0, description="largest norm C of a record's gradient")
    sample_rate: Fraction = Field(0.2, description="Poisson sampling rate q")
    steps: PositiveInt = Field(100, description="noisy steps")
    learning_rate: PositiveFloat | None = Field(None, description="step size; depends on the model")

    unit = "record"
    protection = "dp-training"
    description = "from a privately trained teacher, which was paid for once"
    rationale = "clipped and noised gradients; every answer after that is post-processing"
    stricter_if_larger = ("noise_multiplier",)
    stricter_if_smaller = ("sample_rate", "steps")
    needs_linear_layers = True

    def training_event(self, setup: TeacherSetup) -> PrivacyEvent:
        """Return what the whole training costs, or has cost where it is done.

        Raises:
            PolicyError: neither noise nor a cap says how much noise to add, or the teacher at hand
                was trained without any.
        """
        if (setup.folder / "teacher.json").is_file():
            price = setup.folder / "teacher" / PRIVACY_COST_FILE
            if not price.is_file():
                raise PolicyError(
                    expected(
                        "teacher",
                        "trained without noise",
                        "be trained with 'dp-sgd'",
                        "removing teacher/ and teacher.json: the next is paid for",
                    )
                )
            return PrivacyEvent.from_dict(read_json(price))
        noise = self.noise_multiplier
        if noise is None:
            if setup.epsilon is None:
                relation = "be given for 'dp-sgd' without noise"
                raise PolicyError(expected("epsilon", None, relation, "epsilon = 3"))
            noise = calibrate_noise(
                lambda noise: self._event(noise, setup.num_trainings),
                setup.epsilon,
                setup.delta,
                setup.other_events,
            )
        return self._event(noise)

    def fit_teacher(
        self, setup: TeacherSetup, texts: Sequence[str], label: Int64Array, public: Sequence[str]
    ) -> bool:
        """Train the teacher with noise; its features are fitted on public texts alone."""
        from fedkd.privacy.dp_sgd_training import fit_dp_sgd  # noqa: PLC0415  # imports Opacus

        event = self.training_event(setup)
        with single_thread():
            teacher = (
                parse_model(setup.model, "teacher").build(
                    len(setup.class_names),
                    seed=setup.seed,
                    public_texts=public,
                    fit_texts=public,
                    cache_dir=setup.cache_dir,
                )
                if setup.init_from is None
                else classifier.load_classifier(setup.init_from, setup.cache_dir)
            )
            # Two trainings that differ in anything must not share noise, which would cancel out.
            settings = self.model_dump(), setup.model.settings, setup.seed, setup.lr_scale, event
            noise = setup.noise_key
            if noise.secret:  # else it stays as it is
                noise = noise.bind(
                    repr(settings).encode(),
                    json.dumps([texts, label.tolist(), public]).encode(),
                    _digest(teacher, setup.class_names),
                )
            fit_dp_sgd(
                teacher,
                teacher.featurize(texts),
                label,
                event=event,
                max_grad_norm=self.max_grad_norm,
                learning_rate=self.learning_rate,
                lr_scale=setup.lr_scale,
                key=noise,
            )
        teacher.save(setup.folder / "teacher", setup.class_names)
        write_json(setup.folder / "teacher" / PRIVACY_COST_FILE, event.to_dict())
        return True

    def validation_indices(self, setup: TeacherSetup, texts: Sequence[str]) -> Int64Array:
        """Return none: every row may be drawn in any step."""
        return np.empty(0, np.int64)

    def _event(self, noise: float, trainings: int = 1) -> PrivacyEvent:
        return PrivacyEvent("sampled-gaussian", noise, self.steps * trainings, self.sample_rate)


def _digest(teacher: Classifier, class_names: Sequence[str]) -> bytes:
    """Return a digest of all that a teacher is: weights, outputs, and the encoder that it reads."""
    with TemporaryDirectory() as folder:
        teacher.save(Path(folder) / "teacher", class_names)
        return hash_directory(Path(folder), "teacher").encode()
