"""The PyTorch network of the bag-of-words model, for training and export."""

import inspect

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils.arrays import Float32Array, Int64Array
from fedkd._utils.host_process import own_process
from fedkd.models.base import LOWERCASE_KEY, ExportSpec
from fedkd.models.bow.ngrams import compare_pair, ngram_graph
from fedkd.models.bow.sparse_layer import SparseEmbeddingBag
from fedkd.models.bow.tfidf import TfIdf
from fedkd.models.featurized import ModelInputs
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


@own_process(wait=False)
def linear_network(weight: Float32Array, bias: Float32Array) -> BowNetwork:
    """Return a linear network in evaluation mode, whatever the caller's PyTorch settings are.

    Args:
        weight: Its weights, shape (num_columns, num_classes).
        bias: Its bias, shape (num_classes,).
    """
    module = BowNetwork(len(weight), 0, len(bias))
    np.copyto(module.weight.numpy(), weight)
    np.copyto(module.bias.numpy(), bias)
    return module.eval()


def add_columns(module: BowNetwork, order: Int64Array, num_classes: int) -> BowNetwork:
    """Return a copy with further input columns, whose weights are zero.

    Args:
        module: The network to copy.
        order: Each column's index among the old ones followed by the new, shape (num_columns,).
        num_classes: Number of output logits.
    """
    extended = BowNetwork(len(order), module.hidden_size, num_classes)
    weights = dict(module.state_dict())
    padding = (0, 0, 0, len(order) - len(module.weight))
    weights["weight"] = F.pad(weights["weight"], padding)[torch.from_numpy(order)]
    extended.load_state_dict(weights)
    return extended


def dense_network(module: BowNetwork) -> DenseNetwork:
    """Return ordinary linear layers that share a network's weights."""
    columns, width = module.weight.shape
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


def export_network(module: BowNetwork, features: TfIdf, *, pairs: bool) -> ExportSpec:
    """Return the ONNX export specification, including the graph that featurizes texts."""
    layers = dense_network(module).layers
    weight = F.pad(module.weight.T, (0, 1))  # the last column takes unknown n-grams
    layers[0].weight = nn.Parameter(weight.contiguous())
    return ExportSpec(
        module=layers,
        example_inputs={"bags": torch.zeros(2, weight.shape[1])},
        input_description="normalized, lowercased texts",
        snippet=_PAIR_SNIPPET if pairs else _SNIPPET,
        preprocessor=lambda: ngram_graph(features.num_features, features.buckets, features.idf),
        metadata={LOWERCASE_KEY: "yes"},
    )
