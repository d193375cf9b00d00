"""The release types of an algorithm's steps.

Sums over private samples and predictions on queries are additive, so the runtime can mask them for
secure aggregation. Other outputs of a model, and metrics, can only be gathered.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Literal, get_args

import numpy as np
from pydantic import InstanceOf

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.fixed_point import FIXED_POINT_NORM
from fedkd.errors import ArgumentError, PolicyError
from fedkd.federation.releases.base import (
    ANY_PROTECTION,
    WITHOUT_MECHANISM,
    ArrayRelease,
    Arrays,
    Content,
    Declaration,
    Protections,
)
from fedkd.federation.releases.predictions import MaskedPredictions, Probabilities
from fedkd.federation.releases.replies import ScalarReply
from fedkd.federation.releases.statistic import (
    STATISTIC_ROWS,
    AdditiveRelease,
    Query,
    Shapes,
    Statistic,
)
from fedkd.votes.exact_sums import WHITENING_RIDGE

Values = Mapping[str, Float64Array]
_CLIPPING_MARGIN = 1 - 1e-9  # for the rounding error of a norm
# Sums may exceed their declared norm by this factor, at the client and on the server, to leave room
# for noise that a step adds itself.
NORM_SLACK = 2
# The coarsest precision that masked sums get without asking for it. It is the spacing of float16
# just below 1, and thus that of the probabilities that clients send by default.
MAX_MASKED_PRECISION = 2**-11


class StepRelease(Declaration):
    """Base class of a step's ``release``.

    Attributes:
        rows: What it counts toward ``max_queries``.
    """

    rows: range

    @property
    def replies(self) -> tuple[type[Declaration], ...]:
        """The declarations of the replies that carry it. The gate withholds any other."""
        return (type(self),)

    @property
    def protections(self) -> Protections:
        """The types of privacy mechanism under which a client may send it."""
        return self.protected_by


@dataclass(frozen=True)
class Outputs(StepRelease):
    """One of the declared kinds of arrays, such as embeddings, from each client on its own.

    Attributes:
        declared: The kind, with the sizes that are known in advance.
        rows: The queries that the arrays describe.
        processing: How they are computed, for the ledger.
    """

    declared: ArrayRelease
    rows: range
    processing: str = "none"

    @property
    def is_chunked(self) -> bool:
        """Whether the arrays have one row per query, and so are sent in chunks."""
        return any("num_rows" in spec.shape for spec in self.declared.specs.values())

    @property
    def replies(self) -> tuple[type[Declaration], ...]:
        """The declared kind."""
        return (type(self.declared),)

    @property
    def protections(self) -> Protections:
        """Those of the kind. Noisy voting only covers labels that the runtime counts itself."""
        return self.declared.protected_by - {"noisy-labels"}


@dataclass(frozen=True)
class Scalars(StepRelease):
    """Named numbers, such as metrics. They get no noise, so DP allows only the public ones.

    Attributes:
        declared: The names, and which of them are private.
        check: Takes received numbers, and raises ``ReleaseError`` if they are impossible.
    """

    rows = range(0)

    declared: type[ScalarReply]
    check: Callable[[Mapping[str, float]], None] | None = None

    @property
    def replies(self) -> tuple[type[Declaration], ...]:
        """The declared kind."""
        return (self.declared,)

    @property
    def protections(self) -> Protections:
        """Those of the kind."""
        return self.declared.protected_by


@dataclass(frozen=True)
class Predictions(StepRelease):
    """Class probabilities on queries, as ``{"probs": ...}`` of shape (len(rows), num_classes).

    A row of zeros abstains. They are sent in chunks, in the scenario's ``release.encoding``.
    Nothing bounds one person's effect on them, so a client with DP declines the step.

    Attributes:
        rows: The consecutive queries that the step predicts on.
        width: The number of outcomes, if they are not the classes, such as a vocabulary's size.
        summarize: Called as ``summarize(probs, queries, **inputs)``, without any private data. It
            returns a number from 0 to 1 that the server could compute from one client's reply.
            Under secure aggregation, clients mask it too, and the total has its sum as "summary".
    """

    protected_by = WITHOUT_MECHANISM
    additive = True

    rows: range
    width: int | None = None
    summarize: Callable[..., float] | None = None

    @property
    def replies(self) -> tuple[type[Declaration], ...]:
        """Plain or masked probabilities."""
        return Probabilities, MaskedPredictions


@dataclass(frozen=True)
class TeacherProbabilities(StepRelease):
    """The class probabilities of the client's teacher, which the runtime computes.

    They have any noise that the policy's mechanism adds, and any instance weights. With secure
    aggregation, each client applies the job's teacher weights before it masks them.

    Attributes:
        rows: The consecutive samples that the teacher predicts.
        public_set: The set that they are from.
    """

    rows: range
    public_set: Literal["transfer", "test"] = "transfer"

    @property
    def replies(self) -> tuple[type[Declaration], ...]:
        """Plain or masked probabilities."""
        return Probabilities, MaskedPredictions

    @property
    def protections(self) -> Protections:
        """Only baselines use the test set, so noisy labels for it would waste privacy budget."""
        allowed = Probabilities.protected_by
        return allowed - {"noisy-labels"} if self.public_set == "test" else allowed


@dataclass(frozen=True)
class Sums(StepRelease):
    """Arrays that a client sums over its samples, such as counts, mean embeddings or weights.

    The step sees all samples at once, so its terms may come from a model that was trained on
    them. A client with DP therefore declines it; see :class:`ClippedSums`.

    Attributes:
        shapes: The shape of each array, by name.
        max_norm: The largest L2 norm of one sample's terms, over all arrays together. It limits a
            dishonest client, and sets the range of the integers under secure aggregation.
        precision: The values are rounded to multiples of this, such as 1 for counts. By default,
            they are sent as float32, or under secure aggregation with :meth:`finest_precision`.
        check: Takes received arrays and the numbers of samples and clients behind them, and raises
            ``ReleaseError`` if they are impossible.
        content: What a run's summary calls them: "statistics", "embeddings" or "gradients". They
            are sums over private samples, so they never count as probabilities on the queries.
        is_modular: Whether the values are integer codes, such as a sketch, whose sum is only needed
            modulo 2³². With ``precision=1``, they then arrive unchanged. Nothing limits their norm,
            so only ``check`` restrains a dishonest client.

    Raises:
        ArgumentError: If there is no array, ``max_norm`` or ``precision`` is not positive, or
            ``content`` is unknown.

    Example:
        >>> Sums({"class_sizes": (3,)}, max_norm=1).num_values
        3
    """

    protected_by = WITHOUT_MECHANISM
    additive = True
    rows = range(*STATISTIC_ROWS)

    shapes: Shapes
    _: KW_ONLY
    max_norm: float
    precision: float | None = None
    check: Callable[[Values, int, int], None] | None = None
    content: Content = "statistics"
    is_modular: bool = False

    def __post_init__(self) -> None:
        if self.content not in set(get_args(Content)) - {"probabilities"}:
            message = "$key must be 'statistics', 'embeddings' or 'gradients', got $value."
            raise ArgumentError(message, key="content", value=self.content)
        for key, value in (("max_norm", self.max_norm), ("precision", self.precision)):
            if value is not None and not 0 < value < math.inf:
                raise ArgumentError("$key must be positive, got $value.", key=key, value=value)
        if not self.num_values:
            raise ArgumentError("$key declares no values: $value.", key="shapes", value=self.shapes)

    @property
    def num_values(self) -> int:
        """The total number of values in the arrays."""
        return sum(map(math.prod, self.shapes.values()))

    @property
    def has_fixed_precision(self) -> bool:
        """Whether the values are rounded in the same way with and without secure aggregation."""
        return self.precision is not None or isinstance(self, ClippedSums)

    @property
    def scale(self) -> float:
        """The factor by which unmasked values are multiplied before they are sent."""
        if self.precision:
            return 1 / self.precision
        return FIXED_POINT_NORM / self.max_norm if self.has_fixed_precision else 1.0

    @property
    def coarsest_precision(self) -> float:
        """The limit on a precision that fedkd chooses: 2⁻¹¹, times ``max_norm`` if that is < 1."""
        return MAX_MASKED_PRECISION * min(1.0, self.max_norm)

    def finest_precision(self, num_samples: int) -> float:
        """Return the finest power of two at which a masked sum over all clients fits 32 bits.

        Args:
            num_samples: The number of samples of all clients together.

        Example:
            >>> Sums({"mean": (3,)}, max_norm=1).finest_precision(1000) == 2**-20
            True
        """
        # Each client can round up by a half, and has at least one sample.
        largest_integer = max(2**31 - num_samples, 1)
        precision = NORM_SLACK * num_samples * self.max_norm / largest_integer
        return 2.0 ** math.ceil(math.log2(precision))

    def masked_precision(self, num_samples: int, step: str) -> float | None:
        """Return the precision for a secure sum, or None if it is fixed.

        Args:
            num_samples: The number of samples of all clients together.
            step: The name of the step, for the error.

        Raises:
            PolicyError: If the finest precision that fits exceeds :attr:`coarsest_precision`.
        """
        if self.has_fixed_precision:
            return None
        precision = self.finest_precision(num_samples)
        if precision > self.coarsest_precision:
            raise PolicyError(
                f"With $key, the sums of the step {step!r} would be rounded to multiples of "
                f"{precision:.3g}, but the limit is {self.coarsest_precision:.3g}.",
                key="privacy.secure_aggregation",
                value=True,
                code="coarse_sums",
                hint=f"Give the `Sums` a lower `max_norm`, accept `precision={precision!r}`, or "
                "turn it off.",
            )
        return precision


@dataclass(frozen=True)
class ClippedSums(Sums):
    """Sums whose terms the runtime computes one record at a time, and clips to ``max_norm``.

    The step's function gets a :class:`~fedkd.federation.client_view.Record` in place of the site,
    so no term can depend on another record. The bound thus holds whatever the function returns, and
    under DP the sum gets Gaussian noise (Abadi et al., 2016, Algorithm 1). With person-level DP,
    a person contributes the mean of their records' terms. The noise needs integers, so the default
    ``precision`` is ``max_norm`` / 4096, with or without secure aggregation.

    Example:
        >>> sums = ClippedSums({"x": (2,)}, max_norm=1, precision=0.01)
        >>> sums.clip(np.array([0.1, 0.2])), sums.clip(np.array([30.0, 30.0]))
        (array([10, 20]), array([70, 70]))
    """

    protected_by = frozenset({None, "noisy-sums"})

    def clip(self, terms: Float64Array) -> Int64Array:
        """Round one record's terms, shape (num_values,), to integers within the bound.

        Terms whose norm is not finite count as zero.
        """
        norm = float(np.linalg.norm(terms))
        if not math.isfinite(norm):
            return np.zeros(len(terms), np.int64)
        scaled = terms * (self.scale / max(1.0, norm / self.max_norm))
        rounded = np.rint(scaled)
        if np.linalg.norm(rounded) > self.scale * self.max_norm:
            rounded = np.trunc(_CLIPPING_MARGIN * scaled)
        return np.asarray(rounded, np.int64)


@dataclass(frozen=True, kw_only=True)
class VoteSums(ClippedSums):
    """The sum of the records' votes on the queries, which the runtime computes without a function.

    A record's votes are its weights on the queries times its clipped residual, as
    :mod:`fedkd.algorithms.votes` explains. Their norm is at most ``max_norm``. The step declares
    one array of shape (num_queries, num_classes), and an input "model" with such "scores". For a
    table, it may add an input "columns" with "weights" of shape (num_columns,).
    :func:`fedkd.votes.exact_sums.sum_votes` proves the bound on each record.

    Attributes:
        residual_norm: The L2 norm to which a residual is clipped.
        ridge: The ridge with which the kernel is whitened, relative to its total variance.
    """

    residual_norm: float
    ridge: float = WHITENING_RIDGE

    def __post_init__(self) -> None:
        super().__post_init__()
        for key, value in (("residual_norm", self.residual_norm), ("ridge", self.ridge)):
            if not 0 < value < math.inf:
                raise ArgumentError("$key must be positive, got $value.", key=key, value=value)

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the votes and of the scores."""
        return next(iter(self.shapes.values()))


