"""Metrics from additive sums against those of the pooled samples."""

from dataclasses import asdict

import numpy as np
import pytest
from scipy.special import expit

from fedkd.federation.releases.metric_noise import could_be_honest, noisy_sums, scores_with_noise
from fedkd.generators.perturbation import COUNT_NOISE, Perturbation
from fedkd.metrics.additive import SENSITIVITY, UNIT, scores_from_sums, sum_scores, sum_shapes
from fedkd.metrics.risk import compute_risk_scores
from fedkd.metrics.scores import compute_scores

SOURCES = [Perturbation(bytes([index])) for index in range(200)]


def predictions(size: int, num_classes: int = 2) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(0)
    if num_classes == 2:
        risk = expit(rng.normal(-2, 1.5, size))
        return np.column_stack([1 - risk, risk]), (rng.random(size) < 0.8 * risk) * 1
    probs = rng.dirichlet(np.ones(num_classes), size)
    return probs, rng.multinomial(1, probs).argmax(axis=1)


def total(probs: np.ndarray, y_true: np.ndarray, num_sites: int, seed: int | None = None) -> dict:
    """Sum over sites, which add noise if there is a seed."""
    sites = []
    for k in range(num_sites):
        source = None if seed is None else Perturbation(bytes([seed, k]))
        sites.append(noisy_sums(probs[k::num_sites], y_true[k::num_sites], source))
    return {name: sum(site[name] for site in sites) for name in sites[0]}


def constant(risk: float, size: int) -> np.ndarray:
    return np.tile([1 - risk, risk], (size, 1))


@pytest.mark.parametrize("num_classes", [2, 4])
@pytest.mark.parametrize("reverse", [False, True])
def test_summed_sites_give_the_pooled_metrics(num_classes, reverse):
    probs, y_true = predictions(4000, num_classes)
    if reverse:
        probs, y_true = probs[:, ::-1], num_classes - 1 - y_true
    expected = asdict(compute_scores(probs, y_true, 1 - np.eye(num_classes), None))
    positive = 0 if reverse else 1
    expected |= asdict(compute_risk_scores(probs, y_true, positive)) | {
        "w1": None,
        "ece": None,
        "num_samples": 4000,
    }
    scores = scores_from_sums(total(probs, y_true, 4), positive)
    assert set(scores) == {name for name, value in expected.items() if value is not None}
    tolerances = {"auroc": 0.005, "average_precision": 0.03, "calibration_slope": 0.03}
    tolerances |= {"predicted_observed": 0.005}
    for name, value in scores.items():
        assert value == pytest.approx(expected[name], abs=tolerances.get(name, 6e-4)), name


@pytest.mark.slow
@pytest.mark.parametrize(("num_sites", "size"), [(4, 150), (16, 50)])
@pytest.mark.parametrize("num_classes", [2, 4])
def test_metrics_of_small_sites_are_unbiased_and_within_their_error_bars(
    num_sites, size, num_classes
):
    probs, y_true = predictions(num_sites * size, num_classes)
    exact = scores_from_sums(total(probs, y_true, 1))
    draws = [scores_from_sums(total(probs, y_true, num_sites, seed)) for seed in range(60)]
    _, errors = scores_with_noise(total(probs, y_true, num_sites, 0), 0)
    assert errors["accuracy"] < 0.03 and errors.get("auroc", 0) < 0.04
    assert ("auroc" in errors) == (num_classes == 2)
    for name, half_width in errors.items():
        deviations = np.array([draw[name] - exact[name] for draw in draws])
        # Half of the noise is four standard errors. Precision is far from linear in few events.
        max_bias = deviations.std() * (1 if name == "average_precision" else 0.5)
        assert abs(deviations.mean()) < max_bias, name
        assert np.mean(np.abs(deviations) < half_width) > 0.75, name


@pytest.mark.parametrize("num_classes", [2, 5])
def test_noise_has_zero_mean_in_every_value_and_leaves_only_the_size_exact(num_classes):
    probs, _ = predictions(20, num_classes)
    y_true = np.eye(1, 20, dtype=int)[0]  # one patient of a class, and none of any further ones
    exact = sum_scores(probs, y_true)
    draws = [noisy_sums(probs, y_true, source) for source in SOURCES]
    assert all(map(could_be_honest, draws))
    for name in exact.keys() - {"noise"}:
        noise = np.array([(draw[name] - exact[name]).ravel() for draw in draws]) / UNIT
        if name == "totals":
            assert not noise[:, 0].any()
            noise = noise[:, 1:]
        else:
            assert noise.std(axis=0).min() > 0.8 * COUNT_NOISE
        assert (np.abs(noise.mean(axis=0)) < 4 * noise.std(axis=0) / len(draws) ** 0.5).all()


