"""Base classes that declare what a release contains and which mechanisms protect it."""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import ClassVar, Literal, get_args

import numpy as np

from fedkd._utils.array_checks import SIMPLEX_TOLERANCE
from fedkd._utils.arrays import AnyArray, GenericArray
from fedkd.errors import ReleaseError
from fedkd.federation.protocol.release import Release, RowRange, check_field, check_header
from fedkd.text import word_threshold

Protection = Literal["dp-training", "noisy-labels", "noisy-sums", "heuristic"]
Protections = frozenset[Protection | None]  # None stands for no privacy mechanism.
Content = Literal["probabilities", "embeddings", "statistics", "gradients"]
Arrays = Mapping[str, GenericArray]

ANY_PROTECTION: Protections = frozenset({None, *get_args(Protection)})
WITHOUT_DP: Protections = frozenset({None, "heuristic"})
WITHOUT_MECHANISM: Protections = frozenset({None})
FLOATS = ("float16", "float32")
FRAMING_BYTES = 4096  # maximum size of a message excluding its arrays


class Declaration:
    """The description of one kind of release, for a client's operator.

    Attributes:
        reveals: What the release contains, as a noun phrase for ledgers and job reviews.
        protected_by: The types of privacy mechanism under which a client may send it. This is an
            allow-list: under any other type, the release is refused.
        additive: Whether the server only needs the sum over clients, so that secure aggregation
            can hide each client's values.
    """

    reveals: ClassVar[str]
    protected_by: ClassVar[Protections] = frozenset()
    additive: ClassVar[bool] = False


def describe_threshold(reveals: str, min_people: int | None, min_document_frequency: int) -> str:
    """Add to the description of a release how many people must use a word for it to be included.

    Args:
        reveals: What the release contains.
        min_people: Its own threshold, or None if it has none.
        min_document_frequency: The client's setting, which can raise that threshold.
    """
    if min_people is None:
        return reveals
    threshold = word_threshold(min_people, min_document_frequency)
    return f"{reveals}; only terms that at least {threshold} of the client's people use"


@dataclass(frozen=True)
class ArraySpec:
    """The declaration of one array in a release.

    Attributes:
        dtypes: Allowed dtypes, the usual one first.
        shape: Size of each axis, as a number or a name such as "num_rows".
        is_distribution: Whether the last axis is a probability distribution. A mechanism that
            perturbs predictions applies to these arrays, and refuses all others.
        protected_by: The types of mechanism that allow this array, if fewer than for its release.
        is_optional: Whether a client may omit the array.
        reveals: What an optional array adds to the description of its release.
        content: What a run's summary calls such an array.
    """

    dtypes: tuple[str, ...]
    shape: tuple[int | str, ...]
    is_distribution: bool = False
    protected_by: Protections = ANY_PROTECTION
    is_optional: bool = False
    reveals: str = ""
    content: Content = "statistics"


