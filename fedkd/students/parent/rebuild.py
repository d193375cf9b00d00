"""Make samples like a parent's from the saved student alone, by model inversion.

A table's cells come from the summary that its student keeps, and words from the new queries. The
parent then selects those that speak for each class. Embeddings are moved along its weights.
"""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from heapq import nlargest

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd.data.coverage.column_summaries import ColumnSummary
from fedkd.data.schema import Column
from fedkd.data.schema.special_values import LEVELS
from fedkd.data.types.base import Inputs
from fedkd.data.types.embedded import Embedded
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.data.types.text import Texts
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.generators.base import inverse_cdf
from fedkd.generators.texts import MAX_QUERY_WORDS, MAX_VOCABULARY, draw_texts

Predict = Callable[[Inputs], Float64Array]

RANK_TOLERANCE = 1e-3  # Relatively smaller singular values are errors of the linear fit.
MIN_OLD_MASS = 1e-6  # so that there are words even if no query is of an old class
NUM_SELECTIONS = 4  # Later ones change little, since the parent is then sure of most samples.


def rebuild_samples(
    parent: TrainedClassifier,
    predict: Predict,
    queries: Inputs,
    labels: Int64Array,
    *,
    old_mass: Float64Array,
    rng: np.random.Generator,
) -> Inputs:
    """Return a sample for each label, or none if the inputs have no parts to recombine.

    Args:
        parent: The saved student.
        predict: Returns its probabilities, shape (num_samples, num_classes).
        queries: The new queries, as the parent reads them.
        labels: Indices of the parent's classes, shape (num_samples,).
        old_mass: The probability that each query is of one of those, shape (num_queries,).
        rng: The source of randomness.
    """
    if isinstance(queries, TableRows):
        return _rebuild_rows(parent, predict, queries, labels, rng)
    if isinstance(queries, Embedded):
        return _move_embeddings(predict, queries, labels, old_mass, rng)
    if type(queries) is Texts:
        return _rebuild_texts(predict, queries, labels, old_mass, rng)
    return queries[:0]


def _move_embeddings(
    predict: Predict,
    queries: Embedded,
    labels: Int64Array,
    old_mass: Float64Array,
    rng: np.random.Generator,
) -> Embedded:
    """Move queries of old classes the shortest way, until the parent is as sure of another class.

    A head is nearly linear, so its weights point toward classes that no query resembles.
    """
    logits = np.log(predict(queries).clip(np.finfo(np.float32).tiny))
    logits -= logits.mean(axis=1, keepdims=True)
    vectors = queries.vectors.astype(np.float64)
    centered = vectors - vectors.mean(axis=0)
    weights = np.linalg.lstsq(centered, logits, rcond=RANK_TOLERANCE)[0]
    rows = inverse_cdf(old_mass, rng.random(len(labels)))
    before = logits[rows]
    after = before.copy()
    samples = np.arange(len(rows))
    after[samples, before.argmax(axis=1)] = before[samples, labels]
    after[samples, labels] = before.max(axis=1)
    moved = vectors[rows] + (after - before) @ np.linalg.pinv(weights, rcond=RANK_TOLERANCE)
    return replace(queries, vectors=moved.astype(np.float32))


def _select(
    columns: list[AnyArray],
    assemble: Callable[[list[AnyArray]], Inputs],
    predict: Predict,
    labels: Int64Array,
    rng: np.random.Generator,
) -> Inputs:
    """Draw each cell of a sample from another that the parent assigns to its class, repeatedly.

    This is the univariate marginal distribution algorithm (Mühlenbein and Paaß, 1996).
    """
    for _ in range(NUM_SELECTIONS):
        probs = predict(assemble(columns))
        donors = np.empty((len(columns), len(labels)), np.int64)
        for label in np.unique(labels):
            rows = np.flatnonzero(labels == label)
            donors[:, rows] = inverse_cdf(probs[:, label], rng.random((len(columns), len(rows))))
        columns = [cells[rows] for cells, rows in zip(columns, donors, strict=True)]
    return assemble(columns)


def _rebuild_rows(
    parent: TrainedClassifier,
    predict: Predict,
    queries: TableRows,
    labels: Int64Array,
    rng: np.random.Generator,
) -> Inputs:
    summaries = (parent.reference or {}).get("columns", {})
    pool = queries[rng.integers(len(queries), size=len(labels))].feature_arrays()
    for column in to_data_schema(queries.schema).fields:
        # A summary has the values of a relative column, and not the differences that are mixed.
        if column.name in summaries and not column.relative_to:
            summary = ColumnSummary(**summaries[column.name])
            pool[column.name] = _draw_cells(column, summary, len(labels), rng)

    def assemble(columns: list[AnyArray]) -> Inputs:
        return queries.with_feature_arrays(dict(zip(pool, columns, strict=True)))

    return _select(list(pool.values()), assemble, predict, labels, rng)


def _draw_cells(
    column: Column, summary: ColumnSummary, count: int, rng: np.random.Generator
) -> AnyArray:
    """Draw cells with a summary's frequencies or quantiles, shape (count,)."""
    cells: AnyArray = np.full(count, np.nan) if column.is_numeric else np.full(count, "", object)
    if summary.counts:
        values = np.array(list(summary.counts), object).astype(cells.dtype)
        drawn = values[inverse_cdf(np.array([*summary.counts.values()], float), rng.random(count))]
    elif summary.quantiles:
        drawn = np.interp(rng.random(count), LEVELS, summary.quantiles)
        drawn = drawn.round() if column.is_whole else drawn
    else:
        return cells
    return np.where(rng.random(count) * summary.total < summary.present, drawn, cells)


def _rebuild_texts(
    predict: Predict,
    queries: Texts,
    labels: Int64Array,
    old_mass: Float64Array,
    rng: np.random.Generator,
) -> Texts:
    """Draw the queries' words with p(word | class) ∝ p(word) p(class | word), by Bayes's rule.

    Here p(word) counts each query as far as it is of an old class. The parent is indifferent to a
    new class's words, so they would otherwise fill the old classes' texts.
    """
    masses: defaultdict[str, float] = defaultdict(float)
    for text, mass in zip(queries, old_mass.clip(MIN_OLD_MASS).tolist(), strict=True):
        for word in text.split():
            masses[word] += mass
    words = nlargest(MAX_VOCABULARY, masses, key=masses.__getitem__) or [""]
    weights = predict(Texts(words)).T * np.array([masses.get(word, 1) for word in words])
    lengths = np.full(len(weights), sum(len(text.split()) for text in queries) / len(queries))
    return draw_texts(labels, rng, words, weights, lengths, max_words=MAX_QUERY_WORDS)
