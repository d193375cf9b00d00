"""``generated:moods``: short sentences about feelings, made from a grammar and a seed."""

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
# Chosen so that a linear model of word n-grams trained on 2,000 rows is right about three times
# in four: NEARNESS spreads mood words over near emotions, TURNED is the share of negations and
# LEANING how much more often a domain speaks of its likely emotions.
NEIGHBOR_SCALE = 0.37
NEGATION_RATE = 0.2
DOMAIN_SKEW = 3.0
CumulativeProbs = tuple[float, ...]


@dataclass(frozen=True)
class Domain:
    """What people talk about in one of the five domains.

    Attributes:
        name: the domain's name.
        weight: its weight among the domains.
        emotions: cumulative probabilities of the emotions.
        slots: words that fill the places of a pattern, by place.
        words: words for each emotion, in their order.
    """

    name: str
    weight: float
    emotions: CumulativeProbs
    slots: dict[str, tuple[str, ...]]
    words: tuple[tuple[str, ...], ...]


@dataclass(frozen=True)
class Grammar:
    """What sentences are made of.

    Attributes:
        emotions: their names.
        coordinates: (valence, arousal) of each.
        neighbor_probs: for each emotion, cumulative probabilities of those whose words stand for it.
        opposite: the farthest emotion of each.
        domains: the five domains.
        templates: patterns of sentences that say what is felt.
        negated_templates: patterns that deny the opposite.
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
    """Make 4,000 training and 1,000 test sentences, all different, and the same for every run.

    Args:
        columns: must be those that it has: text, label and domain.
        seed: draws another corpus.

    Returns:
        Tables by split; the seven emotions, which are the labels; and each emotion's (valence,
        arousal) point.

    Raises:
        DataError: a column that it does not have.
    """
    columns.check_generated("generated:moods")
    grammar = _grammar()
    sentences: set[str] = set()
    tables = {
        split: _table(grammar, split, rows, seed, sentences) for split, rows in SPLIT_SIZES.items()
    }
    return tables, grammar.emotions, grammar.coordinates


def _table(grammar: Grammar, split: str, num_samples: int, seed: int, sentences: set[str]) -> Table:
    draw = make_rng(seed, "moods", 0, split)
    shares = _steps(np.array([domain.weight for domain in grammar.domains]))
    text: list[str] = []
    label: list[str] = []
    names: list[str] = []
    while len(text) < num_samples:
        domain = grammar.domains[_draw(shares, draw)]
        emotion = _draw(domain.emotions, draw)
        sentence = _sentence(grammar, domain, emotion, draw)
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


def _sentence(grammar: Grammar, domain: Domain, emotion: int, draw: np.random.Generator) -> str:
    patterns = grammar.negated_templates if draw.random() < NEGATION_RATE else grammar.templates
    words = patterns[int(draw.integers(len(patterns)))].split(" ")
    for place, word in enumerate(words):
        if word in ("{m}", "{o}"):
            meant = grammar.opposite[emotion] if word == "{o}" else emotion
            words[place] = _pick(domain.words[_draw(grammar.neighbor_probs[meant], draw)], draw)
        elif word in domain.slots:
            words[place] = _pick(domain.slots[word], draw)
    return " ".join(words)


def _steps(shares: Float64Array) -> CumulativeProbs:
    """Return what :func:`_draw` reads: the cumulative probabilities of a distribution."""
    steps = (shares / shares.sum()).cumsum()
    return tuple((steps / steps[-1]).tolist())


def _draw(steps: CumulativeProbs, draw: np.random.Generator) -> int:
    """Return what ``draw.choice`` would, which takes ten times as long to look at its arguments."""
    return bisect_right(steps, draw.random())


def _pick(choices: tuple[str, ...], draw: np.random.Generator) -> str:
    return choices[int(draw.integers(len(choices)))]


@cache
def _grammar() -> Grammar:
    text = Path(__file__).with_name("moods.toml").read_text(encoding="utf-8")
    values = tomllib.loads(text)
    emotions = tuple(values["coordinates"])
    points = np.array([values["coordinates"][name] for name in emotions])
    distance = np.linalg.norm(points[:, None] - points[None], axis=-1)
    near = np.exp(-distance / NEIGHBOR_SCALE)
    return Grammar(
        emotions=emotions,
        coordinates={name: tuple(point) for name, point in values["coordinates"].items()},
        neighbor_probs=tuple(map(_steps, near)),
        opposite=tuple(int(place) for place in distance.argmax(axis=1)),
        domains=tuple(
            _domain(name, entry, emotions, values["words"])
            for name, entry in values["domains"].items()
        ),
        templates=tuple(values["patterns"]["plain"]),
        negated_templates=tuple(values["patterns"]["turned"]),
    )


def _domain(
    name: str, entry: dict[str, list[str]], emotions: tuple[str, ...], common: dict[str, list[str]]
) -> Domain:
    lean = np.array([DOMAIN_SKEW if emotion in entry["likely"] else 1.0 for emotion in emotions])
    return Domain(
        name=name,
        weight=float(entry["share"]),  # type: ignore[arg-type]  # the one number among lists
        emotions=_steps(lean),
        slots={f"{{{slot[0]}}}": tuple(entry[slot]) for slot in ("nouns", "who")}
        | {"{t}": tuple(entry["when"])},
        words=tuple((*common[emotion], *entry[emotion] * 2) for emotion in emotions),
    )
