"""The distillation loss of a topic student.

Adhya & Sanyal, "Improving Neural Topic Models with Wasserstein Knowledge Distillation", ECIR 2023,
with many teachers whose answers were brought together before.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import torch
from torch import Tensor
from torch.nn import functional as F

from fedkd.topics.method import LatentLoss
from fedkd.topics.model.inputs import SparseBowBatch
from fedkd.topics.model.network import ForwardOutput, TopicNetwork
from fedkd.topics.model.training import LossTerms, Objective, negative_elbo


@dataclass(frozen=True)
class TopicTargets:
    """What the teachers together say of each document.

    Attributes:
        word_probs: soft labels q at the temperature of the distillation, (documents, words).
        mean: of the Gaussian posteriors, (documents, topics), None without latents.
        std: deviations of the posteriors, (documents, topics).
        covered: the student's topics that a teacher has, (topics,) bool; all of them where None.
        proportions: topic proportions, (documents, topics).
    """

    word_probs: Tensor
    mean: Tensor | None = None
    std: Tensor | None = None
    covered: Tensor | None = None
    proportions: Tensor | None = None


@dataclass(frozen=True)
class TopicDistillationLoss:
    """L = (1 − α)(RL + KL) + α Σ_d (λ D + T² CE + γ P), summed over the batch.

    RL + KL is the negative ELBO and CE = −Σ_v q_v log softmax(l_S/T)_v. The squared
    error and P are options of the paper's code:

    - D, between posteriors: W₂² = ‖μ_S − μ_T‖² + ‖σ_S − σ_T‖², or the squared error of means and
      log variances, averaged over topics.
    - P, between topic proportions: T² times the cross-entropy −Σ_k θ_k log softmax(z_S/T)_k to
      proportions θ at the same temperature.

    Attributes:
        targets: what the teachers say.
        alpha: α, the teachers' share of the loss.
        temperature: T of the soft labels.
        latent_weight: λ, 1 in the paper; without latents in the targets it changes nothing.
        latent_loss: the form of D.
        proportions_weight: γ, 0 in the paper.
        use_word_loss: whether the cross-entropy of words counts.
    """

    targets: TopicTargets
    alpha: float = 0.5
    temperature: float = 1.0
    latent_weight: float = 1.0
    latent_loss: LatentLoss = "w2"
    proportions_weight: float = 0.0
    use_word_loss: bool = True

    def __call__(
        self, network: TopicNetwork, output: ForwardOutput, bags: SparseBowBatch, indices: Tensor
    ) -> tuple[Tensor, LossTerms]:
        """Return the loss of the documents ``indices`` and its terms, each summed over them."""
        elbo_loss, terms = negative_elbo(network, output, bags, indices)
        targets = self.targets
        terms["cross_entropy"] = self._cross_entropy(output.logits, targets.word_probs[indices])
        distillation = self.temperature**2 * terms["cross_entropy"] * self.use_word_loss
        if self.latent_weight and targets.mean is not None and targets.std is not None:
            distance = self._latent_distance(output, targets.mean[indices], targets.std[indices])
            name = "transport" if self.latent_loss == "w2" else "squared_error"
            terms[name] = distance.sum()
            distillation = distillation + self.latent_weight * terms[name]
        if self.proportions_weight and targets.proportions is not None:
            loss = self._cross_entropy(output.z, targets.proportions[indices])
            terms["proportions"] = self.temperature**2 * loss
            distillation = distillation + self.proportions_weight * terms["proportions"]
        return (1 - self.alpha) * elbo_loss + self.alpha * distillation, terms

    def _cross_entropy(self, logits: Tensor, probs: Tensor) -> Tensor:
        return F.cross_entropy(logits / self.temperature, probs.to(logits.dtype), reduction="sum")

    def _latent_distance(self, output: ForwardOutput, mean: Tensor, std: Tensor) -> Tensor:
        """Return D of each document on the covered topics, (batch,)."""
        covered = slice(None) if self.targets.covered is None else self.targets.covered
        mean, std = (x[:, covered].to(output.mean.dtype) for x in (mean, std))
        student_mean, log_variance = output.mean[:, covered], output.log_variance[:, covered]
        if self.latent_loss == "squared-error":
            gaps = student_mean - mean, log_variance - 2 * torch.log(std)
            return (gaps[0] ** 2 + gaps[1] ** 2).mean(dim=1)
        return gaussian_w2(student_mean, torch.exp(0.5 * log_variance), mean, std)


@dataclass
class DistillationSchedule:
    """Distills in the first epochs; then the student learns from its documents alone.

    ``KD_epochs`` of the paper's code.

    Attributes:
        distillation: the loss of the first epochs.
        epochs: how many they are.
    """

    distillation: Objective
    epochs: int
    _over: bool = field(default=False, init=False)

    def __call__(
        self, network: TopicNetwork, output: ForwardOutput, bags: SparseBowBatch, indices: Tensor
    ) -> tuple[Tensor, LossTerms]:
        """Return the loss of this epoch."""
        objective = negative_elbo if self._over else self.distillation
        return objective(network, output, bags, indices)

    def on_epoch_start(self, epoch: int, network: TopicNetwork) -> None:
        """Note which epoch begins."""
        self._over = epoch >= self.epochs


def gaussian_w2(mean: Tensor, std: Tensor, other_mean: Tensor, other_std: Tensor) -> Tensor:
    """Return W₂² = ‖m − m′‖² + ‖σ − σ′‖² of diagonal Gaussians, (...,).

    Args:
        mean: m, (..., topics).
        std: σ >= 0, (..., topics).
        other_mean: m′, (..., topics).
        other_std: σ′ >= 0, (..., topics).
    """
    return ((mean - other_mean) ** 2).sum(dim=-1) + ((std - other_std) ** 2).sum(dim=-1)
