"""The classifier of a multilayer perceptron, and the encoded public rows that it starts from."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch

from fedkd._utils.arrays import Float32Array, Float64Array
from fedkd.cache.keys import digest
from fedkd.columns.cells import row_blocks
from fedkd.data.types.array import Arrays
from fedkd.data.types.base import Inputs
from fedkd.data.types.table import TableRows
from fedkd.models.base import (
    SPEC_KEY,
    ExportSpec,
)
from fedkd.models.featurized import LazyRows
from fedkd.models.frozen_features import FeatureClassifier
from fedkd.models.serialization import save_classifier
from fedkd.models.tabular.network import TableNetwork
from fedkd.models.tabular.preprocessing import TableEncoder
from fedkd.models.tabular.wide_features import TableFeatures

MAX_PROFILED_ROWS = 2000  # suffice to find each feature's median and range
# Every model of a run reads the same queries, so they are encoded once for as long as they exist.
_PUBLIC_ROWS: WeakKeyDictionary[Inputs, tuple[TableEncoder, Float32Array | TableFeatures]] = (
    WeakKeyDictionary()
)
# Each simulated client's teacher reads a round's queries. They are kept with what has mapped them.
_STANDARDIZED: WeakKeyDictionary[Inputs, tuple[tuple[TableEncoder, str], Float32Array]] = (
    WeakKeyDictionary()
)


def encode_public(rows: Any) -> tuple[TableEncoder, Float32Array | TableFeatures]:
    """Fit the encoder to public rows, and return it with their features, (num_rows, dim)."""
    known = _PUBLIC_ROWS.get(rows)
    if known is None:
        encoder = TableEncoder.fit(rows)
        known = _PUBLIC_ROWS[rows] = encoder, encoder.encode(rows)
    return known


def profile_features(features: Float32Array | TableFeatures) -> tuple[Float32Array, Float64Array]:
    """Return the features of some public rows, and the fraction of all in which each is not zero.

    The shapes are (num_rows, dim) and (dim,). Without rows, every feature could occur.
    """
    count = len(features)
    sample = features[np.linspace(0, count, min(count, MAX_PROFILED_ROWS), False, dtype=np.int64)]
    if not count:
        return sample, np.ones(features.shape[1])
    counts = [np.count_nonzero(features[rows], axis=0) for rows in row_blocks(count)]
    return sample, np.sum(counts, axis=0) / count


@dataclass(frozen=True)
class MLPClassifier(FeatureClassifier):
    """A fitted table encoder with a trainable head."""

    encoder: TableEncoder

    def embed(self, samples: Any) -> Float32Array | LazyRows:
        """Standardize, impute and one-hot encode table rows."""
        known = _PUBLIC_ROWS.get(samples) if isinstance(samples, TableRows | Arrays) else None
        if known is None or known[0] != self.encoder:
            return self.encoder.encode(samples)
        _, features = known  # The caller may edit an array, so it gets a copy.
        return features.copy() if isinstance(features, np.ndarray) else features

    def _standardize_queries(self, queries: Any) -> Float32Array:
        if not isinstance(queries, TableRows | Arrays):
            return self._standardize(queries)
        mapping = self.encoder, digest([buffer.numpy() for buffer in self.module.buffers()])
        known = _STANDARDIZED.get(queries)
        if known is None or known[0] != mapping:
            known = _STANDARDIZED[queries] = mapping, self._standardize(queries)
        return known[1]

    def export_spec(self) -> ExportSpec:
        """Return the ONNX export specification, which includes the preprocessing."""
        rows = self.encoder.probe_rows()
        lines = ["inputs = {}"]
        if rows.numeric:
            lines.append(f"# Columns, NaN if missing: {rows.numeric}")
            fields = rows.data_schema.fields if rows.data_schema else ()
            if dates := [column.name for column in fields if column.kind == "date"]:
                lines.append(f"# Dates, in days since 1970-01-01: {dates}")
            for name, numbers in zip(rows.numeric, self.encoder.stand_ins, strict=True):
                if numbers:
                    lines.append(f"# In {name!r}, pass these numbers for special values: {numbers}")
            lines.append(f'inputs["numbers"] = np.zeros((1, {len(rows.numeric)}))')
        if example := [""] * len(self.encoder.categories):  # A real category could be private.
            lines.append(f'# Columns, "" if missing: {list(rows.categorical)}')
            lines.append(f'inputs["categories"] = np.array([{example}], object)')
        return ExportSpec(
            module=self.module,
            example_inputs={"vectors": torch.zeros(2, self.encoder.dim)},
            input_description="unscaled table rows",
            snippet="\n".join(lines),
            probe_texts=rows,
            preprocessor=self.encoder.to_onnx,
            metadata={SPEC_KEY: json.dumps(asdict(self.encoder.spec))},
        )

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the weights, preprocessing, class names and a model card."""
        values = {"hidden_sizes": self.module.hidden_sizes, **self.encoder.model_dump()}
        weights = self.module.state_dict()
        if isinstance(self.module, TableNetwork):
            values["has_linear_path"] = True
            weights = self.module.saved_weights()
        save_classifier(self, folder, class_names, "mlp", weights, **values)
