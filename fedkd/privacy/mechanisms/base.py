"""What a mechanism is: what is done to a teacher, or to its answers, before anything leaves.

A mechanism is one class. This one can be pasted as it stands into a file, ``noisy_label.py``::

    from typing import Literal

    import numpy as np

    from fedkd.privacy.accountant import PrivacyEvent
    from fedkd.privacy.mechanisms.base import OutputPerturbation


    class NoisyLabel(OutputPerturbation):
        name: Literal["noisy-label"] = "noisy-label"

        unit = "client"
        protection = "noisy-labels"
        description = "as noisy labels"
        rationale = "Gaussian noise on every answer, of which the largest entry alone is released"

        def event(self, num_samples, num_classes):
            return PrivacyEvent("gaussian", self.scale / 2**0.5, num_samples)  # answers lie at most √2 apart

        def apply(self, probs, stream):
            noisy = probs + self.scale * stream.normal(probs.shape)
            return np.eye(probs.shape[1])[noisy.argmax(axis=1)]

and a scenario, or a client's own policy, asks for it with ::

    plugins = ["noisy_label.py"]

    [privacy]
    epsilon = 8
    mechanism = { name = "noisy-label" }
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Self

from pydantic import Field

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.errors import PolicyError, expected
from fedkd.models import parse_model
from fedkd.privacy.accountant import PrivacyEvent, calibrate_noise
from fedkd.privacy.keystream import NoiseKey, NoiseStream
from fedkd.requests import Protection
from fedkd.scenario.base import BaseConfig, PositiveFloat
from fedkd.scenario.config import ModelSpec
from fedkd.scenario.privacy import MechanismSpec, PrivacyUnit
from fedkd.training import trainer


@dataclass(frozen=True)
class TeacherSetup:
    """Where a client's teacher lies and how it is made, for mechanisms that train it themselves.

    Attributes:
        folder: the client's own; the teacher is saved in ``teacher`` below it.
        model: the kind of teacher and its settings.
        class_names: names of all labels.
        seed: decides the first weights.
        noise_key: what protective noise is drawn from.
        epsilon: the client's cap, None where its policy has none.
        delta: the client's delta.
        other_events: what else the client will pay for out of its budget.
        num_trainings: how many times the teacher will be trained, which all pay out of one budget.
        init_from: folder of the classifier that it begins as. None: with first weights.
        lr_scale: share of the usual step size that it is trained with.
        cache_dir: folder for what is dear to compute again. None: nothing is kept.
    """

    folder: Path
    model: ModelSpec
    class_names: tuple[str, ...]
    seed: int
    noise_key: NoiseKey
    epsilon: float | None
    delta: float
    other_events: tuple[PrivacyEvent, ...] = ()
    num_trainings: int = 1
    init_from: Path | None = None
    lr_scale: float = 1.0
    cache_dir: Path | None = None


class Mechanism(BaseConfig):
    """One mechanism with its settings, validated.

    It either changes every answer (:meth:`apply`, and :meth:`event` where that guarantees
    something), or trains the teacher itself (:meth:`fit_teacher` and :meth:`training_event`).

    Attributes:
        unit: whom the guarantee protects, one training record or the whole client; None where there
            is no guarantee.
        protection: how it protects: "noisy-probabilities", "noisy-labels", "dp-training" or
            "heuristic". :data:`fedkd.requests.REQUESTS` says which requests each does not cover.
            None where nothing is done.
        description: how the ledger goes on after "label probabilities for public rows".
        rationale: why the guarantee holds, in a line for ``fedkd check``.
        disclaimer: what else is not claimed, as a sentence.
        negative_baseline: whether it is kept for comparison only, because its noise leaves the
            student at chance accuracy at practical budgets.
        stricter_if_larger: settings of which the larger value protects more.
        stricter_if_smaller: settings of which the smaller value protects more.
        needs_linear_layers: whether the teacher must be a
            :class:`~fedkd.models.base.DenseClassifier`.
    """

    unit: ClassVar[PrivacyUnit | None] = None
    protection: ClassVar[Protection | None] = None
    description: ClassVar[str] = ""
    rationale: ClassVar[str] = ""
    disclaimer: ClassVar[str] = ""
    negative_baseline: ClassVar[bool] = False
    stricter_if_larger: ClassVar[tuple[str, ...]] = ()
    stricter_if_smaller: ClassVar[tuple[str, ...]] = ()
    needs_linear_layers: ClassVar[bool] = False

    name: str

    @property
    def parameters(self) -> dict[str, Any]:
        """The settings that were given or calibrated, for the ledger."""
        return self.model_dump(exclude={"name"}, exclude_unset=True, exclude_none=True)

    @property
    def spec(self) -> MechanismSpec:
        """The table that a policy names this mechanism with."""
        return MechanismSpec(name=self.name, **self.parameters)

    @property
    def min_train_samples(self) -> int:
        """Private rows without which it cannot train what it needs."""
        return 1

    @property
    def spends_per_release(self) -> bool:
        """Whether every answer costs; else training is paid for once, or nothing is guaranteed."""
        return self.protection in ("noisy-probabilities", "noisy-labels")

    @property
    def perturbs_predictions(self) -> bool:
        """Whether :meth:`apply` does anything; a private teacher answers as any other."""
        return self.protection not in (None, "dp-training")

    @property
    def trains_teacher(self) -> bool:
        """Whether it protects by how teachers are trained."""
        return type(self).fit_teacher is not Mechanism.fit_teacher

    @property
    def is_calibrated(self) -> bool:
        """Whether the noise on answers is known already, or there is none."""
        return True

    def calibrate(self, num_samples: int, num_classes: int, epsilon: float, delta: float) -> Self:
        """Return the mechanism with the least noise that keeps a budget.

        Args:
            num_samples: how many rows will be answered in all.
            num_classes: number of labels.
            epsilon: what all these answers together may spend.
            delta: the δ at which that holds.
        """
        return self

    def merge(self, other: Self) -> Self:
        """Return these settings, and another's where those protect more.

        What is absent here counts as its default, so that nobody else can fill it with less.
        """
        values = other.parameters | self.parameters
        for keys, choose in ((self.stricter_if_larger, max), (self.stricter_if_smaller, min)):
            for key in set(keys) & set(values):
                choices = getattr(self, key), getattr(other, key)
                values[key] = choose(value for value in choices if value is not None)
        return type(self)(**values)

    def event(self, num_samples: int, num_classes: int) -> PrivacyEvent | None:
        """Return what answers for ``num_samples`` rows cost; None where they cost nothing."""
        return None

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Return what leaves in place of probabilities (rows, labels), on the simplex as well."""
        return probs

    def training_event(self, setup: TeacherSetup) -> PrivacyEvent | None:
        """Return what training the teacher costs or has cost; None where it costs nothing."""
        return None

    def fit_teacher(
        self, setup: TeacherSetup, texts: Sequence[str], label: Int64Array, public: Sequence[str]
    ) -> bool:
        """Train the teacher and save it, or return False to leave that to plain training.

        Args:
            setup: where to save what kind of teacher.
            texts: the client's private texts.
            label: their labels, (texts,) int64.
            public: texts of the transfer set, on which features may be fitted for free.
        """
        return False

    def validation_indices(self, setup: TeacherSetup, texts: Sequence[str]) -> Int64Array:
        """Return the private rows that only decided when training stopped, by number."""
        return trainer.validation_indices(
            len(texts), parse_model(setup.model, "teacher"), setup.seed
        )

    def predict_ensemble(self, setup: TeacherSetup, texts: Sequence[str]) -> Float64Array | None:
        """Return the answers (texts, labels) of several teachers; None where there is only one."""
        return None


