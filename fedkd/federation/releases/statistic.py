"""Additive statistics: integer arrays that each client computes and the server sums.

A subclass declares the shapes and sensitivity of its arrays and computes them. Validation, DP
noise, secure aggregation, ledger entries and approval texts need no further code.
``examples/plugins/count_statistic.py`` is an example.
"""

import json
import math
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd._utils.fixed_point import FIXED_POINT_NORM, scale_to_norm
from fedkd.config import BaseConfig
from fedkd.data.samples import Samples
from fedkd.data.schema import DataSchema
from fedkd.data.types.base import Inputs
from fedkd.data.types.storage import fingerprint
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.releases.base import (
    ArrayRelease,
    Arrays,
    ArraySpec,
    Declaration,
    describe_threshold,
)
from fedkd.generators.base import GeneratorKind
from fedkd.generators.perturbation import Perturbation
from fedkd.models.spec import ModelSpec

PREDICTIONS = "predictions"  # the column of a test set that has the student's probabilities
STATISTIC_ROWS = (0, 1)  # A statistic is accounted as one query.
Shapes = Mapping[str, tuple[int, ...]]


@dataclass(frozen=True)
class Query:
    """The public inputs of a statistic, which the server and all clients share.

    Attributes:
        num_classes: Number of classes.
        public: Samples of the transfer set.
        parameters: Values that the server chose, such as a projection. They are untrusted.
        schema: The input columns of a table, from the approved job and never from a request.
    """

    num_classes: int
    public: Sequence[Any]
    parameters: Fields = field(default_factory=dict)
    schema: DataSchema | None = None


@dataclass(frozen=True)
class PrivateData:
    """A client's training set, and what it needs to compute features.

    Attributes:
        samples: The private samples, with all their columns.
        teacher: The client's model settings.
        cache_dir: Directory for the features of private samples.
        public_cache_dir: Directory for the features of public samples.
        perturbation: The source of the noise that hides small cells, with the client's threshold
            for rare words, or None if DP noise will protect the values. By default, it has a
            random key.
    """

    samples: Samples
    teacher: ModelSpec
    cache_dir: Path | None = None
    public_cache_dir: Path | None = None
    perturbation: Perturbation | None = field(default_factory=Perturbation)

    @property
    def inputs(self) -> Inputs:
        """The samples' inputs."""
        return self.samples.inputs

    @property
    def labels(self) -> Int64Array:
        """Their class indices, shape (num_samples,)."""
        return self.samples.label

    @property
    def groups(self) -> Sequence[str]:
        """The ID of each sample's person, or () if each sample is another person."""
        return self.samples.group


