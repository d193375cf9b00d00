"""Hashed word counts: their sensitivity, the denoising, and pseudo-words that a student can use."""

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from sklearn.metrics import roc_auc_score

from fedkd.attacks.statistics import statistic_scores
from fedkd.errors import ArgumentError, ReleaseError
from fedkd.generators import SENSITIVITY, HashedTextKind, load_generator
from fedkd.generators.clipping import clipping_weights
from fedkd.generators.hashed_texts import NUM_HASHES, pseudo_words
from fedkd.models.bow.ngrams import hash_ngrams
from tests.errors import codes, raises
from tests.generators.assertions import assert_sensitivity, assert_valid
from tests.generators.conftest import make_case
from tests.models.ngrams import count_matrix

KIND = HashedTextKind(3, 256)
_, TEXTS, LABELS = make_case("text")


def noisy_total(noise_multiplier, rows=slice(None)):
    rng = np.random.default_rng(0)
    exact = KIND.compute(TEXTS[rows], LABELS[rows], None)
    return {name: rng.normal(exact[name], noise_multiplier * SENSITIVITY) for name in exact}


@pytest.mark.slow
@settings(max_examples=20, deadline=None)
@given(st.integers(1, 13), st.lists(st.text() | st.text("ab .é\n\0"), max_size=3))
@example(1, [" ".join(map(str, range(5000)))])  # Nearly all words collide.
def test_sensitivity_holds_and_is_tight_for_any_plan_and_texts(exponent, texts):
    inputs = np.array([*texts, "one word word word", ""], object)
    kind = HashedTextKind(2, 2**exponent)
    assert assert_sensitivity(kind, inputs, np.arange(len(inputs)) % 2) > 0.99 * SENSITIVITY


def test_sum_does_not_depend_on_the_partition():
    whole = KIND.compute(TEXTS, LABELS, None)
    parts = [KIND.compute(TEXTS[rows], LABELS[rows], None) for rows in np.s_[:0, :7, 7:]]
    for name, array in whole.items():
        np.testing.assert_array_equal(sum(part[name] for part in parts), array)


def test_statistics_are_not_computed_for_an_exact_release():
    with raises(ArgumentError, key="perturbation"):
        KIND.compute(TEXTS, LABELS)


def test_bag_of_words_counts_a_pseudo_word_as_the_real_one():
    words = ["bad", "ça", "?"]
    substitutes = pseudo_words(hash_ngrams(words, NUM_HASHES))
    for num_features in (NUM_HASHES, 1024):
        real, pseudo = (count_matrix(texts, num_features) for texts in (words, substitutes))
        assert real[:, :num_features].nnz == 3
        assert not pseudo[:, num_features:].nnz  # so the student ignores character trigrams
        assert real.multiply(pseudo).nnz == 3


@pytest.mark.slow
def test_noisy_counts_classify_real_and_pseudo_texts():
    generator = load_generator(KIND.fit(noisy_total(1), SENSITIVITY).to_bytes())
    assert not generator.warnings()
    assert (generator.predict_proba(TEXTS).argmax(axis=1) == LABELS).mean() > 0.85
    probs = generator.predict_proba(generator.sample(1500, seed=1))
    np.testing.assert_allclose(np.bincount(probs.argmax(axis=1)) / 1500, 1 / 3, atol=0.06)
    assert probs.max(axis=1).mean() > 0.7


def test_drowned_signal_is_detected():
    generator = KIND.fit(noisy_total(100), 100 * SENSITIVITY)
    assert codes(generator.warnings()) == ["weak_signal"]


@pytest.mark.slow
@pytest.mark.parametrize("value", [0.0, -1e300, 1e300])
@pytest.mark.parametrize("stddev", [0.0, 1e-300, 1.0, 1e300])
def test_any_finite_total_gives_a_valid_generator(value, stddev):
    kind = HashedTextKind(2, 2)
    assert_valid(kind.fit({name: np.full(s, value) for name, s in kind.shapes.items()}, stddev))


def test_generator_with_an_impossible_hash_is_refused():
    generator = KIND.fit(noisy_total(0))
    generator.parameters["hashes"][0] = NUM_HASHES
    with raises(ReleaseError, code="invalid_generator"):
        load_generator(generator.to_bytes())


def test_only_a_dishonest_client_is_clipped():
    honest = [noisy_total(1, slice(start, start + 200)) for start in (0, 200, 400)]
    inflated = honest[0] | {"pooled": 100 * honest[0]["pooled"]}
    weights = clipping_weights(KIND, [*honest, inflated], [200] * 4, [SENSITIVITY] * 4)
    assert weights[:3].min() > 0.9
    assert weights[3] < 0.02


def test_audit_finds_members_only_without_noise():
    texts = np.array([f"shared {index}x {index}y" for index in range(90)], object)
    labels = np.arange(90) % 3
    kind = HashedTextKind(3, 4096)
    exact = kind.compute(texts[:60], labels[:60], None)
    rng = np.random.default_rng(0)
    noisy = {name: rng.normal(array, 30 * SENSITIVITY) for name, array in exact.items()}
    known = texts[:30], labels[:30]
    candidates = texts[30:], labels[30:]
    exact_auc, noisy_auc = (
        roc_auc_score(
            np.arange(60) < 30, statistic_scores(kind, total, known, candidates)["class-sums"]
        )
        for total in (exact, noisy)
    )
    assert exact_auc > 0.95
    assert noisy_auc < 0.75
