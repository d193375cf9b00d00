"""The public aggregation functions, compared with plain formulas, POT and a scenario."""

import subprocess
import sys
import tracemalloc
from pathlib import Path
from typing import get_args
from unittest.mock import patch

import numpy as np
import ot
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import special, stats

from fedkd.aggregation import (
    aggregate,
    barycenter,
    chunks,
    correct_prior,
    prepare_teachers,
    soft_labels,
    teacher_weights,
)
from fedkd.aggregation.config import AggregationConfig, RobustRule
from fedkd.aggregation.means import mixture
from fedkd.aggregation.priors import fit_ensemble
from fedkd.methods.knot import KNOT
from fedkd.metrics import semantic_distance
from tests.end_to_end.small import run, small
from tests.errors import raises

ROOT = Path(__file__).resolve().parents[2]
TOLERANCES = {"float64": 1e-9, "float32": 1e-6, "float16": 1e-3, "bfloat16": 8e-3}
PROBS = np.random.default_rng(0).dirichlet(np.ones(3), (4, 2))
COST = (np.arange(3.0)[:, None] - np.arange(3.0)) ** 2
property_settings = settings(max_examples=40, deadline=None, derandomize=True)


def to_numpy(values):
    return values.detach().double().numpy() if torch.is_tensor(values) else values.astype(float)


def normalized(values):
    return values / values.sum(axis=-1, keepdims=True)


@st.composite
def inputs(draw):
    """Draw probabilities of any shape, dtype and strides, a float64 copy and integer weights."""
    n, k, c = (draw(st.integers(low, 6)) for low in (1, 1, 2))
    rng = np.random.default_rng(draw(st.integers(0, 1000)))
    dtype = getattr(torch, draw(st.sampled_from(list(TOLERANCES))))
    probs = torch.tensor(rng.dirichlet(np.full(c, 2), (2 * n, k)), dtype=dtype)
    views = [probs[:n], probs[::2], probs[:1].expand(n, k, c), probs[:n].mT.contiguous().mT]
    probs = draw(st.sampled_from(views))
    if dtype != torch.bfloat16 and draw(st.booleans()):
        probs = probs.numpy()[:: draw(st.sampled_from([1, -1]))]
        probs.flags.writeable = False
    else:
        probs.requires_grad_(draw(st.booleans()))
    weights = rng.integers(1, 5, draw(st.sampled_from([(k,), (1, k), (n, k)])))
    return probs, normalized(to_numpy(probs)), weights


def assert_matches(actual, probs, expected, atol=0.0):
    assert (type(actual), actual.dtype, actual.shape) == (type(probs), probs.dtype, expected.shape)
    atol += TOLERANCES[str(probs.dtype).removeprefix("torch.")]
    np.testing.assert_allclose(to_numpy(actual), expected, atol=atol)


@pytest.mark.slow
@property_settings
@given(inputs())
def test_aggregation_rules_match_unweighted_formulas_on_repeated_teachers(case):
    probs, p, weights = case
    counts = np.broadcast_to(weights, p.shape[:2])
    for rule, formula in {
        "mean": lambda x: x.mean(axis=0),
        "geometric-mean": stats.gmean,
        "median": lambda x: np.median(x, axis=0),
    }.items():
        expected = np.stack([formula(x.repeat(n, axis=0)) for x, n in zip(p, counts, strict=True)])
        with patch.object(chunks, "CPU_CACHE_FLOATS", 8):
            actual = aggregate(probs, weights, rule=rule)
        assert_matches(actual, probs, normalized(expected), 1e-7 * (rule == "median"))


@pytest.mark.slow
@property_settings
@given(inputs())
def test_teacher_weights_and_class_prior_correction_match_formulas(case):
    probs, p, _ = case
    sizes, bias = np.arange(p.shape[1]) + 1, special.softmax(p[0] + np.arange(p.shape[2]), axis=1)
    for scheme, expected in {
        "uniform": np.ones(p.shape[:2]),
        "size": np.tile(sizes, (len(p), 1)),
        "bias": np.linalg.norm(p - bias, axis=2),
        "norm": np.linalg.norm(p - 1 / p.shape[2], axis=2),
    }.items():
        actual = teacher_weights(probs, scheme, sizes=sizes, bias=bias)
        assert_matches(actual, probs, normalized(expected))
    expected = normalized((p + 1e-6) / bias**0.5)
    assert_matches(correct_prior(probs, 0.5, priors=bias), probs, expected, 1e-6)
    np.testing.assert_array_equal(normalized(to_numpy(probs)), p)