@pytest.mark.slow
@pytest.mark.parametrize("is_perfect", [False, True])
def test_averaging_many_students_does_not_restore_a_class_size(is_perfect):
    """The errors of a constant student count the ill, and so do the alarms of a perfect one."""
    y_true = np.repeat([0, 1], [47, 3])
    errors = []
    for source in SOURCES[:20]:
        estimates = []
        for risk in np.linspace(0.01, 0.3, 30):
            probs = constant(risk, 50)
            if is_perfect:
                probs[y_true == 1] = risk, 1 - risk
            sums = noisy_sums(probs, y_true, source)
            counted = sums["classes"][1, 1] if is_perfect else 50 * UNIT - sums["totals"][1]
            estimates.append([sums["classes"][0, 1], sums["risks"][1].sum(), counted])
        errors.append(np.mean(estimates, axis=0) / UNIT - 3)
    assert np.std(errors, axis=0).min() > 0.6 * COUNT_NOISE
    assert np.ptp(errors, axis=1).max() < 1  # All three show the same noisy size.


def test_reordering_the_classes_draws_no_new_class_sizes():
    probs, y_true = predictions(50)
    first = noisy_sums(probs, y_true, SOURCES[0])
    second = noisy_sums(probs[:, ::-1], 1 - y_true, SOURCES[0])
    np.testing.assert_allclose(first["classes"][0], second["classes"][0, ::-1], atol=1)


@pytest.mark.parametrize("num_visits", [1, 10])
def test_bin_of_the_only_ill_person_is_hard_to_find(num_visits):
    """The attacker knows the noise, and picks the step that best fits the cumulative counts."""
    healthy = expit(np.linspace(-6, 6, 50))
    groups = [*map(str, range(50)), *["ill"] * num_visits]
    y_true = np.repeat([0, 1], [50, num_visits])
    risk = np.append(healthy, np.full(num_visits, expit(0.1)))
    probs = np.column_stack([1 - risk, risk])
    true_bin = sum_scores(probs, y_true)["risks"][1].argmax()
    steps = np.triu(np.ones((32, 32)))
    hits = []
    for source in SOURCES:
        cumulative = noisy_sums(probs, y_true, source, groups)["risks"][1].cumsum()
        hits.append(np.square(cumulative - cumulative[-1] * steps).sum(axis=1).argmin() == true_bin)
    assert np.mean(hits) < 0.3


@pytest.mark.parametrize(
    ("name", "value"), [("classes", 500 * UNIT), ("noise", -1), ("noise", 1e9)]
)
def test_sums_beyond_any_noise_are_recognized(name, value):
    sums = total(*predictions(50), 1, seed=0)
    sums[name].flat[0] = value
    assert not could_be_honest(sums)


@pytest.mark.parametrize("num_classes", [2, 3])
def test_removing_a_sample_stays_within_the_sensitivity(num_classes):
    probs, y_true = predictions(60, num_classes)
    probs[:12] = np.eye(num_classes)[np.arange(12) % num_classes]
    full = sum_scores(probs, y_true)
    changes = []
    for index in range(60):
        rest = sum_scores(np.delete(probs, index, 0), np.delete(y_true, index))
        changes.append(np.sqrt(sum(np.square(full[n] - rest[n]).sum() for n in full)))
    # A sample is right or wrong, so it fills at most 7 of the 9 entries, or 5 without risks.
    attainable = np.sqrt((7 if num_classes == 2 else 5) / 9) * SENSITIVITY
    assert 0.99 * attainable < max(changes) <= SENSITIVITY


@pytest.mark.parametrize("num_classes", [2, 30])
@pytest.mark.parametrize("size", [0, 3, 40])
def test_small_test_sets_have_declared_shapes_and_no_undetermined_metrics(size, num_classes):
    probs, y_true = predictions(size, num_classes)
    sums = noisy_sums(probs, y_true * (num_classes > 2), SOURCES[0])
    assert {name: values.shape for name, values in sums.items()} == sum_shapes(num_classes)
    scores, _ = scores_with_noise(sums, 0)
    assert scores["num_samples"] == size and np.isfinite(list(scores.values())).all()
    assert "auroc" not in scores and (size > 3 or "accuracy" not in scores)


def test_noise_is_reported_and_drowned_metrics_are_left_out():
    sums = total(*predictions(8000), 1)
    exact = scores_from_sums(sums)
    rng = np.random.default_rng(1)

    def add_noise(stddev: float):
        return scores_with_noise({n: rng.normal(v, stddev) for n, v in sums.items()}, stddev)

    scores, errors = add_noise(5 * SENSITIVITY)
    assert {"auroc", "brier", "predicted_observed", "accuracy"} <= set(errors)
    assert all(0 < abs(scores[name] - exact[name]) < 2 * errors[name] for name in errors)
    assert not add_noise(5000 * SENSITIVITY)[1]
