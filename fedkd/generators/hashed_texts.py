"""Pseudo-texts under DP, from hashed word counts, since a vocabulary would itself be private.

Clients release two histograms of hashed words with the Gaussian mechanism (feature hashing,
Weinberger et al., 2009). A pooled one over all of a bag of words' hash buckets shows which buckets
are frequent. A smaller one per class is a count sketch (Melis et al., 2016), which the server reads
only at those buckets. Nobody learns the words, so each is replaced by a *pseudo-word* with the same
hash. A bag-of-words student cannot tell the two apart, but no other model can read them.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from itertools import count
from typing import Any, ClassVar, Self

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, Int32Array, Int64Array
from fedkd.data.types.text import Texts
from fedkd.data.types.tokens import Tokens
from fedkd.errors import ArgumentError
from fedkd.generators.base import (
    SENSITIVITY,
    Generator,
    GeneratorKind,
    PublicFacts,
    Shapes,
    Totals,
    check_integer,
    signal_fraction,
)
from fedkd.generators.denoising import denoise_exponential
from fedkd.generators.perturbation import Perturbation, SampleWeights
from fedkd.generators.texts import draw_texts, naive_bayes_logits
from fedkd.models.bow.ngrams import PREFIX_LENGTH, hash_ngrams, prefix, with_prefixes

NUM_HASHES = 2**18  # the default `num_features` of a bag of words
MIN_BUCKETS = 2**8  # per class
MAX_BUCKETS = 2**13
MAX_SKETCH_VALUES = 2**19
# Shares of the squared sensitivity, and thus of the privacy budget. These and the constants of
# the fit were chosen on validation splits of the training sets of Banking77 and AG News.
SIZE_SHARE = 0.03
POOLED_SHARE = 0.3
SKETCH_SHARE = 1 - SIZE_SHARE - POOLED_SHARE
MIN_STDDEVS = 3.5  # of a selected word's pooled weight. About 60 empty buckets pass by chance.
PRIOR_SCALE = 4.0  # A word's weight in a class has a prior mean of this many even shares.
SMOOTHING = 0.2  # in even shares
MIN_MEAN_WORDS = 4  # per pseudo-text
MAX_WORDS = 32
PSEUDO_WORD = "_id_{}"  # All have one prefix, so that a student's prefix feature learns nothing.
SEARCH_CHUNK = 2**16


@dataclass(frozen=True)
class HashedTextKind(GeneratorKind):
    """Class sizes, and histograms of hashed word stems: a pooled one, and a smaller one per class.

    The statistics can only be released with DP noise.

    Proof of the sensitivity. A text adds one integer vector to each of the three parts. Each is
    scaled to that part's share of the squared norm after hashing, and then rounded down.

    Attributes:
        num_buckets: Size of each class's histogram. It divides :data:`NUM_HASHES`.

    Example:
        >>> texts, labels = ["good film"] * 50 + ["bad film"] * 50, np.arange(100) // 50
        >>> kind = HashedTextKind.plan(num_classes=2)
        >>> generator = kind.fit(kind.compute(texts, labels, perturbation=None))
        >>> generator.predict_proba(["Bad!"]).argmax(1)
        array([1])
    """

    name: ClassVar[str] = "hashed_text"
    statistic: ClassVar[str] = "hashed_words"
    reveals: ClassVar[str] = (
        "class sizes, and how often the private texts of each class use each word, by its hash "
        "(only with DP noise, since hashing does not hide a word from whoever can guess it)"
    )
    noun: ClassVar[str] = "pseudo-texts"
    input_types: ClassVar[tuple[str, ...]] = ("text",)
    planned_fields: ClassVar[tuple[str, ...]] = ("num_buckets",)
    needs_dp: ClassVar[bool] = True
    class_array: ClassVar[str] = "counts"
    has_only_counts: ClassVar[bool] = True
    samples_per_noise: ClassVar[float] = 128.0  # A text has few of its class's words.

    num_buckets: int

    def __post_init__(self) -> None:
        check_integer("num_buckets", self.num_buckets, 2, MAX_BUCKETS)
        if NUM_HASHES % self.num_buckets:
            message = "$key must be a power of two, got $value."
            raise ArgumentError(message, key="num_buckets", value=self.num_buckets)
        super().__post_init__()

    @classmethod
    def plan(cls, num_classes: int) -> Self:
        """Choose as many buckets as fit in a message. More of them add no noise to the result."""
        fitting = 2 ** math.floor(math.log2(MAX_SKETCH_VALUES / num_classes))
        return cls(num_classes, min(max(fitting, MIN_BUCKETS), MAX_BUCKETS))

    @classmethod
    def from_facts(cls, facts: PublicFacts) -> Self:
        """Call :meth:`plan`."""
        return cls.plan(facts.num_classes)

    @classmethod
    def check_student(cls, student: Mapping[str, Any]) -> str:
        """Require a model that gives all words with the same hash the same feature."""
        num_features = student.get("num_features", NUM_HASHES)
        is_valid = isinstance(num_features, int) and num_features > 0
        if student["model"] == "bow" and is_valid and NUM_HASHES % num_features == 0:
            return ""
        return "only a 'bow' student with the default `num_features` reads hashed words"

    def explain_budget(self) -> str:
        """Say in a sentence how the statistics share a privacy budget, and why."""
        return (
            f"{POOLED_SHARE:.0%} of the budget goes to finding the frequent hashed words, since no "
            f"vocabulary is public, {SKETCH_SHARE:.0%} to their counts per class and "
            f"{SIZE_SHARE:.0%} to class sizes."
        )

    @property
    def size_weights(self) -> Float64Array:
        """Select the first column, which counts the texts."""
        return np.eye(1, 1 + self.num_buckets).ravel() / _unit(SIZE_SHARE)

    @property
    def perturbation_stddev(self) -> float:
        """Zero, since every client adds DP noise."""
        return 0.0

    @property
    def shapes(self) -> Shapes:
        """One histogram per class, with its size in the first column, and the pooled one."""
        return {"counts": (self.num_classes, 1 + self.num_buckets), "pooled": (NUM_HASHES,)}

    @property
    def parameter_shapes(self) -> Shapes:
        """The selected hashes, and their weights per class. Unused columns have weight zero."""
        max_words = self.num_buckets // 2
        return {
            "class_counts": (self.num_classes,),
            "signal": (),
            "hashes": (max_words,),
            "weights": (self.num_classes, max_words),
        }

    def encode(self, texts: Sequence[str]) -> scipy.sparse.csr_array:
        """Return each text's unit vector in its class's histogram, shape (num_samples, buckets)."""
        return _unit_rows(_stem_weights(texts), self.num_buckets)

    def _compute(self, inputs: Any, weights: SampleWeights) -> dict[str, Float64Array]:
        stems = _stem_weights(inputs)
        sizes = weights.sum_by_class(np.full((len(inputs), 1), _unit(SIZE_SHARE)))
        sketch = (_unit_rows(stems, self.num_buckets) * _unit(SKETCH_SHARE)).floor()
        pooled = (_unit_rows(stems, NUM_HASHES) * _unit(POOLED_SHARE)).floor()
        counts = np.hstack([sizes, weights.sum_by_class(sketch)])
        return {"counts": counts, "pooled": weights.total @ pooled}

    def _compute_noisy(
        self, inputs: Any, labels: Int64Array, perturbation: Perturbation, people: Int64Array
    ) -> dict[str, Float64Array]:
        message = "Hashed words are only protected by DP noise, so $key must be None."
        raise ArgumentError(message, key="perturbation", hint="Use `TextKind` without DP.")

    def _fit(self, total: Totals, stddev: float) -> dict[str, Float64Array]:
        parameters = {name: np.zeros(shape) for name, shape in self.parameter_shapes.items()}
        sizes = (total["counts"][:, 0] / _unit(SIZE_SHARE)).clip(0)
        parameters["class_counts"] = sizes
        hashes = np.argsort(-total["pooled"], kind="stable")[: len(parameters["hashes"])]
        hashes = hashes[total["pooled"][hashes] > max(MIN_STDDEVS * stddev, 0.5)]
        if not len(hashes):
            return parameters
        # What each word would weigh in each class if it said nothing about the class.
        pooled = total["pooled"][hashes] / _unit(POOLED_SHARE)
        shares = (sizes + 1) / (sizes + 1).sum()
        even = np.outer(shares, pooled)
        buckets = hashes % self.num_buckets
        colliding = np.bincount(buckets, pooled)[buckets] - pooled
        observed = total["counts"][:, 1 + buckets] / _unit(SKETCH_SHARE)
        noise = stddev / _unit(SKETCH_SHARE)
        own = observed - np.outer(shares, colliding)
        weights = denoise_exponential(own, noise, PRIOR_SCALE * even)
        parameters["signal"] = np.array(signal_fraction(observed, sizes, noise))
        parameters["hashes"][: len(hashes)] = hashes
        parameters["weights"][:, : len(hashes)] = weights + SMOOTHING * even
        return parameters

    def build(self, parameters: Totals) -> HashedTextGenerator:
        """Return the generator with parameters of the declared :attr:`parameter_shapes`."""
        return HashedTextGenerator(self, parameters)


class HashedTextGenerator(Generator):
    """Texts of independent pseudo-words, and multinomial naive Bayes on hashed words."""

    kind: HashedTextKind
    non_negative = ("hashes", "weights")

    def __init__(self, kind: HashedTextKind, parameters: Totals) -> None:
        super().__init__(kind, parameters)
        if (self.parameters["hashes"] >= NUM_HASHES).any():
            raise ArgumentError(f"$key must be below {NUM_HASHES}.", key="hashes")

    @cached_property
    def _words(self) -> tuple[Int64Array, Float64Array]:
        """The hashes in use, shape (num_words,), and their weights, shape (classes, num_words)."""
        weights = self.parameters["weights"]
        is_used = weights.max(axis=0) > 0
        is_used[0] = True  # Even a generator from pure noise has a word to draw.
        return self.parameters["hashes"][is_used].astype(np.int64), weights[:, is_used]

    @property
    def _sample_width(self) -> int:
        return 4 * MAX_WORDS  # Words take more memory than numbers.

    def _sample(self, labels: Int64Array, rng: np.random.Generator) -> Texts:
        hashes, weights = self._words
        # A unit vector of n equal entries sums to √n.
        lengths = np.square(weights.sum(axis=1) / self.class_counts.clip(1)).clip(MIN_MEAN_WORDS)
        return draw_texts(labels, rng, pseudo_words(hashes), weights, lengths, max_words=MAX_WORDS)

    def _logits(self, inputs: Any) -> Float64Array:
        hashes, weights = self._words
        smoothed = weights.clip(1e-6)
        log_probs = np.log(smoothed / smoothed.sum(axis=1, keepdims=True))
        # Denoising flattens the weights more the more classes share a word, which would leave
        # the classifier underconfident.
        sharpness = math.sqrt(max(1, math.log2(self.kind.num_classes) / 2))
        # A real word matches by its stem, and a pseudo-word as a whole.
        ngrams = _hash_rows(inputs, with_prefixes)
        words = ngrams[:, hashes].sign()
        return naive_bayes_logits(words, sharpness * log_probs, self.class_counts)


def pseudo_words(hashes: Int64Array) -> list[str]:
    """Return the first pseudo-word with each of ``hashes``, which have shape (num_words,)."""
    numbers = np.full(NUM_HASHES, -1)
    for start in count(0, SEARCH_CHUNK):
        if (numbers[hashes] >= 0).all():
            break
        found, offsets = np.unique(_hash_pseudo_words(start), return_index=True)
        numbers[found] = np.where(numbers[found] < 0, start + offsets, numbers[found])
    return list(map(PSEUDO_WORD.format, numbers[hashes].tolist()))


@cache  # Finding all hashes takes a few million words.
def _hash_pseudo_words(start: int) -> Int32Array:
    return hash_ngrams(map(PSEUDO_WORD.format, range(start, start + SEARCH_CHUNK)), NUM_HASHES)


def _unit(share: float) -> int:
    """Return the norm of a text's integers in the part with this share of the squared norm."""
    return math.floor(SENSITIVITY * math.sqrt(share))


