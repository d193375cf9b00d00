"""The samples that a client holds out for validation, and the class sizes of the others."""

import numpy as np
import pytest

from fedkd.generators import Perturbation

KEYS = [Perturbation(str(index).encode()) for index in range(600)]


def test_people_are_held_out_with_all_their_samples():
    rng = np.random.default_rng(0)
    people = rng.permutation(np.repeat(np.arange(100), rng.integers(1, 6, 100)))
    mask = KEYS[0].held_out(rng.integers(3, size=len(people)), people, 0.1)
    assert not set(people[mask]) & set(people[~mask])
    assert len(set(people[mask])) == pytest.approx(10, abs=3)


def test_choice_depends_only_on_the_key_and_the_data():
    labels, people = np.arange(200) % 2, np.arange(200)
    first, again, other = (
        Perturbation(k).held_out(labels, people, 0.1) for k in (b"a", b"a", b"b")
    )
    np.testing.assert_array_equal(first, again)
    assert (first & other).sum() < first.sum() / 2


def test_rare_outcomes_of_a_small_site_are_held_out_as_often_as_other_samples():
    labels = np.repeat([0, 1, 2], [11, 3, 1])
    masks = np.array([key.held_out(labels, np.arange(15), 0.1) for key in KEYS])
    standard_error = (0.1 * 0.9 / len(KEYS)) ** 0.5
    assert masks.mean(axis=0) == pytest.approx(0.1, abs=4 * standard_error)
    assert set(masks[:, labels == 0].sum(axis=1)) == {1, 2}


def test_only_person_of_a_site_is_never_held_out():
    assert not any(key.held_out(np.array([0, 1]), np.zeros(2, int), 0.9).any() for key in KEYS[:20])


def test_class_sizes_count_people_and_are_unbiased_for_rare_and_absent_classes():
    labels, people = np.repeat([0, 1], [60, 3]), np.arange(63) // 3
    sizes = np.array([key.class_sizes(labels, people, 3) for key in KEYS])
    assert sizes.mean(axis=0) == pytest.approx([20, 1, 0], abs=4 * 1.5 / len(KEYS) ** 0.5)
    assert sizes.std(axis=0) == pytest.approx(1.5, rel=0.15)


def test_class_sizes_have_the_noise_of_the_statistics_so_that_it_cannot_be_averaged_away():
    labels, people = np.repeat([0, 1], [30, 10]), np.arange(40)
    weights = KEYS[0].weights(labels, people, 2)
    in_statistics = np.bincount(labels, weights.own)
    np.testing.assert_allclose(KEYS[0].class_sizes(labels, people, 2), in_statistics)
