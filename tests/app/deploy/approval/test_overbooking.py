"""Approval reserves no budget, so a job that no longer fits is refused before it spends any."""

import pytest

from fedkd.errors import BudgetError
from fedkd.federation.privacy.accountant import compute_epsilon
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.protocol.messages import read_refusal
from tests.app.deploy import hospitals
from tests.app.deploy.coordinator import ask
from tests.app.deploy.jobs import approve, run_job, submit
from tests.app.deploy.reviews import configure, deploy_reviews
from tests.errors import assert_refused

POLICY = "epsilon = 2\nallow = ['defaults', 'codistillation']"
DP_SGD = "privacy.mechanism={name='dp-sgd', steps=2}"
PATE = "privacy.mechanism={name='pate', num_teachers=2}"
ONE_SHOT = "algorithm.name=one-shot"


def spent(client) -> float:
    return compute_epsilon(open_budget(client / "state", "").ledger.events, 1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        (DP_SGD, "algorithm.name=consensus", "algorithm.rounds=4"),
        (DP_SGD, ONE_SHOT, "seeds=[0,1]"),
        (PATE, ONE_SHOT, "seeds=[0,1]"),
    ],
)
def test_job_of_which_only_a_part_fits_is_refused_at_its_start(settings, tmp_path, monkeypatch):
    client = deploy_reviews(root := tmp_path / "d", POLICY, names="ab")
    for name in "ab":
        configure(client.with_name(name), teacher={"model": "bow", "num_features": 64})
    waiting = submit(root, "privacy.epsilon=1.5", *settings)
    approve(client, waiting)
    assert not read_refusal(ask(client, waiting.runs[0], "query.describe"))
    run_job(root, submit(root, "privacy.epsilon=1.5", DP_SGD, ONE_SHOT, "seeds=[9]"), 9)
    assert_refused(ask(client, waiting.runs[0], "query.describe"), BudgetError, key="epsilon")
    assert spent(client) <= 1.5

    # A new approval calibrates the noise to what is left, and all seeds then fit.
    for name in "ab":
        approve(client.with_name(name), waiting)
    monkeypatch.setattr("tests.app.deploy.jobs.approve", lambda *_: None)
    for seed in waiting.runs:
        run_job(root, waiting, seed)
    assert 1.9 < spent(client) <= 2


@pytest.mark.slow
def test_statistics_are_not_released_for_a_teacher_that_no_longer_fits(tmp_path):
    root = hospitals.deploy(tmp_path, "epsilon = 2")
    client = root / "clients" / hospitals.NAMES[0]
    settings = DP_SGD, "privacy.epsilon=1.5", "clients.evaluate_student=false", "student.epochs=2"
    waiting = submit(root, *settings)
    approve(client, waiting)
    run_job(root, submit(root, *settings, "seeds=[9]"), 9)
    assert_refused(ask(client, waiting.runs[0], "query.describe"), BudgetError, key="epsilon")
    approve(client, waiting)
    assert not read_refusal(ask(client, waiting.runs[0], "query.describe"))
