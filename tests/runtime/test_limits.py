"""The limits that `check` and a client's review demand are enough for the whole run."""

from __future__ import annotations

import pytest

from fedkd.app.report.results import read_result
from fedkd.app.tasks.task_type import make_plan
from fedkd.errors import PolicyError
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.privacy.ledger import Ledger
from tests.deploy import hospitals
from tests.deploy.federation import set_policy
from tests.deploy.jobs import approve, details, review, run_job, submit
from tests.errors import events, raises
from tests.system.anchored import CLIENTS, SECURE, skewed
from tests.system.small import run

LELP = {"name": "lelp", "splitter": "pca", "objective": "joint", "temperature": 1}
CONSENSUS = {"protocol": "consensus", "count": 3}
CASES = {
    "plain": {},
    "evaluated": {"clients": CLIENTS | {"evaluate_student": True}},
    "secure": {"privacy": SECURE},
    "secure-12": {"privacy": SECURE, "clients": {"count": 12}},
    "declining": {
        "privacy": {
            "override": [{"clients": [0], "allow": ["defaults", "-anchored_rounds", "-validation"]}]
        }
    },
    "consensus": {"rounds": CONSENSUS},
    "lelp": {"method": [LELP]},
}
CONSENT = "allow = ['defaults', 'exact_statistics', 'anchored_rounds', 'validation']\n"
JOB = "rounds.count=2", "clients.evaluate_student=false"
# The statistics, three validations, and 400 queries for an independent and two anchored teachers.
JOB_QUERIES = 1 + 3 + 3 * 400


def limited(out, case, **limits):
    tables = CASES[case]
    return skewed(out, **tables | {"privacy": tables.get("privacy", {}) | limits})


def demanded(scenario) -> dict[str, int]:
    return dict(dict(make_plan(scenario).releases)["limits"].details)


def test_every_round_counts(tmp_path):
    assert demanded(skewed(tmp_path, rounds={"count": 5}))["max_queries"] == 1 + 6 + 5 * 300


@pytest.mark.parametrize("case", CASES)
def test_one_less_than_demanded_is_refused(tmp_path, case):
    for key, limit in demanded(limited(tmp_path, case)).items():
        with raises(PolicyError, key=f"privacy.{key}", value=limit - 1):
            make_plan(limited(tmp_path, case, **{key: limit - 1}))


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_demanded_limits_cover_all_rounds(tmp_path, case):
    limits = demanded(limited(tmp_path, case))
    folder = run(limited(tmp_path, case, **limits))
    assert not events(folder, event="unusable reply")
    assert len(read_result(folder).rounds) == 3
    ledgers = [Ledger(file).refresh() for file in folder.clients.glob("*/ledger.jsonl")]
    # After independent teachers, the last anchored round of the schedule is not needed.
    unused = 300 if case in ("declining", "lelp") else 0
    assert max(ledger.samples_released for ledger in ledgers) == limits["max_queries"] - unused
    assert max(ledger.bytes_sent for ledger in ledgers) > limits["max_bytes"] / 2


@pytest.mark.parametrize("seeds", [[0], [0, 1]])
def test_client_refuses_a_job_whose_schedule_exceeds_its_limit(tmp_path, seeds):
    required = len(seeds) * JOB_QUERIES
    root = hospitals.deploy(tmp_path, f"{CONSENT}max_queries = {required - 1}\n")
    client = root / "clients/a"
    assert details(review(client, *JOB, f"seeds={seeds}"), "refused", "key") == {"max_queries"}
    job = submit(root, *JOB, f"seeds={seeds}")
    with raises(PolicyError, key="max_queries", value=required - 1, mentions=str(required)):
        approve(client, job)
    set_policy(client, f"{CONSENT}max_queries = {required}\n")
    approve(client, job)


@pytest.mark.slow
def test_answers_count_against_later_jobs_but_not_twice_against_their_own(tmp_path):
    root = hospitals.deploy(tmp_path, f"{CONSENT}max_queries = {JOB_QUERIES}\n")
    client = root / "clients/a"
    job = submit(root, *JOB)
    assert not events(run_job(root, job), event="unusable reply")
    approve(client, job)
    used = open_budget(client / "state", "").ledger.samples_released
    with raises(PolicyError, key="max_queries", mentions=str(used + JOB_QUERIES)):
        approve(client, submit(root, *JOB))