def _stem_weights(texts: Sequence[str]) -> scipy.sparse.csr_array:
    """Weight the distinct stems of each text, shape (num_samples, NUM_HASHES)."""
    return _hash_rows(texts, lambda tokens: [prefix(token) or token for token in tokens])


def _hash_rows(
    texts: Sequence[str], to_ngrams: Callable[[list[str]], list[str]]
) -> scipy.sparse.csr_array:
    """Hash the distinct n-grams of each text, shape (num_samples, NUM_HASHES).

    An n-gram weighs its length, up to that of a stem. Short words are frequent in any language,
    so this is a stand-in for IDF weights that costs no budget.
    """
    rows = [list(dict.fromkeys(to_ngrams(tokens))) for tokens in Tokens.of(texts).to_lists()]
    ngrams = [ngram for row in rows for ngram in row]
    weights = np.array([min(len(ngram), PREFIX_LENGTH) for ngram in ngrams], np.float64)
    starts = np.cumsum([0, *map(len, rows)])
    hashes = hash_ngrams(ngrams, NUM_HASHES)
    return scipy.sparse.csr_array((weights, hashes, starts), (len(rows), NUM_HASHES))


def _unit_rows(rows: scipy.sparse.csr_array, num_buckets: int) -> scipy.sparse.csr_array:
    """Fold hashed rows to shape (num_samples, num_buckets), and scale them to unit norm."""
    cells = rows.tocoo()
    positions = cells.row, cells.col % num_buckets
    folded = scipy.sparse.csr_array((cells.data, positions), (rows.shape[0], num_buckets))
    norms = np.sqrt(folded.power(2).sum(axis=1))  # Words that collide have been summed.
    folded.data /= np.repeat(norms, np.diff(folded.indptr))
    return folded
