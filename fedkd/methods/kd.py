"""Standard knowledge distillation and the base class for methods on aggregated soft labels."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import Field

from fedkd._utils.arrays import Float32Array, FloatArray
from fedkd.aggregation.ensemble import Ensemble
from fedkd.aggregation.means import mixture
from fedkd.config import PositiveFloat
from fedkd.methods.base import Method, Requirements, Targets, TunableMixin
from fedkd.methods.baselines import AveragingMethod
from fedkd.models.featurized import take_rows
from fedkd.transport.ground_cost import LabelSpace

if TYPE_CHECKING:
    from torch import Tensor

TEMPERATURE_GRID = (1.0, 2.0, 4.0, 8.0)
LossWeight = Annotated[float, Field(ge=0)]


@dataclass(frozen=True, kw_only=True)
class SoftTargets(Targets):
    """Distillation targets with ``soft_probs``, the teachers' average softened by a temperature."""

    soft_probs: Tensor

    @classmethod
    def from_consensus(cls, consensus: FloatArray, temperature: float) -> SoftTargets:
        """Build targets from consensus probabilities of shape (num_samples, num_classes)."""
        import torch  # noqa: PLC0415

        from fedkd.losses.kd import soften  # noqa: PLC0415

        probs = torch.from_numpy(consensus).float()
        return SoftTargets(probs=probs, soft_probs=soften(probs, temperature))


class ConsensusMethod(AveragingMethod):
    """Base class for methods that average the teachers into one distribution, the consensus p̄."""

    @property
    def requirements(self) -> Requirements:
        """The method's required input: the mean of the teachers' probabilities."""
        return Requirements(predictions="mean")

    def ensemble(self, predictions: Ensemble, space: LabelSpace) -> Float32Array:
        """Return the teachers' averaged class probabilities as the ensemble prediction."""
        return self.consensus(predictions)

    def consensus(self, predictions: Ensemble) -> Float32Array:
        """Average the teachers into positive probabilities, shape (num_samples, num_classes)."""
        return mixture(predictions, self.weights)


class TemperatureMethod(ConsensusMethod):
    """Base class for methods that distill the teachers' average at a fixed softmax temperature."""

    temperature: PositiveFloat = Field(4.0, description="Softmax temperature for distillation.")

    def build_targets(self, predictions: Ensemble, space: LabelSpace) -> SoftTargets:
        """Return the teachers' aggregated soft labels and their temperature-softened version."""
        return SoftTargets.from_consensus(self.consensus(predictions), self.temperature)


class KD(ConsensusMethod, TunableMixin):
    """Standard knowledge distillation with a softmax temperature (Hinton et al., 2015).

    If ``temperature`` is unset, it is selected without labels by the student's cross-entropy (at
    τ = 1) to the consensus on a validation split of the transfer set. Use this tuned version as a
    baseline, since a fixed τ = 1 overstates the gains of other methods.
    """

    name: Literal["kd"] = "kd"
    temperature: PositiveFloat | None = Field(
        None, description="Softmax temperature for distillation. If unset, tuned over 1, 2, 4, 8."
    )

    @property
    def _default_key(self) -> str:
        """Default result name: ``kd`` and any non-default temperature and weighting scheme."""
        temperature = None if self.temperature is None else f"{self.temperature:g}"
        scheme = None if self.weights == "size" else self.weights
        return "/".join(("kd", *(part for part in (temperature, scheme) if part)))

    @property
    def tuning_candidates(self) -> tuple[Method, ...]:
        """One copy of this method per softmax temperature to try, or itself if that is fixed."""
        if self.temperature is not None:
            return (self,)
        return tuple(self.model_copy(update={"temperature": value}) for value in TEMPERATURE_GRID)

    def build_targets(self, predictions: Ensemble, space: LabelSpace) -> SoftTargets:
        """Return the teachers' aggregated soft labels and their temperature-softened version."""
        return SoftTargets.from_consensus(self.consensus(predictions), self.temperature or 1.0)

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the batch mean of the cross-entropy at temperature τ, times τ².

        Args:
            logits: Student outputs, shape (batch_size, num_classes).
            targets: Result of ``build_targets``, for the whole transfer set.
            indices: Transfer set indices of the batch, shape (batch_size,).
        """
        return soft_cross_entropy(logits, targets, indices, self.temperature or 1.0)


def soft_cross_entropy(
    logits: Tensor, targets: Targets, indices: Tensor, temperature: float
) -> Tensor:
    """Return τ² times the cross-entropy of softmax(logits / τ) to the batch's soft targets.

    Args:
        logits: Student outputs, shape (batch_size, num_classes).
        targets: Result of ``build_targets``, for the whole transfer set.
        indices: Transfer set indices of the batch, shape (batch_size,).
        temperature: The temperature τ.
    """
    from fedkd.losses.kd import tempered_cross_entropy  # noqa: PLC0415

    assert isinstance(targets, SoftTargets)
    soft_probs = take_rows(targets.soft_probs, indices)
    return temperature**2 * tempered_cross_entropy(logits, soft_probs, temperature)
