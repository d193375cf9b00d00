"""A multilayer perceptron on numeric vectors that are serialized as text."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from fedkd._utils.arrays import AnyArray, Float32Array, Int64Array
from fedkd._utils.seeds import make_rng
from fedkd.errors import ArgumentError, DataError
from fedkd.models.base import DenseNetwork, ExportSpec
from fedkd.models.determinism import fork_rng
from fedkd.models.inputs import ModelInputs, VectorInputs, as_indices
from fedkd.models.serialization import (
    METADATA_FILE,
    ModelMetadata,
    check_class_names,
    corrupt_model_error,
    read_metadata,
    read_weights,
    write_metadata,
    write_weights,
)

_DECIMAL_COMMA = re.compile(r"\d,\d+\s+[+-]?\d+,\d")


def load_mlp(folder: Path) -> MLPClassifier:
    """Load a saved MLP classifier."""
    metadata, tensors = read_metadata(folder), read_weights(folder)
    try:
        widths = [int(width) for width in metadata.values["hidden_sizes"]]
    except (KeyError, TypeError, ValueError) as error:
        raise corrupt_model_error(METADATA_FILE, folder, repr(error)) from error
    with fork_rng(0):
        module = MLPNetwork(metadata.get_int("columns"), widths, len(metadata.class_names))
    module.load_state_dict(tensors)
    module.eval()
    return MLPClassifier(len(metadata.class_names), module)


def parse_vectors(texts: Sequence[str] | AnyArray, num_features: int | None = None) -> Float32Array:
    """Parse space- or comma-separated numbers into an array of shape (num_texts, num_features).

    Vectors are stored as text so that the data pipeline can treat them like any other input.
    The samples of a numeric array are only flattened.

    Raises:
        DataError: If a value is not a finite number, or a vector's length differs from
            ``num_features`` (by default, the length of the first vector).
    """
    if isinstance(texts, np.ndarray) and texts.ndim > 1 and len(texts):
        if num_features not in (None, texts[0].size):
            message = f"$key must have {num_features} features per sample, got shape $value."
            raise ArgumentError(message, key="inputs", value=texts.shape)
        return texts.reshape(len(texts), -1).astype(np.float32, copy=False)
    rows: list[Float32Array] = []
    for index, text in enumerate(texts):
        try:
            # "0,5 1,5" could be two numbers or four.
            words = [] if _DECIMAL_COMMA.search(text) else text.replace(",", " ").split()
            with np.errstate(over="ignore"):  # infinite values are reported below
                row = np.array(words, np.float32)
        except ValueError:
            row = np.array([np.nan], np.float32)
        num_features = num_features or len(row)
        if len(row) != num_features or not len(row) or not np.isfinite(row).all():
            count = f"{num_features} " if num_features > 1 else ""
            raise DataError(
                f"Sample {index} must be a vector of {count}finite numbers, but it is $value.",
                value=f"{text[:40]}…",
                code="invalid_vector",
                hint="Write numbers like '0.5 1.5', or use a text model such as 'bow'.",
            )
        rows.append(row)
    return np.stack(rows) if rows else np.empty((0, num_features or 0), np.float32)


class MLPNetwork(nn.Module):
    """A ReLU network that centers its input features and divides them by one shared scale.

    Per-feature scaling would amplify nearly constant features such as border pixels. Features
    with different units should be standardized beforehand.
    """

    def __init__(self, in_features: int, hidden_sizes: Sequence[int], num_classes: int) -> None:
        super().__init__()
        self.mean: Tensor
        self.scale: Tensor
        self.register_buffer("mean", torch.zeros(in_features))
        self.register_buffer("scale", torch.ones(()))
        sizes = (in_features, *hidden_sizes)
        pairs = pairwise(sizes)
        layers = [module for a, b in pairs for module in (nn.Linear(a, b), nn.ReLU())]
        self.hidden = nn.Sequential(*layers)
        self.out = nn.Linear(sizes[-1], num_classes)

    def forward(self, vectors: Tensor) -> Tensor:
        """Return logits, shape (batch_size, num_classes)."""
        logits: Tensor = self.out(self.hidden(self.standardize(vectors)))
        return logits

    def fold_input_scale(self, divisors: Tensor) -> None:
        """Make a network that was trained on ``vectors / divisors`` accept ``vectors``."""
        self.mean.mul_(divisors)
        next(self.parameters()).data.div_(divisors)  # the first layer's weight

    def standardize(self, vectors: Tensor) -> Tensor:
        """Center the MLP's input features and divide them all by the same scale factor."""
        return (vectors - self.mean) / self.scale


@dataclass(frozen=True)
class MLPClassifier:
    """An MLP classifier for numeric vectors. It always runs on the CPU."""

    num_classes: int
    module: MLPNetwork

    def featurize(self, texts: Sequence[str]) -> VectorInputs:
        """Parse each text as a numeric vector."""
        return VectorInputs(parse_vectors(texts, len(self.module.mean)))

    def logits(self, inputs: VectorInputs, indices: Tensor | Int64Array) -> Tensor:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes)."""
        logits: Tensor = self.module(**inputs.batch(as_indices(indices)))
        return logits

    def as_dense(self) -> DenseNetwork:
        """Return the network for training with DP-SGD."""
        module = self.module

        def features(inputs: ModelInputs, indices: Int64Array) -> Tensor:
            return module.standardize(inputs.batch(indices)["vectors"])

        return DenseNetwork(nn.Sequential(*module.hidden, module.out), features, 0.3)

    def export_spec(self) -> ExportSpec:
        """Return the ONNX export specification, with float32 feature vectors as input."""
        columns = len(self.module.mean)
        center, scale = self.module.mean.numpy(), float(self.module.scale)
        probe = make_rng(0, "", 0, "probe").normal(center, scale, (64, columns))
        return ExportSpec(
            module=self.module,
            example_inputs={"vectors": torch.zeros(2, columns)},
            input_description=f"vectors of {columns} numbers",
            snippet=f'inputs = {{"vectors": np.zeros((1, {columns}), np.float32)}}',
            probe_texts=[" ".join(map(str, row.astype(np.float32))) for row in probe],
        )

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the weights, class names and a model card."""
        names = check_class_names(class_names, self.num_classes)
        linear = [m for m in self.module.hidden if isinstance(m, nn.Linear)]
        values = {
            "columns": len(self.module.mean),
            "hidden_sizes": [m.out_features for m in linear],
        }
        write_metadata(folder, ModelMetadata("mlp", names, values))
        write_weights(folder, self.module.state_dict())
