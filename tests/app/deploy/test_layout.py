"""Preparation of the server and client directories of a classification deployment."""

import csv
import sys
from dataclasses import replace
from pathlib import Path

import joblib
import numpy as np
import pytest
from flwr.app import Context, Message, RecordDict
from sklearn.dummy import DummyClassifier
from typer.testing import CliRunner

from clients.app import client_folder
from clients.client import load_client
from clients.teachers.classifier_client import ClassifierClient
from fedkd._utils.files import read_json
from fedkd._utils.json_lines import read_rows
from fedkd.app.cli.app import app
from fedkd.app.deploy.approval.job_checks import check_deployable
from fedkd.app.deploy.approval.new_budget import start_new_budget
from fedkd.app.engines.apps import client_app
from fedkd.app.engines.inline import InlineGrid
from fedkd.app.run.run_files import prepare_run
from fedkd.app.scenario.load import dump_scenario, read_scenario
from fedkd.data.types.storage import fingerprint
from fedkd.errors import (
    DataError,
    DeployError,
    ModelError,
    PolicyError,
    ReleaseError,
    ScenarioError,
)
from fedkd.federation.client_config import read_client_config
from fedkd.federation.privacy.config import ClientPolicy, PrivacyPolicy
from fedkd.federation.privacy.description import describe_guarantee
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.policy import read_policy
from fedkd.federation.protocol.job import Job
from fedkd.federation.protocol.messages import read_refusal, request_content
from fedkd.federation.run_directory import RunDirectory
from tests.app.deploy.conftest import CLIENTS
from tests.app.deploy.federation import init_deployment, set_policy
from tests.app.deploy.jobs import approve, server_run, submit
from tests.app.deploy.reviews import configure
from tests.app.deploy.topic_deployment import seed_dir, set_data
from tests.end_to_end.small import small, write_scenario, write_server_csv
from tests.errors import raises


@pytest.fixture
def simulated(tmp_path: Path) -> RunDirectory:
    return prepare_run(small(tmp_path / "runs", public=True), 0)


@pytest.fixture
def deployment(tmp_path: Path, scenario_file: Path, simulated: RunDirectory) -> Path:
    """A deployment whose clients use the same private data as the simulated run."""
    folder = tmp_path / "deployment"
    init_deployment(folder, CLIENTS, "localhost", 8443, scenario_file)
    for index, name in enumerate(CLIENTS):
        assert read_client_config(simulated.client(index)).name == name
        set_data(folder / "clients" / name, str(simulated.client(index) / "private.jsonl"))
    return folder


SITE_TEACHER = """
from pathlib import Path

import joblib

model = joblib.load(Path(__file__).with_name("model.joblib"))
predict = model.predict_proba
"""


@pytest.mark.slow
def test_site_serves_a_model_that_its_own_module_loads(tmp_path: Path, monkeypatch) -> None:
    teacher = {"model": "callable", "function": "of.the.scenario:predict"}
    folder, file = tmp_path / "deployment", tmp_path / "pretrained.toml"
    write_scenario(file, small(tmp_path / "runs", public=True, teacher=teacher))
    init_deployment(folder, CLIENTS, "localhost", 8443, file)
    client = folder / "clients" / CLIENTS[0]
    configure(client, teacher={"model": "callable"})
    with raises(ScenarioError, key="teacher.function", code="missing_key"):
        approve(client)
    model = DummyClassifier(strategy="most_frequent").fit(list("abc"), ["calm", "calm", "joy"])
    joblib.dump(model, client / "model.joblib")
    (client / "site_teacher.py").write_text(SITE_TEACHER)
    monkeypatch.syspath_prepend(client)
    configure(client, teacher={"model": "callable", "function": "site_teacher:predict"})
    approve(client)
    prepared = load_client(seed_dir(client))
    assert prepared.describe()["num_samples"] == prepared.num_samples == 0
    public = fingerprint(prepared.public_inputs("transfer"))
    for rows in ((0, 5), (5, 10)):
        release = ClassifierClient(prepared).release_predictions("transfer", rows, public)
        probs = release.arrays["probs"]
        assert probs[:, prepared.config.class_names.index("calm")].tolist() == [1] * 5
        # An edit and a restart between two chunks must not change the rest of the reply.
        (client / "site_teacher.py").write_text("def predict(texts): raise ValueError")
        monkeypatch.delitem(sys.modules, "site_teacher", raising=False)


