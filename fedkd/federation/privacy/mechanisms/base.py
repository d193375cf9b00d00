"""Base classes for privacy mechanisms, which protect a teacher's training or its predictions.

To add a mechanism, define a subclass in a plugin file such as ``noisy_label.py``::

    from typing import Literal

    import numpy as np

    from fedkd.federation.privacy.accountant import PrivacyEvent
    from fedkd.federation.privacy.mechanisms.base import OutputPerturbation


    class NoisyLabel(OutputPerturbation):
        name: Literal["noisy-label"] = "noisy-label"

        unit = "client"
        protection = "noisy-labels"
        description = "as noisy labels"
        rationale = "adds Gaussian noise to each prediction and releases only the argmax"

        def event(self, num_samples, num_classes):
            # Probability vectors have L2 sensitivity √2.
            return PrivacyEvent("gaussian", self.scale / 2**0.5, num_samples)

        def apply(self, probs, stream):
            noisy = probs + self.scale * stream.normal(probs.shape)
            return np.eye(probs.shape[1])[noisy.argmax(axis=1)]

Then select it in a scenario or in a client's policy::

    plugins = ["noisy_label.py"]

    [privacy]
    epsilon = 8
    mechanism = { name = "noisy-label" }
"""

import re
from abc import abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, ClassVar, Literal, Self

import numpy as np
from pydantic import Field, model_validator

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.config import BaseConfig, PositiveFloat, automatic
from fedkd.errors import PolicyError
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.keystream import NoiseKey, NoiseStream
from fedkd.federation.protocol.release import MECHANISM_NAME
from fedkd.federation.releases.base import Protection
from fedkd.models import Classifier, TrainableModel, is_trainable, parse_model
from fedkd.models.spec import ModelSpec

PrivacyUnit = Literal["record", "person", "client"]


@dataclass(frozen=True)
class TeacherSetup:
    """Training context for mechanisms that train the teacher themselves, such as DP-SGD.

    Attributes:
        folder: Client directory. The teacher is saved in its ``teacher`` subdirectory.
        seed: Seed for weight initialization.
        epsilon: The client's privacy budget at ``delta``, or None if it is unlimited.
        num_trainings: Number of training runs that share the budget.
        init_from: Directory of a classifier to warm-start from, or None to train from scratch.
        cache_dir: Directory for cached features, or None to disable caching.
        public_cache_dir: The same for public samples.
        unit: The privacy unit, or None without DP.
        declared_samples: Public size of the training set, or None if the exact size is public. It
            counts people if they are the privacy unit.
        groups: The private ID of each training sample's person, or empty without groups.
        needs_validation: Whether even a small client holds out samples, as co-distillation needs.
        on_start: Charges the :meth:`Mechanism.training_event`, or else the teacher's planned noisy
            predictions. Call it after all checks and before reading a private sample. Otherwise,
            the releases are charged.
    """

    folder: Path
    model: ModelSpec
    class_names: tuple[str, ...]
    seed: int
    noise_key: NoiseKey
    epsilon: float | None
    delta: float
    num_trainings: int = 1
    init_from: Path | None = None
    cache_dir: Path | None = None
    public_cache_dir: Path | None = None
    unit: PrivacyUnit | None = None
    declared_samples: int | None = None
    groups: Sequence[str] = ()
    needs_validation: bool = False
    on_start: Callable[[], None] = field(default=lambda: None, compare=False)

    def settings(self, num_samples: int) -> TrainableModel:
        """Return the hyperparameters of a teacher without DP training on this many samples."""
        model = parse_model(self.model, "teacher")
        if self.needs_validation:
            return model
        return model.for_client(num_samples, len(self.class_names))

    def build(self, public: Sequence[str], *, fit_inputs: Sequence[Any]) -> Classifier:
        """Build an untrained teacher with features fitted on ``fit_inputs``."""
        # The declared size keeps a private one from deciding how large the network is.
        num_samples = self.declared_samples or len(fit_inputs)
        return (
            parse_model(self.model, "teacher")
            .sized_for(num_samples)
            .build(
                len(self.class_names),
                seed=self.seed,
                public_inputs=public,
                fit_inputs=fit_inputs,
                cache_dir=self.cache_dir,
            )
        )


