"""The forecast of a DP run's utility, against the outcome and in a job's review."""

import numpy as np
import pytest
from sklearn.metrics import roc_auc_score

from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.app.deploy.approval.review import describe_plan
from fedkd.app.prepare.forecast.signal_to_noise import forecast_utility
from fedkd.app.scenario.load import parse_scenario
from fedkd.data.schema.model import DataSchema
from fedkd.data.types.table import TableRows
from fedkd.generators import SENSITIVITY, PublicFacts
from tests.app.deploy.jobs import submit
from tests.app.deploy.reviews import deploy_reviews
from tests.errors import codes

NOISE = 3.73  # epsilon 1


def forecast(sizes, num_columns=25, frequency=None, **privacy):
    """Return the forecast for a table with two classes, its plan and its schema."""
    limits = {"minimum": -3, "maximum": 3}
    fields = [
        {"name": f"x{i}", "type": "number", "constraints": limits} for i in range(num_columns)
    ]
    schema = DataSchema.from_dict({"fields": fields})
    values = {"name": "a", "clients": {"count": len(sizes)}, "method": [{"name": "kd"}]}
    values |= {"data": {"source": "a.csv", "input_type": "table"}}
    values |= {"labels": {"min_frequency": frequency}, "privacy": {"epsilon": 1, **privacy}}
    plan = parse_scenario(values).plan
    return forecast_utility(plan, sizes, NOISE, 2, schema), plan, schema


@pytest.mark.parametrize("secure", [False, True])
@pytest.mark.parametrize("frequency", [None, 0.07])
def test_rare_outcome_is_drowned_at_small_sites_but_not_in_a_large_trial(frequency, secure):
    small, large = (
        forecast(sizes, frequency=frequency, secure_aggregation=secure)[0]
        for sizes in ([300] * 6, [2000] * 16)
    )
    assert (small.code, large.code) == ("low_signal", "signal")


@pytest.mark.parametrize(
    ("size", "share", "grade"),
    [(48, 1, "near_chance"), (48, 0.2, "large_loss"), (9, 0.2, "near_chance")],
)
def test_votes_reach_chance_at_smaller_sites_than_the_statistics_do(size, share, grade):
    """These are the sizes of `mushroom` at the ratios 11 and 2 in the benchmark of noisy votes."""
    _, plan, schema = forecast([size] * 3, 21)
    notice = forecast_utility(plan, [size] * 3, NOISE, 2, schema, statistics_share=share)
    assert notice.details["grade"] == grade


def test_required_size_grows_with_the_noise_per_cell():
    def required(*args, **privacy):
        return forecast(*args, **privacy)[0].details["required"]

    base = required([10] * 4, 4)
    assert required([10] * 16, 4) == pytest.approx(2 * base, abs=2)
    assert required([10] * 4, 16) == pytest.approx(2 * base, abs=2)
    assert required([10] * 4, 4, secure_aggregation=True) < base


@pytest.mark.parametrize(("frequency", "code"), [(0.005, "low_signal"), (0.3, "signal")])
def test_verdict_matches_the_classifier_from_noisy_statistics(frequency, code):
    notice, plan, schema = forecast([1000] * 4, 10, frequency)
    rng = np.random.default_rng(0)
    labels = (np.arange(4000) < 4000 * frequency).astype(np.int64)
    values = rng.normal(0.4 * labels, size=(10, 4000)).clip(-3, 3)
    rows = TableRows.from_columns(dict(zip(schema.names, values, strict=True)), "rows", None)
    kind = plan.generator.from_facts(PublicFacts(2, 4000, 2 * NOISE, schema))
    exact = kind.compute(rows, labels, None)

    def gain(stddev):
        noisy = {name: rng.normal(array, stddev) for name, array in exact.items()}
        return roc_auc_score(labels, kind.fit(noisy, stddev).predict_proba(rows)[:, 1]) - 0.5

    kept = np.mean([gain(2 * NOISE * SENSITIVITY) for _ in range(5)]) / gain(0)
    assert notice.code == code == ("signal" if kept > 0.75 else "low_signal")


@pytest.mark.parametrize(("epsilon", "code"), [(1, "low_signal"), (1000, "signal")])
def test_review_forecasts_with_the_noise_that_the_client_would_add(tmp_path, epsilon, code):
    client = deploy_reviews(root := tmp_path / "d", f"epsilon = {epsilon}\n")
    job = submit(root, "privacy.epsilon=1000", "labels.min_frequency=0.5")
    assert code in codes(describe_plan(JobPlan(client, job)))
