"""The network on TF-IDF rows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd.arrays import Int64Array
from fedkd.errors import ModelError, expected
from fedkd.models.base import LOWER_CASE, DenseNetwork, TensorNetwork
from fedkd.models.determinism import forked_generator
from fedkd.models.inputs import Inputs, as_rows, to_tensor
from fedkd.models.model_card import (
    CARD,
    ModelMetadata,
    check_names,
    read_metadata,
    read_weights,
    write_metadata,
    write_weights,
)
from fedkd.models.ngram_graph import ngram_graph
from fedkd.models.table import CONSTANT, EmbeddingTable
from fedkd.models.tfidf import SparseRows, TfIdf
from fedkd.seeds import seed_for

HIDDEN_SPREAD = 0.1


def new_bow(
    labels: int, fit_text: Sequence[str], *, seed: int, features: int, hidden: int
) -> BowClassifier:
    """Return an untrained bag of words.

    Args:
        labels: number of its outputs.
        fit_text: the rows whose idf it has.
        seed: what its initial weights are drawn from.
        features: number of hash buckets.
        hidden: width of the hidden layer; 0 is a linear model.
    """
    rows = TfIdf.fit(fit_text, features)
    with forked_generator(seed_for(seed, "", 0, "initial weights")):
        module = BowNetwork(len(rows.buckets), hidden, labels)
    return BowClassifier(labels, rows, module)


def load_bow(folder: Path) -> BowClassifier:
    """Return the bag of words that :meth:`BowClassifier.save` wrote."""
    metadata, tensors = read_metadata(folder), read_weights(folder)
    labels = len(metadata.labels)
    try:
        buckets, idf = (tensors.pop(f"features.{name}").numpy() for name in ("buckets", "idf"))
        features = TfIdf.saved(folder, metadata.count("features"), buckets, idf)
        with forked_generator(0):
            module = BowNetwork(len(features.buckets), metadata.count("hidden"), labels)
        module.load_state_dict(tensors)
    except (KeyError, TypeError, RuntimeError) as error:
        relation = f"match {CARD} ({' '.join(str(error).split())})"
        raise ModelError(expected("weights", str(folder), relation, "saving it anew")) from error
    module.eval()
    return BowClassifier(labels, features, module)


class BowNetwork(EmbeddingTable):
    """A linear layer on sparse rows, or a hidden layer with ReLU and a linear layer on that.

    The linear model starts from zero, the uniform prediction.
    """

    def __init__(self, columns: int, hidden: int, labels: int) -> None:
        super().__init__(columns, hidden or labels)
        self.out = nn.Linear(hidden, labels) if hidden else None
        if self.out is not None:
            nn.init.normal_(self.weight, std=HIDDEN_SPREAD)
            nn.init.zeros_(self.out.bias)

    def forward(self, columns: Tensor, values: Tensor, begins: Tensor) -> Tensor:
        """Return logits (batch, labels) float32 of a batch of bags; arguments as of ``sums``."""
        sums = self.sums(columns, values, begins)
        if self.out is None:
            return sums
        logits: Tensor = self.out(F.relu(sums))
        return logits


@dataclass(frozen=True)
class BowClassifier:
    """TF-IDF features and the network on them; always on the CPU, where it is fast and exact."""

    labels: int
    features: TfIdf
    module: BowNetwork

    def inputs(self, texts: Sequence[str]) -> SparseRows:
        """Return the texts' TF-IDF rows."""
        return self.features.rows(texts)

    def logits(self, inputs: SparseRows, rows: Tensor | Int64Array) -> Tensor:
        """Return logits (batch, labels) float32 of the given row numbers."""
        logits: Tensor = self.module(**inputs.batch(as_rows(rows)))
        return logits

    def knowing(self, texts: Sequence[str]) -> BowClassifier:
        """Return the same classifier with the words of further texts, which weigh nothing yet."""
        known, more = self.features, TfIdf.fit(texts, self.features.features)
        is_new = ~np.isin(more.buckets, known.buckets)
        buckets = np.concatenate([known.buckets, more.buckets[is_new]])
        order = np.argsort(buckets)
        idf = np.concatenate([known.idf, more.idf[is_new]])[order]
        out = self.module.out
        module = BowNetwork(len(buckets), 0 if out is None else out.in_features, self.labels)
        weights = dict(self.module.state_dict())
        padding = (0, 0, 0, int(is_new.sum()))
        weights["weight"] = F.pad(weights["weight"], padding)[torch.from_numpy(order)]
        module.load_state_dict(weights)
        return BowClassifier(self.labels, TfIdf(known.features, buckets[order], idf), module)

    def dense(self) -> DenseNetwork:
        """Return the network on bags as whole rows (batch, columns + 1).

        The last column is a small constant, whose weights stand for the bias. The words of a bag
        weigh so little that a constant of 1 would take most of a clipped gradient, and the label
        shares alone would be learnt.
        """
        module = self.module
        columns, width = module.weight.shape
        first = nn.Linear(columns + 1, width, bias=False)
        with torch.no_grad():
            first.weight.copy_(torch.cat([module.weight, module.bias[None] / CONSTANT]).T)

        def features(inputs: Inputs, rows: Int64Array) -> Tensor:
            batch = inputs.batch(rows)
            sizes = torch.diff(batch["begins"], append=torch.tensor([len(batch["columns"])]))
            bags = torch.zeros(len(rows), columns + 1)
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

    def network(self) -> TensorNetwork:
        """Return the layers on whole rows, which a graph makes of texts; the last column is 0."""
        module, features = self.module, self.features
        columns, width = module.weight.shape
        first = nn.Linear(columns + 1, width)
        with torch.no_grad():
            first.weight.copy_(F.pad(module.weight.T, (0, 1)))
            first.bias.copy_(module.bias)
        rest = [] if module.out is None else [nn.ReLU(), module.out]
        return TensorNetwork(
            module=nn.Sequential(first, *rest),
            inputs={"bags": torch.zeros(2, columns + 1)},
            reads="lower-cased texts",
            snippet="""texts = ["a text"]
inputs = {"text": np.array([text.lower() for text in texts], object)}""",
            before=lambda: ngram_graph(features.features, features.buckets, features.idf),
            facts={LOWER_CASE: "yes"},
        )

    def save(self, folder: Path, label_names: Sequence[str]) -> None:
        """Write weights, buckets and idf, label names and a README into ``folder``."""
        names = check_names(label_names, self.labels)
        hidden = 0 if self.module.out is None else self.module.out.in_features
        write_metadata(
            folder,
            ModelMetadata("bow", names, {"features": self.features.features, "hidden": hidden}),
        )
        tables = {
            "features.buckets": to_tensor(self.features.buckets),
            "features.idf": to_tensor(self.features.idf),
        }
        write_weights(folder, {**self.module.state_dict(), **tables})