class ArrayRelease(Declaration):
    """A kind of release that consists of arrays. An instance knows the sizes of their axes.

    The axis "num_rows" covers the release's range of public samples. The sender chooses the size
    of any axis that is not given, within ``max_sizes``.

    Attributes:
        kind: Name in messages and ledgers.
        content: What a run's summary calls the arrays.
        specs: The arrays, by name.
        max_sizes: Upper bounds of the axes that the sender may choose.
        min_size: Lower bound of these axes.
        simplex_tolerance: Allowed error in the sum of a distribution, by dtype.

    Example:
        >>> from fedkd.federation.releases.predictions import Subclasses
        >>> Subclasses(num_classes=3, num_subclasses=2).zeros(num_rows=5)["subclasses"].shape
        (5, 3, 2)
    """

    kind: str
    content: ClassVar[Content] = "statistics"
    specs: Mapping[str, ArraySpec]
    max_sizes: ClassVar[Mapping[str, int]] = {}
    min_size: ClassVar[int] = 1
    simplex_tolerance: ClassVar[Mapping[str, float]] = SIMPLEX_TOLERANCE

    def __init__(self, **sizes: int) -> None:
        self.sizes = sizes

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and vars(other) == vars(self)

    def __hash__(self) -> int:
        return hash((type(self), frozenset(self.sizes.items())))

    def layout(self, sent: Arrays) -> Mapping[str, ArraySpec]:
        """Return the arrays that a release must have, given the encoding and options in use."""
        return {
            name: spec for name, spec in self.specs.items() if name in sent or not spec.is_optional
        }

    def check(self, release: Release, transfer_id: str, label_id: str, row_range: RowRange) -> None:
        """Validate a received release's metadata, shapes, dtypes and values.

        Args:
            release: The untrusted release.
            transfer_id: Fingerprint of the public set in the request.
            label_id: Fingerprint of the class names.
            row_range: The requested range of public samples.

        Raises:
            ReleaseError: On the first violation.
        """
        check_header(release, self.kind, transfer_id, label_id, row_range)
        self.check_layout(release)
        self.check_values(release.arrays)

    def check_layout(self, release: Release) -> None:
        """Raise ``ReleaseError`` unless the arrays have the declared names, dtypes and shapes."""
        layout = self.layout(release.arrays)
        check_field("arrays", sorted(release.arrays), sorted(layout))
        start, stop = release.row_range
        sizes = {**self.sizes, "num_rows": stop - start}
        for name, spec in layout.items():
            array = release.arrays[name]
            if array.dtype.name not in spec.dtypes:
                message = f"$key must be {' or '.join(spec.dtypes)}, got $value."
                raise ReleaseError(message, key=f"{name}.dtype", value=array.dtype.name)
            for axis, size in zip(spec.shape, array.shape, strict=False):
                if isinstance(axis, str) and axis not in sizes:
                    sizes[axis] = min(max(size, self.min_size), self.max_sizes.get(axis, size))
            check_field(f"{name}.shape", array.shape, self._shape(spec, sizes))

    def check_values(self, arrays: Arrays) -> None:
        """Raise ``ReleaseError`` for non-finite values and invalid distributions."""
        for name, spec in self.layout(arrays).items():
            array = arrays[name]
            count = int((~np.isfinite(array)).sum())
            if count:
                message = "$key contains $value NaN or infinite values."
                raise ReleaseError(message, key=name, value=count)
            if spec.is_distribution:
                _check_distribution(name, array, self.simplex_tolerance[array.dtype.name])

    def zeros(self, num_rows: int, dtype: str = "") -> dict[str, AnyArray]:
        """Return the largest arrays for ``num_rows`` samples, in ``dtype`` where it is allowed."""
        arrays = {}
        for name, spec in self.specs.items():
            shape = self._shape(spec, {**self.sizes, "num_rows": num_rows})
            arrays[name] = np.zeros(shape, dtype if dtype in spec.dtypes else spec.dtypes[0])
        return arrays

    def payload_bytes(self, num_rows: int) -> int:
        """Return the largest size of the array data for ``num_rows`` samples."""
        total = 0
        for spec in self.specs.values():
            shape = self._shape(spec, {**self.sizes, "num_rows": num_rows})
            total += math.prod(shape) * max(np.dtype(dtype).itemsize for dtype in spec.dtypes)
        return total

    def max_reply_bytes(self, num_rows: int) -> int:
        """Return the size above which the server drops a reply without parsing it."""
        # The slack lets a reply with too wide a dtype get the more helpful error.
        return 2 * self.payload_bytes(num_rows) + 3 * FRAMING_BYTES

    @classmethod
    def describe(cls, names: Collection[str] = ()) -> str:
        """Describe the release, including those optional arrays that are in ``names``."""
        extras = [spec.reveals for name, spec in cls.specs.items() if name in names]
        extras = [text for text in extras if text]
        return f"{', '.join(extras)} and {cls.reveals}" if extras else cls.reveals

    def _shape(self, spec: ArraySpec, sizes: Mapping[str, int]) -> tuple[int, ...]:
        known = {**self.max_sizes, **sizes}
        return tuple(known.get(axis, 0) if isinstance(axis, str) else axis for axis in spec.shape)


def _check_distribution(name: str, array: GenericArray, tolerance: float) -> None:
    values = np.asarray(array, np.float64)
    if not values.size:
        return
    minimum = float(values.min())
    if minimum < 0:
        raise ReleaseError("$key contains the negative value $value.", key=name, value=minimum)
    deviation = float(np.abs(values.sum(axis=-1) - 1).max())
    if deviation > tolerance:
        message = f"Each row of $key must sum to 1 within {tolerance}, but one is off by $value."
        raise ReleaseError(message, key=name, value=deviation)
