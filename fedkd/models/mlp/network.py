"""Vectors of numbers that travel as texts, and a network of a few hidden layers on them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from fedkd._utils.arrays import Float32Array, Int64Array
from fedkd._utils.seeds import derive_seed, make_rng
from fedkd.errors import DataError, ModelError, expected
from fedkd.models.base import DenseNetwork, ExportSpec
from fedkd.models.determinism import fork_rng
from fedkd.models.inputs import Inputs, VectorInputs, as_indices
from fedkd.models.serialization import (
    METADATA_FILE,
    ModelMetadata,
    check_class_names,
    read_metadata,
    read_weights,
    write_metadata,
    write_weights,
)

_DECIMAL_COMMA = re.compile(r"\d,\d+\s+[+-]?\d+,\d")


def build_mlp(
    num_classes: int, fit_texts: Sequence[str], *, seed: int, hidden_sizes: Sequence[int]
) -> MLPClassifier:
    """Return an untrained network.

    The weights are drawn from the input on, so students with different heads share their trunk.

    Args:
        num_classes: number of its outputs.
        fit_texts: vectors that set the columns' means and common spread.
        seed: what the initial weights are drawn from.
        hidden_sizes: of the hidden layers, from the input on.
    """
    vectors = parse_vectors(fit_texts)
    if not len(vectors):
        raise ModelError(expected("fit_texts", [], "hold vectors", "a source with rows"))
    with fork_rng(derive_seed(seed, "", 0, "initial weights")):
        module = MLPNetwork(vectors.shape[1], hidden_sizes, num_classes)
    spread = vectors.std(axis=0, dtype=np.float64)
    unit = float(np.sqrt((spread[spread > 0] ** 2).mean())) if spread.any() else 1.0
    module.mean.copy_(torch.from_numpy(vectors.mean(axis=0, dtype=np.float64)))
    module.scale.fill_(unit)
    return MLPClassifier(num_classes, module)


def load_mlp(folder: Path) -> MLPClassifier:
    """Return the network that :meth:`MLPClassifier.save` wrote."""
    metadata, tensors = read_metadata(folder), read_weights(folder)
    try:
        widths = [int(width) for width in metadata.values["hidden_sizes"]]
    except (KeyError, TypeError, ValueError) as error:
        relation = f"describe a network ({error!r})"
        raise ModelError(
            expected(METADATA_FILE, str(folder), relation, "saving it anew")
        ) from error
    with fork_rng(0):
        module = MLPNetwork(metadata.get_int("columns"), widths, len(metadata.class_names))
    module.load_state_dict(tensors)
    module.eval()
    return MLPClassifier(len(metadata.class_names), module)


def parse_vectors(texts: Sequence[str], num_features: int | None = None) -> Float32Array:
    """Return vectors (texts, D) float32 of texts that are numbers parted by spaces or commas.

    A vector travels as text, so transfer sets, fingerprints and client folders treat it as any
    other input. Raises :class:`DataError` for a word that is no finite number, and for a vector
    that has not ``num_features`` numbers, or not as many as the first.
    """
    rows: list[Float32Array] = []
    for number, text in enumerate(texts):
        try:
            # "0,5 1,5" could be two numbers or four.
            words = [] if _DECIMAL_COMMA.search(text) else text.replace(",", " ").split()
            with np.errstate(over="ignore"):  # what is infinite is told below
                row = np.array(words, np.float32)
        except ValueError:
            row = np.array([np.nan], np.float32)
        num_features = num_features or len(row)
        if len(row) != num_features or not len(row) or not np.isfinite(row).all():
            raise DataError(
                expected(
                    f"vector {number}",
                    f"{text[:40]}…",
                    f"be {num_features} finite numbers"
                    if num_features > 1
                    else "be finite numbers",
                    "numbers such as 0.5, separated by spaces, or a model of texts, such as 'bow'",
                )
            )
        rows.append(row)
    return np.stack(rows) if rows else np.empty((0, num_features or 0), np.float32)


class MLPNetwork(nn.Module):
    """Centred columns in one common unit, hidden layers with ReLU, and a linear layer.

    One unit for all columns, because a column that hardly varies in a few rows (a pixel at the
    edge) would drown the rest if it were given unit variance; columns that measure different
    things should come standardized.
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
        """Return logits (batch, labels)."""
        logits: Tensor = self.out(self.hidden(self.standardize(vectors)))
        return logits

    def standardize(self, vectors: Tensor) -> Tensor:
        """Return vectors (batch, columns) centred and in the common unit."""
        return (vectors - self.mean) / self.scale


@dataclass(frozen=True)
class MLPClassifier:
    """A network on vectors; always on the CPU."""

    num_classes: int
    module: MLPNetwork

    def featurize(self, texts: Sequence[str]) -> VectorInputs:
        """Return the vectors that the texts spell."""
        return VectorInputs(parse_vectors(texts, len(self.module.mean)))

    def logits(self, inputs: VectorInputs, indices: Tensor | Int64Array) -> Tensor:
        """Return logits (batch, labels) float32 of the given row numbers."""
        logits: Tensor = self.module(**inputs.batch(as_indices(indices)))
        return logits

    def as_dense(self) -> DenseNetwork:
        """Return the network on standardized vectors (batch, columns)."""
        module = self.module

        def features(inputs: Inputs, indices: Int64Array) -> Tensor:
            return module.standardize(inputs.batch(indices)["vectors"])

        return DenseNetwork(nn.Sequential(*module.hidden, module.out), features, 0.3)

    def export_spec(self) -> ExportSpec:
        """Return the network, which reads vectors (rows, columns) float32."""
        columns = len(self.module.mean)
        center, unit = self.module.mean.numpy(), float(self.module.scale)
        probe = make_rng(0, "", 0, "probe").normal(center, unit, (64, columns))
        return ExportSpec(
            module=self.module,
            example_inputs={"vectors": torch.zeros(2, columns)},
            input_description=f"vectors of {columns} numbers",
            snippet=f'inputs = {{"vectors": np.zeros((1, {columns}), np.float32)}}',
            probe_texts=[" ".join(map(str, row.astype(np.float32))) for row in probe],
        )

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Write weights, label names and a README into ``folder``."""
        names = check_class_names(class_names, self.num_classes)
        linear = [m for m in self.module.hidden if isinstance(m, nn.Linear)]
        values = {
            "columns": len(self.module.mean),
            "hidden_sizes": [m.out_features for m in linear],
        }
        write_metadata(folder, ModelMetadata("mlp", names, values))
        write_weights(folder, self.module.state_dict())