@dataclass(frozen=True)
class StatisticSums(StepRelease):
    """One of the job's statistics, which the runtime computes for the server's parameters."""

    protected_by = frozenset({None, "noisy-sums"})  # No mechanism for teachers covers the data.
    additive = True
    rows = range(*STATISTIC_ROWS)

    statistic: Statistic

    @property
    def replies(self) -> tuple[type[Declaration], ...]:
        """The statistic."""
        return (type(self.statistic),)

    @property
    def protections(self) -> Protections:
        """Those that the statistic allows."""
        return self.protected_by & self.statistic.protected_by


@dataclass(frozen=True)
class Delivery(StepRelease):
    """Nothing but the receipts of an input. The step runs as that arrives, and hides any error."""

    protected_by = ANY_PROTECTION
    rows = range(0)


class EncodedSums(AdditiveRelease):
    """The form in which a step's :class:`Sums` are sent, under the name of that step.

    They are integers, except that unmasked sums without a fixed precision are sent as float32.

    Attributes:
        sums: The step's declaration.
        masked_precision: The precision in the terms of a secure sum, if ``sums`` leave it open.
    """

    sums: InstanceOf[Sums]
    masked_precision: float | None = None

    @property
    def scale(self) -> float:
        """The factor from real values to encoded ones."""
        return 1 / self.masked_precision if self.masked_precision else self.sums.scale

    @property
    def is_float(self) -> bool:
        """Whether the values are sent as float32."""
        return not (self.sums.has_fixed_precision or self.masked_precision)

    @property
    def dtype(self) -> str:
        """The type of the values on the wire, without masks."""
        return "float32" if self.is_float else "int64"

    @property
    def can_have_noise(self) -> bool:
        """Whether the sums are clipped. A client with DP declines all others."""
        return isinstance(self.sums, ClippedSums)

    @property
    def is_modular(self) -> bool:
        """Whether the sums are codes, which must never be scaled."""
        return self.sums.is_modular

    def shapes(self, query: Query) -> Shapes:
        """Return the declared shapes, which no request can change."""
        return self.sums.shapes

    def sensitivity(self, query: Query) -> float:
        """Return the largest norm of one sample's encoded terms."""
        return self.scale * self.sums.max_norm

    def resolution(self, query: Query) -> int:
        """Return the factor from computed to sent values. Only a fixed precision can need one."""
        is_scaled = self.sums.has_fixed_precision and not self.is_modular
        return super().resolution(query) if is_scaled else 1

    def check(self, arrays: Arrays, query: Query, num_samples: int) -> None:
        """Apply the declared check to one client's values."""
        if self.sums.check is not None:
            self.sums.check(self.decode(arrays, self.resolution(query)), num_samples, 1)

    def decode(self, arrays: Arrays, resolution: int = 1) -> Values:
        """Convert computed values, or sent ones with their ``resolution``, to real values."""
        divisor = self.scale * resolution
        return {name: np.asarray(array, np.float64) / divisor for name, array in arrays.items()}
