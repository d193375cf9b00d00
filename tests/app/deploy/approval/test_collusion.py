"""The worst-case epsilon of distributed noise is shown, and limited by the client's policy."""

import re

import pytest
from dp_accounting import get_epsilon_gaussian, get_sigma_gaussian

from fedkd.app.deploy.approval.decisions import review_job
from fedkd.app.run.task_type import make_plan
from fedkd.errors import BudgetError, PolicyError, QuorumError
from tests.app.deploy.distributed_dp import JOB, PRIVACY, TRUSTING, charges, deploy
from tests.app.deploy.jobs import approve, details, run_job, server_run, submit
from tests.app.deploy.reviews import configure, deploy_reviews
from tests.cache.tiny import tiny
from tests.errors import events, raises


def worst_case(epsilon, num_honest, num_jobs=1):
    """Return the epsilon of one client's shares of noise that was calibrated to ``epsilon``."""
    sigma = get_sigma_gaussian(epsilon, 1e-5) / (num_honest * num_jobs) ** 0.5
    return pytest.approx(get_epsilon_gaussian(sigma, 1e-5), rel=1e-3)


@pytest.fixture(scope="module")
def one_of_ten(tmp_path_factory):
    client = deploy_reviews(tmp_path_factory.mktemp("collusion") / "d", "", "abcdefghij")
    configure(client, teacher={"num_features": 64})
    return client


def review(client, policy, *overrides):
    (client / "policy.toml").write_text(policy)
    return approve(client, submit(client.parents[1], *JOB, *overrides))


@pytest.mark.parametrize(
    ("limit", "overrides"),
    [
        ("", []),
        ("", ["privacy.max_unmasked_epsilon=100"]),  # Only the operator can accept it.
        ("max_unmasked_epsilon = 7", ["privacy.max_dropout=0"]),
    ],
)
def test_distributed_noise_needs_a_limit_that_covers_collusion(one_of_ten, limit, overrides):
    with raises(BudgetError, key="max_unmasked_epsilon"):
        review(one_of_ten, f"epsilon = 3\n{limit}", *overrides)


@pytest.mark.parametrize(("max_dropout", "num_honest"), [(1 / 3, 4), (0, 7)])
def test_review_shows_the_epsilon_under_collusion(one_of_ten, max_dropout, num_honest):
    policy = "epsilon = 3\nmax_unmasked_epsilon = 10"
    lines = review(one_of_ten, policy, f"privacy.max_dropout={max_dropout}")
    assert [*details(lines, "unmasked_epsilon", "epsilon")] == [worst_case(3, num_honest)]


@pytest.mark.slow
def test_refusal_names_the_largest_epsilon_that_fits(one_of_ten):
    with raises(BudgetError, key="max_unmasked_epsilon") as caught:
        review(one_of_ten, "epsilon = 3")
    largest = float(re.search(r"privacy.epsilon = ([\d.]+)", caught.value.hint)[1])
    lines = review(one_of_ten, "epsilon = 3", f"privacy.epsilon={largest}")
    assert [*details(lines, "unmasked_epsilon", "epsilon")] == [pytest.approx(3, rel=0.01)]
    with raises(BudgetError, key="max_unmasked_epsilon"):
        review(one_of_ten, "epsilon = 3", f"privacy.epsilon={largest + 0.01}")


def test_review_shows_the_smallest_sum(one_of_ten):
    lines = review(one_of_ten, TRUSTING)
    assert [*details(lines, "smallest_sum", "size")] == [5]
    assert [*details(lines, "exposed_totals", "min_clients")] == [10]


def test_own_min_clients_must_bind_the_peers_too(one_of_ten):
    """Despite ``max_dropout = 0``, they would unmask a sum of nine if only they were invited."""
    policy = f"{TRUSTING}\nmin_clients = 10"
    with raises(PolicyError, key="min_clients"):
        review(one_of_ten, policy, "privacy.max_dropout=0", "privacy.spare_clients=0")
    lines = review(one_of_ten, policy, "privacy.min_clients=10", "privacy.spare_clients=0")
    assert [*details(lines, "smallest_sum", "size")] == [10]
    assert not details(lines, "exposed_totals", "min_clients")


@pytest.mark.slow
def test_default_limit_accepts_jobs_whose_worst_case_fits_the_budget(one_of_ten):
    shared = review(one_of_ten, "epsilon = 3", "privacy.epsilon=1")
    assert [*details(shared, "unmasked_epsilon", "epsilon")] == [worst_case(1, 4)]
    local = review(one_of_ten, "epsilon = 3", "privacy.secure_aggregation=false")
    assert not details(local, "unmasked_epsilon", "epsilon")


@pytest.mark.slow
def test_limit_covers_all_jobs_even_if_they_were_approved_together(tmp_path, monkeypatch):
    # Each job has a worst case of 1.47, and two have 2.15.
    client = deploy(root := tmp_path / "d", "epsilon = 3\nmax_unmasked_epsilon = 2")
    first, second = (submit(root, *JOB, "privacy.epsilon=1", "run.max_retries=0") for _ in range(2))
    for name in "abc":
        approve(client.with_name(name), second)
    run_job(root, first)
    with raises(BudgetError, key="max_unmasked_epsilon"):
        approve(client, second)
    monkeypatch.setattr("tests.app.deploy.jobs.approve", lambda *_: None)
    with raises(QuorumError):
        run_job(root, second)
    assert events(server_run(root, second), key="max_unmasked_epsilon")
    assert len(charges(client)) == 1
    (client / "policy.toml").write_text("epsilon = 3")
    lines = review_job(client, first.id)
    assert [*details(lines, "unmasked_epsilon", "epsilon")] == [worst_case(1, 2)]
    lines = approve(client, submit(root, *JOB, "privacy.epsilon=1"))
    assert [*details(lines, "unmasked_epsilon", "epsilon")] == [worst_case(1, 2, num_jobs=2)]


@pytest.mark.slow
def test_check_shows_and_limits_the_epsilon_under_collusion(tmp_path):
    changes = {"privacy": PRIVACY, "clients.count": 10}
    lines = [text for _, text in make_plan(tiny(tmp_path, changes, public=True)).releases]
    assert [*details(lines, "unmasked_epsilon", "epsilon")] == [worst_case(3, 4)]
    with raises(PolicyError, key="privacy.max_unmasked_epsilon"):
        make_plan(tiny(tmp_path, changes, {"privacy.max_unmasked_epsilon": 6}, public=True))
