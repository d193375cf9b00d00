"""The fixed first stage of a table network: centering, IDF weights and bins of the numbers."""

from typing import Self

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils.arrays import Float32Array, Float64Array
from fedkd.data.schema.model import MAX_INTEGER_CODES
from fedkd.models.tabular.preprocessing import TableEncoder

WORDS_NORM = 4.0  # of all words of a row together, where one category has 1
COMMON_CATEGORY_IDF = 3.0  # Only categories of less than about a seventh of the rows are scaled up.
BIN_HEIGHT = 0.5
ROWS_PER_BIN = 40
MIN_BINS_PER_COLUMN = 8  # Fewer add little to the hidden layers.
MAX_BINS_PER_COLUMN = 32
MAX_BINS = 512  # over all columns
BINNED_QUANTILES = (0.005, 0.995)


class InputLayer(nn.Module):
    """Prepares the features of a ``TableEncoder`` for gradient descent. Nothing here is trained.

    - Each feature's median is subtracted. A sparse table otherwise has hundreds of nearly constant
      features, whose weights all act as the bias, and together make every step overshoot.
    - The words of free text get TF-IDF weights, so that long texts and stop words do not dominate.
    - Rare categories are scaled up by their IDF, or a few rounds would not suffice to learn them.
    - Continuous columns get *bins*: triangular basis functions, whose weighted sums are piecewise
      linear functions of the column. They are appended to the features.

    Args:
        encoder: The source of the features.
        num_bins: Number of bins, over all columns.

    Attributes:
        medians: Those of the features before the words, shape (dim - num_words,).
        factors: The IDF weight of each category and word, and 1 for the rest, shape (dim,).
        bin_columns: The index of the feature that each bin reads, shape (num_bins,).
        bin_centers: The value at which it peaks, shape (num_bins,).
        bin_slopes: The inverse of the distance at which it reaches 0, shape (num_bins,).
    """

    medians: Tensor
    factors: Tensor
    bin_columns: Tensor
    bin_centers: Tensor
    bin_slopes: Tensor

    def __init__(self, encoder: TableEncoder, num_bins: int) -> None:
        super().__init__()
        self.dim = encoder.dim
        self.num_bins = num_bins
        self.register_buffer("medians", torch.zeros(encoder.dim - encoder.num_words))
        self.register_buffer("factors", torch.ones(encoder.dim))
        self.register_buffer("bin_columns", torch.zeros(num_bins, dtype=torch.long))
        self.register_buffer("bin_centers", torch.zeros(num_bins))
        self.register_buffer("bin_slopes", torch.zeros(num_bins))

    @classmethod
    def fit(
        cls, encoder: TableEncoder, sample: Float32Array, rates: Float64Array, num_rows: int
    ) -> Self:
        """Fit the layer to public samples.

        Args:
            encoder: The source of the features.
            sample: The features of some public samples, or of none, shape (num_samples, dim).
            rates: The fraction of all public samples in which each feature is not 0, shape (dim,).
            num_rows: The number of labeled rows that the network learns from. It decides how many
                bins each continuous column gets, if any.
        """
        first_word = encoder.dim - encoder.num_words
        first_category = first_word - sum(map(len, encoder.categories.values()))
        ordered = np.sort(sample[:, :first_word], axis=0)
        bins = _place_bins(ordered[:, : len(encoder.center)], num_rows)
        layer = cls(encoder, len(bins))
        if len(sample):
            factors = 1 - np.log(rates.clip(1 / len(sample)))
            factors[:first_word] = (factors[:first_word] / COMMON_CATEGORY_IDF).clip(1)
            factors[:first_category] = 1
            layer.factors.copy_(torch.from_numpy(factors))
            layer.medians.copy_(torch.from_numpy(ordered[len(sample) // 2]))
        buffers = layer.bin_columns, layer.bin_centers, layer.bin_slopes
        for buffer, values in zip(buffers, bins.T, strict=True):
            buffer.copy_(torch.from_numpy(values))
        return layer

    def forward(self, features: Tensor) -> Tensor:
        """Map shape (batch_size, dim) to (batch_size, dim + num_bins)."""
        start = len(self.medians)
        parts = [(features[:, :start] - self.medians).mul_(self.factors[:start])]
        if start < self.dim:
            parts.append(WORDS_NORM * F.normalize(features[:, start:] * self.factors[start:]))
        if self.num_bins:
            offsets = features.index_select(1, self.bin_columns) - self.bin_centers
            parts.append(BIN_HEIGHT * (1 - (offsets * self.bin_slopes).abs()).clamp(min=0))
        return torch.cat(parts, dim=1) if len(parts) > 1 else parts[0]


def _place_bins(ordered: Float32Array, num_rows: int) -> Float64Array:
    """Space bins evenly over each continuous column, given the sorted values of all columns.

    Returns:
        Each bin's column, center and slope, shape (num_bins, 3).

    Example:
        >>> ordered = np.linspace(0, 1, 50, dtype=np.float32)[:, None]
        >>> [len(_place_bins(ordered, num_rows)) for num_rows in (100, 400, 100_000)]
        [0, 10, 32]
    """
    num_distinct = 1 + np.count_nonzero(np.diff(ordered, axis=0), axis=0)
    continuous = np.flatnonzero(num_distinct > MAX_INTEGER_CODES)
    budget = min(num_rows // ROWS_PER_BIN, MAX_BINS)
    count = min(budget // max(len(continuous), 1), MAX_BINS_PER_COLUMN)
    if count < MIN_BINS_PER_COLUMN:
        return np.empty((0, 3))
    bins = []
    for column in continuous:
        low, high = np.quantile(ordered[:, column], BINNED_QUANTILES).tolist()
        if high > low:
            slope = (count - 1) / (high - low)
            bins += [(column, center, slope) for center in np.linspace(low, high, count)]
    return np.array(bins, np.float64).reshape(-1, 3)
