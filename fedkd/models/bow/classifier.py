"""The network and the classifier of the bag-of-words model."""

import inspect
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils.arrays import Int64Array
from fedkd.models.base import (
    LOWERCASE_KEY,
    ExportSpec,
)
from fedkd.models.bow.ngrams import FEATURES_VERSION, compare_pair, ngram_graph
from fedkd.models.bow.sparse_layer import SparseEmbeddingBag
from fedkd.models.bow.tfidf import SparseInputs, TfIdf
from fedkd.models.featurized import ModelInputs
from fedkd.models.serialization import save_classifier
from fedkd.models.shallow import DenseNetwork
from fedkd.text import IGNORED, TOKEN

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


class BowNetwork(SparseEmbeddingBag):
    """A linear model or one-hidden-layer ReLU network on sparse features.

    The linear model is initialized to zero, so it initially predicts the uniform distribution.
    """

    def __init__(self, in_features: int, hidden_size: int, num_classes: int) -> None:
        super().__init__(in_features, hidden_size or num_classes)
        self.hidden_size = hidden_size
        self.out = nn.Linear(hidden_size, num_classes) if hidden_size else None
        if self.out is not None:
            nn.init.normal_(self.weight, std=HIDDEN_INIT_STD)
            nn.init.zeros_(self.out.bias)

    def forward(self, columns: Tensor, values: Tensor, offsets: Tensor) -> Tensor:
        """Return logits, shape (batch_size, num_classes).

        Args:
            columns: Concatenated int32 feature indices of all texts, shape (num_nonzeros,).
            values: The corresponding float32 TF-IDF values, shape (num_nonzeros,).
            offsets: The int32 start position of each text in ``columns``, shape (batch_size,).
        """
        sums = self.sum_bags(columns, values, offsets)
        if self.out is None:
            return sums
        logits: Tensor = self.out(F.relu(sums))
        return logits


class _Uninitialized(nn.Linear):
    """A layer that is given its weights. Drawing them would import SymPy, which takes a second."""

    def reset_parameters(self) -> None:
        pass


@dataclass(frozen=True)
class BowClassifier:
    """A bag-of-words classifier. It always runs on the CPU, which is fast and deterministic."""

    # It memorizes a site's samples, so it looks better than it is when it is personalized on them.
    min_own_weight: ClassVar[float] = 0.25

    num_classes: int
    features: TfIdf
    module: BowNetwork
    pairs: bool = False

    def featurize(self, texts: Sequence[str]) -> SparseInputs:
        """Convert texts to sparse TF-IDF features."""
        return self.features.transform(texts)

    def logits(self, inputs: SparseInputs, indices: Int64Array) -> Tensor:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes).

        Args:
            inputs: Output of :meth:`featurize`.
            indices: The batch, as indices into ``inputs``, shape (batch_size,).
        """
        logits: Tensor = self.module(**inputs.batch(indices))
        return logits

    def extend_vocab(self, texts: Sequence[str]) -> BowClassifier:
        """Return a copy whose vocabulary also has the n-grams of ``texts``, with zero weights."""
        old = self.features
        new = TfIdf.fit(texts, self.features.num_features)
        is_new = ~np.isin(new.buckets, old.buckets)
        buckets = np.concatenate([old.buckets, new.buckets[is_new]])
        order = np.argsort(buckets)
        idf = np.concatenate([old.idf, new.idf[is_new]])[order]
        module = BowNetwork(len(buckets), self.module.hidden_size, self.num_classes)
        weights = dict(self.module.state_dict())
        padding = (0, 0, 0, int(is_new.sum()))
        weights["weight"] = F.pad(weights["weight"], padding)[torch.from_numpy(order)]
        module.load_state_dict(weights)
        return replace(self, features=TfIdf(old.num_features, buckets[order], idf), module=module)

    def as_dense(self) -> DenseNetwork:
        """Return ordinary linear layers that share this classifier's weights, for DP-SGD."""
        module = self.module
        columns, width = self.module.weight.shape
        first = _Uninitialized(columns, width, device="meta")
        first.weight = nn.Parameter(module.weight.T)
        first.bias = nn.Parameter(module.bias)

        def features(inputs: ModelInputs, indices: Int64Array) -> Tensor:
            batch = inputs.batch(indices)
            sizes = np.diff(batch["offsets"], append=len(batch["columns"]))
            rows = np.arange(len(indices)).repeat(sizes)
            positions = torch.from_numpy(np.stack([rows, batch["columns"]]))
            shape = (len(indices), columns)
            return torch.sparse_coo_tensor(positions, batch["values"], shape, check_invariants=True)

        rest = [] if module.out is None else [nn.ReLU(), module.out]
        return DenseNetwork(nn.Sequential(first, *rest), features)

    def export_spec(self) -> ExportSpec:
        """Return the ONNX export specification, including the graph that featurizes texts."""
        layers = self.as_dense().layers
        features = self.features
        weight = F.pad(self.module.weight.T, (0, 1))  # the last column takes unknown n-grams
        layers[0].weight = nn.Parameter(weight.contiguous())
        return ExportSpec(
            module=layers,
            example_inputs={"bags": torch.zeros(2, weight.shape[1])},
            input_description="normalized, lowercased texts",
            snippet=_PAIR_SNIPPET if self.pairs else _SNIPPET,
            preprocessor=lambda: ngram_graph(features.num_features, features.buckets, features.idf),
            metadata={LOWERCASE_KEY: "yes"},
        )

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the weights, TF-IDF statistics, class names and a model card."""
        features = self.features
        weights = self.module.state_dict()
        weights["features.buckets"] = torch.tensor(features.buckets)
        weights["features.idf"] = torch.tensor(features.idf)
        values = {"num_features": features.num_features, "hidden_size": self.module.hidden_size}
        values |= {"version": FEATURES_VERSION, "pairs": self.pairs}
        save_classifier(self, folder, class_names, "bow", weights, **values)
