"""What users stored with each release opens, and gives the results that it gave then."""

import json
import pickle
import tomllib

import numpy as np
import pytest

import fedkd
from fedkd._utils.format_version import FORMAT_VERSION, OLDEST_FORMAT_VERSION
from fedkd.app.deploy.approval.data_version import has_changed
from fedkd.app.deploy.scheduler import Scheduler
from fedkd.federation.run_directory import RunDirectory
from tests.app.deploy.reviews import configure
from tests.stored import archives
from tests.stored.archives import RELEASES, cases, command, expected
from tests.stored.comparison import assert_contains

pytestmark = pytest.mark.filterwarnings("ignore:.*of texts truncated")
MODELS = [
    (release, part, name)
    for part in ("students", "pickles", "runs", "deployments", "updates")
    for release, name in cases(part, "models")
]


def assert_predicts(path, root, values):
    model = fedkd.load_student(path) if path.is_dir() else pickle.loads(path.read_bytes())
    actual = archives.outputs(model, archives.read_inputs(root, values["inputs"]))
    for key in ("classes", "decisions"):
        assert json.dumps(actual[key]) == json.dumps(values[key])  # True is not 1 here.
    for key in {"probabilities", "expected_values"} & set(values):
        np.testing.assert_allclose(actual[key], values[key], atol=1e-4)
    return model


@pytest.mark.parametrize(("release", "part", "name"), MODELS)
def test_model_predicts_as_before_also_after_saving_it_again(release, part, name, stored, tmp_path):
    root, values = stored(part), expected(release, part)["models"][name]
    assert_predicts(root / name, root, values).save(tmp_path / "again")
    assert_predicts(tmp_path / "again", root, values)


@pytest.mark.parametrize(("release", "name"), cases("runs", "runs"))
def test_run_keeps_its_scores_and_ledger(release, name, copied):
    root, values = copied("runs"), expected(release, "runs")["runs"][name]
    summary = root / values["folder"] / "summary.json"
    summary.unlink()
    command("report", root / name)
    scores = {key: values["summary"][key] for key in ("seeds", "methods", "baselines")}
    assert_contains(json.loads(summary.read_text()), scores)

    def totals(lines):
        return [line.split() for line in lines if line.startswith(("north", "south", "site-"))]

    assert totals(command("ledger", root / name).splitlines()) == totals(values["ledger"]) != []


@pytest.mark.parametrize(("release", "name"), cases("runs", "children"))
def test_child_keeps_its_ancestors_spending_and_its_comparison(release, name, stored):
    values = expected(release, "runs")["children"][name]
    assert values["ancestor_sizes"] and values["comparison"]
    assert_contains(archives.lineage(RunDirectory(stored("runs") / name)), values)


@pytest.mark.parametrize(("release", "name"), cases("runs", "sweeps"))
def test_trials_of_a_sweep_can_be_reported(release, name, copied):
    root = copied("runs")
    for trial in expected(release, "runs")["sweeps"][name]:
        (root / trial / "report.html").unlink(missing_ok=True)
        command("report", root / trial)
        assert (root / trial / "report.html").is_file()


@pytest.mark.parametrize("release", RELEASES)
def test_scenario_and_schema_are_valid(copied, monkeypatch):
    monkeypatch.chdir(copied("runs"))
    assert len(fedkd.plan("wards.toml", {"privacy.epsilon": 3}).clients) == 2


@pytest.mark.parametrize(("release", "name"), cases("deployments", "deployments"))
def test_deployment_keeps_its_spent_budget_and_signed_ledgers(release, name, copied):
    root, values = copied("deployments"), expected(release, "deployments")["deployments"][name]
    for folder, spent in values["spending"].items():
        assert_contains(archives.spending(root / folder), spent)
    client = root / name / "clients/a"
    roster = root / name / "server/roster.json"
    ledger = client / "state/ledger.jsonl"
    output = command("ledger", root / values["run"], "--client", ledger, "--verify", roster)
    assert "ledgers match" in output


@pytest.mark.parametrize(("release", "name"), cases("deployments", "deployments"))
def test_jobs_and_approvals_stay_readable(release, name, copied):
    root, values = copied("deployments"), expected(release, "deployments")["deployments"][name]
    queue = Scheduler(root / name / "server", lambda: None)  # `deploy jobs` needs the service.
    assert queue.find(values["completed_job"]).state == "completed"
    command("report", root / values["run"])
    client = root / name / "clients/a"
    decisions = command("ledger", client, "--entries")
    assert values["completed_job"] in decisions
    assert values["approved_job"] in decisions


@pytest.mark.parametrize(("release", "name"), cases("deployments", "deployments"))
def test_client_keeps_its_data_version_and_budget_when_it_declares_a_class(name, copied):
    client = copied("deployments", name) / "clients/a"
    spent = archives.spending(client)
    assert not has_changed(client)
    data = tomllib.loads((client / "client.toml").read_text())["data"]
    configure(client, data=data | {"class_names": ["new", *data.get("class_names", ())]})
    assert not has_changed(client)
    assert archives.spending(client) == spent


def test_each_format_version_has_archives():
    summaries = [expected(release, "runs")["runs"]["runs/wards"]["summary"] for release in RELEASES]
    versions = {summary["format_version"] for summary in summaries}
    assert versions == set(range(OLDEST_FORMAT_VERSION, FORMAT_VERSION + 1))
