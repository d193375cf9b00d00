"""The frozen features of a linear model as one matrix, which is sparse for a bag of words."""

import math
from typing import Any

import numpy as np
import torch
from scipy import sparse
from torch import Tensor
from torch.nn import functional

from fedkd._utils.arrays import Int64Array
from fedkd.models.bow.tfidf import SparseInputs
from fedkd.models.featurized import ModelInputs, Subset
from fedkd.models.shallow import DenseNetwork

MAX_OUTPUTS_WITHOUT_TRANSPOSING = 4  # Up to here, SciPy's product with a CSC view is as fast.


def feature_matrix(network: DenseNetwork, inputs: ModelInputs, indices: Int64Array) -> Any:
    """Return the features of some samples: a SciPy matrix for a bag of words, or else a tensor."""
    if isinstance(inputs, Subset):
        return feature_matrix(network, inputs.source, inputs.indices[indices])
    if not isinstance(inputs, SparseInputs):
        return network.features(inputs, indices)
    is_whole = np.array_equal(indices, np.arange(len(inputs)))
    return sparse.csr_array(inputs.matrix if is_whole else inputs.matrix[indices])


def transpose(matrix: Any, num_outputs: int) -> Any:
    """Return a view, or a copy in CSR format if its faster products are worth the conversion."""
    if isinstance(matrix, Tensor) or num_outputs <= MAX_OUTPUTS_WITHOUT_TRANSPOSING:
        return matrix.T
    return matrix.T.tocsr()


def multiply(matrix: Any, other: Tensor) -> Tensor:
    """Return the product of a feature matrix or its transpose with a dense matrix."""
    if isinstance(matrix, Tensor):
        return matrix @ other
    if matrix.format == "csc" or other.shape[1] == 1:
        return torch.from_numpy(matrix @ other.numpy())
    # This kernel is two to ten times as fast as SciPy's product.
    return functional.embedding_bag(
        torch.from_numpy(matrix.indices),
        other.contiguous(),
        torch.from_numpy(matrix.indptr),
        mode="sum",
        per_sample_weights=torch.from_numpy(matrix.data),
        include_last_offset=True,
    )


def root_mean_square_norm(matrices: list[Any]) -> float:
    """Return the root mean square norm of all rows, or 1 if they are zero."""
    count = sum(matrix.shape[0] for matrix in matrices)
    values = (matrix if isinstance(matrix, Tensor) else matrix.data for matrix in matrices)
    return math.sqrt(sum(float((part * part).sum()) for part in values) / count) or 1.0
