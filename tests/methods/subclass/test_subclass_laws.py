"""Properties of LELP's subclass construction (Loo et al., arXiv 2409.20449)."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedkd._utils.arrays import softmax
from fedkd.errors import ReleaseError, ScenarioError
from fedkd.losses.subclass.assignment import (
    SubclassConfig,
    subclass_conditionals,
    subclass_scores,
    supported_subclasses,
)
from fedkd.losses.subclass.basis import (
    head_directions,
    pca_basis,
    project_out,
    randomized_pca_basis,
    rotate,
)
from fedkd.losses.subclass.class_moments import chunk_moments, class_moments
from tests.errors import raises

RNG = np.random.default_rng(0)


def teacher(num_samples: int = 400, width: int = 24, num_classes: int = 2):
    """Return anisotropic embeddings, classification head weights and soft class memberships."""
    rng = np.random.default_rng(5)
    axes = 0.8 ** np.arange(width)
    embeddings = rng.normal(size=(num_samples, width)) * axes + 3
    head = rng.normal(size=(num_classes, width))
    membership = rng.dirichlet(np.full(num_classes, 0.3), num_samples)
    return embeddings, head, membership


@pytest.mark.parametrize("num_classes", [1, 2, 3])
def test_project_out_maps_embeddings_into_null_space_of_head(num_classes):
    embeddings, _, _ = teacher()
    head = RNG.normal(size=(num_classes, embeddings.shape[1]))
    directions = head_directions(head)
    residual = project_out(embeddings, directions)
    rows = np.concatenate([np.zeros_like(head), head]) if num_classes == 1 else head
    centered = rows - rows.mean(axis=0)
    assert np.abs(residual @ centered.T).max() < 1e-10
    assert len(directions) == max(num_classes - 1, 1)
    np.testing.assert_allclose(project_out(residual, directions), residual, atol=1e-12)


def test_lelp_per_class_pca_axes_are_orthogonal_to_teacher_head_weights():
    embeddings, head, membership = teacher()
    rows = project_out(embeddings, head_directions(head))
    for moments in class_moments(rows, membership):
        basis = rotate(pca_basis(moments, 5), np.random.default_rng(1))
        assert np.abs((head - head.mean(axis=0)) @ basis.directions).max() < 1e-10


@settings(max_examples=25, deadline=None)
@given(cuts=st.lists(st.integers(1, 199), max_size=4, unique=True), seed=st.integers(0, 9))
def test_embedding_moments_merged_from_chunks_match_a_single_pass(cuts, seed):
    rng = np.random.default_rng(seed)
    rows, weights = rng.normal(size=(200, 7)) + 5, rng.random(200)
    full = chunk_moments(rows, weights)
    parts = zip(np.split(rows, sorted(cuts)), np.split(weights, sorted(cuts)), strict=True)
    result = [chunk_moments(part, weight) for part, weight in parts]
    merged = result[0]
    for part in result[1:]:
        merged = merged.merge(part)
    np.testing.assert_allclose(merged.covariance, full.covariance, rtol=1e-10, atol=1e-12)
    np.testing.assert_allclose(merged.mean, full.mean, rtol=1e-12)
    plain = np.cov(rows.T, aweights=weights, ddof=0)
    np.testing.assert_allclose(full.covariance, plain, rtol=1e-10, atol=1e-12)
    (streamed,) = class_moments(rows, weights[:, None], chunk_size=33)
    np.testing.assert_allclose(streamed.covariance, plain, rtol=1e-10, atol=1e-12)


def test_moments_of_memory_mapped_float16_match_float64(tmp_path):
    rows = (RNG.normal(size=(500, 16)) * 0.7 ** np.arange(16) + 20).astype(np.float16)
    np.save(tmp_path / "h.npy", rows)
    mapped = np.load(tmp_path / "h.npy", mmap_mode="r")
    weights = RNG.dirichlet([1, 1], 500)
    for half, exact in zip(
        class_moments(mapped, weights, chunk_size=64),
        class_moments(rows.astype(np.float64), weights),
        strict=True,
    ):
        size = np.abs(exact.covariance).max()
        np.testing.assert_allclose(half.covariance, exact.covariance, atol=2e-6 * size)
    np.testing.assert_array_equal(np.asarray(mapped), rows)


def test_random_rotation_of_pca_basis_preserves_span_and_mean_variance():
    embeddings, _, membership = teacher()
    moments = class_moments(embeddings, membership)[0]
    plain = pca_basis(moments, 4)
    rotated = rotate(plain, np.random.default_rng(2))
    angles = np.linalg.svd(plain.directions.T @ rotated.directions)[1]
    np.testing.assert_allclose(angles, 1, atol=1e-12)
    spread = np.diag(rotated.directions.T @ moments.covariance @ rotated.directions)
    assert spread.mean() == pytest.approx(plain.radius**2)


def test_lelp_pseudo_subclass_logits_are_scale_invariant_with_unit_mean_square():
    embeddings, head, membership = teacher()
    split = SubclassConfig()
    first = subclass_scores(embeddings, head, membership, split, "a")
    scaled = subclass_scores(1000 * embeddings, head, membership, split, "a")
    np.testing.assert_allclose(first, scaled, rtol=1e-7, atol=1e-9)
    for label in range(2):
        weights = membership[:, label]
        assert np.average((first[:, label] ** 2).mean(axis=1), weights=weights) == pytest.approx(1)


def test_randomized_pca_recovers_exact_subspace():
    embeddings, _, membership = teacher(600, 60)
    exact = pca_basis(class_moments(embeddings, membership)[1], 3)
    result = randomized_pca_basis(embeddings, membership[:, 1], 3, seed=0)
    cosines = np.linalg.svd(exact.directions.T @ result.directions)[1]
    assert cosines.min() > 0.999
    assert result.radius == pytest.approx(exact.radius, rel=1e-2)


@pytest.mark.parametrize("splitter", ["pca", "k-means", "random"])
def test_lelp_pseudo_subclass_probabilities_are_normalized_and_deterministic(splitter):
    embeddings, head, membership = teacher()
    split = SubclassConfig(splitter=splitter)
    conditional = subclass_conditionals(embeddings, head, membership, split, "a")
    np.testing.assert_allclose(conditional.sum(axis=2), 1, atol=1e-12)
    again = subclass_conditionals(embeddings, head, membership, split, "a")
    np.testing.assert_array_equal(conditional, again)


def test_temperature_interpolates_between_hard_and_uniform_pseudo_subclass_assignment():
    embeddings, head, membership = teacher()
    values = subclass_scores(embeddings, head, membership, SubclassConfig(), "a")
    np.testing.assert_allclose(softmax(values, 1e9), 0.2, atol=1e-7)
    hard = softmax(values, 1e-6)
    np.testing.assert_array_equal(hard.argmax(axis=2), values.argmax(axis=2))
    assert hard.max(axis=2).min() > 0.999


def test_small_classes_get_fewer_lelp_pseudo_subclasses():
    assert [supported_subclasses(5, rows) for rows in (0, 3, 4, 6, 12, 400)] == [1, 1, 1, 2, 5, 5]
    embeddings, head, _ = teacher(60)
    membership = np.zeros((60, 2))
    membership[:54, 0] = 1
    membership[54:, 1] = 1
    conditional = subclass_conditionals(embeddings, head, membership, SubclassConfig(), "a")
    assert (conditional[:, 1, 2:] == 0).all() and (conditional[:, 1, :2] > 0).any()
    np.testing.assert_allclose(conditional.sum(axis=2), 1)
    single_class = np.zeros((60, 2))
    single_class[:, 0] = 1
    empty = subclass_conditionals(embeddings, head, single_class, SubclassConfig(), "a")
    assert (empty[:, 1, 0] == 1).all()


def test_pseudo_subclass_probabilities_handle_constant_embeddings():
    embeddings, head, membership = teacher()
    embeddings[:, :10] = 7
    assert np.isfinite(
        subclass_conditionals(embeddings, head, membership, SubclassConfig(), "a")
    ).all()
    constant = np.ones_like(embeddings)
    conditional = subclass_conditionals(constant, head, membership, SubclassConfig(), "a")
    np.testing.assert_allclose(conditional.sum(axis=2), 1)


def test_single_lelp_pseudo_subclass_has_probability_one():
    embeddings, head, membership = teacher()
    conditional = subclass_conditionals(
        embeddings, head, membership, SubclassConfig(subclasses=1), "a"
    )
    np.testing.assert_array_equal(conditional, 1)


def test_lelp_clustering_rejects_invalid_embeddings():
    embeddings, head, membership = teacher()
    broken = embeddings.copy()
    broken[3, 2] = np.nan
    with raises(ReleaseError, key="embeddings", value=1):
        subclass_conditionals(broken, head, membership, SubclassConfig(), "a")
    with raises(ScenarioError, code="embedding_too_small", value=6):
        subclass_conditionals(embeddings[:, :6], head[:, :6], membership, SubclassConfig(), "a")
