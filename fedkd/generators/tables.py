"""Synthetic table rows: per-class histograms, joined by one Gaussian copula for all classes."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, ClassVar, Self

import numpy as np
import scipy

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd.data.schema.differences import from_differences, to_differences
from fedkd.data.schema.model import DataSchema
from fedkd.data.types.table import TableRows
from fedkd.generators.base import (
    SENSITIVITY,
    Generator,
    GeneratorKind,
    Shapes,
    Totals,
    check_integer,
    inverse_cdf,
    shrinkage_factors,
    signal_fraction,
    standard_normal,
)
from fedkd.generators.columns import FEATURE_SCALE, Bins, Cells, Word, divide_column
from fedkd.generators.copula import Marginal, TableMoments, to_probabilities
from fedkd.generators.moments import GramCode
from fedkd.generators.suppression import Suppression, person_weights

MAX_BINS = 48
MIN_NOISY_BINS = 4
MAX_COLUMNS = 10_000
MAX_MOMENT_FEATURES = 512  # Columns beyond these count as independent within a class.
MAX_RANK = 64
MOMENT_SHARE = 0.3  # of the squared sensitivity, and thus of the privacy budget
MAX_MOMENT_NOISE = 0.03  # in a covariance of two features in [-1, 1]


@dataclass(frozen=True)
class TableKind(GeneratorKind):
    """Per-class histograms of each column, and one Gram matrix of bin indices and categories.

    Proof of the sensitivity. A row adds ``unit`` to one cell of each of d histograms, a norm of
    ``unit`` √d. Each of the c columns in the Gram matrix gives it at most one feature that is not
    zero, so its outer product has at most c (c + 1) / 2 such entries in the upper triangle.

    Attributes:
        schema: The input columns, with their ranges and categories.
        num_bins: The most bins of a numeric column.
        moments: 0 for no second moments, 1 for those of the values, and 2 to add missingness.

    Example:
        >>> age = {"name": "age", "type": "integer", "constraints": {"minimum": 0, "maximum": 99}}
        >>> kind = TableKind.plan(DataSchema.from_dict({"fields": [age]}), 2, num_samples=80)
        >>> rows = TableRows.from_columns({"age": np.arange(10, 90)}, "rows", None)
        >>> generator = kind.fit(kind.compute(rows, np.arange(80) // 40))
        >>> len(generator.sample(500, seed=0)), generator.predict_proba(rows)[[0, -1]].argmax(1)
        (500, array([0, 1]))
    """

    name: ClassVar[str] = "table"
    class_array: ClassVar[str] = "histograms"
    has_only_counts: ClassVar[bool] = True

    schema: DataSchema
    num_bins: int = MAX_BINS
    moments: int = 2

    def __post_init__(self) -> None:
        check_integer("num_bins", self.num_bins, 2, MAX_BINS)
        check_integer("moments", self.moments, 0, 2)
        check_integer("num_columns", len(self.columns), 1, MAX_COLUMNS)
        super().__post_init__()

    @classmethod
    def plan(
        cls, schema: DataSchema, num_classes: int, num_samples: int, noise_multiplier: float = 0.0
    ) -> Self:
        """Choose the bins, and whether second moments are worth their share of the budget.

        Args:
            schema: The input columns.
            num_classes: Number of classes.
            num_samples: The total that the clients declare.
            noise_multiplier: Noise in the sum over clients, relative to the sensitivity, or 0.

        Raises:
            DataError: If the schema lacks a column's range or categories.
        """
        if not noise_multiplier:
            return cls(num_classes, schema)
        kind = cls(num_classes, schema, MIN_NOISY_BINS, moments=1)
        stddev = noise_multiplier * SENSITIVITY
        if stddev * kind.gram.divisor / FEATURE_SCALE**2 > MAX_MOMENT_NOISE * num_samples:
            kind = replace(kind, moments=0)
        snr = num_samples / num_classes / (stddev / kind.unit)
        return replace(
            kind, num_bins=round(min(max(2.4 * snr ** (1 / 3), MIN_NOISY_BINS), MAX_BINS))
        )

    def explain_budget(self) -> str:
        """Say in a sentence how the statistics share a privacy budget, and why."""
        histograms = f"per-class histograms with up to {self.num_bins} bins"
        if not self.gram.dim:
            return f"The whole budget goes to {histograms}, since noise would drown correlations."
        return (
            f"{1 - MOMENT_SHARE:.0%} of the budget goes to {histograms} and {MOMENT_SHARE:.0%} to "
            "second moments, since there are enough samples to estimate correlations."
        )

    @cached_property
    def columns(self) -> list[Cells]:
        """The partition of each column. The words of free-text columns come last."""
        fields = sorted(self.schema.model_columns, key=lambda column: column.kind == "text")
        return [cells for column in fields for cells in divide_column(column, self.num_bins)]

    @cached_property
    def spans(self) -> list[slice]:
        """Each column's range within the concatenated cells of all columns."""
        stops = np.cumsum([cells.size for cells in self.columns]).tolist()
        return list(map(slice, [0, *stops], stops))

    @property
    def unit(self) -> int:
        """The integer that a row adds to its cell of a histogram."""
        share = 1 - MOMENT_SHARE if self.gram.dim else 1
        return math.floor(SENSITIVITY * math.sqrt(share / len(self.columns)))

    @property
    def size_weights(self) -> Float64Array:
        """Average the columns, whose sums are the class size plus their cells' noise."""
        sizes = np.array([cells.size for cells in self.columns])
        return np.repeat(1 / sizes / np.sum(1 / sizes), sizes) / self.unit

    @cached_property
    def features(self) -> list[Int64Array]:
        """For each column, its cells' features in the Gram matrix, shape (num_cells, ≥ 0)."""
        room = MAX_MOMENT_FEATURES if self.moments else 0
        tables = []
        for cells in self.columns:
            table = np.zeros((cells.size, 0), np.int64)
            if (2 if isinstance(cells, Bins) else cells.size) <= room:
                table = cells.features(missing=self.moments == 2 and not isinstance(cells, Word))
            room -= table.shape[1]
            tables.append(table)
        return tables

    @cached_property
    def gram(self) -> GramCode:
        """The encoding of the second moments."""
        widths = [table.shape[1] for table in self.features if table.size]
        max_norm = FEATURE_SCALE**2 * math.sqrt(len(widths) * (len(widths) + 1) / 2)
        return GramCode(sum(widths), max_norm, SENSITIVITY * math.sqrt(MOMENT_SHARE))

    @property
    def shapes(self) -> Shapes:
        """The concatenated histograms of each class, and the Gram matrix's upper triangle."""
        histograms = {"histograms": (self.num_classes, self.spans[-1].stop)}
        return {**histograms, "moments": (self.gram.size,)} if self.gram.dim else histograms

    @property
    def parameter_shapes(self) -> Shapes:
        """The marginals, the copula and the classifier."""
        num_cells = self.spans[-1].stop
        num_latents = 2 * len(self.columns)
        return {
            "class_counts": (self.num_classes,),
            "signal": (),
            "probs": (self.num_classes, num_cells),
            "order": (num_cells,),
            "loadings": (num_latents, min(num_latents, self.gram.dim, MAX_RANK)),
            "logits": (self.num_classes, num_cells),
            "bias": (self.num_classes,),
        }

    def encode(self, rows: TableRows) -> Int64Array:
        """Return each row's cell in each of :attr:`columns`, shape (num_samples, num_columns)."""
        rows = rows.conform(self.layout, "The table")
        values = dict(zip(rows.numeric, to_differences(rows.numbers, self.schema).T, strict=True))
        values |= zip(rows.categorical, rows.categories.T, strict=True)
        return np.column_stack([cells.encode(values[cells.column.name]) for cells in self.columns])

    @property
    def layout(self) -> dict[str, Any]:
        """The column names and which are categorical, as in ``TableRows.schema``."""
        categorical = [column.name for column in self.schema.fields if not column.is_numeric]
        return {"columns": list(self.schema.names), "categorical": categorical}

    def _compute(
        self, inputs: Any, labels: Int64Array, suppression: Suppression | None, people: Int64Array
    ) -> dict[str, Int64Array]:
        cells = self.encode(inputs)
        if suppression:
            keep = suppression.common_classes(labels, people)
            labels = labels[keep]
            people = people[keep]
            cells = self._merge_small_cells(cells[keep], labels, suppression, people)
        histograms = np.zeros(self.shapes["histograms"], np.int64)
        starts = [span.start for span in self.spans]
        np.add.at(histograms, (labels[:, None], cells + starts), self.unit)
        if not self.gram.dim:
            return {"histograms": histograms}
        features = np.hstack([table[c] for table, c in zip(self.features, cells.T, strict=True)])
        moments = self.gram.encode(features, labels, suppression, people)
        return {"histograms": histograms, "moments": moments}

    def _merge_small_cells(
        self, cells: Int64Array, labels: Int64Array, suppression: Suppression, people: Int64Array
    ) -> Int64Array:
        """Recode the rows themselves, so that the second moments cannot restore a small cell."""
        weights = person_weights(people, labels)
        for label in np.unique(labels):
            rows = np.flatnonzero(labels == label)
            for index, column in enumerate(self.columns):
                own = cells[rows, index]
                num_people = np.bincount(own, weights[rows], column.size)
                moves = np.arange(column.size)
                if isinstance(column, Bins):
                    moves[:-1] = suppression.merge_bins(num_people[:-1])
                merged = np.bincount(moves, num_people, column.size)
                cells[rows, index] = suppression.merge_categories(merged)[moves[own]]
        return cells

    def _fit(self, total: Totals, stddev: float) -> dict[str, Float64Array]:
        histograms = total["histograms"] / self.unit
        noise = stddev / self.unit
        counts = (total["histograms"] @ self.size_weights).clip(0)
        # Most columns are never missing, and noise in that cell would distort the other cells.
        last = np.array([span.stop - 1 for span in self.spans if span.stop - span.start > 2], int)
        is_noise = histograms[:, last].sum(axis=0) < 2 * noise * math.sqrt(self.num_classes)
        denoised = histograms.copy()
        denoised[:, last[is_noise]] = -counts[:, None] + histograms.min(initial=0)
        probs = np.hstack([to_probabilities(denoised[:, span], counts) for span in self.spans])
        pooled = counts @ probs / (counts.sum() or 1)
        probs += (1 - shrinkage_factors(histograms, counts, noise))[:, None] * (pooled - probs)
        marginals = [
            Marginal(cells, probs[:, span], table / FEATURE_SCALE)
            for cells, span, table in zip(self.columns, self.spans, self.features, strict=True)
        ]
        gram = self.gram.decode(total.get("moments", np.zeros(0))) / FEATURE_SCALE**2
        gram_noise = stddev * self.gram.divisor / FEATURE_SCALE**2
        moments = TableMoments(marginals, counts, gram, noise, gram_noise)
        loadings, order = moments.copula(self.parameter_shapes["loadings"][1])
        logits, bias = moments.classifier()
        return {
            "class_counts": counts,
            "signal": np.array(signal_fraction(histograms, counts, noise)),
            "probs": probs,
            "order": order,
            "loadings": loadings,
            "logits": logits,
            "bias": bias,
        }

    def build(self, parameters: Totals) -> TableGenerator:
        """Return the generator with parameters of the declared :attr:`parameter_shapes`."""
        return TableGenerator(self, parameters)

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as JSON values."""
        return super().to_dict() | {"schema": self.schema.to_dict()}

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> Self:
        """Invert :meth:`to_dict`."""
        return super().from_dict({**values, "schema": DataSchema.from_dict(values["schema"])})


@dataclass(frozen=True)
class ColumnSummary:
    """One column's estimated distribution over all clients, after suppression or with noise.

    Attributes:
        name: The column's name.
        cells: Names of its bins or categories.
        is_ordered: Whether the cells are bins.
        probs: The fraction of each class in each cell, shape (num_classes, num_cells). The
            remainder of a row is missing.
        missing_rate: The fraction of all rows in which the column is missing.
    """

    name: str
    cells: list[str]
    is_ordered: bool
    probs: Float64Array
    missing_rate: float


class TableGenerator(Generator):
    """A Gaussian copula with per-class histograms as marginals, and an additive classifier."""

    kind: TableKind
    non_negative = ("probs",)

    def summarize(self) -> list[ColumnSummary]:
        """Describe every column but those of free text. :attr:`class_counts` has the balance."""
        summaries = []
        prior = self.class_counts / (self.class_counts.sum() or 1)
        for cells, span in zip(self.kind.columns, self.kind.spans, strict=True):
            if not isinstance(cells, Word):
                probs = self.parameters["probs"][:, span]
                is_ordered = isinstance(cells, Bins)
                missing = float(prior @ probs[:, -1])
                name = cells.column.feature_name
                summaries.append(
                    ColumnSummary(name, cells.names, is_ordered, probs[:, :-1], missing)
                )
        return summaries

    @property
    def _sample_width(self) -> int:
        return 2 * len(self.kind.columns) + len(self.kind.schema.fields)

    def _sample(self, labels: Int64Array, rng: np.random.Generator) -> TableRows:
        loadings = self.parameters["loadings"]
        unique = np.sqrt((1 - np.square(loadings).sum(axis=1)).clip(0))
        latents = standard_normal(rng, (len(labels), loadings.shape[1])) @ loadings.T
        uniforms = scipy.special.ndtr(latents + unique * standard_normal(rng, latents.shape))
        members = {label: np.flatnonzero(labels == label) for label in np.unique(labels).tolist()}
        parts: dict[str, list[AnyArray]] = {name: [] for name in self.kind.schema.names}
        for index, (column, span) in enumerate(
            zip(self.kind.columns, self.kind.spans, strict=True)
        ):
            order = np.argsort(self.parameters["order"][span], kind="stable")
            cells = np.zeros(len(labels), np.int64)
            for label, rows in members.items():
                probs = self.parameters["probs"][label, span]
                value, missingness = uniforms[rows, 2 * index : 2 * index + 2].T
                if isinstance(column, Bins):
                    is_missing = 1 - missingness < probs[-1]
                    cells[rows] = np.where(
                        is_missing, len(probs) - 1, inverse_cdf(probs[:-1], value)
                    )
                else:
                    cells[rows] = order[inverse_cdf(probs[order], value)]
            parts[column.column.name].append(column.decode(cells, rng.random(len(labels))))
        return self._assemble(parts, len(labels))

    def _assemble(self, parts: Mapping[str, list[AnyArray]], num_samples: int) -> TableRows:
        """Join the sampled values of each column, of which free text has one array per word."""
        names = self.kind.schema.names
        categorical = tuple(self.kind.layout["categorical"])
        numbers = [parts[c.name][0] for c in self.kind.schema.fields if c.is_numeric]
        categories = np.full((num_samples, len(categorical)), "", object)
        for index, name in enumerate(categorical):
            if parts[name]:
                rows = zip(*parts[name], strict=True)
                categories[:, index] = [" ".join(filter(None, row)) for row in rows]
        empty = np.empty((num_samples, 0))
        values = from_differences(np.column_stack([empty, *numbers]), self.kind.schema)
        return TableRows(names, categorical, values, categories)

    def _logits(self, inputs: Any) -> Float64Array:
        logits = np.tile(self.parameters["bias"], (len(inputs), 1))
        for cells, span in zip(self.kind.encode(inputs).T, self.kind.spans, strict=True):
            logits += self.parameters["logits"][:, span].T[cells]
        return logits


def schema_generator(schema: DataSchema, num_classes: int) -> TableGenerator:
    """Return a generator that needs no statistics: independent columns, uniform over their cells.

    Its rows suffice for nearly linear tasks. It has no classifier, and no value is missing.

    Raises:
        DataError: If the schema lacks a column's range or categories.
    """
    kind = TableKind(num_classes, schema, moments=0)
    parameters = {name: np.zeros(shape) for name, shape in kind.parameter_shapes.items()}
    for cells, span in zip(kind.columns, kind.spans, strict=True):
        probs = np.append(np.full(cells.size - 1, 1 / (cells.size - 1)), 0)
        if isinstance(cells, Bins) and not (cells.column.skewed or cells.column.typical_range):
            widths = np.diff(cells.edges) + 1e-100  # Bins of integers differ in width.
            probs[:-1] = widths / widths.sum()
        parameters["probs"][:, span] = (0.05, 0.95) if isinstance(cells, Word) else probs
    return kind.build(parameters)
