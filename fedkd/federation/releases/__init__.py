"""Declarations of everything that may leave a client, with one class per kind of release.

Validation, size limits, secure aggregation, DP noise, ledger descriptions and approval texts all
derive from these classes. Whatever they do not declare is refused.

==============================================  ================================================
:mod:`~fedkd.federation.releases.predictions`   a classifier's outputs on public samples
:mod:`~fedkd.federation.releases.topics`        word counts and a topic model's outputs
:mod:`~fedkd.federation.releases.statistic`     additive statistics, which plugins can add
:mod:`~fedkd.federation.releases.generators`    the statistics behind a synthetic transfer set
:mod:`~fedkd.federation.releases.evaluation`    the statistic behind a student's test metrics
:mod:`~fedkd.federation.releases.word_queries`  a topic model's responses to word queries
:mod:`~fedkd.federation.releases.replies`       scalar replies, such as metrics
==============================================  ================================================
"""

from __future__ import annotations

from collections.abc import Mapping

from fedkd._utils.registry import Registry
from fedkd.federation.releases import predictions, topics
from fedkd.federation.releases.base import ArrayRelease
from fedkd.federation.releases.statistic import Statistic

__all__ = ["ARRAY_RELEASES", "STATISTICS", "Statistic"]

ARRAY_RELEASES: Mapping[str, type[ArrayRelease]] = {
    declared.kind: declared
    for declared in (
        predictions.Probabilities,
        predictions.Bias,
        predictions.Subclasses,
        predictions.Embeddings,
        predictions.MaskedPredictions,
        topics.WordCounts,
        topics.TopicSummary,
        topics.TopicOutputs,
    )
}
TABLE_STATISTICS = "table_statistics"
EMBEDDING_STATISTICS = "embedding_statistics"
TEXT_STATISTICS = "text_statistics"
HASHED_WORDS = "hashed_words"
WORDS = "words"
EVALUATION = "evaluation"
# All that a generator needs, by the name of the statistic that it is fitted to.
GENERATOR_STATISTICS: Mapping[str, tuple[str, ...]] = {
    TABLE_STATISTICS: (TABLE_STATISTICS,),
    EMBEDDING_STATISTICS: (EMBEDDING_STATISTICS,),
    TEXT_STATISTICS: (WORDS, TEXT_STATISTICS),
    HASHED_WORDS: (HASHED_WORDS,),
}
WORD_ANSWERS = "word_answers"
# All that word queries can need. Only secure aggregation builds the vocabulary from statistics.
TOPIC_STATISTICS = ("topic_words", "word_frequencies", WORD_ANSWERS)
STATISTICS = Registry(
    "fedkd.statistics",
    Statistic,
    {
        "class_sums": "fedkd.federation.releases.class_sums:ClassSums",
        "table_statistics": "fedkd.federation.releases.generators:TableStatistics",
        "embedding_statistics": "fedkd.federation.releases.generators:EmbeddingStatistics",
        "text_statistics": "fedkd.federation.releases.generators:TextStatistics",
        "hashed_words": "fedkd.federation.releases.generators:HashedWords",
        "evaluation": "fedkd.federation.releases.evaluation:StudentEvaluation",
        "words": "fedkd.federation.releases.generators:Words",
        "topic_words": "fedkd.federation.releases.word_queries:TopicWords",
        "word_frequencies": "fedkd.federation.releases.word_queries:WordFrequencies",
        "word_answers": "fedkd.federation.releases.word_queries:WordAnswers",
    },
)