@pytest.mark.slow
def test_deployed_client_files_match_simulation(deployment: Path, simulated: RunDirectory) -> None:
    for index, name in enumerate(CLIENTS):
        client = deployment / "clients" / name
        approve(client)
        actual, expected = seed_dir(client), simulated.client(index)
        assert (actual / "private.jsonl").read_bytes() == (expected / "private.jsonl").read_bytes()
        transfer = (simulated.public / "transfer.jsonl").read_bytes()
        assert (actual / "texts" / "transfer.jsonl").read_bytes() == transfer
        config, other = (vars(read_client_config(folder)) for folder in (actual, expected))
        job = other["algorithm"]  # Only simulated clients have the test set.
        other["algorithm"] = replace(job, facts=replace(job.facts, num_test=0))
        ignored = {"public_dir": "", "deployed": True, "teacher_dir": ""}
        assert config | ignored == other | ignored
        assert config["deployed"] and not other["deployed"]


@pytest.mark.slow
def test_server_and_clients_share_public_sets_but_no_private_data(deployment: Path) -> None:
    run = server_run(deployment, submit(deployment))
    texts = {name: read_rows(run.public / f"{name}.jsonl")["text"] for name in ("transfer", "test")}
    private: set[str] = set()
    for name in CLIENTS:
        client = deployment / "clients" / name
        approve(client)
        assert read_rows(seed_dir(client) / "texts/transfer.jsonl")["text"] == texts["transfer"]
        assert not load_client(seed_dir(client)).public_inputs("test")
        private |= set(read_rows(seed_dir(client) / "private.jsonl")["text"])
    server_content = "".join(p.read_text() for p in run.root.rglob("*.json*"))
    assert not [text for text in private - set(texts["test"]) if text in server_content]
    with np.load(run.test_labels) as truth:
        assert len(truth["test"]) == len(texts["test"])
    assert set(read_json(run.root / "federation.json")["clients"]) == set(CLIENTS)


def test_client_reads_csv_with_class_names_as_labels(
    deployment: Path, simulated: RunDirectory
) -> None:
    client = deployment / "clients" / "food"
    rows = read_rows(simulated.client(0) / "private.jsonl")
    class_names = read_client_config(simulated.client(0)).class_names
    with (client / "local.csv").open("w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file)
        writer.writerow(["id", "text", "label"])
        writer.writerows(
            (i, text, class_names[y])
            for i, (text, y) in enumerate(zip(rows["text"], rows["label"], strict=True))
        )
    set_data(client, "local.csv", 'test = "local.csv"')
    approve(client)
    assert read_rows(seed_dir(client) / "private.jsonl") == rows
    assert read_rows(seed_dir(client) / "test.jsonl") == rows


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "content", "fields"),
    [
        ("", "", {"key": "data.path", "value": ""}),
        ("missing.csv", None, {"key": "data.path", "value": "missing.csv"}),
        ("data.txt", "text,label\na,0\n", {"key": "data.path", "value": "data.txt"}),
        ("data.csv", "words,label\na,0\n", {"key": "data.text_column", "value": "text"}),
        ("data.csv", "text,mood\na,0\n", {"key": "data.label_column", "value": "label"}),
        ("data.csv", "text,label\na,glee\n", {"code": "bad_rows", "mentions": "glee"}),
        ("data.csv", "text,label\na,77\n", {"code": "bad_rows", "mentions": "77"}),
        ("data.csv", "text,label\n", {"code": "empty_file"}),
    ],
)
def test_invalid_private_data_is_rejected(
    deployment: Path, path: str, content: str | None, fields: dict[str, str]
) -> None:
    client = deployment / "clients" / "food"
    if path and content is not None:
        (client / path).write_text(content)
    set_data(client, path)
    with raises(DataError, **fields):
        approve(client)
    assert not (seed_dir(client) / "client.json").exists()


def test_unknown_teacher_checkpoint_is_rejected(deployment: Path) -> None:
    client = deployment / "clients" / "food"
    with (client / "client.toml").open("a") as file:
        file.write('\nname = "no/such-model"\n')
    text = (client / "client.toml").read_text().replace('model = "bow"', 'model = "transformer"')
    (client / "client.toml").write_text(text)
    with raises(ModelError, value="no/such-model"):
        approve(client)


