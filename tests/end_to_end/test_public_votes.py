"""A table's records vote on its public rows, if every client allows that."""

import pytest

from fedkd.results.seed_result import read_result
from tests.app.deploy import hospitals as deployment
from tests.app.deploy.jobs import run_job, submit
from tests.app.prepare.scenarios import hospitals
from tests.end_to_end.small import run
from tests.errors import events
from tests.patients import patients

PUBLIC = {"data.transfer.from": "train", "data.transfer.max_samples": 60, "privacy.epsilon": 8}
NO_VOTES = ["defaults", "-votes"]


def charged(folder, client):
    return [e["kind"] for e in folder.records("ledger") if e["client"] == client and e["event"]]


@pytest.mark.parametrize(
    ("changes", "algorithm", "mechanism"),
    [
        ({}, "votes", "gaussian"),
        ({"privacy.secure_aggregation": True}, "votes", "gaussian"),
        ({"algorithm.rounds": 1}, "votes", "gaussian"),
        ({"algorithm.rounds": 3}, "votes", "gaussian"),
        ({"algorithm.name": "votes"}, "votes", "gaussian"),
        ({"privacy.allow": NO_VOTES}, "one-shot", "dp-sgd"),
        ({"privacy.allow": ["predictions"]}, "one-shot", "dp-sgd"),
        ({"privacy.override": [{"clients": [1], "allow": NO_VOTES}]}, "one-shot", "dp-sgd"),
        ({"privacy.allow": NO_VOTES, "privacy.secure_aggregation": True}, "one-shot", "gaussian"),
        ({"privacy.unit": "client"}, "one-shot", "gaussian"),
        ({"privacy.statistics_only": True}, "one-shot", "gaussian"),
        ({"privacy.mechanism": {"name": "dp-sgd"}}, "one-shot", "dp-sgd"),
        ({"algorithm.name": "one-shot"}, "one-shot", "dp-sgd"),
    ],
)
def test_votes_are_the_default_only_where_they_are_allowed(tmp_path, changes, algorithm, mechanism):
    plan = hospitals(tmp_path, patients(5), **PUBLIC | changes).plan
    assert (plan.algorithm.name, plan.privacy.mechanism.name) == (algorithm, mechanism)
    assert plan.tops_up == (algorithm == "votes")


@pytest.mark.slow
def test_votes_on_public_rows_report_a_drowned_class(tmp_path):
    rows = patients(750)
    rows.loc[:4, "outcome"] = "rare"
    changes = {"data.transfer.num_augmented": 200, "run.baselines": False}
    folder = run(hospitals(tmp_path, rows, **PUBLIC | changes | {"algorithm.rounds": 2}))
    assert charged(folder, "client-0") == ["class_sums", "votes", "votes"]
    result = read_result(folder)
    assert next(iter(result.methods.values()))["accuracy"] > 0.8
    assert "unreliable_risks" in result.warning_codes.values()
    assert events(folder, code="unreliable_risks")[0]["classes"] == ["rare"]


@pytest.mark.slow
@pytest.mark.parametrize("consents", [False, True])
def test_deployed_client_votes_only_with_its_consent(tmp_path, consents):
    policy = "epsilon = 20\n" + ("allow = ['defaults', 'votes']\n" if consents else "")
    root = deployment.deploy(tmp_path, policy, size=50)
    patients(60, 9).drop(columns="outcome").to_csv(root / "server/public.csv", index=False)
    transfer = "data.source='public.csv'", "data.labeled=false", "data.transfer.num_augmented=20"
    settings = "privacy.epsilon=4", "algorithm.rounds=2", "student.epochs=1"
    job = submit(root, *transfer, *settings, "labels.keep=['ill', 'well']")
    assert charged(run_job(root, job), "a") == ["class_sums", *["votes"] * (2 * consents)]
