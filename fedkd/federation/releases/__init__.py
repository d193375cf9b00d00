"""Declarations of everything that may leave a client, with one class per kind of release.

Validation, size limits, secure aggregation, DP noise, ledger descriptions and approval texts all
derive from these classes. Whatever they do not declare is refused.

- :mod:`~fedkd.federation.releases.predictions`: a classifier's outputs on public samples
- :mod:`~fedkd.federation.releases.statistic`: additive statistics, which plugins can add
- :mod:`~fedkd.federation.releases.generators`: the statistics behind a synthetic transfer set
- :mod:`~fedkd.federation.releases.encoder_statistics`: those behind a combined student
- :mod:`~fedkd.federation.releases.evaluation`: the statistic behind a student's test metrics
- :mod:`~fedkd.federation.releases.steps`: the sums and predictions of an algorithm's steps
- :mod:`~fedkd.federation.releases.replies`: scalar replies, such as metrics

Start at :mod:`.base`, which defines what a declaration states.
"""

from collections.abc import Mapping

from fedkd._utils.registry import Registry
from fedkd.federation.releases import predictions
from fedkd.federation.releases.base import ArrayRelease
from fedkd.federation.releases.statistic import Statistic
from fedkd.generators.registry import GENERATORS, find_by_statistic

__all__ = ["ARRAY_RELEASES", "STATISTICS", "Statistic"]

ARRAY_RELEASES: Mapping[str, type[ArrayRelease]] = {
    declared.kind: declared
    for declared in (
        predictions.Probabilities,
        predictions.Bias,
        predictions.Subclasses,
        predictions.Embeddings,
        predictions.MaskedPredictions,
    )
}
CLASS_SUMS = "class_sums"
WORDS = "words"
ENCODER_STATISTICS = "encoder_statistics"
EVALUATION = "evaluation"


class _StatisticRegistry(Registry[Statistic]):
    """The declared statistics, and one for each registered kind of generator."""

    def find(self, name: str) -> type[Statistic] | None:
        kind = None if name in self.builtin_paths else find_by_statistic(name)
        if kind is None:
            return super().find(name)
        from fedkd.federation.releases.generators import declare_statistic  # noqa: PLC0415

        return declare_statistic(kind)  # Its module imports PyTorch.

    def is_third_party(self, name: str) -> bool:
        return super().is_third_party(name) and name not in self.built_in()

    def names(self) -> tuple[str, ...]:
        fitted = (kind.statistic for kind in GENERATORS.classes().values())
        return tuple(sorted({*super().names(), *fitted}))

    def built_in(self) -> dict[str, type[Statistic]]:
        fitted = (kind.statistic for kind in GENERATORS.built_in().values())
        names = sorted({*self.builtin_paths, *fitted})
        return {name: self.require(name, "statistics") for name in names}


STATISTICS = _StatisticRegistry(
    "fedkd.statistics",
    Statistic,
    {
        "class_sums": "fedkd.federation.releases.class_sums:ClassSums",
        "encoder_statistics": "fedkd.federation.releases.encoder_statistics:EncoderStatistics",
        "evaluation": "fedkd.federation.releases.evaluation:StudentEvaluation",
        "words": "fedkd.federation.releases.generators:Words",
    },
)
