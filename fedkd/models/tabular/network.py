"""The default network for tables: a linear path, plus a ReLU network with numeric embeddings.

::

    input layer ─► first layer ─┬─► hidden layers × scale ─► + ─► output layer
                                └─► linear path ─────────────┘

With few rows per feature, a ReLU network memorizes a client's rows in ways that the queries do not
show, so its teachers teach little. The linear path cannot do that (Wide & Deep, Cheng et al.,
2016), and the hidden layers count for less, the fewer rows there are. With many rows, piecewise
linear embeddings of the numbers let the network learn sharp thresholds, as trees do (Gorishniy et
al., 2022); see :mod:`~fedkd.models.tabular.input_layer`. Both sizes follow from the number of rows,
so one network serves every shape of table.

The linear path is added to the last hidden layer, and not to the logits. The logits thus remain
one linear layer of the embeddings, on which calibration, LELP and FedProto rely.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import Self

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd.models.allocation import restore_module
from fedkd.models.frozen_features import Head
from fedkd.models.tabular.input_layer import MAX_BINS, InputLayer
from fedkd.models.tabular.preprocessing import TableEncoder

# Adam moves every weight at the same speed, so a path's scale is also how fast it learns.
MAX_HIDDEN_SCALE = 0.3  # of several layers, whose steps multiply. A single one has 1.
MIN_HIDDEN_SCALE = 3e-5  # At 0, the embeddings would hold nothing but the linear path.
# The scale grows from its minimum to its maximum in these ranges of rows per feature. The first
# features need enough rows to show an interaction, or a small cohort's network fits their noise:
# a linear model mostly won below 12 rows per feature, and tied up to 27. The further ones also make
# a space that no queries cover.
NUM_FIRST_FEATURES = 32
ROWS_PER_FIRST_FEATURE = (12, 24)
ROWS_PER_FURTHER_FEATURE = (2, 16)
LINEAR_SCALE = 0.3  # undone by the output layer, whose steps would otherwise remix the classes
MAX_FULL_RANK_FEATURES = 1024
MIN_RANK = 32
_FIRST_WEIGHT = "hidden.0.weight"


def hidden_scale(
    num_rows: int, num_features: int, num_layers: int, *, are_labeled: bool = True
) -> float:
    """Return the factor on the hidden layers' output, which vanishes with few rows per feature.

    Args:
        num_rows: Number of rows that the network learns from.
        num_features: Number of input features that occur in the public rows.
        num_layers: Number of hidden layers.
        are_labeled: If not, the rows are queries, whose soft labels have little noise to fit.

    Example:
        >>> [hidden_scale(num_rows, 132, num_layers=2) for num_rows in (160, 900, 100_000)]
        [3e-05, 0.075, 0.3]
        >>> [hidden_scale(150, num_features, num_layers=2) for num_features in (4, 18)]
        [0.3, 3e-05]
    """
    first = min(num_features, NUM_FIRST_FEATURES)
    groups = [(num_features - first, ROWS_PER_FURTHER_FEATURE)]
    if are_labeled:
        groups.append((first, ROWS_PER_FIRST_FEATURE))
    supports = [(num_rows / max(count, 1) - low) / (high - low) for count, (low, high) in groups]
    support = max(min(*supports, 1), 0)
    full_scale = MAX_HIDDEN_SCALE if num_layers > 1 else 1.0
    return max(full_scale * support**2, MIN_HIDDEN_SCALE)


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
        inputs: Its input layer.
        hidden_sizes: Widths of the hidden layers, of which there is at least one.
        num_classes: Number of output logits.
        scale: The result of :func:`hidden_scale`.
    """

    def __init__(
        self, inputs: InputLayer, hidden_sizes: Sequence[int], num_classes: int, scale: float
    ) -> None:
        super().__init__(1, (), 1, layer_norm=False)  # Its layers are replaced below.
        self.hidden_sizes = tuple(hidden_sizes)
        self.inputs = inputs
        dim = inputs.dim
        rank = first_layer_rank(dim, hidden_sizes[0])
        num_linear = min(num_classes, hidden_sizes[-1])
        paths = _Paths(rank, hidden_sizes, scale)
        initial = nn.Linear(dim, rank)
        self.out = nn.Linear(hidden_sizes[-1], num_classes)  # last, since its size may vary
        # One layer feeds both paths, which is the form that DP-SGD trains.
        first = nn.Linear(dim + inputs.num_bins, rank + num_linear)
        self.hidden = nn.Sequential(first, paths)
        with torch.no_grad():
            first.weight.zero_()[:rank, :dim] = initial.weight
            first.bias.zero_()[:rank] = initial.bias
            self.out.weight.zero_()
            self.out.bias.zero_()
            # With more classes than units, the classes share them.
            readout = nn.init.eye_ if num_linear == num_classes else nn.init.orthogonal_
            self.out.weight[:, :num_linear] = readout(torch.empty(num_classes, num_linear))
            self.out.weight /= LINEAR_SCALE

    def standardize(self, vectors: Tensor) -> Tensor:
        """Map shape (batch_size, dim) to the first layer's input, (batch_size, dim + num_bins)."""
        prepared: Tensor = self.inputs(vectors)
        return prepared

    def saved_weights(self) -> dict[str, Tensor]:
        """Return the state, in which only :data:`BIN_TENSORS` depend on the number of bins."""
        weights = self.state_dict()
        features, bins = weights[_FIRST_WEIGHT].tensor_split([self.inputs.dim], dim=1)
        return weights | {_FIRST_WEIGHT: features.contiguous(), "bin_weights": bins.T.contiguous()}

    @classmethod
    def restore(
        cls,
        encoder: TableEncoder,
        hidden_sizes: Sequence[int],
        num_classes: int,
        weights: Mapping[str, Tensor],
    ) -> Self:
        """Invert :meth:`saved_weights`.

        Args:
            encoder: The source of its features.
            hidden_sizes: Widths of the hidden layers.
            num_classes: Number of output logits.
            weights: The saved tensors, which may come from an untrusted peer.

        Raises:
            ValueError: If there are too many bins, or one reads no feature.
            RuntimeError: If the shapes of the weights are not this network's.
        """
        columns = weights["inputs.bin_columns"]
        is_valid = len(columns) <= MAX_BINS and ((columns >= 0) & (columns < encoder.dim)).all()
        if not (is_valid and hidden_sizes):
            raise ValueError("its bins or hidden layers are invalid")
        state = dict(weights)
        state[_FIRST_WEIGHT] = torch.hstack([state[_FIRST_WEIGHT], state.pop("bin_weights").t()])
        inputs = InputLayer(encoder, len(columns))
        return restore_module(partial(cls, inputs, hidden_sizes, num_classes, 0.0), state)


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
        hidden, linear = torch.split(units, [self.rank, units.shape[1] - self.rank], dim=1)
        embeddings: Tensor = self.scale * self.layers(hidden)
        return embeddings + F.pad(LINEAR_SCALE * linear, (0, embeddings.shape[1] - linear.shape[1]))