class OutputPerturbation(Mechanism):
    """A mechanism that adds noise to every answer, as much as the budget asks for."""

    stricter_if_larger = ("noise_scale",)

    noise_scale: PositiveFloat | None = Field(
        None, description="calibrated to the budget when absent"
    )

    @property
    def is_calibrated(self) -> bool:
        """Whether the noise is known."""
        return self.noise_scale is not None

    @property
    def scale(self) -> float:
        """The noise as a number; raises :class:`PolicyError` before it is calibrated."""
        return require_calibrated(self.noise_scale, "noise_scale")

    def calibrate(self, num_samples: int, num_classes: int, epsilon: float, delta: float) -> Self:
        """Return the mechanism with the least noise that keeps a budget."""
        noise = calibrate_noise(
            lambda noise: self.model_copy(update={"noise_scale": noise}).event(
                num_samples, num_classes
            ),
            epsilon,
            delta,
        )
        return self.model_copy(update={"noise_scale": noise})

    @abstractmethod
    def event(self, num_samples: int, num_classes: int) -> PrivacyEvent:
        """Return what answers for ``num_samples`` rows cost."""


def require_calibrated(setting: float | None, key: str) -> float:
    """Return a setting that calibration fills in; raises :class:`PolicyError` before that."""
    if setting is None:
        raise PolicyError(expected(f"mechanism.{key}", None, "be calibrated", f"{key} = 1"))
    return setting
