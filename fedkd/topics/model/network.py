"""Neural topic models on sparse bags of words.

ProdLDA (Srivastava & Sutton, "Autoencoding Variational Inference for Topic Models", ICLR 2017),
CombinedTM (Bianchi et al., "Pre-training is a Hot Topic", ACL 2021) and ZeroShotTM (Bianchi et al.,
"Cross-lingual Contextualized Topic Models with Zero-shot Learning", EACL 2021).
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd.errors import ModelError, expected
from fedkd.models.determinism import fork_rng
from fedkd.topics.model.inputs import DocumentInputs, SparseBowBatch
from fedkd.topics.model.settings import TopicArchitecture

PUBLISHED_UNUSED_SIZE = 100  # of the layer that nothing reads in the published CombinedTM
MOMENTUM = 0.1
EPSILON = 1e-5


@dataclass(frozen=True)
class ForwardOutput:
    """Result of a forward pass over a minibatch.

    Attributes:
        mean: of the variational posterior q(z | document), (documents, topics).
        log_variance: its diagonal, (documents, topics).
        z: z, drawn once from that posterior, (documents, topics).
        theta: topic proportions softmax(z) after dropout, (documents, topics).
        logits: of the word distributions, (documents, words).
    """

    mean: Tensor
    log_variance: Tensor
    z: Tensor
    theta: Tensor
    logits: Tensor


class TopicNetwork(nn.Module):
    """ProdLDA, CombinedTM or ZeroShotTM, by what the encoder reads.

    The prior on z starts as the Laplace approximation of Dirichlet(1), mean 0 and variance 1 − 1/K
    (Srivastava & Sutton 2017, section 3.2), and is learned. ``beta`` (topics, words) are the
    unnormalized topic-word weights. ``support`` (words,) marks the words that may receive mass;
    the others have logit −inf.
    """

    support: Tensor

    def __init__(self, shape: TopicArchitecture) -> None:
        super().__init__()
        self.shape = shape
        first, last, topics = shape.hidden_sizes[0], shape.hidden_sizes[-1], shape.num_topics
        fan = shape.embedding_dim if shape.inputs == "zero-shot" else shape.vocab_size
        if shape.inputs == "combined":
            fan += shape.vocab_size if shape.project_embeddings else shape.embedding_dim
        self.word_in = (
            _uniform(fan, shape.vocab_size, first) if shape.inputs != "zero-shot" else None
        )
        self.adapt = (
            nn.Linear(shape.embedding_dim, shape.vocab_size) if shape.project_embeddings else None
        )
        wide = shape.vocab_size if shape.project_embeddings else shape.embedding_dim
        self.vector_in = _uniform(fan, wide, first) if shape.inputs != "bow" else None
        self.first_bias = _uniform(fan, first)
        pairs = zip(shape.hidden_sizes, shape.hidden_sizes[1:], strict=False)
        self.layers = nn.ModuleList([nn.Linear(a, b) for a, b in pairs])
        self.to_mean, self.to_log_variance = nn.Linear(last, topics), nn.Linear(last, topics)
        self.prior_mean = nn.Parameter(torch.zeros(topics))
        self.prior_variance = nn.Parameter(torch.full((topics,), 1 - 1 / topics))
        self.beta = nn.Parameter(nn.init.xavier_uniform_(torch.empty(topics, shape.vocab_size)))
        for name, width in (("mean", topics), ("log_variance", topics), ("word", shape.vocab_size)):
            self.register_buffer(f"{name}_center", torch.zeros(width))
            self.register_buffer(f"{name}_scale", torch.ones(width))
        self.register_buffer("support", torch.ones(shape.vocab_size, dtype=torch.bool))
        self.masked = False

    def restrict_vocabulary(self, support: Tensor) -> None:
        """Allow mass on these words (words,) alone, in training and afterwards."""
        self.support.copy_(support)
        self.masked = not bool(support.all())

    def encode(self, bags: SparseBowBatch | None, vectors: Tensor | None) -> tuple[Tensor, Tensor]:
        """Return mean and log variance of the posterior, each (documents, topics).

        ``vectors`` are the text embeddings (documents, width).
        """
        hidden: Tensor = self.first_bias
        if self.word_in is not None and bags is not None:
            hidden = hidden + sparse_matmul(bags, self.word_in)
        if self.vector_in is not None and vectors is not None:
            adapted = vectors if self.adapt is None else self.adapt(vectors)
            hidden = torch.addmm(hidden, adapted, self.vector_in)
        hidden = F.softplus(hidden)
        for layer in self.layers:
            hidden = F.softplus(layer(hidden))
        hidden = F.dropout(hidden, self.shape.dropout, self.training)
        mean = self._batch_norm("mean", self.to_mean(hidden))
        return mean, self._batch_norm("log_variance", self.to_log_variance(hidden))

    def decode(self, theta: Tensor) -> Tensor:
        """Return word logits (documents, words) after batch norm; −inf off the support."""
        logits = self._batch_norm("word", theta @ self.beta)
        return logits.masked_fill(~self.support, -math.inf) if self.masked else logits

    def topic_scores(self) -> Tensor:
        """Return the logits of a document of each topic alone, (topics, words), in eval mode.

        Words rank by them, not by β as in published code: batch norm takes each word's own scale
        out of β again, so that between words β says little.
        """
        return self._batch_norm("word", self.beta)

    def forward(self, bags: SparseBowBatch | None, vectors: Tensor | None) -> ForwardOutput:
        """Encode, draw the latent z once, and decode its topic proportions."""
        mean, log_variance = self.encode(bags, vectors)
        std = torch.exp(0.5 * log_variance)
        z = torch.addcmul(mean, torch.randn_like(std), std)
        theta = F.dropout(torch.softmax(z, dim=1), self.shape.dropout, self.training)
        return ForwardOutput(mean, log_variance, z, theta, self.decode(theta))

    def kl(self, mean: Tensor, log_variance: Tensor) -> Tensor:
        """Return Σ over documents of KL(posterior ‖ prior), both diagonal Gaussians."""
        gap = mean - self.prior_mean
        ratio = (log_variance.exp() + gap * gap) / self.prior_variance
        constant = len(mean) * (self.prior_variance.log().sum() - self.shape.num_topics)
        return 0.5 * (ratio.sum() - log_variance.sum() + constant)

    def _batch_norm(self, name: str, values: Tensor) -> Tensor:
        center, scale = getattr(self, f"{name}_center"), getattr(self, f"{name}_scale")
        return F.batch_norm(
            values, center, scale, training=self.training, momentum=MOMENTUM, eps=EPSILON
        )


def build_network(
    shape: TopicArchitecture, seed: int, network_class: type[TopicNetwork] = TopicNetwork
) -> TopicNetwork:
    """Return an untrained network whose initial weights depend on shape, kind and seed alone."""
    with fork_rng(seed):
        return network_class(shape)


def check_documents(network: TopicNetwork, documents: DocumentInputs) -> None:
    """Raise :class:`ModelError` unless the network was made for such documents."""
    shape = network.shape
    width = 0 if documents.embeddings is None else documents.embeddings.shape[1]
    vector_width = shape.embedding_dim if shape.inputs != "bow" else width
    for name, value, due in (
        ("words", int(documents.bags.shape[1]), shape.vocab_size),
        ("width of the text vectors", width, vector_width),
    ):
        if value != due:
            raise ModelError(expected(name, value, f"equal {due}", "what the model was made with"))


def sparse_matmul(bags: SparseBowBatch, matrix: Tensor) -> Tensor:
    """Return bags @ matrix, (documents, width), at a cost that grows with the non-zeros alone."""
    products = matrix.index_select(0, bags.word) * bags.count[:, None]
    return matrix.new_zeros(len(bags.length), matrix.shape[1]).index_add(0, bags.row, products)


def reconstruction_loss(logits: Tensor, bags: SparseBowBatch) -> Tensor:
    """Return the reconstruction loss −Σ_dv x_dv log softmax(logits_d)_v of the batch."""
    log_probs = torch.log_softmax(logits, dim=1)
    return -torch.dot(log_probs.flatten().index_select(0, bags.flat_indices), bags.count)


def parameter_counts(shape: TopicArchitecture) -> dict[str, int]:
    """Return the number of parameters: ``built``, ``collapsed`` and ``published``.

    ``collapsed`` counts one linear layer where two follow each other; ``published`` is that of the
    published code, whose CombinedTM has a layer that nothing reads.
    """
    first, last, topics = shape.hidden_sizes[0], shape.hidden_sizes[-1], shape.num_topics
    head = 2 * (last * topics + topics) + topics * shape.vocab_size + 2 * topics
    between = sum(
        a * b + b for a, b in zip(shape.hidden_sizes, shape.hidden_sizes[1:], strict=False)
    )
    input_width = {
        "bow": shape.vocab_size,
        "combined": shape.vocab_size + shape.embedding_dim,
        "zero-shot": shape.embedding_dim,
    }[shape.inputs]
    collapsed = input_width * first + first + between + head
    detour = (
        shape.embedding_dim * shape.vocab_size
        + shape.vocab_size
        + 2 * shape.vocab_size * first
        + first
    )
    adapted = detour + between + head
    built = adapted if shape.project_embeddings else collapsed
    dead = PUBLISHED_UNUSED_SIZE * PUBLISHED_UNUSED_SIZE + PUBLISHED_UNUSED_SIZE
    published = adapted + dead if shape.inputs == "combined" else collapsed
    return {"built": built, "collapsed": collapsed, "published": published}


def _uniform(fan: int, *size: int) -> nn.Parameter:
    bound = 1 / math.sqrt(fan)
    return nn.Parameter(torch.empty(*size).uniform_(-bound, bound))