def test_scenario_paths_are_only_opened_on_the_server(tmp_path: Path) -> None:
    with write_server_csv(tmp_path / "public.csv").open(newline="") as file:
        names = {row["label"] for row in csv.DictReader(file)}
    np.save(tmp_path / "cost.npy", 1 - np.eye(len(names)))
    scenario = small(
        tmp_path,
        data={
            "source": "public.csv",
            "transfer": {"from": "train", "max_samples": 150, "num_augmented": 0},
        },
        labels={"geometry": "matrix", "matrix": "cost.npy"},
        clients={"count": 1},
    )
    root = tmp_path / "deployment"
    init_deployment(root, ["a"], "localhost", 8443, write_scenario(tmp_path / "s.toml", scenario))
    server, client = root / "server", root / "clients" / "a"
    set_data(client, str(tmp_path / "public.csv"))
    configure(client, teacher={"loss": "transport"})  # the only use of the ground cost on a client
    with raises(DataError, key="data.source", mentions="public.csv"):
        submit(root)
    for name in ("public.csv", "cost.npy"):
        (server / name).write_bytes((tmp_path / name).read_bytes())
    job = submit(root)
    approve(client, job)
    prepared = load_client(seed_dir(client))
    assert prepared.public_inputs("transfer") == server_run(root, job).public_inputs("transfer")
    np.testing.assert_array_equal(prepared.config.ground_cost, np.load(tmp_path / "cost.npy"))


def test_starting_a_new_privacy_budget_warns_if_ledger_is_lost(
    deployment: Path,
) -> None:
    client = deployment / "clients" / CLIENTS[0]
    approve(client)
    assert start_new_budget(client, "new dataset", print).code == "budget_started"
    # The client writes this file when the server has seen entries that its ledger lacks.
    (client / "state" / "seen.json").write_text("7")
    assert start_new_budget(client, "disk failure", print).code == "ledger_lost"


def resolve_run(client: Path, run_folder: str) -> Path:
    """Return the directory from which a client serves a run, or raise if it refuses."""
    config = {"data-dir": str(client / "state")}
    return client_folder(Context(1, 1, config, RecordDict(), {"run-folder": run_folder}))


def test_client_serves_only_the_approved_run_and_policy(deployment: Path) -> None:
    client = deployment / "clients" / "food"
    approve(client)
    approved = seed_dir(client).as_posix()

    assert resolve_run(client, approved) == seed_dir(client)
    others = (
        approved[:-1] + "7",
        "runs/small/0123456789ab/0",
        "",
        "../../..",
        f"{approved}/../../{seed_dir(client).parent.name}",
    )
    for other in others:
        with raises(PolicyError, code="not_approved"):
            resolve_run(client, other)
    other_transfer = fingerprint(["another transfer set"])
    with raises(ReleaseError, key="transfer_id"):
        ClassifierClient(load_client(seed_dir(client))).release_predictions(
            "transfer", (0, 1), other_transfer
        )
    # Editing the policy revokes earlier approvals, so no run continues under the old policy.
    set_policy(client, "max_queries = 150\n")
    with raises(PolicyError, code="not_approved"):
        resolve_run(client, approved)
    approve(client)
    assert resolve_run(client, seed_dir(client).as_posix()) == seed_dir(client)
    with raises(PolicyError, code="not_approved"):
        resolve_run(client, approved)


def test_default_policy_allows_only_required_requests(deployment: Path) -> None:
    client = deployment / "clients" / "food"
    assert read_policy(client) == ClientPolicy(allow_without_dp=True)
    notes = approve(client)
    assert any(describe_guarantee(PrivacyPolicy()) in note for note in notes)
    assert read_policy(seed_dir(client)) == PrivacyPolicy(mechanism={"name": "none"})
    steps = load_client(seed_dir(client)).full_schedule.kinds
    assert set(steps) == {"train", "predict_transfer", "evaluate"}


@pytest.mark.slow
def test_new_budget_command_records_reason_in_ledger(deployment: Path) -> None:
    client = deployment / "clients" / "food"
    approve(client)
    command = ["deploy", "refresh", str(client), "--new-budget", "--by=Ann", "--reason=ticket 7"]
    assert CliRunner().invoke(app, command, input="n\n").exit_code == 1
    assert len(read_ledger(client / "state" / "ledger.jsonl")) == 1
    assert CliRunner().invoke(app, command, input="y\n").exit_code == 0
    _approval, entry, _revocation = read_ledger(client / "state" / "ledger.jsonl")
    assert entry["client"] == "food"
    assert "Ann" in entry["processing"] and "ticket 7" in entry["processing"]


def test_transfer_set_below_minimum_size_is_rejected(deployment: Path) -> None:
    with raises(DataError, key="data.transfer.max_samples", value=49):
        submit(deployment, "data.transfer.max_samples=49")
    job = submit(deployment, "data.transfer.num_augmented=0")
    public = job.public[0].model_copy(update={"transfer": job.public[0].transfer[:49]})
    with raises(DataError, key="data.transfer.max_samples", value=49):
        approve(deployment / "clients/food", Job(**job.model_dump() | {"public": {0: public}}))


