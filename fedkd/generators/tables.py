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
from fedkd.data.samples import format_truncated
from fedkd.data.schema.differences import from_differences, to_differences
from fedkd.data.schema.model import DataSchema
from fedkd.data.types.table import TableRows
from fedkd.errors import Notice
from fedkd.generators.base import (
    SENSITIVITY,
    Generator,
    GeneratorKind,
    Shapes,
    Totals,
    check_integer,
    inverse_cdf,
    log_prior,
    standard_normal,
)
from fedkd.generators.columns import FEATURE_SCALE, Bins, Cells, Word, divide_column
from fedkd.generators.copula import fit_copula
from fedkd.generators.histograms import estimate_marginals
from fedkd.generators.moments import GramCode
from fedkd.generators.perturbation import COUNT_NOISE, Perturbation, SampleWeights
from fedkd.generators.table_classifier import fit_classifier
from fedkd.generators.table_moments import ClassSums, TableMoments

MAX_BINS = 48
DEFAULT_BINS = 12
MIN_NOISY_BINS = 4
MAX_COLUMNS = 10_000
MAX_MOMENT_FEATURES = 512  # Columns beyond these count as independent within a class.
MAX_RANK = 64
MOMENT_SHARES = (0.0, 0.3, 0.5)  # of the squared sensitivity, by `TableKind.moments`
ROW_NOISE = 0.3  # without DP, relative to the norm of one row's counts
SUM_SCALE = 5  # of a numeric column's half range in the class sums, relative to a histogram's count
FULL_WEIGHT_SIZE = 25  # people. The noise hides little in a smaller site, unless it weighs less.
MAX_MOMENT_NOISE = 0.03  # in a covariance of two features in [-1, 1]
MAX_BIN_SHARE = 0.75  # of a column's values, beyond which its range is too wide
MAX_UNRESOLVED_SHARE = 0.5


