"""Differentially private teacher training with DP-SGD (Abadi et al., CCS 2016).

Proof. Each step sums the gradients of all private samples, each clipped to L2 norm C, so
adding or removing one record (the privacy unit) changes the sum by at most C. Noise with standard
deviation σC makes the step a Gaussian mechanism, and the steps compose exactly. All later
predictions are post-processing. The learning rate and the trained subspace depend only on public
samples and a public, declared dataset size.

If the classes are large enough, the last n steps are replaced with one noisy sum of the residuals
onehot(y) − p(x), which corrects the intercepts. A residual has norm at most √2, and the noise is
√2 σ / √n, so this Gaussian mechanism costs exactly as much as those steps.

At person level, both sums are over people, each of whom adds the mean of their records' clipped
gradients or residuals. A mean is within the same bounds.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Int64Array
from fedkd._utils.files import read_json, write_json
from fedkd.config import PositiveFloat, PositiveInt
from fedkd.errors import ModelError, PolicyError, rescope_error_key
from fedkd.federation.privacy.accountant import PrivacyEvent, calibrate_noise
from fedkd.federation.privacy.mechanisms.base import SharesBudget, TeacherSetup, require_epsilon
from fedkd.federation.privacy.people import person_weights
from fedkd.models import parse_model
from fedkd.models.base import Classifier
from fedkd.models.shallow import DenseClassifier
from fedkd.models.training.divergence import check_divergence

PRIVACY_COST_FILE = "privacy.json"
# A job may set these. Larger values only serve to overflow chosen records or to repeat their work.
MAX_GRAD_NORM = 1e3
MAX_LEARNING_RATE = 1e4
MAX_STEPS = 10_000


class DPSGD(SharesBudget):
    """Train the teacher with per-sample gradient clipping and Gaussian noise."""

    name: Literal["dp-sgd"] = "dp-sgd"
    noise_multiplier: PositiveFloat | None = Field(
        None, description="DP-SGD noise multiplier. If unset, it is calibrated to epsilon."
    )
    # With a tiny norm, float32 underflow would let gradients exceed it.
    max_grad_norm: float = Field(
        0.5, ge=1e-3, le=MAX_GRAD_NORM, description="Maximum per-sample gradient L2 norm."
    )
    steps: PositiveInt = Field(30, le=MAX_STEPS, description="Number of full-batch DP-SGD steps.")
    learning_rate: PositiveFloat | None = Field(
        None,
        le=MAX_LEARNING_RATE,
        description="DP-SGD learning rate. The default shrinks as the noise grows.",
    )

    unit = "record"
    protects_people = True
    protection = "dp-training"
    description = "from a teacher trained with DP-SGD"
    rationale = "trains on clipped, noisy gradients; all predictions are post-processing"
    noise_setting = "noise_multiplier"
    stricter_if_smaller = ("steps", "statistics_cost")
    needs_linear_layers = True

    def training_event(self, setup: TeacherSetup) -> PrivacyEvent:
        """Return the privacy event of the saved teacher's training, or else of the planned one.

        Raises:
            PolicyError: If neither noise nor epsilon is set, or the saved teacher is not private.
        """
        if (setup.folder / "teacher.json").is_file():
            cost_file = setup.folder / "teacher" / PRIVACY_COST_FILE
            if not cost_file.is_file():
                raise PolicyError(
                    "The policy requires DP-SGD, but the saved $key was trained without it.",
                    key="teacher",
                    hint="Delete teacher/ and teacher.json to retrain, which consumes budget.",
                )
            return PrivacyEvent.from_dict(read_json(cost_file))
        noise = self.noise_multiplier or calibrate_noise(
            lambda noise: self.steps_event(noise, setup.num_trainings),
            require_epsilon(setup.epsilon, self.name),
            setup.delta,
        )
        return self.steps_event(noise)

    def fit_teacher(
        self, setup: TeacherSetup, inputs: Sequence[Any], label: Int64Array, public: Sequence[str]
    ) -> bool:
        """Train and save the teacher with DP-SGD, fitting its features on public texts only.

        Args:
            setup: Model settings, privacy budget and output directory.
            inputs: The client's private samples.
            label: Their class indices, shape (num_samples,).
            public: Samples of the transfer set.

        Raises:
            ModelError: If the teacher is not a ``DenseClassifier``.
        """
        from fedkd.federation.privacy.dp_sgd_training import fit_dp_sgd  # noqa: PLC0415  # slow import
        from fedkd.models import saved_classifier  # noqa: PLC0415
        from fedkd.models.determinism import single_thread  # noqa: PLC0415

        event = self.training_event(setup)
        weights = person_weights(setup.groups, len(label)) if setup.unit == "person" else None

        def load(cache_dir: Path | None) -> Classifier:
            if setup.init_from is None:
                return replace(setup, cache_dir=cache_dir).build(public, fit_inputs=public)
            return saved_classifier.load_classifier(setup.init_from, cache_dir)

        with single_thread():
            parse_model(setup.model, "teacher").check_dp_sgd(public)
            # Hits in the private cache would let the training time reveal members.
            public_inputs = load(setup.public_cache_dir).featurize(public)
            teacher = load(setup.cache_dir)
            if not isinstance(teacher, DenseClassifier):
                message = "DP-SGD cannot train $key = $value."
                hint = "Use a frozen encoder."
                raise ModelError(message, key="teacher.model", value=setup.model.model, hint=hint)
            setup.on_start()
            fit_dp_sgd(
                teacher.as_dense(),
                teacher.featurize(inputs),
                label,
                public_inputs,
                event=event,
                max_grad_norm=self.max_grad_norm,
                learning_rate=self.learning_rate,
                key=setup.noise_key,
                declared_samples=setup.declared_samples,
                sample_weight=weights,
            )
        with rescope_error_key("model", "privacy.mechanism"):
            check_divergence(teacher.module)
        teacher.save(setup.folder / "teacher", setup.class_names)
        write_json(setup.folder / "teacher" / PRIVACY_COST_FILE, event.to_dict())
        return True

    def validation_indices(self, setup: TeacherSetup, inputs: Sequence[Any]) -> Int64Array:
        """Return an empty array, since DP-SGD uses no validation set."""
        return np.empty(0, np.int64)

    def teacher_event(self, num_queries: int) -> PrivacyEvent:
        """Return the cost of the training, since predictions have none."""
        return self.steps_event(self.scale)

    def steps_event(self, noise: float, num_trainings: int = 1) -> PrivacyEvent:
        """Return the privacy event of ``num_trainings`` trainings after :meth:`with_noise`."""
        return PrivacyEvent("gaussian", self.with_noise(noise).scale, self.steps * num_trainings)
