"""Distillation loss for neural topic models.

Extends Adhya & Sanyal, "Improving Neural Topic Models with Wasserstein Knowledge Distillation",
ECIR 2023, to the aggregated predictions of multiple teachers.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from fedkd.losses.kd import tempered_cross_entropy
from fedkd.losses.topics import squared_w2
from fedkd.topics.method import TopicMethod
from fedkd.topics.model.inputs import SparseBowBatch
from fedkd.topics.model.network import ForwardOutput, TopicNetwork
from fedkd.topics.model.training import LossTerms, negative_elbo


@dataclass(frozen=True)
class TopicTargets:
    """Aggregated teacher predictions used as distillation targets.

    Attributes:
        word_probs: Soft labels q at the distillation temperature, shape (num_docs, vocab_size).
        mean: Gaussian posterior means, shape (num_docs, num_topics), or None to omit latents.
        std: Posterior standard deviations, shape (num_docs, num_topics).
        covered: Mask of student topics matched by a teacher, shape (num_topics,). Defaults to all.
    """

    word_probs: Tensor
    mean: Tensor | None = None
    std: Tensor | None = None
    covered: Tensor | None = None


@dataclass(frozen=True)
class StudentObjective:
    """Topic model loss: ELBO and distillation terms, (1 − α)(RL + KL) + α (λ W₂² + T² CE).

    RL + KL is the negative ELBO, and CE = −Σ_v q_v log softmax(l_S/T)_v is the word cross-entropy.
    W₂² = ‖μ_S − μ_T‖² + ‖σ_S − σ_T‖² compares the posteriors. The loss is summed over the batch.

    Attributes:
        targets: Aggregated teacher predictions.
        method: Sets α, T and λ (1 in the paper).
    """

    targets: TopicTargets
    method: TopicMethod

    def __call__(
        self, network: TopicNetwork, output: ForwardOutput, bags: SparseBowBatch, indices: Tensor
    ) -> tuple[Tensor, LossTerms]:
        """Return the summed loss and its terms for the documents at ``indices``.

        Args:
            network: The topic model being trained.
            output: Its forward pass on the batch.
            bags: Word counts of the batch, shape (batch_size, vocab_size).
            indices: Document indices of the batch, shape (batch_size,).
        """
        elbo_loss, terms = negative_elbo(network, output, bags, indices)
        targets = self.targets
        method = self.method
        probs = targets.word_probs[indices].to(output.logits.device)
        terms["cross_entropy"] = tempered_cross_entropy(
            output.logits, probs, method.temperature, "sum"
        )
        distillation = method.temperature**2 * terms["cross_entropy"]
        if method.latent_weight and targets.mean is not None and targets.std is not None:
            distance = self._latent_distance(output, targets.mean[indices], targets.std[indices])
            terms["transport"] = distance.sum()
            distillation = distillation + method.latent_weight * terms["transport"]
        return (1 - method.alpha) * elbo_loss + method.alpha * distillation, terms

    def _latent_distance(self, output: ForwardOutput, mean: Tensor, std: Tensor) -> Tensor:
        """Return each document's student-teacher posterior distance over the matched topics."""
        covered = slice(None) if self.targets.covered is None else self.targets.covered
        mean, std = (x[:, covered].to(output.mean) for x in (mean, std))
        student_mean = output.mean[:, covered]
        log_variance = output.log_variance[:, covered]
        return squared_w2(student_mean, torch.exp(0.5 * log_variance), mean, std)
