"""A model's frozen features. Wide ones are reduced by a truncated SVD of the public samples."""

from collections.abc import Sequence
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import scipy

from fedkd._utils.arrays import Float32Array
from fedkd.data.types.text import Texts
from fedkd.errors import ModelError
from fedkd.federation.releases.predictions import MAX_EMBEDDING_DIM
from fedkd.models import parse_teacher
from fedkd.models.base import TrainableModel
from fedkd.models.featurized import ModelInputs, eval_batches, feature_batch_size
from fedkd.models.shallow import DenseClassifier, DenseNetwork
from fedkd.models.spec import ModelSpec

if TYPE_CHECKING:
    from torch import Tensor

MAX_PUBLIC_SAMPLES = 2000
NUM_LATENT_FEATURES = 256  # of a bag of words


def sample_features(network: DenseNetwork, public: ModelInputs) -> Tensor:
    """Return the features of evenly spaced public samples, shape (num_samples, num_features)."""
    count = min(len(public), MAX_PUBLIC_SAMPLES)
    return network.features(public, np.arange(count) * len(public) // count)


def latent_basis(features: Tensor, dim: int) -> Tensor:
    """Return a wide matrix's top right singular vectors, shape (num_features, ≤ dim)."""
    if features.is_sparse:
        coo = features.double().coalesce()
        shape = len(coo), coo.shape[1]
        matrix = scipy.sparse.csr_array((coo.values().numpy(), coo.indices().numpy()), shape)
        gram = (matrix @ matrix.T).toarray()
    else:
        gram = (features.double() @ features.double().T).numpy()
    weights = _sample_weights(gram.tobytes(), len(features))
    return features.T @ weights[:, -dim:].contiguous()


@lru_cache(maxsize=1)  # All simulated clients have the same public texts.
def _sample_weights(gram: bytes, size: int) -> Tensor:
    import torch  # noqa: PLC0415

    values, vectors = np.linalg.eigh(np.frombuffer(gram).reshape(size, size))
    vectors *= np.sign(np.sqrt(np.arange(1, size + 1)) @ vectors)  # the same on any machine
    return torch.from_numpy(vectors / np.sqrt(values.clip(1e-3))).float()


def frozen_features(
    teacher: ModelSpec, public: Sequence[Any], samples: Sequence[Any], cache_dir: Path | None = None
) -> Float32Array:
    """Return the input of a model's trainable layers, shape (num_samples, num_features).

    Args:
        teacher: The model's settings.
        public: Public samples, on which any preprocessing is fitted.
        samples: The samples to compute features of.
        cache_dir: Directory for cached features, or None to disable caching.

    Raises:
        ModelError: If the model has no frozen features, or too many.
    """
    import torch  # noqa: PLC0415

    from fedkd.models.determinism import single_thread  # noqa: PLC0415

    # Both encode a table's rows as a linear model does.
    if teacher.model in ("mlp", "sklearn") and not isinstance(public, Texts):
        teacher = ModelSpec(model="mlp", hidden_sizes=[])
    model = parse_teacher(teacher, "teacher")
    with single_thread():
        built = isinstance(model, TrainableModel) and model.build(
            2, seed=0, public_inputs=public, fit_inputs=public, cache_dir=cache_dir
        )
        if isinstance(built, DenseClassifier):
            network = built.as_dense()
            inputs = built.featurize(samples)
            rows = np.arange(len(samples))
            batches = (
                eval_batches(rows, None, feature_batch_size(len(rows))) if len(rows) else [rows]
            )
            parts = [network.features(inputs, batch) for batch in batches]
            if parts[0].is_sparse:
                words = sample_features(network, built.featurize(public))
                basis = latent_basis(words, NUM_LATENT_FEATURES)
                parts = [part @ basis for part in parts]
            features = torch.cat(parts)
            if features.shape[1] <= MAX_EMBEDDING_DIM:
                return features.numpy()
    raise ModelError(
        f"Class prototypes need at most {MAX_EMBEDDING_DIM} frozen features, unlike $key = $value.",
        key="teacher.model",
        value=model.model,
        hint="Use a frozen pretrained model such as 'encoder' as the teacher, or 'mlp' for tables. "
        "With public samples, the student can stay as it is, also a fine-tuned one.",
    )