@dataclass(frozen=True)
class TableKind(GeneratorKind):
    """Per-class histograms of each column, and one Gram matrix of bin indices and categories.

    Proof of the sensitivity. A row adds ``unit`` to one cell of each of d histograms, a norm of
    ``unit`` √d, and at most ``SUM_SCALE * unit`` to each of its class's sums, if there are any.
    Each of the c columns in the Gram matrix gives it at most one feature that is not zero, so its
    outer product has at most c (c + 1) / 2 such entries in the upper triangle.

    Attributes:
        schema: The input columns, with their ranges and categories.
        num_bins: The number of regular bins of a numeric column. Some are subdivided.
        moments: 0 for no second moments, and 1 for those of the values. 2 is for clients without
            DP. It adds those of missingness, and class sums of the numeric columns: noise that
            hides a histogram's cells would also hide its mean.

    Example:
        >>> age = {"name": "age", "type": "integer", "constraints": {"minimum": 0, "maximum": 99}}
        >>> kind = TableKind.plan(DataSchema.from_dict({"fields": [age]}), 2, num_samples=400)
        >>> rows = TableRows.from_columns({"age": np.arange(400) // 4}, "rows", None)
        >>> generator = kind.fit(kind.compute(rows, np.arange(400) // 200))
        >>> len(generator.sample(500, seed=0)), generator.predict_proba(rows)[[0, -1]].argmax(1)
        (500, array([0, 1]))
    """

    name: ClassVar[str] = "table"
    class_array: ClassVar[str] = "histograms"
    has_only_counts: ClassVar[bool] = True

    schema: DataSchema
    num_bins: int = DEFAULT_BINS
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
        share = self._moment_share
        return (
            f"{1 - share:.0%} of the budget goes to {histograms} and {share:.0%} to "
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
        squared_norm = len(self.columns) + SUM_SCALE**2 * self._num_sums
        return math.floor(SENSITIVITY * math.sqrt((1 - self._moment_share) / squared_norm))

    @cached_property
    def _summed(self) -> list[int]:
        """The indices of the numeric columns with features, which have class sums without DP."""
        pairs = enumerate(zip(self.columns, self.features, strict=True))
        return [index for index, (cells, table) in pairs if isinstance(cells, Bins) and table.size]

    @property
    def _num_sums(self) -> int:
        return 2 + len(self._summed) if self.moments == 2 else 0

    @property
    def _moment_share(self) -> float:
        return MOMENT_SHARES[self.moments]

    @property
    def perturbation_stddev(self) -> float:
        """The standard deviation of the noise that a client without DP adds to each value.

        It grows in a wide table, where an attacker can add up the evidence of many columns.
        """
        return self.unit * max(COUNT_NOISE, ROW_NOISE * math.sqrt(len(self.columns)))

    @property
    def size_weights(self) -> Float64Array:
        """Average the columns, whose sums are the class size plus their cells' noise."""
        sizes = np.array([cells.size for cells in self.columns])
        return np.repeat(1 / sizes / np.sum(1 / sizes), sizes) / self.unit

    @cached_property
    def features(self) -> list[Int64Array]:
        """For each column, its cells' features in the Gram matrix, shape (num_cells, ≥ 0)."""
        room = MAX_MOMENT_FEATURES
        tables = []
        for cells in self.columns:
            table = np.zeros((cells.size, 0), np.int64)
            if (2 if isinstance(cells, Bins) else cells.size) <= room:
                table = cells.features(missing=self.moments != 1 and not isinstance(cells, Word))
            room -= table.shape[1]
            tables.append(table)
        return tables

    @cached_property
    def gram(self) -> GramCode:
        """The encoding of the second moments."""
        widths = [table.shape[1] for table in self.features if table.size and self.moments]
        max_norm = FEATURE_SCALE**2 * math.sqrt(len(widths) * (len(widths) + 1) / 2)
        return GramCode(sum(widths), max_norm, SENSITIVITY * math.sqrt(self._moment_share))

    @property
    def shapes(self) -> Shapes:
        """Each class's concatenated histograms and its sums, and the Gram matrix's upper triangle.

        The sums start with the class size, before and after the site's weight.
        """
        shapes = {
            "histograms": (self.num_classes, self.spans[-1].stop),
            "sums": (self.num_classes, self._num_sums),
            "moments": (self.gram.size,),
        }
        return {name: shape for name, shape in shapes.items() if all(shape)}

    @property
    def sample_norms(self) -> Mapping[str, float]:
        """The largest L2 norm that one row adds to each statistic."""
        return {
            "histograms": self.unit * math.sqrt(len(self.columns)),
            "sums": SUM_SCALE * self.unit * math.sqrt(self._num_sums),
            "moments": self.gram.sensitivity,
        }

    @property
    def parameter_shapes(self) -> Shapes:
        """The marginals, the copula and the classifier."""
        num_cells = self.spans[-1].stop
        num_latents = 2 * len(self.columns)
        return {
            "class_counts": (self.num_classes,),
            "signal": (),
            "probs": (self.num_classes, num_cells),
            "resolved": (num_cells,),
            "order": (num_cells,),
            "loadings": (num_latents, min(num_latents, self.gram.dim, MAX_RANK)),
            "logits": (self.num_classes, num_cells),
            "bias": (self.num_classes,),
        }

    def encode(self, rows: TableRows) -> Int64Array:
        """Return each row's cell in each of :attr:`columns`, shape (num_samples, num_columns)."""
        pairs = zip(self.columns, self.read(rows), strict=True)
        return np.column_stack([cells.encode(values) for cells, values in pairs])

    def read(self, rows: TableRows) -> list[AnyArray]:
        """Return the values of each of :attr:`columns`, with shape (num_samples,)."""
        rows = rows.conform(self.layout, "The table")
        values = dict(zip(rows.numeric, to_differences(rows.numbers, self.schema).T, strict=True))
        values |= zip(rows.categorical, rows.categories.T, strict=True)
        return [values[cells.column.name] for cells in self.columns]

    @property
    def layout(self) -> dict[str, Any]:
        """The column names and which are categorical, as in ``TableRows.schema``."""
        categorical = [column.name for column in self.schema.fields if not column.is_numeric]
        return {"columns": list(self.schema.names), "categorical": categorical}

    def _compute(self, inputs: Any, weights: SampleWeights) -> dict[str, Float64Array]:
        cells = self.encode(inputs)
        indices = (cells + [span.start for span in self.spans]).ravel()
        one_hot = scipy.sparse.csr_array(
            (np.ones(cells.size), indices, np.arange(len(cells) + 1) * len(self.columns)),
            shape=(len(cells), self.spans[-1].stop),
        )
        features = [table[c] for table, c in zip(self.features, cells.T, strict=True)]
        arrays = {"histograms": self.unit * weights.sum_by_class(one_hot)}
        if self._num_sums:
            values = [features[index][:, 0] / FEATURE_SCALE for index in self._summed]
            terms = np.column_stack([np.ones((len(cells), 2)), *values])
            arrays["sums"] = weights.sum_by_class(np.trunc(SUM_SCALE * self.unit * terms))
        if self.gram.dim:
            arrays["moments"] = self.gram.encode(np.hstack(features), weights.total)
        return arrays

    def _compute_noisy(
        self, inputs: Any, labels: Int64Array, perturbation: Perturbation, people: Int64Array
    ) -> dict[str, Float64Array]:
        """Give a tiny site less weight, equally in all classes, except in the class sizes."""
        arrays = self._compute(inputs, perturbation.weights(labels, people, self.num_classes))
        site_weight = min(len(np.unique(people)) / FULL_WEIGHT_SIZE, 1) ** 2
        weighted = {name: site_weight * array for name, array in arrays.items()}
        if self._num_sums:
            weighted["sums"][:, 0] = arrays["sums"][:, 0]
        return self._add_noise(weighted, perturbation)

    def _fit(self, total: Totals, stddev: float) -> dict[str, Float64Array]:
        histograms = total["histograms"] / self.unit
        noise = stddev / self.unit
        sizes = counts = (total["histograms"] @ self.size_weights).clip(0)
        sums = np.zeros((0, self.num_classes))
        if self._num_sums:
            sums = total["sums"].T / (SUM_SCALE * self.unit)
            sizes, counts = sums[:2].clip(0)
        marginals = estimate_marginals(self.columns, histograms, counts, noise)
        features = [table / FEATURE_SCALE for table in self.features]
        starts = np.cumsum([0, *(table.shape[1] for table in features)]).tolist()
        variance = (noise / SUM_SCALE) ** 2
        direct_sums = {}
        for index, own in zip(self._summed, sums[2:], strict=False):
            values = features[index][:, 0]
            marginals[index] = marginals[index].match_sums(values, own, variance, counts)
            direct_sums[starts[index]] = ClassSums(own, np.array(variance))
        moments = TableMoments(
            marginals,
            features,
            counts,
            gram=self.gram.decode(total["moments"]) / FEATURE_SCALE**2 if self.gram.dim else None,
            gram_noise=stddev * self.gram.divisor / FEATURE_SCALE**2,
            direct_sums=direct_sums,
        )
        loadings, order = fit_copula(moments, self.parameter_shapes["loadings"][1])
        logits, bias = fit_classifier(moments)
        resolved = np.concatenate([marginal.resolved for marginal in marginals])
        return {
            "class_counts": sizes,
            "signal": np.array(moments.signal),
            "probs": np.hstack([marginal.probs for marginal in marginals]),
            "resolved": resolved.astype(np.float64),
            "order": order,
            "loadings": loadings,
            "logits": logits,
            "bias": bias + log_prior(sizes),
        }

    def mismatch(self, arrays: Totals) -> float:
        """Also compare each column's total, and any class sums, with the class sizes."""
        sizes = arrays["histograms"] @ self.size_weights * self.unit
        totals = np.add.reduceat(arrays["histograms"], [span.start for span in self.spans], axis=1)
        widths = np.array([cells.size for cells in self.columns])
        errors = [np.abs(totals - sizes[:, None]) / np.sqrt(widths)]
        if self._num_sums:
            sums = arrays["sums"].T / SUM_SCALE
            full, weighted = sums[:2]
            errors += [
                np.abs(weighted - sizes) / math.sqrt(widths.mean()),
                np.abs(sums[2:]) - np.abs(weighted),
                weighted - full,
                full - weighted - FULL_WEIGHT_SIZE * self.unit,
            ]
        return max(super().mismatch(arrays), *(error.max(initial=0) for error in errors))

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
    """One column's estimated distribution over all clients, from noisy counts.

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

    def warnings(self) -> list[Notice]:
        """Also name the columns that the statistics cannot resolve."""
        coarse = []
        thin = []
        pooled = np.average(self.parameters["probs"], axis=0, weights=self.class_counts + 1e-9)
        for cells, span in zip(self.kind.columns, self.kind.spans, strict=True):
            present = pooled[span][:-1]
            if pooled[span] @ self.parameters["resolved"][span] < 1 - MAX_UNRESOLVED_SHARE:
                thin.append(cells.column.feature_name)
            elif isinstance(cells, Bins):
                largest = present[~cells.is_exact].max(initial=0)
                coarse += [cells.column.feature_name] * bool(
                    largest > MAX_BIN_SHARE * present.sum()
                )
        notices = super().warnings()
        if coarse:
            text = (
                f"Most values of {format_truncated(coarse)} fall into one bin, so the statistics "
                "cannot tell them apart. Declare a narrower range or a `typicalRange` in "
                "`data.schema`."
            )
            notices.append(Notice(text, code="coarse_columns", columns=coarse))
        if thin:
            text = (
                f"Most values of {format_truncated(thin)} are too rare to stand out from the "
                "noise, so the statistics say little about them. Merge rare categories, or use "
                "more samples."
            )
            notices.append(Notice(text, code="thin_columns", columns=thin))
        return notices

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
            positions = np.zeros(len(labels))
            for label, rows in members.items():
                probs = self.parameters["probs"][label, span]
                value, missingness = uniforms[rows, 2 * index : 2 * index + 2].T
                if isinstance(column, Bins):
                    bins, positions[rows] = _locate(column, probs[:-1], value)
                    cells[rows] = np.where(1 - missingness < probs[-1], len(probs) - 1, bins)
                else:
                    cells[rows] = order[inverse_cdf(probs[order], value)]
            parts[column.column.name].append(column.decode(cells, positions))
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
        kind = self.kind
        for cells, span, values in zip(kind.columns, kind.spans, kind.read(inputs), strict=True):
            logits += cells.look_up(self.parameters["logits"][:, span].T, values)
        return logits


def _locate(
    column: Bins, probs: Float64Array, uniforms: Float64Array
) -> tuple[Int64Array, Float64Array]:
    """Return the bins of quantiles, and their positions in them, from 0 to 1.

    A bin's density is linear and slopes like its neighbors'. A flat one would thicken the tails.

    Args:
        column: The bins.
        probs: Their probabilities, shape (num_bins,).
        uniforms: The quantiles' levels, shape (num_samples,), like both results.
    """
    bins = inverse_cdf(probs, uniforms)
    probs = probs / (probs.sum() or 1)
    levels = ((uniforms - (probs.cumsum() - probs)[bins]) / probs[bins].clip(1e-12)).clip(0, 1)
    is_wide = ~column.is_exact
    densities = np.pad(probs[is_wide] / column.widths[is_wide], 1, mode="constant")
    densities[[0, -1]] = densities[[1, -2]] if is_wide.any() else 0
    at_edges = np.sqrt(densities[:-1] * densities[1:]) + 1e-300
    lower = np.full(len(probs), 0.5)
    lower[is_wide] = at_edges[:-1] / (at_edges[:-1] + at_edges[1:])
    # This solves level = 2 a t + (1 - 2 a) t² for t, where 2 a is the density at the lower edge.
    a = lower[bins]
    positions = levels / (a + np.sqrt(a**2 + (1 - 2 * a) * levels)).clip(1e-12)
    return bins, positions.clip(0, 1 - 1e-9)


def schema_generator(schema: DataSchema, num_classes: int) -> TableGenerator:
    """Return a generator that needs no statistics: independent columns, uniform over their cells.

    Its rows suffice for nearly linear tasks. It has no classifier, and no value is missing.

    Raises:
        DataError: If the schema lacks a column's range or categories.
    """
    kind = TableKind(num_classes, schema, MAX_BINS, moments=0)
    parameters = {name: np.zeros(shape) for name, shape in kind.parameter_shapes.items()}
    for cells, span in zip(kind.columns, kind.spans, strict=True):
        probs = np.append(np.full(cells.size - 1, 1 / (cells.size - 1)), 0)
        if isinstance(cells, Bins):
            is_even = not (cells.column.skewed or cells.column.typical_range)
            positions = np.interp(cells.edges, cells.grid, range(len(cells.grid)))
            masses = (cells.widths if is_even else np.diff(positions)) + 1e-100
            probs[:-1] = masses / masses.sum()
        parameters["probs"][:, span] = (0.05, 0.95) if isinstance(cells, Word) else probs
    return kind.build(parameters)
