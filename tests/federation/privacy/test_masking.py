"""Tests for masking, secret sharing and quantization in secure aggregation."""

import numpy as np
import pytest
from scipy import stats

from fedkd.aggregation.ensemble import PROB_FLOOR
from fedkd.aggregation.weights import scheme_weights
from fedkd.algorithms import Input, Step
from fedkd.errors import ReleaseError
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.secure_aggregation import fixed_point, masking
from fedkd.federation.privacy.secure_aggregation.sharing import reconstruct_secret, split_secret
from fedkd.federation.privacy.secure_aggregation.terms import (
    extend_history,
    plan_tolerance,
    smallest_sum,
)
from tests.errors import raises

SCHEMES = ["uniform", "size", "norm", "bias"]


def test_masks_are_uniform_and_differ_between_chunks():
    zeros = np.zeros(10_000, np.uint32)
    one, two = (masking.apply_masks(zeros, start, [(b"k" * 32, True)]) for start in (0, 8))
    assert stats.kstest(one / 2**32, "uniform").pvalue > 1e-3
    assert len(np.intersect1d(one, two)) < 3


def test_shared_key_is_symmetric_and_bound_to_the_terms_and_names():
    a, b = masking.generate_secret(), masking.generate_secret()
    keys = masking.derive_shared_keys("a", a, dict.fromkeys("bc", masking.public_key(b)), "x")
    assert keys["b"] != keys["c"]
    assert keys["b"] == masking.derive_shared_keys("b", b, {"a": masking.public_key(a)}, "x")["a"]
    assert keys["b"] != masking.derive_shared_keys("b", b, {"a": masking.public_key(a)}, "y")["a"]
    with raises(ReleaseError, code="invalid_public_key"):
        masking.derive_shared_keys("a", a, {"b": "00" * 32}, "x")


def test_decrypt_rejects_wrong_key_sender_step_or_ciphertext():
    key = masking.generate_secret().hex()
    text = masking.encrypt(key, b"share", "a", "shares")
    assert masking.decrypt(key, text, "a", "shares") == b"share"
    for bad in (
        (key, text, "b", "shares"),
        (key, text, "a", "survivors"),
        (key[::-1], text, "a", "shares"),
        (key, text[::-1], "a", "shares"),
        (key, "", "a", "shares"),
    ):
        with raises(ReleaseError, code="forged_message"):
            masking.decrypt(*bad)


@pytest.mark.parametrize(("threshold", "count"), [(2, 3), (97, 128)])
def test_shamir_shares_are_uniform_below_the_threshold(threshold, count):
    secret = (1).to_bytes(32)
    shares = split_secret(secret, threshold, count)
    subset = {int(i): shares[i] for i in np.random.default_rng(0).permutation(count)[:threshold]}
    assert reconstruct_secret(subset) == secret
    guesses = b""
    for _ in range(10):
        shares = split_secret(secret, threshold, count)
        guesses += reconstruct_secret(dict(enumerate(shares[: threshold - 1])))
    assert stats.kstest(np.frombuffer(guesses, "<u2") / 2**16, "uniform").pvalue > 1e-9


def test_only_the_private_key_matches_a_public_key():
    secret = masking.generate_secret()
    public = masking.public_key(secret)
    assert masking.is_key_pair(secret, public)
    for wrong in (masking.generate_secret(), bytes(32), b"\xff" * 32):
        assert not masking.is_key_pair(wrong, public)


@pytest.mark.parametrize("settings", [{}, {"max_dropout": 0}, {"min_clients": 6}])
@pytest.mark.parametrize("count", [6, 7, 10, 100])
def test_smallest_sum_is_the_least_that_any_invitation_unmasks(count, settings):
    policy = PrivacyPolicy(**settings)
    needed = {n: plan_tolerance(policy, n, count).min_survivors for n in range(1, count + 1)}
    feasible = [survivors for invited, survivors in needed.items() if survivors <= invited]
    assert smallest_sum(policy, count).min_survivors == min(feasible)


@pytest.mark.parametrize("count", [10, 129, 10_000])
@pytest.mark.parametrize("fraction", [0, 1 / 3, 0.6, 0.8])
def test_any_two_groups_of_survivors_share_an_honest_client(count, fraction):
    tolerance = plan_tolerance(PrivacyPolicy(max_colluding=fraction, max_dropout=0.9), count)
    bad = tolerance.num_colluding
    assert tolerance.min_survivors <= count
    assert 2 * tolerance.min_survivors - count > bad and tolerance.num_honest >= 2


@pytest.mark.parametrize("scheme", SCHEMES)
def test_client_side_weighting_matches_server_side_weighting(scheme):
    generator = np.random.default_rng(3)
    raw = generator.dirichlet([0.3] * 5, (10, 200))
    raw[0, 0] = [1, 0, 0, 0, 0]
    sizes, bias = generator.integers(5, 500, 10), generator.dirichlet([1] * 5, 10)
    prior_factors = generator.uniform(0.5, 2, (10, 5))
    probs = (raw + PROB_FLOOR) * prior_factors[:, None]
    probs /= probs.sum(axis=-1, keepdims=True)
    corrected = (bias + PROB_FLOOR) * prior_factors
    corrected /= corrected.sum(axis=1, keepdims=True)
    weights = scheme_weights(scheme, probs, sizes.astype(float), corrected)
    expected = np.einsum("tr,trc->rc", weights, probs)
    total = np.zeros((200, 6), np.uint32)
    for client_values, size, vector, factors in zip(raw, sizes, bias, prior_factors, strict=True):
        fraction = size / sizes.sum()
        values = fixed_point.weighted_contribution(
            client_values, scheme, size_fraction=fraction, bias=vector, prior_factors=factors
        )
        total += fixed_point.quantize(values, 10, scheme)
    assert np.abs(fixed_point.weighted_mean(total) - expected).max() < 1e-6


@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize("clients", [3, 10, 1000])
def test_quantized_sum_does_not_overflow_uint32(scheme, clients):
    extreme = np.array([[1.0, 0.0, 0.0]])
    fraction = 1.0 if scheme == "size" else 1 / clients
    top = fixed_point.weighted_contribution(
        extreme, scheme, size_fraction=fraction, bias=np.array([0.0, 1.0, 0.0])
    )
    count = 1 if scheme == "size" else clients
    quantized = fixed_point.quantize(top, clients, scheme).astype(np.int64)
    assert quantized.max() * count < 2**32
    assert (quantized[:, :-1] > 0).any()


def test_weighted_mean_is_uniform_if_total_weight_is_zero():
    assert fixed_point.weighted_mean(np.zeros((2, 4), np.uint32)) == pytest.approx(
        np.full((2, 3), 1 / 3)
    )


def test_teacher_history_covers_earlier_rounds_the_queries_and_the_soft_labels():
    def history(previous="", index=2, queries="q", labels="a"):
        step = Step("learn", index, print, inputs={"labels": Input("labels", index, {"p": (2,)})})
        return extend_history(previous, step.digest(lambda _: labels, queries, 0))

    changes = {}, {"previous": "a"}, {"index": 1}, {"queries": "r"}, {"labels": "b"}
    assert len({history(**change) for change in changes}) == 5
