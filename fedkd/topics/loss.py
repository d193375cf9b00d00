"""Distillation loss for neural topic models.

Extends Adhya & Sanyal, "Improving Neural Topic Models with Wasserstein Knowledge Distillation",
ECIR 2023, to the aggregated predictions of multiple teachers.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import torch
from torch import Tensor

from fedkd.losses.kd import tempered_cross_entropy
from fedkd.losses.topics import squared_w2
from fedkd.topics.method import TopicMethod
from fedkd.topics.model.inputs import SparseBowBatch
from fedkd.topics.model.network import ForwardOutput, TopicNetwork
from fedkd.topics.model.training import LossTerms, Objective, negative_elbo


@dataclass(frozen=True)
class TopicTargets:
    """Aggregated teacher predictions used as distillation targets.

    Attributes:
        word_probs: Soft labels q at the distillation temperature, shape (num_docs, vocab_size).
        mean: Gaussian posterior means, shape (num_docs, num_topics), or None to omit latents.
        std: Posterior standard deviations, shape (num_docs, num_topics).
        covered: Mask of student topics matched by a teacher, shape (num_topics,). Defaults to all.
        proportions: Topic proportions, shape (num_docs, num_topics).
    """

    word_probs: Tensor
    mean: Tensor | None = None
    std: Tensor | None = None
    covered: Tensor | None = None
    proportions: Tensor | None = None


@dataclass(frozen=True)
class TopicDistillationLoss:
    """Topic model loss: ELBO and distillation terms, (1 − α)(RL + KL) + α (λ D + T² CE + γ P).

    RL + KL is the negative ELBO, and CE = −Σ_v q_v log softmax(l_S/T)_v is the word cross-entropy.
    D is the distance between posteriors: W₂² = ‖μ_S − μ_T‖² + ‖σ_S − σ_T‖², or the squared error of
    means and log variances averaged over topics. P = −T² Σ_k θ_k log softmax(z_S/T)_k compares
    topic proportions at temperature T. The squared error and P are options in the authors' code.
    The loss is summed over the batch.

    Attributes:
        targets: Aggregated teacher predictions.
        method: Sets α, T, λ (1 in the paper) and γ (0 in the paper), and selects D.
    """

    targets: TopicTargets
    method: TopicMethod

    def __call__(
        self, network: TopicNetwork, output: ForwardOutput, bags: SparseBowBatch, indices: Tensor
    ) -> tuple[Tensor, LossTerms]:
        """Return the summed loss and its terms for the documents at ``indices``."""
        elbo_loss, terms = negative_elbo(network, output, bags, indices)
        targets, method = self.targets, self.method
        terms["cross_entropy"] = self._cross_entropy(output.logits, targets.word_probs[indices])
        distillation = method.temperature**2 * terms["cross_entropy"] * method.word_loss
        if method.latent_weight and targets.mean is not None and targets.std is not None:
            distance = self._latent_distance(output, targets.mean[indices], targets.std[indices])
            name = "transport" if method.latent_loss == "w2" else "squared_error"
            terms[name] = distance.sum()
            distillation = distillation + method.latent_weight * terms[name]
        if method.proportions_weight and targets.proportions is not None:
            loss = self._cross_entropy(output.z, targets.proportions[indices])
            terms["proportions"] = method.temperature**2 * loss
            distillation = distillation + method.proportions_weight * terms["proportions"]
        return (1 - method.alpha) * elbo_loss + method.alpha * distillation, terms

    def _cross_entropy(self, logits: Tensor, probs: Tensor) -> Tensor:
        return tempered_cross_entropy(
            logits, probs.to(logits.device), self.method.temperature, "sum"
        )

    def _latent_distance(self, output: ForwardOutput, mean: Tensor, std: Tensor) -> Tensor:
        """Return each document's student-teacher posterior distance over the matched topics."""
        covered = slice(None) if self.targets.covered is None else self.targets.covered
        mean, std = (x[:, covered].to(output.mean) for x in (mean, std))
        student_mean, log_variance = output.mean[:, covered], output.log_variance[:, covered]
        if self.method.latent_loss == "squared-error":
            errors = student_mean - mean, log_variance - 2 * torch.log(std)
            return (errors[0] ** 2 + errors[1] ** 2).mean(dim=1)
        return squared_w2(student_mean, torch.exp(0.5 * log_variance), mean, std)


@dataclass
class DistillationSchedule:
    """Use the ``distillation`` loss for the first ``epochs`` epochs, then the negative ELBO.

    This corresponds to ``KD_epochs`` in the code of Adhya & Sanyal (2023).
    """

    distillation: Objective
    epochs: int
    _finished: bool = field(default=False, init=False)

    def __call__(
        self, network: TopicNetwork, output: ForwardOutput, bags: SparseBowBatch, indices: Tensor
    ) -> tuple[Tensor, LossTerms]:
        """Return the batch's distillation loss, or its negative ELBO once distillation ends."""
        objective = negative_elbo if self._finished else self.distillation
        return objective(network, output, bags, indices)

    def on_epoch_start(self, epoch: int, network: TopicNetwork) -> None:
        """Switch the topic model's training loss once the first ``epochs`` epochs are over."""
        self._finished = epoch >= self.epochs
