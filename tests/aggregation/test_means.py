"""Teacher averaging, compared with float64 references for every encoding and chunk size."""

from dataclasses import replace
from pathlib import Path
from typing import get_args

import numpy as np
import pytest

from fedkd._utils.arrays import softmax
from fedkd.aggregation import chunks
from fedkd.aggregation.chunks import iter_chunks
from fedkd.aggregation.config import AggregationConfig
from fedkd.aggregation.ensemble import PROB_FLOOR
from fedkd.aggregation.means import geometric_mean, mixture
from fedkd.aggregation.priors import fit_ensemble, mean_predictions
from fedkd.aggregation.weights import WeightingScheme, scheme_weights
from fedkd.federation.protocol.encoding import decode, encode_top_k, quantize_sqrt
from fedkd.federation.protocol.prediction_reader import TeacherPredictions
from tests.oracles import reference_probs

NUM_SAMPLES = 30
SIZES = np.array([100.0, 300.0, 50.0, 7.0, 80.0])
ENCODERS = {
    "float32": lambda p: p.astype(np.float32),
    "float16": lambda p: p.astype(np.float16),
    "uint8": quantize_sqrt,
    "top": lambda p: encode_top_k(p, 3),
}


def write_predictions(folder: Path, encoding: str, num_classes: int) -> TeacherPredictions:
    rng = np.random.default_rng(num_classes)
    names = tuple(f"client-{k}" for k in range(len(SIZES)))
    for name in names:
        (folder / name).mkdir()
        probs = rng.dirichlet(np.full(num_classes, 0.4), NUM_SAMPLES)
        np.save(folder / name / "probs.npy", ENCODERS[encoding](probs))
    bias = rng.dirichlet(np.ones(num_classes), len(SIZES))
    return TeacherPredictions(folder, names, NUM_SAMPLES, num_classes, SIZES, bias=bias)


@pytest.fixture
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "CPU_CACHE_FLOATS", 150)


@pytest.mark.usefixtures("small_chunks")
@pytest.mark.parametrize("encoding", ENCODERS)
@pytest.mark.parametrize("num_classes", [3, 16, 21, 48])
def test_prediction_averages_match_reference_for_every_encoding(
    encoding: str, num_classes: int, tmp_path: Path
) -> None:
    predictions, weights = write_predictions(tmp_path, encoding, num_classes), SIZES / SIZES.sum()
    probs = reference_probs(predictions)
    np.testing.assert_allclose(
        mixture(predictions), np.einsum("t,trc->rc", weights, probs), atol=1e-6
    )
    logs = np.einsum("t,trc->rc", weights, np.log(probs))
    np.testing.assert_allclose(geometric_mean(predictions), softmax(logs), atol=1e-6)


@pytest.mark.parametrize("encoding", ENCODERS)
@pytest.mark.parametrize("num_classes", [3, 16, 21])
@pytest.mark.parametrize("robust", ["none", "median"])
def test_mean_of_teacher_probabilities_is_bitwise_independent_of_chunk_size(
    encoding, num_classes, robust, tmp_path, monkeypatch
):
    predictions = replace(write_predictions(tmp_path, encoding, num_classes), robust=robust)
    full = mixture(predictions, "norm")
    for chunk_size in (1, 7):
        monkeypatch.setattr(chunks, "CPU_CACHE_FLOATS", chunk_size * num_classes)
        assert mixture(predictions, "norm").tobytes() == full.tobytes()


@pytest.mark.usefixtures("small_chunks")
@pytest.mark.parametrize("scheme", get_args(WeightingScheme))
def test_teacher_average_applies_prior_correction_instance_weights_and_mask(
    scheme: WeightingScheme, tmp_path: Path
) -> None:
    predictions, rng = write_predictions(tmp_path, "float16", 6), np.random.default_rng(1)
    present = rng.random((5, NUM_SAMPLES)) < 0.6
    present[:, 3] = False  # no teacher predicted this sample
    trust = rng.random((5, NUM_SAMPLES))
    predictions = replace(
        predictions, prior_factors=rng.uniform(0.5, 3, (5, 6)), instance_weights=trust, mask=present
    )
    probs = reference_probs(predictions)
    bias = (predictions.bias + PROB_FLOOR) * predictions.prior_factors
    bias /= bias.sum(axis=1, keepdims=True)
    weights = scheme_weights(scheme, probs, SIZES, bias, factors=present * trust)
    assert (weights[:, 3] == 0.2).all()
    expected = np.einsum("tr,trc->rc", weights, probs)
    np.testing.assert_allclose(mixture(predictions, scheme), expected, atol=1e-6)
    np.testing.assert_allclose(expected[3], 1 / 6)


def test_mean_prediction_ignores_masked_samples(tmp_path: Path) -> None:
    predictions = write_predictions(tmp_path, "float16", 6)
    present = np.random.default_rng(1).random((5, NUM_SAMPLES)) < 0.6
    probs = reference_probs(predictions)
    expected = [
        teacher_probs[mask].mean(axis=0) for teacher_probs, mask in zip(probs, present, strict=True)
    ]
    means = mean_predictions(replace(predictions, mask=present))
    np.testing.assert_allclose(means, expected, atol=1e-6)


def test_lossy_encodings_stay_close_to_the_probabilities() -> None:
    probs = np.random.default_rng(0).dirichlet(np.full(20, 0.2), 500)
    assert np.abs(decode(quantize_sqrt(probs), 20) - probs).max() <= 1 / 255 + 1e-6
    top = decode(encode_top_k(probs, 20), 20)
    np.testing.assert_array_equal(top, decode(quantize_sqrt(probs), 20))
    top_five = decode(encode_top_k(probs, 5), 20)
    chosen = np.take_along_axis(probs, top_five.argmax(axis=1)[:, None], axis=1)[:, 0]
    np.testing.assert_allclose(chosen, probs.max(axis=1), atol=1 / 255)
    np.testing.assert_allclose(top_five.sum(axis=1), 1, atol=0.05)


def test_truncated_predictions_file_raises(tmp_path: Path) -> None:
    predictions = write_predictions(tmp_path, "float16", 6)
    file = predictions.path("client-2")
    file.write_bytes(file.read_bytes()[:-40])
    with pytest.raises(ValueError, match="greater than file size"):
        mixture(predictions)


def test_teacher_weight_is_zero_if_prediction_equals_class_bias_estimate(tmp_path: Path) -> None:
    """Prior correction must apply to both the prediction and the bias vector."""
    predictions = write_predictions(tmp_path, "float32", 4)
    assert predictions.bias is not None
    teacher_probs = np.load(predictions.path("client-2"))
    teacher_probs[5] = predictions.bias[2]
    np.save(predictions.path("client-2"), teacher_probs)
    for config in (
        AggregationConfig(prior_correction="none"),
        AggregationConfig(),
    ):
        view = fit_ensemble(predictions, config)
        (_, weights), *_ = iter_chunks(view, "bias")
        assert weights[2, 5] == pytest.approx(0, abs=1e-5)
        assert (np.delete(weights[:, 5], 2) > 0.01).all()


def test_class_bias_weighting_equals_norm_weighting_of_debiased_teachers(tmp_path: Path) -> None:
    predictions = write_predictions(tmp_path, "float32", 4)
    assert predictions.bias is not None
    view = replace(predictions, prior_factors=1 / predictions.bias)
    np.testing.assert_allclose(mixture(view, "bias"), mixture(view, "norm"), atol=1e-4)
