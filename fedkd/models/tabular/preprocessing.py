"""Conversion of table rows to feature vectors, with scikit-learn and as an ONNX graph."""

from __future__ import annotations

from typing import Any, Self

import numpy as np
from pydantic import BaseModel

from fedkd._utils.arrays import Float32Array
from fedkd._utils.imports import import_optional
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.table import TableRows

MAX_CATEGORIES = 100  # per column
MAX_Z_SCORE = 1e6  # keeps extreme values finite in float32

# These names must differ from those of PyTorch operators, such as "mean", in the merged graph.
_NUMERIC_GRAPH = """
    centered = Sub(numbers, center)  scaled = Mul(centered, scale)
    clipped = Clip(scaled, low, high)
    z = Cast<to = 1>(clipped)  squashed = Asinh(z)  is_missing = IsNaN(numbers)
    imputed = Where(is_missing, zero, squashed)  flags = Cast<to = 1>(is_missing)
    indicators = Gather<axis = 1>(flags, incomplete)
    numbers_features = Concat<axis = 1>(imputed, indicators)"""
_CATEGORICAL_GRAPH = """
    repeated = Gather<axis = 1>(categories, source)  matches = Equal(repeated, names)
    categories_features = Cast<to = 1>(matches)"""


class TableEncoder(BaseModel, frozen=True):
    """Standardization, mean imputation and one-hot encoding, with statistics saved as JSON.

    Z-scores pass through arcsinh, so that outliers and nearly constant columns do not dominate.

    Attributes:
        columns: All column names.
        mean: Mean of each numeric column.
        scale: Its inverse standard deviation, or 0 if it is constant.
        incomplete: Indices of the numeric columns that get a missing value indicator.
        categories: The frequent values of each categorical column. Others are encoded as zeros.
    """

    columns: list[str]
    mean: list[float] = []
    scale: list[float] = []
    incomplete: list[int] = []
    categories: dict[str, list[str]]

    @classmethod
    def fit(cls, rows: TableRows) -> Self:
        """Compute the statistics. The rows must be public, since every model saves them."""
        from sklearn.preprocessing import StandardScaler  # noqa: PLC0415  # slow to import

        state: dict[str, Any] = {"columns": rows.columns, "categories": {}}
        for name, cells in zip(rows.categorical, rows.categories.T, strict=True):
            values, counts = np.unique(cells, return_counts=True)
            frequent = np.argsort(-counts, kind="stable")[:MAX_CATEGORIES]
            state["categories"][name] = values[frequent].tolist()
        if rows.numeric:
            missing = ~np.isfinite(rows.numbers)
            fill = np.where(missing.all(axis=0), 0, np.nan)
            numbers = np.where(missing, fill, rows.numbers)
            scaler = StandardScaler().fit(numbers)
            varies = np.nanmax(numbers, axis=0) > np.nanmin(numbers, axis=0)
            state |= {"mean": scaler.mean_.tolist(), "scale": (varies / scaler.scale_).tolist()}
            state["incomplete"] = np.flatnonzero(missing.any(axis=0)).tolist()
        return cls(**state)

    @property
    def dim(self) -> int:
        """Number of output features."""
        return len(self.mean) + len(self.incomplete) + sum(map(len, self.categories.values()))

    @property
    def spec(self) -> InputSpec:
        """The columns that :meth:`transform` reads."""
        schema = {"columns": self.columns, "categorical": list(self.categories)}
        return InputSpec("table", self.columns, schema)

    def transform(self, samples: Any) -> Float32Array:
        """Encode table rows, a DataFrame or an array as features, shape (num_samples, dim)."""
        from sklearn.preprocessing import OneHotEncoder  # noqa: PLC0415  # slow to import

        rows: Any = self.spec.read(samples, "inputs")
        z = ((rows.numbers - self.mean) * self.scale).clip(-MAX_Z_SCORE, MAX_Z_SCORE)
        parts = [np.arcsinh(np.nan_to_num(z)), np.isnan(z[:, self.incomplete])]
        if self.categories and len(rows):
            known = list(self.categories.values())
            encoder = OneHotEncoder(categories=known, handle_unknown="ignore", dtype=np.uint8)
            parts.append(encoder.fit_transform(rows.categories).toarray())
        return np.hstack(parts, dtype=np.float32).reshape(len(rows), self.dim)

    def probe_rows(self, count: int = 64) -> TableRows:
        """Return random rows with missing values and unseen categories, to verify an export."""
        rng = np.random.default_rng(0)
        std = [1 / (scale or 1) for scale in self.scale]
        numbers = rng.normal(self.mean, std, (count, len(std)))
        numbers[rng.random(numbers.shape) < 0.1] = np.nan
        cells = [rng.choice([*known, "", "unseen"], count) for known in self.categories.values()]
        categories = np.array(cells, object).reshape(-1, count).T
        return TableRows(tuple(self.columns), tuple(self.categories), numbers, categories)

    def to_onnx(self) -> Any:
        """Express :meth:`transform` as an ONNX model of ``numbers`` and ``categories``."""
        onnx = import_optional("onnx", "export")
        known = list(self.categories.values())
        inputs = {}
        body = ""
        constants: dict[str, Any] = {}
        if self.mean:
            inputs["numbers"] = f"double[rows, {len(self.mean)}]"
            body = _NUMERIC_GRAPH
            constants |= {"center": self.mean, "scale": self.scale, "zero": np.float32(0)}
            constants |= {"low": -MAX_Z_SCORE, "high": MAX_Z_SCORE}
            constants["incomplete"] = np.array(self.incomplete, np.int64)
        if known:
            inputs["categories"] = f"string[rows, {len(known)}]"
            body += _CATEGORICAL_GRAPH
            constants["source"] = [index for index, names in enumerate(known) for _ in names]
            constants["names"] = np.concatenate(known, dtype=object)
        model = onnx.parser.parse_model(f"""<ir_version: 10, opset_import: ["" : 20]>
            table ({", ".join(f"{kind} {name}" for name, kind in inputs.items())})
            => (float[rows, {self.dim}] vectors) {{ {body}
            vectors = Concat<axis = 1>({", ".join(f"{name}_features" for name in inputs)}) }}""")
        for name, value in constants.items():
            model.graph.initializer.append(onnx.numpy_helper.from_array(np.asarray(value), name))
        return model
