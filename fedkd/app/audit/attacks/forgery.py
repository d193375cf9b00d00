"""Active membership inference by a malicious coordinator that forges the models it sends.

One job can aim at only a few records, about one per class and round. Any record can be among them,
so these attacks treat each candidate as if it had been chosen.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import numpy as np
from sklearn.metrics import pairwise_distances_argmin_min

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.text import tokenize
from fedkd.app.audit.attacks.queries import TeacherOutputs, chosen_query_scores
from fedkd.app.audit.trials import Trial
from fedkd.data.types.base import Inputs
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import Texts
from fedkd.federation.protocol.sampling import Template
from fedkd.generators import EmbeddingKind, GeneratorKind, TableKind, TextKind, schema_generator
from fedkd.generators.texts import MAX_WORDS, is_word
from fedkd.models.base import ModelConfig
from fedkd.models.bow.model import BagOfWords
from fedkd.models.bow.tfidf import TfIdf
from fedkd.models.tabular.preprocessing import TableEncoder
from fedkd.models.training.rare_features import drop_rare_features

NUM_DRAWS = 4  # per candidate
WORD_REPEATS = 3  # Words are drawn with replacement, and this finds 95% of them.
_NAMES = {
    "chosen-queries": "forged-generator",
    "reference-model": "forged-reference-model",
    "combined": "forged-combined",
}


def forged_queries(
    template: Template,
    kind: GeneratorKind,
    encode: Callable[[Inputs], Any],
    candidates: Inputs,
    rng: np.random.Generator,
) -> Inputs | None:
    """Draw as a client would from a generator that puts a whole class on each candidate.

    Args:
        template: The job's input type, with any schema.
        kind: The job's kind of generator.
        encode: Converts samples to the kind's inputs.
        candidates: The records to aim at.
        rng: The client's random numbers, which the forger cannot choose.

    Returns:
        ``NUM_DRAWS`` consecutive queries per candidate, or None for a kind that fedkd cannot forge.
    """
    rows = np.repeat(np.arange(len(candidates)), NUM_DRAWS)
    if isinstance(kind, EmbeddingKind):  # A class without variance is its mean.
        return template.wrap(encode(candidates)[rows].astype(np.float32))
    if isinstance(kind, TableKind):  # A class without variance is one cell of the finest bins.
        generator = schema_generator(kind.schema, 1)
        cells = generator.kind.encode(encode(candidates))[rows]
        return template.wrap(generator.decode(cells, rng.random(cells.shape)))
    if isinstance(kind, TextKind):
        return Texts([_shuffled_words(text, rng) for text in candidates[rows]])
    return None


def forged_generator_scores(
    target: TeacherOutputs, reference: TeacherOutputs, label: Int64Array, num_members: int
) -> dict[str, Float64Array]:
    """Score candidates by the mean outputs for their :func:`forged_queries`.

    Args:
        target: The client's predictions for the queries.
        reference: The reference model's predictions.
        label: The candidates' classes, shape (num_candidates,).
        num_members: Number of members, which come first.

    Returns:
        Scores of shape (num_candidates,), by attack.
    """

    def average(outputs: TeacherOutputs) -> TeacherOutputs:
        probs = outputs.probs.reshape(len(label), NUM_DRAWS, -1).mean(axis=1)
        log_odds = np.log(outputs.odds).reshape(len(label), NUM_DRAWS).mean(axis=1)
        return TeacherOutputs(probs, np.exp(log_odds))

    scores = chosen_query_scores(average(target), average(reference), label, num_members)
    return {_NAMES[attack]: values for attack, values in scores.items()}


def crafted_student_scores(student: ModelConfig, trial: Trial, min_frequency: int) -> Float64Array:
    """Score candidates by a student that predicts one class only next to the candidate.

    Validation returns the sum of a student's probabilities over the client's samples. It thus
    counts the samples within a radius of the candidate, even in a secure sum. A linear student can
    do the same with two nearly equal thresholds. The attacker subtracts the samples that it knows.

    Args:
        student: The settings of the job's student.
        trial: The client's samples, and the candidates.
        min_frequency: Number of people who must have a word or category for the student to see it.

    Returns:
        Minus the smallest radius that has a sample, shape (num_candidates,).
    """
    candidates = trial.challenge.inputs
    private, known = (
        drop_rare_features(student, samples.inputs, min_frequency, samples.group)
        for samples in (trial.train, trial.reference)
    )
    unknown = _unknown_rows(trial)
    own: Any
    wanted: Any
    # The student only reads features that the known samples show to be common enough.
    if isinstance(student, BagOfWords):
        words = TfIdf.fit(known, student.num_features)
        own, wanted = (words.transform(texts).matrix for texts in (private[unknown], candidates))
    elif isinstance(known, TableRows):
        encoder = TableEncoder.fit(known)
        is_common = encoder.transform(known).any(axis=0)
        own, wanted = (encoder.transform(r) * is_common for r in (private[unknown], candidates))
    else:  # Nothing is removed, and other samples have other embeddings.
        keys = set(private[unknown].content_keys())
        return np.array([key in keys for key in candidates.content_keys()], np.float64) - 1
    _, distances = pairwise_distances_argmin_min(wanted.astype(np.float64), own.astype(np.float64))
    return -np.asarray(distances, np.float64).round(4)


def _unknown_rows(trial: Trial) -> Int64Array:
    """Return the indices of the training samples that are not in the reference, as a multiset."""
    remaining = Counter(trial.reference.inputs.content_keys())
    rows = []
    for row, key in enumerate(trial.train.inputs.content_keys()):
        remaining[key] -= 1
        if remaining[key] < 0:
            rows.append(row)
    return np.array(rows, np.int64)


def _shuffled_words(text: str, rng: np.random.Generator) -> str:
    words = [word for word in dict.fromkeys(tokenize(text)) if is_word(word)] or ["."]
    return " ".join(rng.choice(words, min(WORD_REPEATS * len(words), MAX_WORDS)))