class AdditiveRelease(BaseConfig, Declaration):
    """The declaration of integer arrays that the server sums, with any noise and masks.

    Attributes:
        exact_note: What descriptions add to ``reveals`` if the statistic is sent without DP.
        min_people: The number of people who must use a word for it to be included without DP, if
            :meth:`compute` has such a threshold. Descriptions state it, or the client's
            ``min_document_frequency`` if that is larger.
        parameter_names: The keys of ``Query.parameters``. Clients ignore all other values.
        allows_query_per_seed: Whether each seed of a job may get exact values for another query.
            By default they share one, since the difference of two releases could isolate a person.
        generator: The kind of generator that is fitted to it, if any.
    """

    additive: ClassVar[bool] = True
    exact_note: ClassVar[str] = ""
    min_people: ClassVar[int | None] = None
    parameter_names: ClassVar[tuple[str, ...]] = ()
    allows_query_per_seed: ClassVar[bool] = False
    generator: ClassVar[type[GeneratorKind] | None] = None

    name: str

    @classmethod
    def describe_content(cls, *, uses_dp: bool, min_document_frequency: int) -> str:
        """Say what a client's statistic contains, as a noun phrase for ledgers and job reviews."""
        if uses_dp:
            return cls.reveals
        content = f"{cls.reveals} (without DP, {cls.exact_note})" if cls.exact_note else cls.reveals
        return describe_threshold(content, cls.min_people, min_document_frequency)

    @property
    def dtype(self) -> str:
        """The type of the values on the wire, without masks. DP noise needs integers."""
        return "int64"

    @property
    def can_have_noise(self) -> bool:
        """Whether an honest client may have added DP noise to the values."""
        return True

    @property
    def is_modular(self) -> bool:
        """Whether the values are codes whose sum is only needed modulo 2³².

        They may then overflow, and the server relies on :meth:`check` instead of a norm limit.
        """
        return False

    @abstractmethod
    def shapes(self, query: Query) -> Shapes:
        """Return the shape of each array, by name."""

    @abstractmethod
    def sensitivity(self, query: Query) -> float:
        """Bound the L2 norm of the change in all arrays when one record is added or removed.

        The DP guarantee rests on this bound. It must hold for any data and ``query.parameters``.
        Clients derive the person-level bound from it, so a statistic need not look at the groups.
        """

    def perturbation_stddev(self, query: Query) -> float:
        """Return the standard deviation of any noise that :meth:`compute` adds to each value."""
        return 0.0

    def check_exact(self, query: Query) -> None:
        """Raise ``PolicyError`` for parameters that are only safe with noise."""

    def replay_key(self, query: Query) -> str:
        """Return an ID of the query. Queries with the same ID get the same noisy values."""
        return fingerprint([repr(sorted(query.parameters.items()))])

    def parameter_digests(self, query: Query) -> dict[str, str]:
        """Return a hash of each parameter, on which the clients of a masked sum must agree.

        It tells a missing value from "None" and 0 from "0", which could silence all but one client.
        """
        values = {name: query.parameters.get(name) for name in self.parameter_names}
        return {name: fingerprint([json.dumps(value)]) for name, value in values.items()}

    def conform(self, arrays: Arrays, query: Query) -> Arrays:
        """Adapt untrusted arrays released for an earlier query with the same :meth:`replay_key`."""
        return arrays

    def check(self, arrays: Arrays, query: Query, num_samples: int) -> None:
        """Raise ``ReleaseError`` for a client's unmasked values if limiting their norm is no cure.

        Args:
            arrays: The values, which have the declared shapes.
            query: The query that they were computed for.
            num_samples: The size that the client declared.
        """

    def client_weights(
        self,
        query: Query,
        replies: Sequence[Arrays],
        sizes: Sequence[int],
        stddevs: Sequence[float],
    ) -> Float64Array:
        """Return factors of at most 1 that clip outlying clients, shape (num_clients,).

        By default nobody is clipped, since that would bias a total.

        Args:
            query: The query that the clients received.
            replies: Their unmasked arrays, in the units of :meth:`compute`.
            sizes: The sizes that they declared.
            stddevs: The noise that they report in each value.
        """
        return np.ones(len(replies))

    def trim(
        self, query: Query, replies: Sequence[Arrays], stddevs: Sequence[float]
    ) -> Sequence[Arrays]:
        """Return the replies to sum, with any parts that the other clients contradict scaled down.

        Args:
            query: The query that the clients received.
            replies: Their arrays, multiplied by :meth:`client_weights`.
            stddevs: The noise in each of these values.
        """
        return replies

    def max_reply_bytes(self, query: Query) -> int:
        """Return the size above which the server drops a reply without parsing it."""
        return self.declare(query).max_reply_bytes(1)

    def declare(self, query: Query) -> ArrayRelease:
        """Return the declaration of the arrays on the wire, without secure aggregation."""
        declared = ArrayRelease()
        declared.kind = self.name
        declared.specs = {
            name: ArraySpec((self.dtype,), shape) for name, shape in self.shapes(query).items()
        }
        return declared

    def resolution(self, query: Query) -> int:
        """Return the factor from computed to sent integers, which keeps integer noise fine."""
        return max(1, math.floor(FIXED_POINT_NORM / self.sensitivity(query)))

    def sent_sensitivity(self, query: Query) -> float:
        """Return the L2 sensitivity of the result of :meth:`encode`."""
        return self.resolution(query) * self.sensitivity(query)

    def encode(self, arrays: Arrays, query: Query, *, client_level: bool = False) -> Int64Array:
        """Convert exact arrays to the fixed-point vector that gets the noise, shape (num_values,).

        With ``client_level``, the vector is scaled to the sensitivity, which then bounds the effect
        of the client's whole dataset.
        """
        values = self.flatten(arrays, query).astype(np.int64) * self.resolution(query)
        return scale_to_norm(values, self.sent_sensitivity(query)) if client_level else values

    def flatten(self, arrays: Arrays, query: Query) -> AnyArray:
        """Concatenate the arrays in their declared order, shape (num_values,)."""
        return np.concatenate([np.ravel(arrays[name]) for name in self.shapes(query)])

    def unflatten(self, values: AnyArray, query: Query) -> dict[str, AnyArray]:
        """Split a vector of shape (num_values,) into the declared arrays."""
        arrays = {}
        start = 0
        for name, shape in self.shapes(query).items():
            stop = start + math.prod(shape)
            arrays[name] = values[start:stop].reshape(shape)
            start = stop
        return arrays

    def num_values(self, query: Query) -> int:
        """Return the total number of values in the arrays."""
        return sum(math.prod(shape) for shape in self.shapes(query).values())


class Statistic(AdditiveRelease):
    """Base class for an additive statistic and its settings.

    A subclass sets ``name``, ``reveals`` and ``protected_by``, and implements :meth:`shapes`,
    :meth:`sensitivity` and :meth:`compute`. In ``protected_by``, "noisy-sums" allows sending the
    statistic with Gaussian noise, and None allows sending it exactly.
    """

    @abstractmethod
    def compute(self, data: PrivateData, query: Query) -> Mapping[str, AnyArray]:
        """Return one client's exact integer arrays, with the declared shapes.

        Round real values per record: rounding their sum would raise the sensitivity. Whether this
        method raises an error must not depend on the private data.
        """
