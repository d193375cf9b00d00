"""Export of a saved topic model to ONNX."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils import text
from fedkd._utils.imports import import_optional
from fedkd.app.report.parts import render_template
from fedkd.models.base import CLASS_NAMES_KEY, ExportSpec
from fedkd.models.hf.sentence_encoder import load_sentence_encoder
from fedkd.models.onnx_export import ExportResult, build_graph, check_export_target, check_outputs
from fedkd.models.output_layout import DEFAULT_LAYOUT
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.model.lda import FOLD_IN_STEPS, LDA
from fedkd.topics.model.network import TopicNetwork
from fedkd.topics.model.predict import TopicPredictor, load_predictor

TOLERANCE = 1e-3  # fedkd rounds the text embeddings to float16, and runtimes may skip that
_DIGAMMA_SHIFT = 20  # for a relative error below 1e-7


class TopicGraph(nn.Module):
    """A topic model and its LSA encoder, if any, as a function of dense word counts."""

    def __init__(self, model: TopicPredictor, words: tuple[str, ...]) -> None:
        super().__init__()
        assert isinstance(model.model, TopicNetwork)
        self.network = model.model
        self.noise = torch.tensor(model.noise).float()
        self.projection = None
        lsa = None if model.encoder is None else model.encoder.lsa
        if lsa is not None:
            # LSA is case-insensitive. Words that it lacks map to an extra row of zeros.
            row_of = {word: row for row, word in enumerate(lsa.words)}
            self.rows = torch.tensor([row_of.get(word.lower(), len(row_of)) for word in words])
            self.projection = F.pad(torch.tensor(lsa.components * lsa.idf).float().T, (0, 0, 0, 1))

    def forward(self, counts: Tensor, embeddings: Tensor | None = None) -> Tensor:
        """Return log topic proportions, shape (batch_size, num_topics), or NaN for zero counts.

        Args:
            counts: Word counts, shape (batch_size, num_words), in the order of ``words``.
            embeddings: Document embeddings, shape (batch_size, embedding_dim). Only a model with a
                pretrained encoder needs them, since the graph computes LSA embeddings itself.
        """
        if self.projection is not None:
            tf = counts.new_zeros(counts.shape[0], len(self.projection))
            tf = tf.scatter_add(1, self.rows.expand_as(counts), counts)
            embeddings = ((tf > 0) * (1 + tf.clamp(min=1).log())) @ self.projection
        vectors = None if embeddings is None else F.normalize(embeddings).half().float()
        mean, log_var = self.network.encode(counts[:, : self.network.config.vocab_size], vectors)
        draws = (mean[:, None] + (log_var[:, None] / 2).exp() * self.noise).softmax(dim=2)
        return torch.where(counts.sum(dim=1, keepdim=True) > 0, draws.mean(dim=1).log(), torch.nan)


class LdaGraph(nn.Module):
    """:func:`~fedkd.topics.model.lda.fold_in` for dense word counts, with its loop unrolled."""

    def __init__(self, model: LDA) -> None:
        super().__init__()
        self.topics = torch.from_numpy(model.topics)
        self.alpha = torch.from_numpy(model.alpha)
        self.steps = torch.arange(_DIGAMMA_SHIFT, dtype=torch.float64)

    def forward(self, counts: Tensor) -> Tensor:
        """Return log topic proportions, shape (batch_size, num_topics), or NaN for zero counts.

        Args:
            counts: Word counts, shape (batch_size, vocab_size).
        """
        counts = counts.double()
        length = counts.sum(dim=1, keepdim=True)
        gamma = self.alpha + length / len(self.alpha)
        for _ in range(FOLD_IN_STEPS):
            weight = self._exp_digamma(gamma)  # Its scale cancels.
            gamma = self.alpha + weight * (counts / (weight @ self.topics) @ self.topics.T)
        proportions = gamma / gamma.sum(dim=1, keepdim=True)
        return torch.where(length > 0, proportions.log().float(), torch.nan)

    def _exp_digamma(self, x: Tensor) -> Tensor:
        """ONNX lacks ψ. Use ψ(x) = ψ(x + n) − Σ 1/(x + i) and exp ψ(y + ½) ≈ y + 1/(24 y)."""
        shifted = x + (_DIGAMMA_SHIFT - 0.5)
        correction = (x[..., None] + self.steps).reciprocal().sum(dim=2)
        return (shifted + (24 * shifted).reciprocal()) / correction.exp()


def export_topic_model(student: Path, file: Path) -> ExportResult:
    """Export a saved topic model as an ONNX graph from word counts to topic proportions.

    Raises:
        ModelError: If a package is missing or the graph's outputs differ from the student's.
    """
    check_export_target(file)
    model = load_predictor(student)
    known = model.input_vocabulary()
    words = tuple(
        word for word in dict.fromkeys([*model.vocabulary, *sorted(known)]) if word in known
    )
    rng = np.random.default_rng(0)
    texts = [" ".join(rng.choice(words, size)) for size in range(1, 61)]
    inputs = {"counts": Vocabulary(words).to_bow(texts).toarray()}
    encoder = None
    if model.encoder is not None and model.encoder.lsa is None:
        encoder = load_sentence_encoder(model.encoder.name)
        inputs["embeddings"] = model.encoder.embed(texts).astype(np.float32)
    snippet = render_template("topic_inputs.py.jinja", text=text, encoder=encoder)
    expected = model.predict_proba(texts)
    description = f"word {' and text '.join(inputs)}"
    names = tuple(model.classes_)
    examples = {name: torch.from_numpy(value) for name, value in inputs.items()}
    module = LdaGraph(model.model) if isinstance(model.model, LDA) else TopicGraph(model, words)
    spec = ExportSpec(module, examples, description, snippet)
    metadata = {CLASS_NAMES_KEY: json.dumps(names), "vocabulary": json.dumps(words)}
    graph = build_graph(spec, DEFAULT_LAYOUT, metadata)
    (actual,) = import_optional("onnxruntime", "export").InferenceSession(graph).run(None, inputs)
    error = check_outputs(actual, expected, TOLERANCE)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(graph)
    return ExportResult(file, len(texts), error, names, description, snippet)
