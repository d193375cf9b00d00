"""The default network for tables: a linear path, plus a ReLU network with numeric embeddings.

::

    features ─┬─► first layer ─┬─► hidden layers × scale ─► + ─► output layer
    bins ─────┘                └─► linear path ─────────────┘

With few rows per feature, a ReLU network memorizes a client's rows in ways that the queries do not
show, so its teachers teach little. The linear path cannot do that (Wide & Deep, Cheng et al.,
2016), and the hidden layers count for less, the fewer rows there are. With many rows, piecewise
linear embeddings of the numbers let the network learn sharp thresholds, as trees do (Gorishniy et
al., 2022). Both sizes follow from the number of rows, so one network serves every shape of table.

The linear path is added to the last hidden layer, and not to the logits. The logits thus remain
one linear layer of the embeddings, on which calibration, LELP and FedProto rely.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple, Self

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils.arrays import Float32Array
from fedkd.data.schema.draft import MAX_INTEGER_CODES
from fedkd.models.allocation import restore_module
from fedkd.models.frozen_features import Head

# Adam moves every weight at the same speed, so a path's scale is also how fast it learns.
MAX_HIDDEN_SCALE = 0.3
FULL_SCALE_ROWS_PER_FEATURE = 16
LINEAR_SCALE = 0.3  # undone by the output layer, whose steps would otherwise remix the classes
BIN_HEIGHT = 0.5
ROWS_PER_BIN = 40
MIN_BINS_PER_COLUMN = 8  # Fewer add nothing to the hidden layers.
MAX_BINS_PER_COLUMN = 32
MAX_BINS = 512  # over all columns
BINNED_QUANTILES = (0.005, 0.995)
MAX_FULL_RANK_FEATURES = 1024
MIN_RANK = 32
# The server chooses the number of bins, which is the first dimension of these saved tensors.
BIN_TENSORS = ("bin_columns", "bin_centers", "bin_slopes", "bin_weights")
_FIRST_WEIGHT = "hidden.0.weight"


class Bins(NamedTuple):
    """Triangular basis functions, whose weighted sums are piecewise linear functions of a column.

    Attributes:
        columns: The index of the feature that each one reads, shape (num_bins,).
        centers: The value at which it peaks, shape (num_bins,).
        slopes: The inverse of the distance at which it reaches 0, shape (num_bins,).
    """

    columns: Tensor
    centers: Tensor
    slopes: Tensor

    @classmethod
    def fit(cls, numbers: Float32Array, num_rows: int) -> Self:
        """Give each continuous column as many evenly spaced bins as the rows support, or none.

        Args:
            numbers: The numeric features of public samples, shape (num_samples, num_columns).
            num_rows: The number of labeled rows that the network learns from.

        Example:
            >>> numbers = np.linspace(0, 1, 50, dtype=np.float32)[:, None]
            >>> [len(Bins.fit(numbers, num_rows).columns) for num_rows in (100, 400, 100_000)]
            [0, 10, 32]
        """
        num_steps = np.count_nonzero(np.diff(np.sort(numbers, axis=0), axis=0), axis=0)
        continuous = np.flatnonzero(num_steps >= MAX_INTEGER_CODES)
        budget = min(num_rows // ROWS_PER_BIN, MAX_BINS)
        count = min(budget // max(len(continuous), 1), MAX_BINS_PER_COLUMN)
        rows = []
        for column in continuous if count >= MIN_BINS_PER_COLUMN else ():
            low, high = np.quantile(numbers[:, column], BINNED_QUANTILES)
            if high > low:
                slope = (count - 1) / (high - low)
                rows += [(column, center, slope) for center in np.linspace(low, high, count)]
        columns, centers, slopes = torch.tensor(rows, dtype=torch.float32).reshape(-1, 3).T
        return cls(columns.long(), centers.contiguous(), slopes.contiguous())


def hidden_scale(num_rows: int, num_features: int) -> float:
    """Return the factor on the hidden layers' output, which vanishes with few rows per feature.

    Example:
        >>> [hidden_scale(num_rows, num_features=100) for num_rows in (160, 800, 100_000)]
        [0.003, 0.075, 0.3]
    """
    support = min(num_rows / max(num_features, 1) / FULL_SCALE_ROWS_PER_FEATURE, 1)
    return round(MAX_HIDDEN_SCALE * support**2, 6)


def first_layer_rank(dim: int, width: int) -> int:
    """Return the rank of the first hidden layer, which takes nearly all the time of a wide table.

    Example:
        >>> [first_layer_rank(dim, width=128) for dim in (1000, 1500, 5000)]
        [128, 43, 32]
    """
    if dim <= MAX_FULL_RANK_FEATURES:
        return width
    return min(width, max(MIN_RANK, width * MAX_FULL_RANK_FEATURES // (2 * dim)))


class TableNetwork(Head):
    """The network that this module describes.

    Args:
        dim: Number of input features.
        hidden_sizes: Widths of the hidden layers, of which there is at least one.
        num_classes: Number of output logits.
        bins: The numeric embeddings' basis functions.
        scale: The result of :func:`hidden_scale`.
    """

    bin_columns: Tensor
    bin_centers: Tensor
    bin_slopes: Tensor

    def __init__(
        self, dim: int, hidden_sizes: Sequence[int], num_classes: int, bins: Bins, scale: float
    ) -> None:
        super().__init__(hidden_sizes[-1], (), num_classes, layer_norm=False)
        self.hidden_sizes = tuple(hidden_sizes)
        for name, values in bins._asdict().items():
            self.register_buffer(f"bin_{name}", values)
        rank = first_layer_rank(dim, hidden_sizes[0])
        num_linear = min(num_classes, hidden_sizes[-1])
        paths = _Paths(rank, hidden_sizes, scale)
        # One layer feeds both paths, which is the form that DP-SGD trains.
        first = nn.Linear(dim + len(bins.columns), rank + num_linear)
        self.hidden = nn.Sequential(first, paths)
        with torch.no_grad():
            first.weight.zero_()
            first.bias.zero_()
            for weights in (first.weight[:rank, :dim], first.bias[:rank]):
                weights.uniform_(-(dim**-0.5), dim**-0.5)
            # With more classes than units, the classes share them.
            readout = nn.init.eye_ if num_linear == num_classes else nn.init.orthogonal_
            self.out.weight[:, :num_linear] = readout(torch.empty(num_classes, num_linear))
            self.out.weight /= LINEAR_SCALE

    def standardize(self, vectors: Tensor) -> Tensor:
        """Append the bins, from shape (batch_size, dim) to (batch_size, dim + num_bins)."""
        if not len(self.bin_columns):
            return vectors
        offsets = vectors.index_select(1, self.bin_columns) - self.bin_centers
        heights = (1 - (offsets * self.bin_slopes).abs()).clamp(min=0)
        return torch.cat([vectors, BIN_HEIGHT * heights], dim=1)

    def saved_weights(self) -> dict[str, Tensor]:
        """Return the state, in which only :data:`BIN_TENSORS` depend on the number of bins."""
        weights = self.state_dict()
        first = weights[_FIRST_WEIGHT]
        dim = first.shape[1] - len(self.bin_columns)
        weights[_FIRST_WEIGHT] = first[:, :dim].contiguous()
        return weights | {"bin_weights": first[:, dim:].T.contiguous()}

    @classmethod
    def restore(
        cls, dim: int, hidden_sizes: Sequence[int], num_classes: int, weights: Mapping[str, Tensor]
    ) -> Self:
        """Invert :meth:`saved_weights`.

        Args:
            dim: Number of input features.
            hidden_sizes: Widths of the hidden layers.
            num_classes: Number of output logits.
            weights: The saved tensors, which may come from an untrusted peer.

        Raises:
            ValueError: If there are too many bins, or one reads no feature.
            RuntimeError: If the names or shapes of the weights are not this network's.
        """
        columns = weights["bin_columns"]
        if len(columns) > MAX_BINS or not ((columns >= 0) & (columns < dim)).all():
            raise ValueError("its numeric embeddings are invalid")
        state = dict(weights)
        state[_FIRST_WEIGHT] = torch.hstack([state[_FIRST_WEIGHT], state.pop("bin_weights").T])
        count = len(columns)
        bins = Bins(torch.zeros(count, dtype=torch.long), torch.zeros(count), torch.zeros(count))
        return restore_module(lambda: cls(dim, hidden_sizes, num_classes, bins, 0.0), state)


class _Paths(nn.Module):
    """Pass the first ``rank`` inputs through the hidden layers, and add the others as they are."""

    scale: Tensor

    def __init__(self, rank: int, hidden_sizes: Sequence[int], scale: float) -> None:
        super().__init__()
        self.rank = rank
        self.register_buffer("scale", torch.tensor(scale))
        layers: list[nn.Module] = []
        if rank < hidden_sizes[0]:
            layers.append(nn.Linear(rank, hidden_sizes[0]))
        for inputs, outputs in pairwise(hidden_sizes):
            layers += [nn.ReLU(), nn.Linear(inputs, outputs)]
        self.layers = nn.Sequential(*layers, nn.ReLU())

    def forward(self, units: Tensor) -> Tensor:
        """Map shape (batch_size, rank + num_linear) to (batch_size, hidden_sizes[-1])."""
        hidden, linear = units.split([self.rank, units.shape[1] - self.rank], dim=1)
        embeddings: Tensor = self.scale * self.layers(hidden)
        return embeddings + F.pad(LINEAR_SCALE * linear, (0, embeddings.shape[1] - linear.shape[1]))
