"""Means of the teachers: equal to plain float64 sums for every stored form, whatever the blocks."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import get_args

import numpy as np
import pytest

from fedkd._utils.arrays import softmax
from fedkd.aggregation import chunks
from fedkd.aggregation.chunks import iter_chunks
from fedkd.aggregation.means import geometric_mean, mixture
from fedkd.aggregation.priors import apply_aggregation_config, mean_predictions
from fedkd.aggregation.weights import WeightingScheme, teacher_weights
from fedkd.protocol.encoding import decode, encode_top_k, quantize_sqrt
from fedkd.protocol.predictions import PROB_FLOOR, TeacherPredictions
from fedkd.scenario.aggregation import AggregationConfig
from tests.oracles import exact_answers

ROWS = 30
SIZES = np.array([100.0, 300.0, 50.0, 7.0, 80.0])
CODES = {
    "float32": lambda p: p.astype(np.float32),
    "float16": lambda p: p.astype(np.float16),
    "uint8": quantize_sqrt,
    "top": lambda p: encode_top_k(p, 3),
}


def stored(folder: Path, code: str, labels: int) -> TeacherPredictions:
    draw = np.random.default_rng(labels)
    names = tuple(f"client-{k}" for k in range(len(SIZES)))
    for name in names:
        (folder / name).mkdir()
        probs = draw.dirichlet(np.full(labels, 0.4), ROWS)
        np.save(folder / name / "probs.npy", CODES[code](probs))
    bias = draw.dirichlet(np.ones(labels), len(SIZES))
    return TeacherPredictions(folder, names, ROWS, labels, SIZES, bias=bias)


@pytest.fixture
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "CPU_CACHE_FLOATS", 150)


@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("code", CODES)
@pytest.mark.parametrize("labels", [3, 16, 21, 48])
def test_means_equal_plain_sums_for_every_encoding(code: str, labels: int, tmp_path: Path) -> None:
    intake, shares = stored(tmp_path, code, labels), SIZES / SIZES.sum()
    probs = exact_answers(intake)
    np.testing.assert_allclose(mixture(intake), np.einsum("t,trc->rc", shares, probs), atol=1e-6)
    logs = np.einsum("t,trc->rc", shares, np.log(probs))
    np.testing.assert_allclose(geometric_mean(intake), softmax(logs), atol=1e-6)


@pytest.mark.parametrize("code", CODES)
@pytest.mark.parametrize("labels", [3, 16, 21])
@pytest.mark.parametrize("robust", ["none", "median", "trimmed-mean"])
def test_mixture_is_bitwise_independent_of_chunk_size(code, labels, robust, tmp_path, monkeypatch):
    intake = replace(stored(tmp_path, code, labels), robust=robust)
    whole = mixture(intake, "confidence")
    for chunk_size in (1, 7):
        monkeypatch.setattr(chunks, "CPU_CACHE_FLOATS", chunk_size * labels)
        assert mixture(intake, "confidence").tobytes() == whole.tobytes()


@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("scheme", get_args(WeightingScheme))
def test_means_honour_gains_trust_and_absence(scheme: WeightingScheme, tmp_path: Path) -> None:
    intake, draw = stored(tmp_path, "float16", 6), np.random.default_rng(1)
    present = draw.random((5, ROWS)) < 0.6
    present[:, 3] = False  # nobody answered this row
    trust = draw.random((5, ROWS))
    intake = replace(
        intake, prior_factors=draw.uniform(0.5, 3, (5, 6)), trust_weights=trust, mask=present
    )
    probs = exact_answers(intake)
    bias = (intake.bias + PROB_FLOOR) * intake.prior_factors
    bias /= bias.sum(axis=1, keepdims=True)
    weights = teacher_weights(scheme, probs, SIZES, bias, factors=present * trust)
    assert (weights[:, 3] == 0.2).all()
    expected = np.einsum("tr,trc->rc", weights, probs)
    np.testing.assert_allclose(mixture(intake, scheme), expected, atol=1e-6)
    np.testing.assert_allclose(expected[3], 1 / 6)


def test_the_mean_answer_is_that_of_the_rows_a_teacher_answered(tmp_path: Path) -> None:
    intake = stored(tmp_path, "float16", 6)
    present = np.random.default_rng(1).random((5, ROWS)) < 0.6
    probs = exact_answers(intake)
    expected = [answers[there].mean(axis=0) for answers, there in zip(probs, present, strict=True)]
    means = mean_predictions(replace(intake, mask=present))
    np.testing.assert_allclose(means, expected, atol=1e-6)


def test_lossy_encodings_stay_close_to_the_probabilities() -> None:
    probs = np.random.default_rng(0).dirichlet(np.full(20, 0.2), 500)
    assert np.abs(decode(quantize_sqrt(probs), 20) - probs).max() <= 1 / 255 + 1e-6
    top = decode(encode_top_k(probs, 20), 20)
    np.testing.assert_array_equal(top, decode(quantize_sqrt(probs), 20))
    few = decode(encode_top_k(probs, 5), 20)
    chosen = np.take_along_axis(probs, few.argmax(axis=1)[:, None], axis=1)[:, 0]
    np.testing.assert_allclose(chosen, probs.max(axis=1), atol=1 / 255)
    np.testing.assert_allclose(few.sum(axis=1), 1, atol=0.05)


def test_a_file_cut_short_is_noticed(tmp_path: Path) -> None:
    intake = stored(tmp_path, "float16", 6)
    file = intake.path("client-2")
    file.write_bytes(file.read_bytes()[:-40])
    with pytest.raises(ValueError, match="greater than file size"):
        mixture(intake)


def test_a_teacher_that_says_what_it_says_of_no_content_counts_for_nothing(tmp_path: Path) -> None:
    """So it is with its prior taken out, too: from both."""
    intake = stored(tmp_path, "float32", 4)
    assert intake.bias is not None
    answers = np.load(intake.path("client-2"))
    answers[5] = intake.bias[2]
    np.save(intake.path("client-2"), answers)
    for combination in (
        AggregationConfig(prior_correction="none"),
        AggregationConfig(),
        AggregationConfig(prior_correction="bias"),
    ):
        view = apply_aggregation_config(intake, combination)
        (_, weights), *_ = iter_chunks(view, "bias")
        assert weights[2, 5] == pytest.approx(0, abs=1e-5)
        assert (np.delete(weights[:, 5], 2) > 0.01).all()


def test_weights_by_bias_are_those_by_norm_once_the_bias_is_taken_out(tmp_path: Path) -> None:
    intake = stored(tmp_path, "float32", 4)
    assert intake.bias is not None
    view = replace(intake, prior_factors=1 / intake.bias)
    np.testing.assert_allclose(mixture(view, "bias"), mixture(view, "norm"), atol=1e-4)