class Mechanism(BaseConfig):
    """Base class for a privacy mechanism and its validated settings.

    A subclass either transforms predictions (:meth:`apply`, plus :meth:`event` if it gives a DP
    guarantee) or trains the teacher (:meth:`fit_teacher` and :meth:`training_event`).

    Attributes:
        unit: Default privacy unit ("record" or "client"), or None if there is no guarantee. The
            unit in force is the policy's ``protected_unit``.
        protects_people: Whether a record-level mechanism also has a person-level form, which it
            uses if ``TeacherSetup.unit`` is "person". Otherwise, that unit is refused.
        protects_clients: The same for "client". Only statistics are scaled to that unit, so the
            mechanism must release nothing else.
        protection: "noisy-labels", "noisy-sums", "dp-training", "heuristic" or None.
            Each kind of release lists the types that cover it, and is refused under the others.
        description: Ledger phrase that follows "class probabilities for public samples".
        rationale: One-line explanation of the guarantee, shown by ``fedkd check``.
        noise_setting: Name of the noise level, which is calibrated to epsilon if unset.
        stricter_if_larger: Other settings for which a larger value is more private.
        stricter_if_smaller: Settings for which a smaller value is more private.
        needs_linear_layers: Whether the teacher must be a ``DenseClassifier``.
        fits_estimators: Whether :meth:`fit_teacher` also trains scikit-learn estimators.
    """

    unit: ClassVar[PrivacyUnit | None] = None
    protects_people: ClassVar[bool] = False
    protects_clients: ClassVar[bool] = False
    protection: ClassVar[Protection | None] = None
    description: ClassVar[str] = ""
    rationale: ClassVar[str] = ""
    noise_setting: ClassVar[str] = ""
    stricter_if_larger: ClassVar[tuple[str, ...]] = ()
    stricter_if_smaller: ClassVar[tuple[str, ...]] = ()
    needs_linear_layers: ClassVar[bool] = False
    fits_estimators: ClassVar[bool] = False

    name: str

    @model_validator(mode="after")
    def _check_name(self) -> Self:
        """Refuse a plugin's name before training, since the server would reject its releases."""
        if not re.fullmatch(MECHANISM_NAME, self.name):
            raise ValueError(f"the name {self.name!r} must be letters and digits, joined by - or _")
        return self

    @property
    def parameters(self) -> dict[str, Any]:
        """The explicitly set or calibrated settings, as recorded in the ledger."""
        return self.model_dump(exclude={"name"}, exclude_unset=True, exclude_none=True)

    @property
    def min_train_samples(self) -> int:
        """Minimum number of private samples that the mechanism needs for training."""
        return 1

    @property
    def spends_per_release(self) -> bool:
        """Whether every released prediction or sum consumes privacy budget."""
        return self.protection in ("noisy-labels", "noisy-sums")

    @property
    def perturbs_predictions(self) -> bool:
        """Whether :meth:`apply` modifies predictions."""
        return self.protection not in (None, "dp-training")

    @property
    def trains_teacher(self) -> bool:
        """Whether the mechanism replaces standard teacher training."""
        return type(self).fit_teacher is not Mechanism.fit_teacher

    @property
    def is_calibrated(self) -> bool:
        """Whether the noise level is set, or none is needed."""
        return not self.noise_setting or getattr(self, self.noise_setting) is not None

    @property
    def scale(self) -> float:
        """The noise level. Raises :class:`PolicyError` if it is not calibrated yet."""
        if not self.is_calibrated:
            raise PolicyError("$key is not calibrated yet.", key=f"mechanism.{self.noise_setting}")
        return float(getattr(self, self.noise_setting))

    def conflicts_with(self, unit: PrivacyUnit | None) -> bool:
        """Return whether this is a DP mechanism for other privacy units than ``unit``."""
        if unit == "person" and self.unit == "record":
            return not self.protects_people
        if unit == "client" and self.unit == "record":
            return not self.protects_clients
        return unit is not None and self.unit not in (None, unit)

    def with_noise(self, noise: float) -> Self:
        """Return a copy with this noise level, unless one is set. Larger is more private."""
        return self if self.is_calibrated else self.model_copy(update={self.noise_setting: noise})

    def planned_event(self, num_samples: int, num_classes: int, noise: float) -> PrivacyEvent:
        """Return the cost of ``num_samples`` predictions after :meth:`with_noise`.

        Args:
            num_samples: Number of predictions.
            num_classes: Number of classes in each.
            noise: The noise level to pass to :meth:`with_noise`.
        """
        cost = self.with_noise(noise).event(num_samples, num_classes)
        assert cost is not None, "the mechanism must have a cost per prediction"
        return cost

    def merge(self, other: Self) -> Self:
        """Merge two configurations of this mechanism, keeping the stricter value of each setting.

        Unset values count as their defaults, so ``other`` cannot weaken a default.
        """
        values = other.parameters | self.parameters
        larger = (self.noise_setting, *self.stricter_if_larger)
        for keys, choose in ((larger, max), (self.stricter_if_smaller, min)):
            for key in set(keys) & set(values):
                choices = getattr(self, key), getattr(other, key)
                values[key] = choose(value for value in choices if value is not None)
        return type(self)(**values)

    def event(self, num_samples: int, num_classes: int) -> PrivacyEvent | None:
        """Return the privacy event for ``num_samples`` predictions, or None if there is no cost.

        Args:
            num_samples: Number of predictions.
            num_classes: Number of classes in each.
        """
        return None

    def apply(self, probs: Float64Array, stream: NoiseStream) -> Float64Array:
        """Map probabilities of shape (num_samples, num_classes) to the distributions to release.

        Args:
            probs: The teacher's predictions.
            stream: The source of all noise.
        """
        return probs

    def training_event(self, setup: TeacherSetup) -> PrivacyEvent | None:
        """Return the privacy event for training the teacher, or None if there is no cost.

        Args:
            setup: The teacher's model and training settings.
        """
        return None

    def fit_teacher(
        self, setup: TeacherSetup, inputs: Sequence[Any], label: Int64Array, public: Sequence[str]
    ) -> bool:
        """Train and save the teacher, or return False to fall back to standard training.

        Args:
            setup: Model configuration, privacy budget and output directory.
            inputs: The client's private texts.
            label: Class indices, shape (num_samples,).
            public: Transfer set texts. Fitting features on these has no privacy cost.
        """
        return False

    def validation_indices(self, setup: TeacherSetup, inputs: Sequence[Any]) -> Int64Array:
        """Return the indices of the private samples used only for early stopping.

        Args:
            setup: The teacher's model and training settings.
            inputs: The client's private samples.
        """
        from fedkd.models.training import trainer  # noqa: PLC0415  # imports PyTorch

        if not is_trainable(setup.model.model):
            return np.empty(0, np.int64)
        model = setup.settings(len(inputs))
        return trainer.validation_indices(len(inputs), model, setup.seed, setup.groups)

    def predict_ensemble(self, setup: TeacherSetup, inputs: Sequence[Any]) -> Float64Array | None:
        """Return ensemble predictions (num_samples, num_classes), or None for a single teacher.

        Args:
            setup: The teacher's model and training settings.
            inputs: The queries.
        """
        return None


