"""The bag-of-words classifier and its network on sparse TF-IDF features."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils.arrays import Int64Array
from fedkd._utils.text import IGNORED, TOKEN
from fedkd.models.base import LOWERCASE_KEY, DenseNetwork, ExportSpec
from fedkd.models.bow.ngrams import FEATURES_VERSION, compare_pair, ngram_graph
from fedkd.models.bow.sparse_layer import SparseEmbeddingBag
from fedkd.models.bow.tfidf import SparseInputs, TfIdf
from fedkd.models.determinism import fork_rng
from fedkd.models.inputs import ModelInputs, as_indices, to_tensor
from fedkd.models.serialization import (
    ModelMetadata,
    check_class_names,
    corrupt_model_error,
    read_metadata,
    read_weights,
    write_metadata,
    write_weights,
)

HIDDEN_INIT_STD = 0.1
_SNIPPET = rf"""import re, unicodedata
texts = ["a text"]
ignored = r"{IGNORED}"
lower = [unicodedata.normalize("NFKC", re.sub(ignored, "", text)).lower() for text in texts]
inputs = {{"text": np.array([text.replace("i\u0307", "i") for text in lower], object)}}"""
_PAIR_SNIPPET = f"""import regex
{_SNIPPET.replace('"a text"', '"a text", "its pair"')}

{inspect.getsource(compare_pair)}
tokens = [regex.findall({TOKEN.pattern!r}, text, regex.V1) for text in inputs["text"]]
inputs = {{"text": np.array(list(map(compare_pair, tokens[::2], tokens[1::2])), object)}}"""


def load_bow(folder: Path) -> BowClassifier:
    """Load a saved bag-of-words classifier."""
    metadata, tensors = read_metadata(folder), read_weights(folder)
    num_classes = len(metadata.class_names)
    if metadata.values.get("version") != FEATURES_VERSION:
        raise corrupt_model_error("version", folder, "it was trained on different features")
    try:
        buckets, idf = (tensors.pop(f"features.{name}").numpy() for name in ("buckets", "idf"))
        features = TfIdf.from_saved(folder, metadata.get_int("num_features"), buckets, idf)
        with fork_rng(0):
            module = BowNetwork(len(features.buckets), metadata.get_int("hidden_size"), num_classes)
        module.load_state_dict(tensors)
    except (KeyError, TypeError, RuntimeError) as error:
        raise corrupt_model_error("weights", folder, repr(error)) from error
    module.eval()
    return BowClassifier(num_classes, features, module, bool(metadata.values.get("pairs")))


class BowNetwork(SparseEmbeddingBag):
    """A linear model or one-hidden-layer ReLU network on sparse features.

    The linear model is initialized to zero, so it initially predicts the uniform distribution.
    """

    def __init__(self, in_features: int, hidden_size: int, num_classes: int) -> None:
        super().__init__(in_features, hidden_size or num_classes)
        self.out = nn.Linear(hidden_size, num_classes) if hidden_size else None
        if self.out is not None:
            nn.init.normal_(self.weight, std=HIDDEN_INIT_STD)
            nn.init.zeros_(self.out.bias)

    def forward(self, columns: Tensor, values: Tensor, offsets: Tensor) -> Tensor:
        """Return logits, shape (batch_size, num_classes). See :meth:`sum_bags` for the inputs."""
        sums = self.sum_bags(columns, values, offsets)
        if self.out is None:
            return sums
        logits: Tensor = self.out(F.relu(sums))
        return logits


@dataclass(frozen=True)
class BowClassifier:
    """A bag-of-words classifier. It always runs on the CPU, which is fast and deterministic."""

    num_classes: int
    features: TfIdf
    module: BowNetwork
    pairs: bool = False

    def featurize(self, texts: Sequence[str]) -> SparseInputs:
        """Convert texts to sparse TF-IDF features."""
        return self.features.transform(texts)

    def logits(self, inputs: SparseInputs, indices: Tensor | Int64Array) -> Tensor:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes)."""
        logits: Tensor = self.module(**inputs.batch(as_indices(indices)))
        return logits

    def extend_vocab(self, texts: Sequence[str]) -> BowClassifier:
        """Return a copy whose vocabulary also has the n-grams of ``texts``, with zero weights."""
        old, new = self.features, TfIdf.fit(texts, self.features.num_features)
        is_new = ~np.isin(new.buckets, old.buckets)
        buckets = np.concatenate([old.buckets, new.buckets[is_new]])
        order = np.argsort(buckets)
        idf = np.concatenate([old.idf, new.idf[is_new]])[order]
        out = self.module.out
        module = BowNetwork(len(buckets), 0 if out is None else out.in_features, self.num_classes)
        weights = dict(self.module.state_dict())
        padding = (0, 0, 0, int(is_new.sum()))
        weights["weight"] = F.pad(weights["weight"], padding)[torch.from_numpy(order)]
        module.load_state_dict(weights)
        return replace(self, features=TfIdf(old.num_features, buckets[order], idf), module=module)

    def as_dense(self) -> DenseNetwork:
        """Return ordinary linear layers that share this classifier's weights, for DP-SGD."""
        module, (columns, width) = self.module, self.module.weight.shape
        first = nn.Linear(columns, width, device="meta")
        first.weight, first.bias = nn.Parameter(module.weight.T), nn.Parameter(module.bias)

        def features(inputs: ModelInputs, indices: Int64Array) -> Tensor:
            batch, shape = inputs.batch(indices), (len(indices), columns)
            sizes = torch.diff(batch["offsets"], append=torch.tensor([len(batch["columns"])]))
            positions = torch.stack([torch.repeat_interleave(sizes), batch["columns"]])
            return torch.sparse_coo_tensor(positions, batch["values"], shape, check_invariants=True)

        rest = [] if module.out is None else [nn.ReLU(), module.out]
        return DenseNetwork(nn.Sequential(first, *rest), features)

    def export_spec(self) -> ExportSpec:
        """Return the ONNX export specification, including the graph that featurizes texts."""
        module, features = self.module, self.features
        columns, width = module.weight.shape
        first = nn.Linear(columns + 1, width)
        with torch.no_grad():
            first.weight.copy_(F.pad(module.weight.T, (0, 1)))
            first.bias.copy_(module.bias)
        rest = [] if module.out is None else [nn.ReLU(), module.out]
        return ExportSpec(
            module=nn.Sequential(first, *rest),
            example_inputs={"bags": torch.zeros(2, columns + 1)},
            input_description="normalized, lowercased texts",
            snippet=_PAIR_SNIPPET if self.pairs else _SNIPPET,
            preprocessor=lambda: ngram_graph(features.num_features, features.buckets, features.idf),
            metadata={LOWERCASE_KEY: "yes"},
        )

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the weights, TF-IDF statistics, class names and a model card."""
        names = check_class_names(class_names, self.num_classes)
        hidden = 0 if self.module.out is None else self.module.out.in_features
        values = {"num_features": self.features.num_features, "hidden_size": hidden}
        values |= {"version": FEATURES_VERSION, "pairs": self.pairs}
        write_metadata(folder, ModelMetadata("bow", names, values))
        tables = {
            "features.buckets": to_tensor(self.features.buckets),
            "features.idf": to_tensor(self.features.idf),
        }
        write_weights(folder, {**self.module.state_dict(), **tables})
