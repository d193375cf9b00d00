"""The synthetic emotion classification dataset ``generated:moods``, sampled from a grammar."""

from __future__ import annotations

import tomllib
from bisect import bisect_right
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.seeds import make_rng
from fedkd.data.readers.tables import ColumnNames, Table

SPLIT_SIZES = {"train": 4000, "test": 1000}
# Tuned so that a linear n-gram model trained on 2,000 samples reaches about 75% accuracy.
NEIGHBOR_SCALE = 0.37  # larger values use more words of nearby emotions
NEGATION_RATE = 0.2
DOMAIN_SKEW = 3.0  # relative frequency of a domain's likely emotions
CumulativeProbs = tuple[float, ...]


@dataclass(frozen=True)
class Domain:
    """Vocabulary and class distribution of one domain, such as travel or food.

    Attributes:
        name: Domain name.
        weight: Relative frequency of the domain.
        emotions: Cumulative class probabilities.
        slots: Candidate words for each template placeholder.
        words: Words that express each emotion, in class order.
    """

    name: str
    weight: float
    emotions: CumulativeProbs
    slots: dict[str, tuple[str, ...]]
    words: tuple[tuple[str, ...], ...]


@dataclass(frozen=True)
class Grammar:
    """The sentence grammar defined in ``moods.toml``.

    Attributes:
        emotions: Class names.
        coordinates: The (valence, arousal) point of each emotion.
        neighbor_probs: For each emotion, cumulative probabilities of using each emotion's words.
        opposite: Index of the farthest emotion from each emotion.
        domains: The five domains.
        templates: Sentence templates that state an emotion.
        negated_templates: Sentence templates that negate the opposite emotion.
    """

    emotions: tuple[str, ...]
    coordinates: dict[str, tuple[float, ...]]
    neighbor_probs: tuple[CumulativeProbs, ...]
    opposite: tuple[int, ...]
    domains: tuple[Domain, ...]
    templates: tuple[str, ...]
    negated_templates: tuple[str, ...]


def generate_moods(
    columns: ColumnNames, seed: int = 0
) -> tuple[dict[str, Table], tuple[str, ...], dict[str, tuple[float, ...]]]:
    """Generate 4,000 training and 1,000 test sentences without duplicates.

    Returns:
        The tables by split, the seven class names, and each class's (valence, arousal) point.

    Raises:
        DataError: If ``columns`` names a column other than text, label and domain.
    """
    columns.check_generated("generated:moods")
    grammar = _grammar()
    sentences: set[str] = set()
    tables = {
        split: _table(grammar, split, size, seed, sentences) for split, size in SPLIT_SIZES.items()
    }
    return tables, grammar.emotions, grammar.coordinates


def _table(grammar: Grammar, split: str, num_samples: int, seed: int, sentences: set[str]) -> Table:
    rng = make_rng(seed, "moods", 0, split)
    domain_cdf = _cumulative_probs(np.array([domain.weight for domain in grammar.domains]))
    text: list[str] = []
    label: list[str] = []
    names: list[str] = []
    while len(text) < num_samples:
        domain = grammar.domains[_sample_index(domain_cdf, rng)]
        emotion = _sample_index(domain.emotions, rng)
        sentence = _sentence(grammar, domain, emotion, rng)
        if sentence not in sentences:
            sentences.add(sentence)
            text.append(sentence)
            label.append(grammar.emotions[emotion])
            names.append(domain.name)
    return Table(
        origin=f"generated:moods {split}",
        text=tuple(text),
        label=tuple(label),
        domain=tuple(names),
        row_numbers=tuple(range(1, num_samples + 1)),
        columns=("text", "label", "domain"),
    )


def _sentence(grammar: Grammar, domain: Domain, emotion: int, rng: np.random.Generator) -> str:
    patterns = grammar.negated_templates if rng.random() < NEGATION_RATE else grammar.templates
    words = patterns[int(rng.integers(len(patterns)))].split(" ")
    for index, word in enumerate(words):
        if word in ("{m}", "{o}"):
            target = grammar.opposite[emotion] if word == "{o}" else emotion
            words[index] = _pick(
                domain.words[_sample_index(grammar.neighbor_probs[target], rng)], rng
            )
        elif word in domain.slots:
            words[index] = _pick(domain.slots[word], rng)
    return " ".join(words)


def _cumulative_probs(weights: Float64Array) -> CumulativeProbs:
    cdf = (weights / weights.sum()).cumsum()
    return tuple((cdf / cdf[-1]).tolist())


def _sample_index(cdf: CumulativeProbs, rng: np.random.Generator) -> int:
    """Sample an index like ``rng.choice``, but ten times faster by skipping its validation."""
    return bisect_right(cdf, rng.random())


def _pick(choices: tuple[str, ...], rng: np.random.Generator) -> str:
    return choices[int(rng.integers(len(choices)))]


@cache
def _grammar() -> Grammar:
    text = Path(__file__).with_name("moods.toml").read_text(encoding="utf-8")
    values = tomllib.loads(text)
    emotions = tuple(values["coordinates"])
    points = np.array([values["coordinates"][name] for name in emotions])
    distance = np.linalg.norm(points[:, None] - points[None], axis=-1)
    similarity = np.exp(-distance / NEIGHBOR_SCALE)
    return Grammar(
        emotions=emotions,
        coordinates={name: tuple(point) for name, point in values["coordinates"].items()},
        neighbor_probs=tuple(map(_cumulative_probs, similarity)),
        opposite=tuple(int(index) for index in distance.argmax(axis=1)),
        domains=tuple(
            _domain(name, entry, emotions, values["words"])
            for name, entry in values["domains"].items()
        ),
        templates=tuple(values["patterns"]["plain"]),
        negated_templates=tuple(values["patterns"]["negated"]),
    )


def _domain(
    name: str, entry: dict[str, list[str]], emotions: tuple[str, ...], common: dict[str, list[str]]
) -> Domain:
    weights = np.array([DOMAIN_SKEW if emotion in entry["likely"] else 1.0 for emotion in emotions])
    return Domain(
        name=name,
        weight=float(entry["weight"]),  # type: ignore[arg-type]  # the only scalar entry
        emotions=_cumulative_probs(weights),
        slots={f"{{{slot[0]}}}": tuple(entry[slot]) for slot in ("nouns", "who")}
        | {"{t}": tuple(entry["when"])},
        words=tuple((*common[emotion], *entry[emotion] * 2) for emotion in emotions),
    )
