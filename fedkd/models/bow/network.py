"""The network on TF-IDF rows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils.arrays import Int64Array
from fedkd._utils.seeds import derive_seed
from fedkd.errors import ModelError, expected
from fedkd.models.base import LOWERCASE_KEY, DenseNetwork, ExportSpec
from fedkd.models.bow.onnx_graph import ngram_graph
from fedkd.models.bow.sparse_layer import CONSTANT, SparseEmbeddingBag
from fedkd.models.bow.tfidf import SparseInputs, TfIdf
from fedkd.models.determinism import fork_rng
from fedkd.models.inputs import Inputs, as_indices, to_tensor
from fedkd.models.serialization import (
    METADATA_FILE,
    ModelMetadata,
    check_class_names,
    read_metadata,
    read_weights,
    write_metadata,
    write_weights,
)

HIDDEN_INIT_STD = 0.1


def build_bow(
    num_classes: int, fit_texts: Sequence[str], *, seed: int, num_features: int, hidden_size: int
) -> BowClassifier:
    """Return an untrained bag of words.

    Args:
        num_classes: number of its outputs.
        fit_texts: the rows whose idf it has.
        seed: what its initial weights are drawn from.
        num_features: number of hash buckets.
        hidden_size: width of the hidden layer; 0 is a linear model.
    """
    rows = TfIdf.fit(fit_texts, num_features)
    with fork_rng(derive_seed(seed, "", 0, "initial weights")):
        module = BowNetwork(len(rows.buckets), hidden_size, num_classes)
    return BowClassifier(num_classes, rows, module)


def load_bow(folder: Path) -> BowClassifier:
    """Return the bag of words that :meth:`BowClassifier.save` wrote."""
    metadata, tensors = read_metadata(folder), read_weights(folder)
    labels = len(metadata.class_names)
    try:
        buckets, idf = (tensors.pop(f"features.{name}").numpy() for name in ("buckets", "idf"))
        features = TfIdf.from_saved(folder, metadata.get_int("num_features"), buckets, idf)
        with fork_rng(0):
            module = BowNetwork(len(features.buckets), metadata.get_int("hidden_size"), labels)
        module.load_state_dict(tensors)
    except (KeyError, TypeError, RuntimeError) as error:
        relation = f"match {METADATA_FILE} ({' '.join(str(error).split())})"
        raise ModelError(expected("weights", str(folder), relation, "saving it anew")) from error
    module.eval()
    return BowClassifier(labels, features, module)


class BowNetwork(SparseEmbeddingBag):
    """A linear layer on sparse rows, or a hidden layer with ReLU and a linear layer on that.

    The linear model starts from zero, the uniform prediction.
    """

    def __init__(self, in_features: int, hidden_size: int, num_classes: int) -> None:
        super().__init__(in_features, hidden_size or num_classes)
        self.out = nn.Linear(hidden_size, num_classes) if hidden_size else None
        if self.out is not None:
            nn.init.normal_(self.weight, std=HIDDEN_INIT_STD)
            nn.init.zeros_(self.out.bias)

    def forward(self, columns: Tensor, values: Tensor, begins: Tensor) -> Tensor:
        """Return logits (batch, labels) float32 of a batch of bags; arguments as of ``sums``."""
        sums = self.sum_bags(columns, values, begins)
        if self.out is None:
            return sums
        logits: Tensor = self.out(F.relu(sums))
        return logits


@dataclass(frozen=True)
class BowClassifier:
    """TF-IDF features and the network on them; always on the CPU, where it is fast and exact."""

    num_classes: int
    features: TfIdf
    module: BowNetwork

    def featurize(self, texts: Sequence[str]) -> SparseInputs:
        """Return the texts' TF-IDF rows."""
        return self.features.transform(texts)

    def logits(self, inputs: SparseInputs, indices: Tensor | Int64Array) -> Tensor:
        """Return logits (batch, labels) float32 of the given row numbers."""
        logits: Tensor = self.module(**inputs.batch(as_indices(indices)))
        return logits

    def extend_vocab(self, texts: Sequence[str]) -> BowClassifier:
        """Return the same classifier with the words of further texts, which weigh nothing yet."""
        known, more = self.features, TfIdf.fit(texts, self.features.num_features)
        is_new = ~np.isin(more.buckets, known.buckets)
        buckets = np.concatenate([known.buckets, more.buckets[is_new]])
        order = np.argsort(buckets)
        idf = np.concatenate([known.idf, more.idf[is_new]])[order]
        out = self.module.out
        module = BowNetwork(len(buckets), 0 if out is None else out.in_features, self.num_classes)
        weights = dict(self.module.state_dict())
        padding = (0, 0, 0, int(is_new.sum()))
        weights["weight"] = F.pad(weights["weight"], padding)[torch.from_numpy(order)]
        module.load_state_dict(weights)
        return BowClassifier(
            self.num_classes, TfIdf(known.num_features, buckets[order], idf), module
        )

    def as_dense(self) -> DenseNetwork:
        """Return the network on bags as whole rows (batch, columns + 1).

        The last column is a small constant, whose weights stand for the bias. The words of a bag
        weigh so little that a constant of 1 would take most of a clipped gradient, and the label
        shares alone would be learned.
        """
        module = self.module
        columns, width = module.weight.shape
        first = nn.Linear(columns + 1, width, bias=False)
        with torch.no_grad():
            first.weight.copy_(torch.cat([module.weight, module.bias[None] / CONSTANT]).T)

        def features(inputs: Inputs, indices: Int64Array) -> Tensor:
            batch = inputs.batch(indices)
            sizes = torch.diff(batch["begins"], append=torch.tensor([len(batch["columns"])]))
            bags = torch.zeros(len(indices), columns + 1)
            bags[:, -1] = CONSTANT
            bags[torch.repeat_interleave(sizes), batch["columns"]] = batch["values"]
            return bags

        def copy_back() -> None:
            with torch.no_grad():
                module.weight.copy_(first.weight.T[:-1])
                module.bias.copy_(CONSTANT * first.weight.T[-1])

        if module.out is None:
            return DenseNetwork(nn.Sequential(first), features, 20.0, copy_back)
        return DenseNetwork(nn.Sequential(first, nn.ReLU(), module.out), features, 1.0, copy_back)

    def export_spec(self) -> ExportSpec:
        """Return the layers on whole rows, which a graph makes of texts; the last column is 0."""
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
            input_description="lower-cased texts",
            snippet="""texts = ["a text"]
inputs = {"text": np.array([text.lower() for text in texts], object)}""",
            preprocessor=lambda: ngram_graph(features.num_features, features.buckets, features.idf),
            metadata={LOWERCASE_KEY: "yes"},
        )

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Write weights, buckets and idf, label names and a README into ``folder``."""
        names = check_class_names(class_names, self.num_classes)
        hidden = 0 if self.module.out is None else self.module.out.in_features
        write_metadata(
            folder,
            ModelMetadata(
                "bow", names, {"num_features": self.features.num_features, "hidden_size": hidden}
            ),
        )
        tables = {
            "features.buckets": to_tensor(self.features.buckets),
            "features.idf": to_tensor(self.features.idf),
        }
        write_weights(folder, {**self.module.state_dict(), **tables})