def test_estimated_prior_is_mean_prediction():
    p = np.random.default_rng(0).dirichlet([4, 2, 1], (5000, 2))
    for strength in (1, "tuned"):
        known = correct_prior(p, strength, priors=p.mean(axis=0))
        np.testing.assert_allclose(correct_prior(p, strength), known, atol=1e-3)


@pytest.mark.slow
@settings(property_settings, max_examples=15)
@given(inputs())
def test_barycenter_matches_pot(case):
    probs, p, weights = case
    cost = abs(np.arange(p.shape[2])[:, None] - np.arange(p.shape[2])).astype(float)
    w = normalized(np.broadcast_to(weights, p.shape[:2]))[-1]
    expected = ot.bregman.barycenter_debiased(p[-1].T, cost, 0.2 * cost.max(), w, stopThr=1e-8)
    actual = barycenter(probs, weights, cost=cost, relative_reg=0.2)
    assert_matches(actual[-1], probs, expected, 1e-3)


@pytest.mark.parametrize("solver", ["auto", "pot"])
def test_barycenter_of_one_hot_votes_lies_between_them(solver):
    actual = barycenter(np.eye(3)[None, [0, 2]], cost=COST, solver=solver)
    np.testing.assert_allclose(actual, [[0, 1, 0]], atol=1e-3)


@pytest.mark.parametrize("rule", ["geometric-mean", "median"])
def test_aggregating_one_vote_per_class_gives_uniform_soft_labels(rule):
    np.testing.assert_allclose(aggregate(np.eye(3, dtype=int)[None], rule=rule), 1 / 3)


@property_settings
@given(inputs())
def test_semantic_distance_is_macro_averaged_error_of_the_expected_label(case):
    probs = case[0][:, 0]
    labels, stars = np.arange(len(probs)) % 2, np.arange(probs.shape[1])
    errors = abs(case[1][:, 0] @ stars - labels)
    expected = np.mean([errors[labels == label].mean() for label in set(labels)])
    assert semantic_distance(probs, torch.tensor(labels), stars) == pytest.approx(expected)


@pytest.mark.whole_run
def test_soft_labels_equal_distillation_targets_of_a_federated_run(tmp_path, monkeypatch):
    calls, build = [], KNOT.build_targets

    def record(self, predictions, *args):
        calls.append((predictions, build(self, predictions, *args)))
        return calls[-1][1]

    monkeypatch.setattr(KNOT, "build_targets", record)
    run(small(tmp_path, method=[{"name": "knot"}], algorithm={"name": "one-shot"}))
    stored, targets = calls[0]
    probs = np.stack([np.load(stored.path(name)) for name in stored.clients], axis=1)
    open_set = {"odds": stored.odds.T, "class_counts": stored.class_counts}
    actual = soft_labels(probs.astype(np.float32), sizes=stored.client_sizes, **open_set)
    assert stored.instance_weights is not None
    np.testing.assert_allclose(actual, targets.probs.numpy(), atol=1e-6)


@pytest.mark.parametrize("robust", get_args(RobustRule))
@pytest.mark.parametrize("weighting", ["size", "bias"])
def test_functional_aggregation_api_matches_aggregation_config(make_predictions, robust, weighting):
    rng = np.random.default_rng(0)
    logits = 2 * rng.normal(size=(60, 1, 3)) + rng.normal(size=(60, 5, 3))
    logits[:, 0] *= -1
    probs = special.softmax(logits, axis=2).astype(np.float16).astype(np.float32)
    sizes, bias = np.arange(1.0, 6.0), rng.dirichlet(np.ones(3), 5)
    options = {"robust": robust}
    stored = make_predictions(probs.swapaxes(0, 1).copy(), sizes, bias)
    expected = mixture(fit_ensemble(stored, AggregationConfig(**options)), weighting)
    options |= {"sizes": sizes, "bias": bias, "weighting": weighting}
    np.testing.assert_allclose(soft_labels(probs, **options), expected, atol=1e-5)
    np.testing.assert_allclose(aggregate(*prepare_teachers(probs, **options)), expected, atol=1e-5)


