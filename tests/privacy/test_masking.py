"""Tests for masking, secret sharing and quantization in secure aggregation."""

from __future__ import annotations

from contextlib import suppress

import numpy as np
import pytest

from fedkd.aggregation.ensemble import PROB_FLOOR
from fedkd.aggregation.weights import scheme_weights
from fedkd.errors import QuorumError, ReleaseError
from fedkd.privacy.secure_aggregation import masking
from fedkd.privacy.secure_aggregation.shamir import reconstruct_secret, split_secret
from tests.errors import raises

NAMES = [f"client-{index}" for index in range(10)]
SCHEMES = ["uniform", "size", "norm", "bias", "confidence", "entropy", "variance"]


def masked_clients(values, start=0, session="transfer-0"):
    """Return the masked values, private keys, public keys and mask seeds of ten clients."""
    keys = {name: masking.generate_secret() for name in NAMES}
    seeds = {name: masking.generate_secret() for name in NAMES}
    public = {name: masking.public_key(key) for name, key in keys.items()}
    sent = {}
    for name, client_values in zip(NAMES, values, strict=True):
        pairs = {
            o: masking.derive_shared_key(keys[name], public[o], session) for o in NAMES if o != name
        }
        sent[name] = masking.mask(client_values, start, name, seeds[name], pairs)
    return sent, keys, public, seeds


@pytest.mark.parametrize("dropouts", [[], ["client-3"], ["client-0", "client-9"]])
def test_unmasked_sum_is_exact_despite_client_dropouts(dropouts):
    generator = np.random.default_rng(0)
    values = generator.integers(0, 2**32, (10, 40, 4), dtype=np.uint32)
    sent, keys, public, seeds = masked_clients(values, start=128)
    alive = [name for name in NAMES if name not in dropouts]
    total = np.zeros((40, 4), np.uint32)
    for name in alive:
        total += sent[name]
    dropped = [
        (client, lost, masking.derive_shared_key(keys[lost], public[client], "transfer-0"))
        for lost in dropouts
        for client in alive
    ]
    unmasked = masking.unmask(total, 128, [seeds[name] for name in alive], dropped)
    expected = np.zeros((40, 4), np.uint32)
    for name in alive:
        expected += values[NAMES.index(name)]
    assert (unmasked == expected).all()
    if dropouts:
        assert (masking.unmask(total, 128, [seeds[name] for name in alive], []) != expected).any()


def test_secure_aggregation_masked_values_are_uniformly_distributed():
    values = np.zeros((10, 5000, 2), np.uint32)
    sent, *_ = masked_clients(values)
    flat = sent["client-4"].ravel()
    assert abs(flat.mean() / 2**32 - 0.5) < 0.02
    assert len(np.unique(flat)) > flat.size - 5  # About 1% of runs have a chance collision.
    counts = np.bincount(flat >> 28, minlength=16)
    assert counts.min() > 0.8 * flat.size / 16
    two = [masking.expand_mask(b"k" * 32, start, (8, 4)) for start in (0, 8)]
    assert (two[0] != two[1]).all()


def test_secure_aggregation_shared_key_is_symmetric_and_differs_per_dataset():
    one, two = masking.generate_secret(), masking.generate_secret()
    shared = masking.derive_shared_key(one, masking.public_key(two), "transfer")
    assert shared == masking.derive_shared_key(two, masking.public_key(one), "transfer")
    assert shared != masking.derive_shared_key(one, masking.public_key(two), "test")
    with raises(ReleaseError, code="invalid_public_key"):
        masking.derive_shared_key(one, b"short", "transfer")


def test_decrypt_share_rejects_wrong_key_recipient_or_ciphertext():
    key = masking.generate_secret()
    sealed = masking.encrypt_share(key, b"share", "a to b")
    assert masking.decrypt_share(key, sealed, "a to b") == b"share"
    for bad in (
        (key, sealed, "a to c"),
        (masking.generate_secret(), sealed, "a to b"),
        (key, sealed[:-1] + bytes([sealed[-1] ^ 1]), "a to b"),
        (key, b"", "a to b"),
    ):
        with raises(ReleaseError, code="forged_share"):
            masking.decrypt_share(*bad)


def test_shamir_reconstruction_requires_threshold_of_valid_shares():
    secret = masking.generate_secret()
    shares = split_secret(secret, 6, NAMES)
    for start in range(5):
        subset = {name: shares[name] for name in NAMES[start : start + 6]}
        assert reconstruct_secret(subset, 6, "a") == secret
    with raises(QuorumError, code="too_few_shares", value=5):
        reconstruct_secret({name: shares[name] for name in NAMES[:5]}, 6, "a")
    forged = {name: shares[name] for name in NAMES[:6]}
    forged["client-2"] = forged["client-2"][:10]
    with raises(ReleaseError, code="forged_share"):
        reconstruct_secret(forged, 6, "a")
    wrong = {name: shares[name] for name in NAMES[:6]}
    wrong["client-2"] = wrong["client-2"][:4] + bytes(len(secret) + 16)
    with suppress(ReleaseError):
        assert masking.commitment(reconstruct_secret(wrong, 6, "a")) != masking.commitment(secret)
    with raises(ReleaseError, key="threshold", value=11):
        split_secret(secret, 11, NAMES)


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
    scale = masking.quantization_scale(10, scheme)
    total = np.zeros((200, 6), np.uint32)
    for client_values, size, vector, factors in zip(raw, sizes, bias, prior_factors, strict=True):
        fraction = size / sizes.sum()
        values = masking.weighted_contribution(
            client_values, scheme, size_fraction=fraction, bias=vector, prior_factors=factors
        )
        exact = values.sum(axis=0)
        assert (exact * scale < 2**32 * 200).all()
        total += masking.quantize(values, scale)
    error = masking.max_quantization_error(10, total)
    assert np.abs(masking.weighted_mean(total) - expected).max() <= error < 1e-5


@pytest.mark.parametrize("scheme", SCHEMES)
@pytest.mark.parametrize("clients", [3, 10, 1000])
def test_quantized_sum_does_not_overflow_uint32(scheme, clients):
    extreme = np.array([[1.0, 0.0, 0.0]])
    fraction = 1.0 if scheme == "size" else 1 / clients
    top = masking.weighted_contribution(
        extreme, scheme, size_fraction=fraction, bias=np.array([0.0, 1.0, 0.0])
    )
    count = 1 if scheme == "size" else clients
    quantized = masking.quantize(top, masking.quantization_scale(clients, scheme)).astype(np.int64)
    assert quantized.max() * count < 2**32
    assert (quantized[:, :-1] > 0).any()


def test_weighted_mean_is_uniform_if_total_weight_is_zero():
    assert masking.weighted_mean(np.zeros((2, 4), np.uint32)) == pytest.approx(
        np.full((2, 3), 1 / 3)
    )
