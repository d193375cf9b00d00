"""The student's loss in topic distillation.

It comes from Adhya & Sanyal, "Improving Neural Topic Models with Wasserstein Knowledge
Distillation", ECIR 2023. As published, it transfers almost nothing through the words, for two
reasons. The decoder's batch normalization and the temperature make the soft labels of all documents
nearly the same. And a label counts as one word, beside the dozens of real words in a document. The
default loss therefore sharpens the labels, and counts each as ``LABEL_LENGTH`` words.
"""

from dataclasses import dataclass

import torch
from torch import Tensor

from fedkd.losses.kd import tempered_cross_entropy
from fedkd.losses.topics import squared_w2
from fedkd.topics.method import DEFAULT_ALPHA, TopicMethod
from fedkd.topics.model.inputs import SparseBowBatch
from fedkd.topics.model.network import ForwardOutput, TopicNetwork
from fedkd.topics.model.training import negative_elbo

LABEL_LENGTH = 10  # words. With more, the teachers' few themes crowd out a short text's own.


@dataclass(frozen=True)
class StudentObjective:
    """The loss of a neural topic model that learns from documents and from teachers.

    With the negative ELBO L, the word cross-entropy CE_T = −Σ_v q_v log softmax(u / T)_v of the
    student's logits u, and the squared 2-Wasserstein distance W₂² between the posteriors, it is::

        L + 10 CE_1 + λ W₂²                    with loss = "sharp"
        (1 − α) L + α (T² CE_T + λ W₂²)        with loss = "paper"

    Attributes:
        method: Selects the loss, and sets α and T.
        word_probs: The soft labels q, shape (num_docs, vocab_size).
        latent_weight: λ.
        posterior: If λ is positive, the mean and the standard deviation of the teacher's Gaussian
            posterior, shape (2, num_docs, num_topics).
    """

    method: TopicMethod
    word_probs: Tensor
    latent_weight: float = 0.0
    posterior: Tensor | None = None

    def __call__(
        self, network: TopicNetwork, output: ForwardOutput, bags: SparseBowBatch, indices: Tensor
    ) -> Tensor:
        """Return the loss of the documents at ``indices``, summed over them.

        Args:
            network: The topic model being trained.
            output: Its forward pass on the batch.
            bags: Word counts of the batch, shape (batch_size, vocab_size).
            indices: Document indices of the batch, shape (batch_size,).
        """
        logits = output.logits
        own = negative_elbo(network, output, bags, indices)
        probs = self.word_probs[indices].to(logits)
        latent = logits.new_zeros(())
        if self.posterior is not None:
            mean, std = self.posterior[:, indices].to(logits)
            distances = squared_w2(output.mean, torch.exp(0.5 * output.log_variance), mean, std)
            latent = self.latent_weight * distances.sum()
        if self.method.loss == "sharp":
            return own + LABEL_LENGTH * tempered_cross_entropy(logits, probs, 1.0, "sum") + latent
        alpha = self.method.alpha or DEFAULT_ALPHA
        temperature = self.method.teacher_temperature
        words = temperature**2 * tempered_cross_entropy(logits, probs, temperature, "sum")
        return (1 - alpha) * own + alpha * (words + latent)
