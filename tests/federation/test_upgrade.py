"""Results of fedkd 0.6.0 load. Older runs and jobs are refused, but their spent budget counts."""

from __future__ import annotations

from contextlib import nullcontext

import numpy as np
import pytest
from flwr.app import Context, RecordDict

import fedkd
from fedkd._utils.files import read_json, write_json
from fedkd.app.deploy.approval.consent import find_consent, record_consent
from fedkd.app.deploy.approval.decisions import check_client
from fedkd.app.engines.apps import server_app
from fedkd.app.run.run_files import prepare_run
from fedkd.errors import DataError, DeployError, ScenarioError
from fedkd.federation.deployment_settings import check_protocol
from fedkd.federation.plan import Plan
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.privacy.ledger import metrics_entry, read_ledger, release_entry
from fedkd.federation.protocol.release import Release
from fedkd.federation.run_directory import RunDirectory
from fedkd.methods import METHODS
from fedkd.results.seed_result import read_result
from tests.algorithms.anchored.skewed_federation import anchoring_clients, skewed
from tests.app.deploy import hospitals
from tests.app.deploy.coordinator import forge
from tests.app.deploy.federation import allow
from tests.app.deploy.jobs import approve, run_job, server_run, submit
from tests.app.deploy.reviews import deploy_reviews, reviews, write_csv
from tests.app.deploy.sequences import (
    DP,
    NOISE,
    SECURE,
    STRICT,
    Session,
    ask_statistic,
    deliver,
    statistics_job,
    upload_statistic,
)
from tests.app.deploy.students import download
from tests.end_to_end.small import run
from tests.errors import assert_refused, raises, run_cli


def downgrade_config(folder) -> None:
    config = read_json(folder / "client.json")
    write_json(folder / "client.json", config | {"label_set": None})


@pytest.mark.slow
def test_old_job_keeps_counting_and_blocks_no_new_one(tmp_path):
    root = hospitals.deploy(
        tmp_path,
        allow("exact_statistics", "student_evaluation", "anchored_rounds", "validation"),
    )
    client = root / "clients/a"
    old = submit(root, "algorithm.rounds=2")
    approve(client, old)
    folder = client / "state" / old.id / "0"
    downgrade_config(folder)
    (folder / "policy.toml").write_text("allowed_requests = ['describe', 'anchor', 'statistic']")
    budget = open_budget(client / "state", f"{old.id}/0")
    sums = Release("validation", {"count": np.ones(1, np.int64)}, "queries", "labels", (0, 1))
    for entry in (
        metrics_entry("a", "anchor/a/round-1", "anchor", ["num_samples"], b"receipt"),
        release_entry("a", "validation/a/round-1", sums, 100),
    ):
        budget.record(budget.tag_entry(entry), None)

    # It would no longer hold out samples, and the difference of two replies would expose them.
    assert_refused(ask_statistic(root, old, "a"), DeployError, code="outdated_job")
    check_client(client)
    new = submit(root, "algorithm.rounds=2")
    assert anchoring_clients(run_job(root, new)) == set(hospitals.NAMES)
    upgraded, fresh = (open_budget(root / "clients" / name / "state", "").ledger for name in "ab")
    assert upgraded.samples_released == fresh.samples_released + 1
    assert upgraded.history.answered == {old.id, new.id}


@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.3", "0.5"])
def test_unfinished_run_is_refused_before_any_request(tmp_path, version):
    scenario = skewed(tmp_path)
    folder = prepare_run(scenario, 0)
    manifest = read_json(folder.manifest)
    if version == "0.3":
        del manifest["warning_codes"]
    else:
        manifest["common_values"] = {}
    write_json(folder.manifest, manifest)
    with raises(DataError, code="outdated_run"):
        run(scenario)
    assert not list(folder.records("wire"))
    with raises(DataError, code="outdated_run"):
        read_result(folder)
    folder.root.rename(tmp_path / "elsewhere")
    assert prepare_run(scenario, 0).read_manifest().clients


def test_old_job_is_refused_until_its_scenario_is_submitted_again(tmp_path):
    client = deploy_reviews(root := tmp_path / "d")
    job = submit(root)
    with raises(DeployError, code="outdated_job"):
        approve(client, forge(job, run=job.scenario["run"] | {"num_workers": 1}))
    approve(client, job)


def test_old_job_cannot_be_approved_again(tmp_path):
    """Its rounds have other steps now, which would spend their share of the budget again."""
    root = hospitals.deploy(tmp_path, "epsilon = 20\n" + allow("votes"))
    client = root / "clients/a"
    job = submit(root, "privacy.epsilon=4", "algorithm.rounds=2")
    approve(client, job)
    downgrade_config(client / "state" / job.id / "0")
    with raises(DeployError, code="outdated_job"):
        approve(client, job)


