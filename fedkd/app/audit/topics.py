"""Membership inference on the word counts that a topic job reveals."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.app.audit.attacks.statistics import count_scores
from fedkd.app.audit.trials import Scores, Trial, pool_scores
from fedkd.federation.topics.vocabulary import release_word_counts
from fedkd.topics.config import MAX_QUERIED_WORDS, TopicsConfig
from fedkd.topics.data.vocabulary import Vocabulary


def attack_word_counts(trials: Iterable[Trial], topics: TopicsConfig, min_frequency: int) -> Scores:
    """Attack exact document frequencies, or else the word counts in responses to word queries.

    Args:
        trials: Trials on tokenized documents.
        topics: The job's settings.
        min_frequency: The policy's ``min_document_frequency``.

    Returns:
        The scores of the attack "word-counts", or none if the job reveals no exact counts.
    """
    words = topics.vocabulary
    lists_words = words.strategy != "public" and words.epsilon is None
    if not (lists_words or topics.queries_words):
        return {}
    min_df = words.min_client_df if lists_words else max(words.min_client_df, min_frequency)
    return pool_scores(
        trial.split({"word-counts": _score(trial, min_df, is_binary=lists_words)})
        for trial in trials
    )


def _score(trial: Trial, min_df: int, *, is_binary: bool) -> Float64Array:
    counts = release_word_counts(list(trial.train.inputs), min_df=min_df)
    words = sorted(counts, key=lambda word: (-counts[word], word))[:MAX_QUERIED_WORDS]
    if not words:
        return np.zeros(len(trial.challenge.label))
    vocabulary = Vocabulary(tuple(words))
    bags = [vocabulary.to_bow(list(part.inputs)) for part in (trial.train, trial.reference)]
    released, known = (
        np.asarray((bag.sign() if is_binary else bag).sum(axis=0), np.float64)[None] for bag in bags
    )
    cells = vocabulary.to_bow(list(trial.challenge.inputs)).toarray().astype(np.float64)
    return count_scores(released, known, cells, np.zeros(len(cells), np.int64))