def test_computing_soft_labels_does_not_copy_all_teacher_predictions_in_memory():
    probs = np.broadcast_to(np.float32(0.02), (1000, 200, 50))
    tracemalloc.start()
    try:
        soft_labels(probs)
        assert tracemalloc.get_traced_memory()[1] < probs.nbytes / 5
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "function", [aggregate, correct_prior, prepare_teachers, soft_labels, teacher_weights]
)
def test_invalid_probabilities_are_rejected(function):
    for probs in (PROBS[0], PROBS[:0], np.log(PROBS), PROBS * np.nan, PROBS.swapaxes(1, 2)):
        with raises(ValueError, key="probs"):
            function(probs)
    with raises(TypeError, key="probs"):
        function(list(PROBS))


@pytest.mark.parametrize(
    ("function", "options", "key"),
    [
        (aggregate, {"weights": np.ones((2, 4))}, "weights"),
        (aggregate, {"weights": [0, 0]}, "weights"),
        (aggregate, {"weights": torch.ones(2, requires_grad=True)}, "weights"),
        (aggregate, {"rule": "medain"}, "rule"),
        (aggregate, {"rule": "barycenter"}, "cost"),
        (aggregate, {"cost": COST}, "cost"),
        (barycenter, {"cost": np.triu(COST)}, "cost"),
        (barycenter, {"cost": COST, "relative_reg": 0}, "relative_reg"),
        (barycenter, {"cost": COST, "solver": "other"}, "solver"),
        (correct_prior, {"strength": 2}, "strength"),
        (correct_prior, {"priors": np.eye(2, 3)}, "priors"),
        (teacher_weights, {"weighting": "bias"}, "bias"),
        (soft_labels, {"weighting": "other"}, "weighting"),
        (soft_labels, {"sizes": [2, -1]}, "sizes"),
        (soft_labels, {"robust": True}, "robust"),
    ],
)
def test_aggregation_error_names_the_invalid_option(function, options, key):
    with raises(ValueError, key=key):
        function(PROBS, **options)


@pytest.mark.parametrize(
    ("key", "value"),
    [("probs", [[2, -1]]), ("y_true", [-1]), ("y_true", [0.5]), ("coordinates", [0, np.nan])],
)
def test_semantic_distance_names_invalid_argument(key, value):
    with raises(ValueError, key=key):
        semantic_distance(**{"probs": [[1, 0]], "y_true": [0], "coordinates": [0, 1], key: value})


def test_semantic_distance_rejects_a_cost_matrix():
    with raises(ValueError, key="coordinates"):
        semantic_distance([[1, 0, 0]], [1], [[0, 1, 2], [1, 0, 1], [2, 1, 0]])


def test_semantic_distance_is_translation_invariant_in_half_precision():
    probs = torch.full((1, 3), 1 / 3, dtype=torch.bfloat16)
    assert semantic_distance(probs, [0], [2020, 2021, 2022]) == pytest.approx(1)


@pytest.mark.slow
def test_library_imports_no_federation_code():
    code = """
import importlib, pkgutil, sys
from fedkd import aggregation, losses, transport
from fedkd.losses import *
from fedkd.metrics import semantic_distance
for package in (aggregation, losses, transport):
    for module in pkgutil.walk_packages(package.__path__, package.__name__ + "."):
        importlib.import_module(module.name)
loaded = {"fedkd.app.scenario", "fedkd.federation.protocol", "flwr", "ray"} & set(sys.modules)
assert not loaded, loaded
"""
    subprocess.run([sys.executable, "-c", code], check=True, cwd=ROOT)
