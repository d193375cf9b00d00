"""Reduce wide features, such as a bag of words, by a truncated SVD of the public samples."""

from __future__ import annotations

from functools import lru_cache

import numpy as np
import torch
from scipy import sparse
from torch import Tensor

from fedkd.models.base import DenseNetwork
from fedkd.models.inputs import ModelInputs

MAX_PUBLIC_SAMPLES = 2000


def sample_features(network: DenseNetwork, public: ModelInputs) -> Tensor:
    """Return the features of evenly spaced public samples, shape (num_samples, num_features)."""
    count = min(len(public), MAX_PUBLIC_SAMPLES)
    return network.features(public, np.arange(count) * len(public) // count)


def latent_basis(features: Tensor, dim: int) -> Tensor:
    """Return a wide matrix's top right singular vectors, shape (num_features, ≤ dim)."""
    if features.is_sparse:
        coo = features.double().coalesce()
        shape = len(coo), coo.shape[1]
        matrix = sparse.csr_array((coo.values().numpy(), coo.indices().numpy()), shape)
        gram = (matrix @ matrix.T).toarray()
    else:
        gram = (features.double() @ features.double().T).numpy()
    weights = _sample_weights(gram.tobytes(), len(features))
    return features.T @ weights[:, -dim:].contiguous()


@lru_cache(maxsize=1)  # All simulated clients have the same public texts.
def _sample_weights(gram: bytes, size: int) -> Tensor:
    values, vectors = np.linalg.eigh(np.frombuffer(gram).reshape(size, size))
    vectors *= np.sign(np.sqrt(np.arange(1, size + 1)) @ vectors)  # the same on any machine
    return torch.from_numpy(vectors / np.sqrt(values.clip(1e-3))).float()
