"""The first stages: sum the clients' statistics, fit a generator and draw the queries."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd.data.samples import format_truncated
from fedkd.data.types.table import TableRows
from fedkd.errors import Notice
from fedkd.generators.base import Generator, GeneratorKind, PublicFacts

MIN_PEOPLE_PER_CLIENT = 2  # With Poisson counts, a seventh of a class is then alone at a client.


@dataclass(frozen=True)
class QuerySource:
    """Where the queries come from.

    Attributes:
        class_names: Class names, in index order.
        samples: The transfer set, or None to draw it from the generator.
        generator: A fitted generator, a kind to fit, a class to plan and fit, or None.
        num_samples: The number of samples to draw.
        seed: The run's seed.
        featurize: For a kind that ``reads_features``, maps samples to their frozen features. By
            default, the samples are the features.
        pool: Public texts from which the generator selects the samples, if any.
    """

    class_names: Sequence[str]
    samples: Any = None
    generator: Generator | GeneratorKind | type[GeneratorKind] | None = None
    num_samples: int = 0
    seed: int = 0
    featurize: Callable[[Any], AnyArray] | None = None
    pool: Sequence[str] = ()


@dataclass(frozen=True)
class SummedStatistics:
    """The sum of the clients' statistics.

    Attributes:
        arrays: The totals, with the shapes that the kind declares.
        noise: Standard deviation of all noise in each value.
        has_dp: Whether any of that noise is for DP.
        num_clients: The number of clients in the sum.
        num_samples: Their total training set size.
    """

    arrays: Mapping[str, AnyArray]
    noise: float
    has_dp: bool
    num_clients: int
    num_samples: int


@dataclass(frozen=True)
class Queries:
    """The samples that teachers predict, and the classifier that the statistics give.

    Attributes:
        samples: The transfer set.
        generator: The generator, if one was fitted to statistics.
        num_private: Total training set size behind those statistics, if it is known.
        featurize: See :class:`QuerySource`.
    """

    samples: Any
    generator: Generator | None = None
    num_private: int | None = None
    featurize: Callable[[Any], AnyArray] | None = field(default=None, repr=False)

    def classify(self, samples: Any) -> Float64Array:
        """Return the generator's probabilities for any samples, (num_samples, num_classes)."""
        assert self.generator is not None, "there are no statistics"
        if self.generator.kind.reads_features and self.featurize is not None:
            samples = self.featurize(samples)
        return self.generator.predict_proba(samples)


class StatisticsCollector:
    """Collects the clients' statistics. Override the methods that the :class:`QuerySource` needs.

    A collector that can resume also stores the generator and its samples. By default, they are
    only kept in memory.
    """

    def public_facts(self, kind: type[GeneratorKind]) -> PublicFacts:
        """Ask the clients for what a kind is planned from, such as their sizes."""
        raise NotImplementedError

    def sum_statistics(self, kind: GeneratorKind) -> SummedStatistics:
        """Return the sum of the clients' valid statistics."""
        raise NotImplementedError

    def keep_generator(self, kind: GeneratorKind, fit: Callable[[], Generator]) -> Generator:
        """Return the result of ``fit``, or the generator that an earlier attempt stored."""
        return fit()

    def keep_samples(self, samples: Any, transfer_id: str) -> Any:
        """Return the drawn samples, in the form in which teachers and students read them."""
        return samples

    def warn(self, notice: Notice) -> None:
        """Show a warning to the user."""
        raise NotImplementedError


def draw_queries(source: QuerySource, collector: StatisticsCollector) -> Queries:
    """Fit any generator to the clients' statistics, and draw the queries unless they are given.

    Args:
        source: The samples or the generator.
        collector: The connection to the clients.

    Example:
        >>> draw_queries(QuerySource(["no", "yes"], ["a text"]), StatisticsCollector()).samples
        ['a text']
    """
    generator = source.generator
    num_private = None
    if isinstance(generator, type):
        generator = generator.from_facts(collector.public_facts(generator))
    if isinstance(generator, GeneratorKind):
        kind = generator
        total = collector.sum_statistics(kind)
        generator = collector.keep_generator(kind, lambda: kind.fit(total.arrays, total.noise))
        num_private = total.num_samples
        notices = generator.warnings()
        if kind.has_sampler and not total.has_dp:
            notices += check_scattered_classes(generator, source.class_names, total.num_clients)
        for notice in notices:
            collector.warn(notice)
    samples = source.samples
    if samples is None:
        assert generator is not None, "there must be samples or a generator"
        drawn, transfer_id = generator.draw(source.num_samples, source.seed, source.pool)
        samples = collector.keep_samples(drawn, transfer_id)
        for notice in check_constant_columns(samples):
            collector.warn(notice)
    # Rows from a schema alone have no classifier. Statistics that are all noise still have one.
    if generator is None or (num_private is None and not generator.has_classifier):
        return Queries(samples)
    return Queries(samples, generator, num_private, source.featurize)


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


def check_constant_columns(inputs: Any) -> Iterator[Notice]:
    """Name the columns of synthetic rows that have one value, as when noise hides the rare ones."""
    if not isinstance(inputs, TableRows):
        return
    columns = inputs.summarize()["columns"]
    names = [
        name
        for name, column in columns.items()
        # A column with one value is still informative if that value is sometimes missing.
        if column["distinct"] + (column["present"] < column["total"]) == 1
    ]
    if names:
        text = (
            f"The synthetic samples do not vary in {format_truncated(names)}, so the student "
            "cannot learn from these columns. Any other values are too rare to stand out from the "
            "noise in the statistics. If they matter, provide public data."
        )
        yield Notice(text, code="constant_synthetic_columns", columns=names)
