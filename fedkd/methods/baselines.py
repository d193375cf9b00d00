"""Baseline distillation methods, which ignore the distances between classes that KNOT uses.

They include the losses of FedDF, FedMD and DS-FL. The rounds of the last two are in
:mod:`fedkd.algorithms`. In the formulas, p_k is the prediction of teacher k, w_k is its weight, and
c is a class.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, Self

import numpy as np
from pydantic import Field, model_validator

from fedkd.aggregation.chunks import iter_chunks, weighted_sum
from fedkd.aggregation.ensemble import Ensemble
from fedkd.aggregation.means import geometric_mean, mixture
from fedkd.aggregation.weights import WeightingScheme
from fedkd.config import PositiveFloat
from fedkd.errors import ScenarioError
from fedkd.methods.base import (
    WEIGHTS_DESCRIPTION,
    Method,
    Requirements,
    Targets,
    concat_chunks,
    cross_entropy,
)
from fedkd.models.featurized import take_rows
from fedkd.transport.ground_cost import LabelSpace

if TYPE_CHECKING:
    from torch import Tensor


class CrossEntropy(Method):
    """Cross-entropy to the weighted mean of the teachers' probabilities (Guha et al., 2019)."""

    name: Literal["cross-entropy"] = "cross-entropy"

    @property
    def requirements(self) -> Requirements:
        """The method needs only the weighted mean of the teachers' probabilities."""
        return Requirements(predictions="mean")


@dataclass(frozen=True, kw_only=True)
class DivergenceTargets(Targets):
    """Precomputed float32 sums over teachers k for the symmetric KL divergence.

    Attributes:
        log_probs: Σ_k w_k log p_k, shape (num_samples, num_classes).
        total_weight: Σ_k w_k, shape (num_samples, 1).
        constant: Σ_k w_k Σ_c p_kc log p_kc, shape (num_samples,).
    """

    log_probs: Tensor
    total_weight: Tensor
    constant: Tensor


class SymmetricKL(Method):
    """Symmetric KL divergence to each teacher, the entropy baseline of Bhardwaj et al. (2022).

    The loss is Σ_k w_k ½ Σ_c (s_c − p_kc)(log s_c − log p_kc) for student s and teachers p_k. It
    is expanded so that the sums over teachers are computed once, in :class:`DivergenceTargets`.
    """

    name: Literal["symmetric-kl"] = "symmetric-kl"

    @property
    def requirements(self) -> Requirements:
        """Require each teacher's individual predictions, not just their aggregate."""
        return Requirements(predictions="individual")

    def build_targets(self, predictions: Ensemble, space: LabelSpace) -> DivergenceTargets:
        """Precompute weighted sums of teacher (log-)probabilities for the divergence loss."""
        chunks = []
        by_teacher = iter_chunks(predictions, self.weights, normalize=self.normalize_weights)
        for probs, weights in by_teacher:
            logs = np.log(probs)
            chunks.append(
                (
                    weighted_sum(weights, probs),
                    weighted_sum(weights, logs),
                    weights.sum(axis=0)[:, None],
                    weighted_sum(weights, probs * logs).sum(axis=1),
                )
            )
        mean, log_probs, total, constant = map(concat_chunks, zip(*chunks, strict=True))
        return DivergenceTargets(
            probs=mean, log_probs=log_probs, total_weight=total, constant=constant
        )

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the batch mean of half the Jeffreys divergence, in nats.

        Args:
            logits: Student outputs, shape (batch_size, num_classes).
            targets: Result of ``build_targets``, for the whole transfer set.
            indices: Transfer set indices of the batch, shape (batch_size,).
        """
        import torch  # noqa: PLC0415

        assert isinstance(targets, DivergenceTargets)
        if not len(logits):
            return logits.sum()
        log_student = torch.log_softmax(logits, dim=1)
        student = log_student.exp()
        difference = take_rows(targets.total_weight, indices) * student - take_rows(
            targets.probs, indices
        )
        divergence = difference * log_student - student * take_rows(targets.log_probs, indices)
        return (divergence.sum() + take_rows(targets.constant, indices).sum()) / (2 * len(logits))


class AveragingMethod(Method):
    """Base class for methods that average the teachers and therefore need normalized weights."""

    @model_validator(mode="after")
    def _check_weights_sum_to_one(self) -> Self:
        if not self.normalize_weights:
            raise ScenarioError(
                f"$key must be true for the method {self.name!r}.",
                key="normalize_weights",
                value=False,
                hint="Remove the key, or use the method 'cross-entropy'.",
            )
        return self


class LogitAverage(AveragingMethod):
    """Distillation from the mean of the teachers' logits, the loss of FedDF (Lin et al., 2020).

    The loss is T² times the cross-entropy at temperature T to softmax(Σ_k w_k log p_k / T). It
    differs from the paper's T² KL(target ‖ student) only by a constant.
    """

    name: Literal["logit-average"] = "logit-average"
    weights: WeightingScheme = Field("uniform", description=WEIGHTS_DESCRIPTION)
    temperature: PositiveFloat = Field(1.0, description="Softmax temperature for distillation.")

    def build_targets(self, predictions: Ensemble, space: LabelSpace) -> Targets:
        """Return the geometric mean of the teachers at temperature T."""
        import torch  # noqa: PLC0415

        mean = torch.from_numpy(geometric_mean(predictions, self.weights))
        return Targets(torch.softmax(mean.log() / self.temperature, dim=1))

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the batch mean of the cross-entropy at temperature T, times T².

        Args:
            logits: Student outputs, shape (batch_size, num_classes).
            targets: Result of ``build_targets``, for the whole transfer set.
            indices: Transfer set indices of the batch, shape (batch_size,).
        """
        return self.temperature**2 * cross_entropy(
            logits / self.temperature, take_rows(targets.probs, indices)
        )


