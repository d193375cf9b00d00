"""The queries of a run, and warnings about synthetic ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice
from fedkd.generators.base import Generator

MIN_PEOPLE_PER_CLIENT = 2  # With Poisson counts, a seventh of a class is then alone at a client.


@dataclass(frozen=True)
class Queries:
    """The samples that teachers predict, and the classifier that the statistics give.

    Attributes:
        samples: The transfer set.
        generator: The generator, if one was fitted to statistics.
        num_private: Total training set size behind those statistics, if it is known.
        featurize: For a generator that ``reads_features``, maps samples to their frozen features.
            By default, the samples are the features.
        is_drawn: Whether the generator drew the samples, and so with the pooled class frequencies.
    """

    samples: Any
    generator: Generator | None = None
    num_private: int | None = None
    featurize: Callable[[Any], AnyArray] | None = field(default=None, repr=False)
    is_drawn: bool = False

    def classify(self, samples: Any) -> Float64Array:
        """Return the generator's probabilities for any samples, (num_samples, num_classes)."""
        assert self.generator is not None, "there are no statistics"
        if self.generator.kind.reads_features:
            samples = self.embed(samples)
        return self.generator.predict_proba(samples)

    def embed(self, samples: Any) -> AnyArray:
        """Return the frozen features that the generator reads, shape (num_samples, dim)."""
        return np.asarray(self.featurize(samples) if self.featurize else samples)


def check_scattered_classes(
    generator: Generator, class_names: Sequence[str], num_clients: int
) -> Iterator[Notice]:
    """Name the classes whose people may often be the only one of their class at a client.

    Args:
        generator: A generator fitted to statistics without DP.
        class_names: The name of each class.
        num_clients: The number of clients in the statistics.
    """
    pairs = zip(class_names, generator.class_counts, strict=True)
    names = [name for name, count in pairs if 0 < count < MIN_PEOPLE_PER_CLIENT * num_clients]
    if names:
        text = (
            f"These classes average fewer than {MIN_PEOPLE_PER_CLIENT} people per client: "
            f"{format_truncated(names)}. A client's statistics do not describe its only person of "
            "a class, so they may understate effects, or reflect only how the clients differ. "
            "Merge small clients, or set `privacy.epsilon` and `privacy.secure_aggregation`, "
            "which count every person."
        )
        yield Notice(text, code="scattered_classes", classes=names)
