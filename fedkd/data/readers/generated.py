"""The synthetic emotion classification dataset ``generated:moods``, sampled from a grammar."""

import tomllib
from bisect import bisect_right
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.seeds import make_rng
from fedkd.data.readers.tables import ColumnNames, Table
from fedkd.data.types.text import Texts

SPLIT_SIZES = {"train": 4000, "test": 1000, "transfer": 2000}
# Tuned so that a linear n-gram model trained on 2,000 samples reaches about 75% accuracy.
NEIGHBOR_SCALE = 0.37  # larger values use more words of nearby emotions
NEGATION_RATE = 0.2
DOMAIN_SKEW = 3.0  # relative frequency of a domain's likely emotions
_SLOTS = {"{n}": "nouns", "{w}": "who", "{t}": "when"}  # placeholder -> word list of a domain
CumulativeProbs = tuple[float, ...]


def generate_moods(
    columns: ColumnNames, seed: int = 0
) -> tuple[dict[str, Table], tuple[str, ...], dict[str, tuple[float, ...]]]:
    """Generate 4,000 training, 1,000 test and 2,000 public sentences without duplicates.

    Returns:
        The tables by split, the seven class names, and each class's (valence, arousal) point.

    Raises:
        DataError: If ``columns`` names a column other than text, label and domain.
    """
    columns.check_built_in("generated:moods")
    tables, coordinates = _generate(seed)
    return dict(tables), tuple(coordinates), dict(coordinates)


@lru_cache(maxsize=1)  # Planning and every seed of a run read the same dataset.
def _generate(seed: int) -> tuple[dict[str, Table], dict[str, tuple[float, ...]]]:
    grammar = tomllib.loads(Path(__file__).with_name("moods.toml").read_text(encoding="utf-8"))
    seen: set[str] = set()
    tables = {}
    for split, size in SPLIT_SIZES.items():
        samples = _sample_sentences(grammar, make_rng(seed, "moods", 0, split), seen)
        text, label, domain = zip(*islice(samples, size), strict=True)
        rows = tuple(range(1, size + 1))
        names = ("text", "label", "domain")
        origin = f"generated:moods {split}"
        tables[split] = Table(origin, Texts(text), label, rows, names, {"domain": domain})
    coordinates = {name: tuple(point) for name, point in grammar["coordinates"].items()}
    return tables, coordinates


def _sample_sentences(
    grammar: dict[str, Any], rng: np.random.Generator, seen: set[str]
) -> Iterator[tuple[str, str, str]]:
    """Yield (sentence, emotion, domain) for sentences not yet in ``seen``, and add them to it."""
    emotions = list(grammar["coordinates"])
    domains = list(grammar["domains"].items())
    points = np.array(list(grammar["coordinates"].values()))
    distance = np.linalg.norm(points[:, None] - points[None], axis=-1)
    neighbor_cdfs = [_cumulative_probs(row) for row in np.exp(-distance / NEIGHBOR_SCALE)]
    domain_cdf = _cumulative_probs(np.array([domain["weight"] for _, domain in domains]))
    emotion_cdfs = {
        name: _cumulative_probs(np.where(np.isin(emotions, domain["likely"]), DOMAIN_SKEW, 1.0))
        for name, domain in domains
    }
    while True:
        name, domain = domains[_sample_index(domain_cdf, rng)]
        label = _sample_index(emotion_cdfs[name], rng)
        kind = "negated" if rng.random() < NEGATION_RATE else "plain"
        words = _pick(grammar["patterns"][kind], rng).split(" ")
        for index, word in enumerate(words):
            if word in ("{m}", "{o}"):  # a word for the emotion, or for its opposite
                target = int(distance[label].argmax()) if word == "{o}" else label
                emotion = emotions[_sample_index(neighbor_cdfs[target], rng)]
                words[index] = _pick(grammar["words"][emotion] + 2 * domain[emotion], rng)
            elif word in _SLOTS:
                words[index] = _pick(domain[_SLOTS[word]], rng)
        sentence = " ".join(words)
        if sentence not in seen:
            seen.add(sentence)
            yield sentence, emotions[label], name


def _cumulative_probs(weights: Float64Array) -> CumulativeProbs:
    cdf = (weights / weights.sum()).cumsum()
    return tuple((cdf / cdf[-1]).tolist())


def _sample_index(cdf: CumulativeProbs, rng: np.random.Generator) -> int:
    """Sample an index like ``rng.choice``, but ten times faster by skipping its validation."""
    return bisect_right(cdf, rng.random())


def _pick(choices: list[str], rng: np.random.Generator) -> str:
    return choices[int(rng.integers(len(choices)))]
