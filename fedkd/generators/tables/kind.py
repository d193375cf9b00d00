"""The statistics of a table, and the generator that is fitted to their sum."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, ClassVar, Self

import numpy as np
import scipy

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd.columns.cells import row_blocks
from fedkd.data.schema.model import DataSchema
from fedkd.generators.base import (
    SENSITIVITY,
    PublicFacts,
    Shapes,
    Totals,
    check_integer,
    log_prior,
)
from fedkd.generators.column_partitions import (
    FEATURE_SCALE,
    ColumnPartition,
    Indicator,
    NumericBins,
    Word,
)
from fedkd.generators.histograms import Marginal, estimate_marginals
from fedkd.generators.moments import GramCode
from fedkd.generators.perturbation import COUNT_NOISE, Perturbation, SampleWeights
from fedkd.generators.tables.classifier import fit_classifier
from fedkd.generators.tables.copula import fit_copula
from fedkd.generators.tables.gaps import MAX_GAP, largest_gap
from fedkd.generators.tables.generator import SchemaGenerator, TableGenerator, TableLayout
from fedkd.generators.tables.moments import FeatureSums, TableMoments, estimate_signal
from fedkd.generators.tables.shares import FULL_WEIGHT_SIZE, SiteScales, divide_noise, summed_scales

MAX_BINS = 48
MIN_NOISY_BINS = 4
MAX_COLUMNS = 100_000
MAX_BLOCK_FEATURES = 512  # Only the first block of columns has a Gram matrix.
MAX_RANK = 64
ENCODED_ROWS = 4096  # at a time, since all cells of a large, wide table need not fit in memory
MIN_MOMENT_SHARE = 0.05  # leaves room for the rounding of the largest Gram matrix
MOMENT_SHARE = 0.3  # of the squared sensitivity, and thus of the privacy budget
ROW_NOISE = 0.3  # without DP, relative to the norm of one row's counts
# Without DP, these weigh a numeric column's half range and its square against a count.
SUM_SCALE = 5
MOMENT_SCALE = 1.5
# Of `center_noise`. The queries would miss the real rows by more than the schema's do, so nobody is
# asked for such statistics. They helped slightly at 0.75, and not reliably at 1.5. A job still
# needs consent to them, since it is approved before all sizes are known.
MAX_CENTER_NOISE = 1.0
MAX_MOMENT_NOISE = 0.03  # in a covariance of two features in [-1, 1]


@dataclass(frozen=True)
class TableKind(TableLayout):
    """Per-class histograms of each column, and one Gram matrix of bin positions and categories.

    Proof of the sensitivity. A row adds ``unit`` to one cell of each of d histograms, a norm of
    ``unit`` √d, and at most ``SUM_SCALE * unit`` to each of its class's sums, if there are any.
    Each of the c columns in the Gram matrix gives it at most one feature that is not zero, so its
    outer product has at most c (c + 1) / 2 such entries in the upper triangle, each
    divided by two features' steps.

    Attributes:
        moments: 0 for no second moments, and 1 for those of the values. 2 is for clients without
            DP. It adds those of missingness, and class sums of the numeric columns: noise that
            hides a histogram's cells would also hide its mean.

    Example:
        >>> from fedkd.data.types.table import TableRows
        >>> age = {"name": "age", "type": "integer", "constraints": {"minimum": 0, "maximum": 99}}
        >>> kind = TableKind.plan(DataSchema.from_dict({"fields": [age]}), 2, num_samples=400)
        >>> rows = TableRows.from_columns({"age": np.arange(400) // 4}, "rows", None)
        >>> generator = kind.fit(kind.compute(rows, np.arange(400) // 200))
        >>> len(generator.sample(500, seed=0)), generator.predict_proba(rows)[[0, -1]].argmax(1)
        (500, array([0, 1]))
    """

    name: ClassVar[str] = "table"
    statistic: ClassVar[str] = "table_statistics"
    reveals: ClassVar[str] = (
        "class sizes, per-class histograms and missing rates of each column, and, if requested, "
        "correlations between columns"
    )
    exact_note: ClassVar[str] = (
        "rare numbers are counted too; noise blurs small counts by about one person, however a "
        "column is coded, but is no formal guarantee: a count can often be guessed, and the values "
        "can still show whether a known person took part"
    )
    min_people: ClassVar[int | None] = 1  # Only the client's own threshold applies.
    noun: ClassVar[str] = "rows"
    input_types: ClassVar[tuple[str, ...]] = ("table",)
    planned_fields: ClassVar[tuple[str, ...]] = ("num_bins", "moments")
    shares_noise: ClassVar[bool] = True
    class_array: ClassVar[str] = "histograms"
    has_only_counts: ClassVar[bool] = True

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

    @classmethod
    def from_facts(cls, facts: PublicFacts) -> Self:
        """Call :meth:`plan`."""
        assert facts.schema is not None, "tables have a schema"
        return cls.plan(facts.schema, facts.num_classes, facts.num_samples, facts.noise_multiplier)

    @classmethod
    def min_class_size(cls, facts: PublicFacts) -> float:
        """Allow for the columns and second moments, which share each row's sensitivity."""
        return super().min_class_size(facts) * SENSITIVITY / cls.from_facts(facts).unit

    def explain_budget(self) -> str:
        """Say in a sentence how the statistics share a privacy budget, and why."""
        histograms = f"per-class histograms with about {self.num_bins} bins"
        if not self.gram.dim:
            return f"The budget goes to {histograms}, since noise would drown correlations."
        share = self._moment_share
        return (
            f"{1 - share:.0%} of the budget goes to {histograms} and {share:.0%} to "
            "second moments, since there are enough samples to estimate correlations."
        )

    @property
    def unit(self) -> int:
        """The integer that a row adds to its cell of a histogram."""
        return math.floor(SENSITIVITY * math.sqrt((1 - self._moment_share) / self._squared_norm))

    @property
    def _squared_norm(self) -> int:
        """The squared norm of a row's histograms and sums, in units."""
        return len(self.columns) + SUM_SCALE**2 * self._num_sums

    @cached_property
    def _summed(self) -> list[int]:
        """The indices of the numeric columns, which have class sums without DP."""
        return [i for i, cells in enumerate(self.columns) if isinstance(cells, NumericBins)]

    @property
    def _num_sums(self) -> int:
        return 2 + len(self._summed) if self.moments == 2 else 0

    @property
    def _moment_share(self) -> float:
        if self.moments < 2:
            return MOMENT_SHARE * self.moments
        moments = (MOMENT_SCALE * self._max_product_norm) ** 2
        return max(moments / (moments + self._squared_norm), MIN_MOMENT_SHARE)

    @cached_property
    def _steps(self) -> list[Int64Array]:
        """The step of each feature in the Gram matrix, by column; see :class:`GramCode`.

        Without DP, a feature of a few values gets more noise. If one person alone has a rare
        value, its row of the Gram matrix would otherwise list that person's other values.
        """
        steps = []
        for table in self.features if self.moments else ():
            gaps = np.gcd.reduce(table[:-1] - table[:1]) if table.size else np.zeros(0, np.int64)
            is_discrete = (self.moments == 2) & (gaps % FEATURE_SCALE == 0)
            steps.append(np.where(is_discrete, 2 * (gaps // FEATURE_SCALE).clip(1), 1))
        return [own for own in steps if own.size]

    @property
    def _max_product_norm(self) -> float:
        """The norm of the upper triangle of a row's outer product, for features in [-1, 1]."""
        squares = np.array([1 / own.min() ** 2 for own in self._steps])
        return math.sqrt((squares.sum() ** 2 + squares @ squares) / 2)

    @property
    def perturbation_stddev(self) -> float:
        """The standard deviation of the noise that a client without DP adds to each value.

        It grows in a wide table, where an attacker can add up the evidence of many columns. Sums
        and second moments can get more; see :meth:`_stddevs`.
        """
        return self.unit * max(COUNT_NOISE, ROW_NOISE * math.sqrt(len(self.columns)))

    def center_noise(
        self, sizes: Mapping[str, int], num_sharing: int = 1, max_people: float = math.inf
    ) -> float:
        """Forecast how far the noise of statistics without DP moves the table's mean row.

        The result is a Euclidean distance over all columns, in halves of a column's range. It grows
        with the columns and classes, and falls with the square of a tiny site's size.

        Args:
            sizes: The public number of rows of each site.
            num_sharing: How many of the sites together add the noise of one, in a masked sum.
            max_people: An upper bound on their people, if these have several rows each.
        """
        num_people = min(sum(sizes.values()), max_people)
        shares = divide_noise(sizes, num_sharing).values()
        weight, scale = summed_scales(shares, num_people, self.num_classes)
        per_sum = scale * self.perturbation_stddev / (SUM_SCALE * self.unit)
        return per_sum * math.sqrt(self.num_classes * len(self.columns)) / (weight * num_people)

    def max_perturbation_stddev(self, name: str) -> float:
        """Allow for the widest gaps, and for the shift of the second moments."""
        if not self._num_sums or name == "histograms":
            return self.perturbation_stddev
        widest = self._stddevs(dict.fromkeys(self._summed, MAX_GAP), 1)[name]
        # The shift of a product is about as large as its own noise.
        return float(widest.max()) * (math.sqrt(2) if name == "moments" else 1)

    def _gaps(self, counts: Float64Array) -> dict[int, float]:
        """Return each numeric column's gap by its index, given counts of shape (num_cells,)."""
        return {
            index: largest_gap(self._positions[index][:-1], counts[self.spans[index]])
            for index in self._summed
        }

    @cached_property
    def _feature_ranges(self) -> list[Float64Array]:
        """The range of each feature in the Gram matrix, by column."""
        return [np.ptp(table, axis=0) / FEATURE_SCALE for table in self.features]

    def _feature_gaps(self, gaps: Mapping[int, float]) -> Float64Array:
        """Return the gap of each feature in the Gram matrix, shape (dim,)."""
        by_column = [own.copy() for own in self._feature_ranges]
        for index, gap in gaps.items():
            by_column[index][:1] = gap
        return np.concatenate(by_column)

    def _stddevs(
        self, gaps: Mapping[int, float], gap_scale: float, cell_scale: float = 1.0
    ) -> dict[str, Float64Array]:
        """Return the noise in each of a class's sums and in each second moment, without DP.

        It is at least ``COUNT_NOISE`` times what one person adds by crossing the gap of a column,
        or those of two columns. A count is thus about as hard to read as from a histogram.

        Args:
            gaps: The result of :meth:`_gaps`.
            gap_scale: How much a person counts at the site, or its ``SiteScales.gaps``.
            cell_scale: Its ``SiteScales.cells``.
        """
        features = self._feature_gaps(gaps)
        # The other factor of a product is at most 1, unless the person crosses its gap too.
        products = np.outer(features, features.clip(1))
        products = FEATURE_SCALE**2 * np.maximum(products, products.T) / self.gram.resolution
        moves = {
            "sums": SUM_SCALE * self.unit * np.array([0, 0, *gaps.values()]),
            "moments": products[np.triu_indices(self.gram.dim)],
        }
        return {
            name: (COUNT_NOISE * gap_scale * move).clip(cell_scale * self.perturbation_stddev)
            for name, move in moves.items()
        }

    @cached_property
    def size_weights(self) -> Float64Array:
        """Average the columns, whose sums are the class size plus their cells' noise."""
        sizes = np.array([cells.size for cells in self.columns])
        return np.asarray(np.repeat(1 / sizes / np.sum(1 / sizes), sizes) / self.unit)

    @cached_property
    def features(self) -> list[Int64Array]:
        """For each column, its cells' features in the Gram matrix, shape (num_cells, ≥ 0)."""
        tables = [np.zeros((cells.size, 0), np.int64) for cells in self.columns]
        for index in self._blocks[0]:
            tables[index] = self._column_features(index)
        return tables

    @cached_property
    def _blocks(self) -> list[list[int]]:
        """The indices of the columns, in blocks of at most ``MAX_BLOCK_FEATURES`` features.

        A Gram matrix grows with the square of its features, so only the first block has one. The
        columns of the others count as independent within a class.
        """
        blocks: list[list[int]] = [[]]
        widths = [0]
        for index, cells in enumerate(self.columns):
            width = self._column_features(index).shape[1]
            needed = _max_features(cells) if width else 0
            fitting = (b for b in (0, -1) if widths[b] + needed <= MAX_BLOCK_FEATURES)
            block = next(fitting, len(blocks))
            if block == len(blocks):
                blocks.append([])
                widths.append(0)
            blocks[block].append(index)
            widths[block] += width
        return blocks

    def _column_features(self, index: int) -> Int64Array:
        """Return the features of a column's cells, shape (num_cells, width).

        A column with more categories than fit into a block has none. The classifier then reads its
        histograms directly, as naive Bayes does.

        Without DP, a word has none either, and the classifier ignores it. Teachers learn words well
        from scratch, but cannot unlearn the noise in the weights of hundreds of them.
        """
        cells = self.columns[index]
        is_word = isinstance(cells, Word)
        if _max_features(cells) > MAX_BLOCK_FEATURES or (is_word and self.moments == 2):
            return np.zeros((cells.size, 0), np.int64)
        return cells.features(missing=self.moments != 1 and not isinstance(cells, Indicator))

    @cached_property
    def gram(self) -> GramCode:
        """The encoding of the second moments."""
        steps = tuple(int(step) for own in self._steps for step in own)
        max_norm = FEATURE_SCALE**2 * self._max_product_norm
        return GramCode(len(steps), max_norm, SENSITIVITY * math.sqrt(self._moment_share), steps)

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

    def _compute(self, inputs: Any, weights: SampleWeights) -> dict[str, Float64Array]:
        parts = []
        correlated = []  # each block of rows, with its cells in the columns of the Gram matrix
        for rows in row_blocks(len(inputs), ENCODED_ROWS):
            cells = self.encode(inputs[rows])
            parts.append(self._sum_by_class(cells, weights.select(rows)))
            correlated.append((cells[:, self._blocks[0]].astype(np.int16), rows))
        arrays = {name: np.sum([part[name] for part in parts], axis=0) for name in parts[0]}
        if self.gram.dim:
            total = weights.total
            blocks = ((self._expand(cells), total[rows]) for cells, rows in correlated)
            arrays["moments"] = self.gram.encode_blocks(blocks)
        return arrays

    def _sum_by_class(self, cells: Int64Array, weights: SampleWeights) -> dict[str, Float64Array]:
        """Return the histograms and any sums of cells of shape (num_samples, num_columns)."""
        indices = (cells + [span.start for span in self.spans]).ravel()
        one_hot = scipy.sparse.csr_array(
            (np.ones(cells.size), indices, np.arange(len(cells) + 1) * len(self.columns)),
            shape=(len(cells), self.spans[-1].stop),
        )
        arrays = {"histograms": self.unit * weights.sum_by_class(one_hot)}
        if self._num_sums:
            values = [self._positions[index][cells[:, index]] for index in self._summed]
            terms = np.column_stack([np.ones((len(cells), 2)), *values])
            arrays["sums"] = weights.sum_by_class(np.rint(SUM_SCALE * self.unit * terms))
        return arrays

    @cached_property
    def _positions(self) -> dict[int, Float64Array]:
        """For each numeric column, the value in [-1, 1] that each cell adds to a class sum."""
        return {index: self._column_features(index)[:, 0] / FEATURE_SCALE for index in self._summed}

    def _expand(self, cells: AnyArray) -> Int64Array:
        """Look up the features of the first block's cells, shape (num_samples, dim)."""
        pairs = zip(self._blocks[0], cells.T, strict=True)
        return np.hstack([self.features[index][own] for index, own in pairs])

    def _compute_noisy(
        self, inputs: Any, labels: Int64Array, perturbation: Perturbation, people: Int64Array
    ) -> dict[str, Float64Array]:
        """Give a tiny site less weight, equally in all classes, except in the class sizes.

        Rare categories and words are removed first. Noise hides one of them, but not the sum over
        many words of one person's note.
        """
        if perturbation.min_document_frequency > 1:
            from fedkd.models.training import rare_features  # noqa: PLC0415  # imports PyTorch

            groups = people.astype(str).tolist()
            inputs = rare_features.drop_rare_cells(
                inputs, perturbation.min_document_frequency, groups
            )
        arrays = self._compute(inputs, perturbation.weights(labels, people, self.num_classes))
        scales = SiteScales.of(len(np.unique(people)), self.num_classes, perturbation.share)
        source = perturbation.for_share
        weighted = {name: scales.weight * array for name, array in arrays.items()}
        if not self._num_sums:
            return self._add_noise(weighted, source, scales.cells)
        weighted["sums"][:, 0] = arrays["sums"][:, 0]
        noisy = self._add_noise(weighted, source, scales.cells)
        counts = np.rint(arrays["histograms"].sum(axis=0)).clip(0)
        gaps = self._gaps(counts)
        cell_stddev = scales.cells * self.perturbation_stddev
        for name, stddevs in self._stddevs(gaps, scales.gaps, scales.cells).items():
            if name in noisy:
                extra = np.sqrt(np.square(stddevs) - np.square(cell_stddev))
                noisy[name] += source.scaled(f"gaps in {name}", weighted[name], extra)
        if self.gram.dim:
            noisy["moments"] += scales.gaps * self._shift(counts, gaps, source)
        return noisy

    def _shift(
        self, counts: Float64Array, gaps: Mapping[int, float], perturbation: Perturbation
    ) -> Float64Array:
        """Return the change in the second moments if each feature's total were off by its noise.

        A feature's products with all others repeat its total, times their means. Independent noise
        would average out over them, most of all if they are nearly constant, as rare flags are.

        Args:
            counts: The site's histograms over all classes, shape (num_cells,).
            gaps: The result of :meth:`_gaps`.
            perturbation: The client's source of noise.
        """
        pairs = zip(self.spans, self.features, strict=True)
        totals = np.concatenate([counts[span] @ table for span, table in pairs])
        stddevs = COUNT_NOISE * FEATURE_SCALE * self._feature_gaps(gaps)
        errors = perturbation.scaled("totals", totals, stddevs)
        products = np.outer(errors, totals / (counts[self.spans[0]].sum() or 1))
        shift = (products + products.T) / self.gram.resolution
        return np.asarray(shift[np.triu_indices(self.gram.dim)])

    def estimate_people(self, total: Mapping[str, AnyArray]) -> tuple[float, float]:
        """Return the people in statistics without DP, before and after the sites' weights.

        Noise can make either negative, so both are at least 1.
        """
        if self._num_sums:
            full, weighted = total["sums"][:, :2].sum(axis=0) / (SUM_SCALE * self.unit)
        else:
            full = weighted = (total["histograms"] @ self.size_weights).sum()
        return max(float(full), 1), max(float(weighted), 1)

    def _fit(self, total: Totals, stddev: float) -> dict[str, Float64Array]:
        histograms = total["histograms"] / self.unit
        noise = stddev / self.unit
        counts = (total["histograms"] @ self.size_weights).clip(0)
        sizes = counts  # without the sites' weights
        if self._num_sums:
            sums = total["sums"].T / (SUM_SCALE * self.unit)
            # An error in a class's size shifts its mean in all columns alike, and so looks like a
            # strong signal. In a wide table, the many histograms give the size more precisely.
            precisions = [SUM_SCALE**2, 1 / np.square(self.unit * self.size_weights).sum()]
            counts = np.average([sums[1], counts], axis=0, weights=precisions).clip(0)
            sizes = sums[0].clip(0)
        marginals = estimate_marginals(self.columns, histograms, counts, noise)
        direct_sums = {}
        gram = np.zeros((0, 0))
        if self.gram.dim:
            gram = self.gram.decode(total["moments"]) / FEATURE_SCALE**2
        gram_noise = stddev * self.gram.resolution / FEATURE_SCALE**2
        if self._num_sums:
            # The sites do not send their gaps and weights, so those of all rows stand in for them.
            gaps = self._gaps(np.concatenate([counts @ marginal.probs for marginal in marginals]))
            stddevs = self._stddevs(gaps, min(counts.sum() / max(sizes.sum(), 1), 1))
            gram_noise = stddev * self.gram.decode(stddevs["moments"] / self.perturbation_stddev)
            gram_noise /= FEATURE_SCALE**2
            errors = stddevs["sums"] / self.perturbation_stddev / SUM_SCALE  # relative to `noise`
            starts = np.cumsum([0, *(table.shape[1] for table in self.features)])
            for index, own, error in zip(self._summed, sums[2:], errors[2:], strict=True):
                values = self._positions[index]
                marginal = marginals[index]
                sum_variance = (noise * error) ** 2
                matched = marginal.match_sums(values, own, sum_variance, counts)
                if self.features[index].size:
                    square = starts[index], starts[index]
                    from_means = 2 * noise * error * np.linalg.norm(matched.probs @ values)
                    uncertainty = math.hypot(gram_noise[square], from_means)
                    narrow = matched.limit_variance(values, gram[square], uncertainty, counts)
                    if narrow is not matched:  # That has moved the means of skewed classes.
                        matched = narrow.match_sums(values, own, sum_variance, counts)
                marginals[index] = matched
                # A column of few values has about as precise a sum in its histogram.
                share = error**2 / (error**2 + values @ values)
                combined = (1 - share) * own + share * marginal.histograms @ values
                direct_sums[index] = FeatureSums(combined, np.array((1 - share) * sum_variance))
        blocks = [self._moments(block, marginals, counts, direct_sums) for block in self._blocks]
        if self.gram.dim:
            blocks[0] = replace(blocks[0], gram=gram, gram_noise=gram_noise)
        loadings = np.zeros(self.parameter_shapes["loadings"])
        orders = [np.arange(cells.size, dtype=np.float64) for cells in self.columns]
        latents = np.add.outer(2 * np.array(self._blocks[0]), [0, 1]).ravel()
        loadings[latents], correlated = fit_copula(blocks[0], loadings.shape[1])
        for index, order in zip(self._blocks[0], correlated, strict=True):
            orders[index] = order
        logits, bias = fit_classifier(blocks)
        positions = np.argsort(np.concatenate(self._blocks))  # of each column, among the blocks'
        resolved = np.concatenate([marginal.resolved for marginal in marginals])
        return {
            "class_counts": sizes,
            "signal": np.array(estimate_signal(blocks)),
            "probs": np.hstack([marginal.probs for marginal in marginals]),
            "resolved": resolved.astype(np.float64),
            "order": np.concatenate(orders),
            "loadings": loadings,
            "logits": np.hstack([logits[position] for position in positions]),
            "bias": bias + log_prior(sizes),
        }

    def _moments(
        self,
        block: Sequence[int],
        marginals: Sequence[Marginal],
        counts: Float64Array,
        direct_sums: Mapping[int, FeatureSums],
    ) -> TableMoments:
        """Select a block's columns from the estimates for all columns, without a Gram matrix."""
        features = [self._column_features(index) / FEATURE_SCALE for index in block]
        starts = np.cumsum([0, *(table.shape[1] for table in features)]).tolist()
        pairs = zip(starts, block, strict=False)
        by_feature = {start: direct_sums[index] for start, index in pairs if index in direct_sums}
        return TableMoments([marginals[index] for index in block], features, counts, by_feature)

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
        return max(super().mismatch(arrays), *(float(error.max(initial=0)) for error in errors))

    def build(self, parameters: Totals) -> TableGenerator:
        """Return the generator with parameters of the declared :attr:`parameter_shapes`."""
        is_from_schema = not (self.moments or parameters["class_counts"].any())
        return (SchemaGenerator if is_from_schema else TableGenerator)(self, parameters)


def _max_features(cells: ColumnPartition) -> int:
    """Return the room that a column needs in a block."""
    return 2 if isinstance(cells, NumericBins) else cells.size


def schema_generator(schema: DataSchema, num_classes: int) -> SchemaGenerator:
    """Return a generator of dense and sparse rows that needs no statistics.

    Its rows suffice for nearly linear tasks. It has no classifier, and no value is missing.

    Raises:
        DataError: If the schema lacks a column's range or categories.
    """
    kind = TableKind(num_classes, schema, MAX_BINS, moments=0)
    parameters = {name: np.zeros(shape) for name, shape in kind.parameter_shapes.items()}
    for cells, span in zip(kind.columns, kind.spans, strict=True):
        probs = np.append(np.full(cells.size - 1, 1 / (cells.size - 1)), 0)
        if isinstance(cells, NumericBins):
            is_even = not (cells.column.skewed or cells.column.typical_range)
            positions = np.interp(cells.edges, cells.grid, range(len(cells.grid)))
            masses = (cells.widths if is_even else np.diff(positions)) + 1e-100
            probs[:-1] = masses / masses.sum()
        parameters["probs"][:, span] = (0.05, 0.95) if isinstance(cells, Indicator) else probs
    return SchemaGenerator(kind, parameters)