@pytest.mark.slow
def test_invalid_policy_aborts_client_preparation(deployment: Path) -> None:
    client = deployment / "clients" / "food"
    (client / "policy.toml").write_text("unit = 'record'\nepsilon = 0\n")
    with raises(PolicyError, file="policy.toml", line=2):
        approve(client)
    assert not seed_dir(client).exists()


@pytest.mark.slow
def test_client_policy_is_calibrated_and_cannot_be_relaxed_by_scenario(deployment: Path) -> None:
    client = deployment / "clients" / "food"
    policy = "epsilon = 3\ndelta = 1e-6\nmechanism = { name = 'pate', num_teachers = 2 }\n"
    set_policy(client, policy)
    classes = list(submit(deployment).public[0].class_names)
    for key, value in (("num_samples", 100), ("class_names", classes)):
        with raises(DataError, key=f"data.{key}"):
            approve(client)
        file = client / "client.toml"
        file.write_text(file.read_text().replace("[data]\n", f"[data]\n{key} = {value}\n"))
    notes = approve(client)
    calibrated = read_policy(seed_dir(client))
    assert calibrated is not None and (calibrated.mechanism.noise_scale or 0) > 1
    assert (calibrated.epsilon, calibrated.delta) == (3, 1e-6)
    assert any(describe_guarantee(calibrated) in note for note in notes)
    file = deployment / "server" / "scenario.toml"
    relaxed = file.read_text() + "\n[privacy]\nepsilon = 50\nmechanism = { name = 'dp-sgd' }\n"
    file.write_text(relaxed)
    with raises(PolicyError, key="privacy.mechanism", value="dp-sgd"):
        approve(client)
    file.write_text(relaxed.replace("dp-sgd", "pate"))
    approve(client)
    merged = read_policy(seed_dir(client))
    assert merged is not None and merged.epsilon == 3 and merged.delta == 1e-6


def test_client_loads_only_plugins_listed_in_client_settings(deployment: Path) -> None:
    client = deployment / "clients" / "food"
    (client / "mine.py").write_text(
        "from typing import Literal\n"
        "from fedkd.federation.privacy.mechanisms.base import Mechanism\n"
        "class Mine(Mechanism):\n"
        "    name: Literal['mine'] = 'mine'\n"
        "    protection = 'heuristic'\n"
    )
    set_policy(client, 'mechanism = { name = "mine" }\n')
    with raises(PolicyError, code="unknown_name", value="mine"):
        approve(client)
    settings = (client / "client.toml").read_text()
    (client / "client.toml").write_text(f'plugins = ["mine.py"]\n{settings}')
    approve(client)
    assert read_client_config(seed_dir(client)).plugins == (str(client / "mine.py"),)
    assert read_policy(seed_dir(client)).mechanism.name == "mine"


def test_client_refuses_a_job_until_its_edited_plugin_is_restored(deployment, monkeypatch) -> None:
    def describe_after_restart(code: str) -> str | None:
        (client / "mine.py").write_text(code)
        monkeypatch.setattr("fedkd._utils.plugins._plugins", {})
        run = {"run-folder": str(seed_dir(client))}
        grid = InlineGrid(client_app(), 1, run)
        (node,) = grid.get_node_ids()
        context = Context(1, node, {"data-dir": str(client / "state")}, RecordDict(), run)
        reply = client_app()(Message(request_content({}), node, "query.describe"), context)
        refusal = read_refusal(reply.content)
        return refusal and refusal.code

    monkeypatch.setattr("fedkd._utils.plugins._plugins", {})
    client = deployment / "clients" / "food"
    (client / "mine.py").write_text("SCALE = 1")
    settings = (client / "client.toml").read_text()
    (client / "client.toml").write_text(f'plugins = ["mine.py"]\n{settings}')
    approve(client)
    codes = [describe_after_restart(f"SCALE = {scale}") for scale in (1, 20, 1)]
    assert codes == [None, "plugin_changed", None]


@pytest.mark.parametrize(
    "grid", ["privacy.epsilon = [1, 3]", "privacy = [{ mechanism.name = 'dp-sgd', epsilon = 3 }]"]
)
def test_privacy_sweep_cannot_be_deployed(tmp_path: Path, grid: str) -> None:
    file = tmp_path / "scenario.toml"
    file.write_text(f"{dump_scenario(small(tmp_path, public=True))}\n[sweep.grid]\n{grid}\n")
    with raises(DeployError, key="sweep"):
        check_deployable(read_scenario(tmp_path / "scenario.toml"), CLIENTS)
