"""After a run, the student is compared with a constant prediction."""

import numpy as np
import pandas as pd
import pytest
from scipy.special import expit, logit

import fedkd
from fedkd.errors import SEE_SIGNALS
from fedkd.metrics.bootstrap import (
    BOOTSTRAP_ERROR,
    compute_bootstrap_errors,
    gain_over_constant,
    make_bootstrap,
)
from fedkd.metrics.chance import check_against_constant
from fedkd.metrics.scores import score_by_client

RNG = np.random.default_rng(0)
COST = 1 - np.eye(2)
RISK = expit(RNG.normal(-4.5, 1.2, 6000))  # about 2%, and hardly ever the more probable class
Y = (RNG.random(6000) < RISK).astype(np.int64)
CONSTANT = np.full(6000, RISK.mean())
BLURRED = expit((logit(RISK) + logit(CONSTANT)) / 2)


def as_probs(risk):
    return np.column_stack([1 - risk, risk])


def warnings_for(student, generator=None):
    students = {"knot": as_probs(student)}
    baselines = {} if generator is None else {"generator-classifier": as_probs(generator)}
    models = students | baselines
    bootstrap = make_bootstrap(Y, COST, None)
    metrics = compute_bootstrap_errors(models, ["knot"], bootstrap)
    for name, probs in models.items():
        metrics[name] |= score_by_client(probs, Y, Y, (), cost=COST, coordinates=None)
    notices = check_against_constant(students, baselines, metrics, bootstrap)
    return {notice.code: notice.details for notice in notices}


def test_gain_over_a_constant_has_the_standard_error_of_the_paired_log_losses():
    gains = np.where(Y, np.log(RISK / Y.mean()), np.log((1 - RISK) / (1 - Y.mean())))
    gain, error = gain_over_constant(as_probs(RISK), make_bootstrap(Y, COST, None))
    standard_error = gains.std() / np.sqrt(len(Y))
    assert gain == pytest.approx(gains.mean(), abs=0.3 * standard_error)
    assert error == pytest.approx(1.96 * standard_error, rel=0.2)


@pytest.mark.parametrize("is_informed", [True, False])
def test_continuous_target_is_compared_with_its_mean(is_informed):
    share = np.linspace(0, 1, 300)
    target = 100 + 10 * share + np.random.default_rng(0).normal(size=300)
    values = np.array([[100.0], [110.0]])
    bootstrap = make_bootstrap((target > 105) * 1, COST, values, target=target)
    gain, error = gain_over_constant(as_probs(share if is_informed else 0 * share + 0.5), bootstrap)
    assert (gain > error) == is_informed


@pytest.mark.parametrize("input_type", ["table", "array", "text"])
def test_useless_student_of_numbers_is_led_to_the_guide_on_signals(input_type):
    students = {"knot": as_probs(CONSTANT)}
    metrics = {"knot": {"auroc": 0.5, BOOTSTRAP_ERROR: {"auroc": 0.05}}}
    bootstrap = make_bootstrap(Y, COST, None)
    (notice,) = check_against_constant(students, {}, metrics, bootstrap, input_type)
    assert (SEE_SIGNALS in notice) == (input_type != "text")


def test_good_model_of_a_rare_outcome_gets_no_warning():
    assert warnings_for(RISK, BLURRED) == {}


@pytest.mark.parametrize("student", [CONSTANT, RISK[::-1]], ids=["constant", "unrelated"])
def test_models_at_chance_get_one_warning(student):
    details = {"method": "knot", "better": [], "is_miscalibrated": False}
    assert warnings_for(student, CONSTANT) == {"no_better_than_constant": details}


@pytest.mark.slow
def test_failed_student_is_distinguished_from_data_without_signal():
    assert warnings_for(CONSTANT, RISK)["no_better_than_constant"]["better"] == [
        "generator-classifier"
    ]
    assert warnings_for(expit(logit(RISK) + 4))["no_better_than_constant"]["is_miscalibrated"]


@pytest.mark.slow
def test_run_on_random_labels_says_so_without_baselines(tmp_path):
    rng = np.random.default_rng(0)
    rows = pd.DataFrame(rng.normal(size=(400, 2)), columns=["a", "b"])
    rows["label"] = rng.integers(2, size=400)
    transfer = {"from": "synthetic", "max_samples": 200}
    result = fedkd.run(
        {
            "data": {"source": rows, "input_type": "table", "transfer": transfer},
            "clients": {"count": 2},
            "method": "cross-entropy",
            "run": {"baselines": False, "output_dir": str(tmp_path)},
        }
    )
    assert sum("constant prediction" in warning for warning in result.warnings) == 1


def test_good_ranking_with_an_uncertain_nll_blames_the_test_set():
    assert warnings_for(expit(logit(RISK) * 2.1 + 1.5)).keys() <= {"inconclusive_test_set"}