class LogitMatching(AveragingMethod):
    """Regression on the mean of the teachers' logits, the loss of FedMD (Li and Wang, 2019)."""

    name: Literal["logit-matching"] = "logit-matching"
    weights: WeightingScheme = Field("uniform", description=WEIGHTS_DESCRIPTION)

    def build_targets(self, predictions: Ensemble, space: LabelSpace) -> Targets:
        """Return the softmax of the teachers' mean logits."""
        import torch  # noqa: PLC0415

        return Targets(torch.from_numpy(geometric_mean(predictions, self.weights)))

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the mean absolute error of the logits, centered since softmax ignores shifts.

        Args:
            logits: Student outputs, shape (batch_size, num_classes).
            targets: Result of ``build_targets``, for the whole transfer set.
            indices: Transfer set indices of the batch, shape (batch_size,).
        """
        errors = logits - take_rows(targets.probs, indices).log()
        return (errors - errors.mean(dim=1, keepdim=True)).abs().sum() / max(errors.numel(), 1)


class SharpenedAverage(AveragingMethod):
    """Cross-entropy to softmax(Σ_k w_k p_k / T), the loss of DS-FL (Itahara et al., 2021)."""

    name: Literal["sharpened-average"] = "sharpened-average"
    weights: WeightingScheme = Field("uniform", description=WEIGHTS_DESCRIPTION)
    temperature: PositiveFloat = Field(
        0.1, description="Temperature of entropy reduction aggregation (ERA). Lower is sharper."
    )

    @property
    def requirements(self) -> Requirements:
        """The method needs only the weighted mean of the teachers' probabilities."""
        return Requirements(predictions="mean")

    def build_targets(self, predictions: Ensemble, space: LabelSpace) -> Targets:
        """Return the softmax of the teachers' mean probabilities divided by the temperature."""
        import torch  # noqa: PLC0415

        mean = torch.from_numpy(mixture(predictions, self.weights))
        return Targets(torch.softmax(mean / self.temperature, dim=1))