@pytest.mark.parametrize(
    ("planned", "stored", "expected"),
    [
        ("anchored", {"rounds": [{"round": 0, "held_out_loss": 0.5}]}, "anchored"),
        ("anchored", {}, "one-shot"),
        ("votes", {"statistics_share": 0.2}, "votes"),
        ("votes", {"has_teachers": False}, "statistics"),
        ("sharpen", {"is_plugin": True, "trains_in_steps": True}, "sharpen"),
    ],
)
def test_result_of_0_6_names_the_algorithm_that_ran(tmp_path, planned, stored, expected):
    folder = RunDirectory(tmp_path)
    write_json(folder.result, {"seed": 0, "methods": {}, "algorithm_name": planned, **stored})
    result = read_result(folder)
    assert result.algorithm == expected
    result.write()
    assert read_result(folder).algorithm == expected


@pytest.mark.whole_run
def test_old_run_is_refused_before_its_scenario_is_read(tmp_path):
    deploy_reviews(root := tmp_path / "d")
    folder = run_job(root, submit(root))
    write_json(folder.manifest, read_json(folder.manifest) | {"common_values": {}})
    folder.scenario.write_text(f"rounds.count = 1\n{folder.scenario.read_text()}")
    with raises(DataError, code="outdated_run"):
        run_cli("audit", folder.root)
    config = {"seed": 0, "run-folder": str(folder.root)}
    with raises(DataError, code="outdated_run"):
        server_app()(None, Context(1, 1, {}, RecordDict(), config))


@pytest.mark.slow
def test_fetching_a_job_with_a_removed_setting_names_a_remedy_for_the_client(tmp_path, monkeypatch):
    client = deploy_reviews(root := tmp_path / "d")
    folder = run_job(root, submit(root))
    monkeypatch.delitem(METHODS.builtin_paths, "cross-entropy")
    # An earlier test's plugin would still provide the method, if it imports its class.
    monkeypatch.setattr(type(METHODS), "_plugin_classes", lambda _: {})
    with raises(ScenarioError, key="method.0.name", mentions="ask the coordinator"):
        download(client, folder)


@pytest.mark.whole_run
def test_job_whose_steps_have_changed_is_refused_by_both_sides(tmp_path, monkeypatch):
    client = deploy_reviews(root := tmp_path / "d")
    write_csv(root / "server/own.csv", reviews(40, "server"))
    settings = "server.source='own.csv'", "algorithm={name='anchored', rounds=2}"
    with monkeypatch.context() as earlier:
        earlier.setattr(Plan, "revision", 0)
        old = submit(root, *settings)
    assert b"revision" not in old.to_bytes()  # or the jobs of fedkd 0.7.0 would get other IDs
    record_consent(client, old, "operator")
    new = submit(root, *settings)
    assert find_consent(client, old) and not find_consent(client, new)
    with raises(DeployError, code="outdated_job"):
        approve(client, old)
    config = {"seed": 0, "run-folder": str(server_run(root, old).root)}
    with raises(DeployError, code="outdated_job"):
        server_app()(None, Context(1, 1, {}, RecordDict(), config))
    approve(client, new)


@pytest.mark.slow
def test_secure_job_of_0_9_is_refused_and_its_budget_stays_spent(tmp_path, monkeypatch):
    root = hospitals.deploy(tmp_path, "epsilon = 20\n" + STRICT)
    client = root / "clients/a"
    with monkeypatch.context() as earlier:
        earlier.setattr(Plan, "revision", 0)
        old = statistics_job(root, SECURE, DP)
        assert deliver(root, old) == "".join(hospitals.NAMES)
    assert "a" in upload_statistic(root, old, hospitals.NAMES, NOISE).active
    config = read_json(file := client / "state" / old.id / "0/client.json")
    del config["requires_dp"]
    write_json(file, config)

    session = Session(root, old, ["a"])
    assert not session.step("keys")
    assert session.refusals["a"].code == "outdated_job"
    with raises(DeployError, code="outdated_job", mentions="Submit it again"):
        approve(client, old)
    new = statistics_job(root, SECURE, DP)
    assert deliver(root, new) == "".join(hospitals.NAMES)
    upload_statistic(root, new, hospitals.NAMES, NOISE)
    first, second = (e for e in read_ledger(client / "state/ledger.jsonl") if e["event"])
    assert 0 < first["epsilon_spent"] < second["epsilon_spent"]


def test_machine_with_the_protocol_of_0_9_is_refused():
    with raises(DeployError, code="version_mismatch", value=8):
        check_protocol(8)


@pytest.mark.parametrize(
    ("settings", "earlier", "is_unchanged"),
    [
        (["privacy.epsilon=0.1"], 0, False),
        (["server.max_samples=50"], 1, True),
        (["privacy.secure_aggregation=true"], 0, False),
        (["server.max_samples=50", "privacy.epsilon=1", "privacy.statistics_only=true"], 0, True),
        (["server.max_samples=50", "privacy.epsilon=1"], 0, False),
        (["server.max_samples=50", "privacy.epsilon=1"], 1, False),  # as with a chosen encoder
        (["server.max_samples=50", "privacy.epsilon=1"], 2, False),
    ],
)
def test_earlier_job_is_refused_only_if_its_steps_change(settings, earlier, is_unchanged):
    plan = fedkd.load_scenario("no-public-data", settings).plan
    with nullcontext() if is_unchanged else raises(DeployError, code="outdated_job"):
        plan.check_revision(earlier)