class Unprotected(Mechanism):
    """Release predictions unmodified, without a privacy guarantee."""

    name: Literal["none"] = "none"

    description = "unmodified"


class OutputPerturbation(Mechanism):
    """Base class for DP mechanisms that add calibrated noise to every prediction."""

    noise_setting = "noise_scale"

    noise_scale: PositiveFloat | None = Field(
        None, description="Scale of the noise on each prediction. If unset, calibrated to epsilon."
    )

    @abstractmethod
    def event(self, num_samples: int, num_classes: int) -> PrivacyEvent:
        """Return the privacy event for releasing ``num_samples`` predictions."""


class SharesBudget(Mechanism):
    """Base class for teachers whose budget can also pay for the statistics behind their queries.

    A teacher costs n Gaussian events, one per step or prediction. With their noise divided by √k,
    the statistics cost exactly as much as k further ones, so one noise level covers both.
    """

    statistics_cost: int = automatic(
        0,
        ge=0,
        le=10**6,
        description="The statistics behind synthetic queries cost as much privacy as this many of "
        "the teacher's steps or predictions. A scenario's default gives them half of the budget. "
        "In policy.toml or an override, it is 0 if unset.",
    )

    @abstractmethod
    def teacher_event(self, num_queries: int) -> PrivacyEvent:
        """Return the Gaussian events of one calibrated teacher that answers so many queries."""

    def total_event(self, num_queries: int, num_seeds: int, noise: float) -> PrivacyEvent:
        """Return the cost of the seeds' teachers and statistics after :meth:`with_noise`."""
        event = self.with_noise(noise).teacher_event(num_queries // num_seeds)
        return replace(event, count=num_seeds * (event.count + self.statistics_cost))


def require_epsilon(epsilon: float | None, mechanism: str) -> float:
    """Return the target epsilon for noise calibration, raising :class:`PolicyError` if unset."""
    if epsilon is None:
        raise PolicyError(
            f"$key is required to calibrate the noise of {mechanism!r}.",
            key="epsilon",
            hint="Set a privacy budget such as `epsilon = 3`, or set the noise level explicitly.",
        )
    return epsilon
