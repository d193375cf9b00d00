"""The folders that server and clients lay out apart fit together as a simulation's do."""

from __future__ import annotations

import csv
from pathlib import Path

import numpy as np
import psutil
import pytest
from flwr.app import Context, RecordDict
from typer.testing import CliRunner

from clients.app import client_folder
from clients.classification.client import ClassifierClient
from clients.client import load_client
from fedkd._utils.files import read_json, read_rows
from fedkd.cli.app import app
from fedkd.deploy import lifecycle
from fedkd.deploy.daemon import Daemon
from fedkd.deploy.init import init_deployment
from fedkd.deploy.layout import (
    load_deployed_scenario,
    prepare_client_dirs,
    prepare_server_dirs,
    start_new_budget,
)
from fedkd.errors import (
    DataError,
    ModelError,
    PolicyError,
    ReleaseError,
    ScenarioError,
)
from fedkd.experiment.prepare import prepare_run
from fedkd.privacy.ledger import read_ledger
from fedkd.privacy.policy import read_policy
from fedkd.protocol.client_config import DELIVERED_DIR, read_client_config
from fedkd.protocol.release import fingerprint
from fedkd.run_directory import RunDirectory
from fedkd.scenario.adversaries import AttackConfig
from fedkd.scenario.privacy import PrivacyPolicy
from tests.deploy.conftest import CLIENTS
from tests.errors import raises
from tests.system.small import own_rows, small, write_scenario


@pytest.fixture
def simulated(tmp_path: Path) -> RunDirectory:
    return prepare_run(small(tmp_path / "runs"), 0)


@pytest.fixture
def deployment(tmp_path: Path, scenario_file: Path, simulated: RunDirectory) -> Path:
    """A deployment whose clients own the rows that a simulation would have dealt to them."""
    folder = tmp_path / "made"
    init_deployment(folder, CLIENTS, "localhost", 8443, scenario_file)
    for index, name in enumerate(CLIENTS):
        assert read_client_config(simulated.client(index)).name == name
        set_data(folder / "clients" / name, str(simulated.client(index) / "private.jsonl"))
    return folder


def set_data(client: Path, path: str, more: str = "") -> None:
    lines = (client / "client.toml").read_text().splitlines()
    new = [f'path = "{path}"\n{more}' if one.startswith("path =") else one for one in lines]
    (client / "client.toml").write_text("\n".join(new))


def test_where_a_finished_teacher_lies_is_for_its_client_to_say(
    tmp_path: Path, simulated: RunDirectory
) -> None:
    teacher = {"model": "predictions", "path": "of/the/scenario.csv", "on_unmapped": "drop"}
    folder, file = tmp_path / "made", tmp_path / "finished.toml"
    write_scenario(file, small(tmp_path / "runs", teacher=teacher))
    init_deployment(folder, CLIENTS, "localhost", 8443, file)
    client = folder / "clients" / CLIENTS[0]
    assert "unmapped" in (client / "client.toml").read_text()
    with raises(ScenarioError, key="teacher.path", code="missing_key"):
        prepare_client_dirs(client)
    with (client / "client.toml").open("a") as settings:
        settings.write('\npath = "own.csv"\n')
    known = read_rows(simulated.public / "transfer.jsonl")["text"][:-10]
    with (client / "own.csv").open("w", newline="") as table:
        csv.writer(table).writerows([("text", "calm", "joy"), *((text, 1, 0) for text in known)])
    assert "own.csv has no answer for 10 of 150 texts" in " ".join(prepare_client_dirs(client))
    laid_out = load_client(home(client))
    assert laid_out.describe()["num_samples"] == laid_out.num_samples == 0
    public = fingerprint(laid_out.public_texts("transfer"))
    answer = (
        ClassifierClient(laid_out).release_predictions("transfer", (0, 5), public).arrays["probs"]
    )
    assert answer[:, laid_out.config.class_names.index("calm")].tolist() == [1] * 5


def home(folder: Path) -> Path:
    return folder / "state" / load_deployed_scenario(folder).config_hash / "0"


def test_client_folder_is_that_of_the_simulation(deployment: Path, simulated: RunDirectory) -> None:
    for index, name in enumerate(CLIENTS):
        client = deployment / "clients" / name
        prepare_client_dirs(client)
        own, theirs = home(client), simulated.client(index)
        assert (own / "private.jsonl").read_bytes() == (theirs / "private.jsonl").read_bytes()
        transfer = (simulated.public / "transfer.jsonl").read_bytes()
        assert (own / "texts" / "transfer.jsonl").read_bytes() == transfer
        card, other = read_json(own / "client.json"), read_json(theirs / "client.json")
        told = {"public_dir": "", "deployed": True}
        assert card | told == other | told
        assert card["deployed"] and not other["deployed"]


def test_server_and_clients_agree_and_the_server_holds_no_private_row(deployment: Path) -> None:
    with (deployment / "server" / "server.toml").open("a") as settings:
        settings.write("max_client_samples = { food = 100 }\n")
    prepare_server_dirs(deployment / "server")
    scenario = load_deployed_scenario(deployment / "server")
    run = RunDirectory(deployment / "server" / "work" / scenario.folder(0))
    agreed = {name: {} for name in CLIENTS} | {"food": {"num_samples": 100}}
    assert run.client_key("work").is_file()
    (deployment / "server" / "nodes" / "work.pub").unlink()
    prepare_server_dirs(deployment / "server")
    assert not run.client_key("work").exists(), "its key was revoked"
    assert read_json(run.deployment)["clients"] == agreed
    texts = {name: read_rows(run.public / f"{name}.jsonl")["text"] for name in ("transfer", "test")}
    private: set[str] = set()
    for name in CLIENTS:
        client = deployment / "clients" / name
        prepare_client_dirs(client)
        for public, mine in texts.items():
            assert read_rows(home(client) / "texts" / f"{public}.jsonl")["text"] == mine
        private |= set(read_rows(home(client) / "private.jsonl")["text"])
    held = "".join(p.read_text() for p in run.root.rglob("*.json*"))
    assert not [text for text in private - set(texts["test"]) if text in held]
    with np.load(run.test_labels) as truth:
        assert len(truth["test"]) == len(texts["test"])
    assert set(read_json(run.root / "federation.json")["clients"]) == set(CLIENTS)


def test_public_texts_come_from_the_server_only_where_all_agreed_to_it(deployment: Path) -> None:
    client = deployment / "clients" / "food"
    prepare_client_dirs(client)
    local = load_client(home(client))
    assert local.config.public_dir != DELIVERED_DIR
    text = (client / "scenario.toml").read_text()
    changed = text.replace("[data.transfer]", '[data.transfer]\ndelivery = "server"')
    assert changed != text
    (client / "scenario.toml").write_text(changed)
    prepare_client_dirs(client)
    assert home(client) != local.folder
    assert load_client(home(client)).config.public_dir == DELIVERED_DIR
    assert not list(home(client).rglob("transfer.jsonl"))


def test_label_names_and_csv_are_read(deployment: Path, simulated: RunDirectory) -> None:
    client = deployment / "clients" / "food"
    rows = read_rows(simulated.client(0) / "private.jsonl")
    labels = read_client_config(simulated.client(0)).class_names
    with (client / "mine.csv").open("w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file)
        writer.writerow(["id", "text", "label"])
        writer.writerows(
            (i, text, labels[y])
            for i, (text, y) in enumerate(zip(rows["text"], rows["label"], strict=True))
        )
    set_data(client, "mine.csv", 'test = "mine.csv"')
    prepare_client_dirs(client)
    assert read_rows(home(client) / "private.jsonl") == rows
    assert read_rows(home(client) / "test.jsonl") == rows


def test_public_texts_are_not_trained_on(deployment: Path, simulated: RunDirectory) -> None:
    client = deployment / "clients" / "food"
    public = read_rows(simulated.public / "transfer.jsonl")["text"][:3]
    lines = [f'{{"text": "{text}", "label": 0}}' for text in ["a text of my own", *public]]
    (client / "mine.jsonl").write_text("\n".join(lines))
    set_data(client, "mine.jsonl")
    assert any("3 rows of mine.jsonl" in note for note in prepare_client_dirs(client))
    assert read_rows(home(client) / "private.jsonl")["text"] == ["a text of my own"]
    (client / "mine.jsonl").write_text("\n".join(lines[1:]))
    with pytest.raises(DataError, match="hold rows that are not public"):
        prepare_client_dirs(client)


@pytest.mark.parametrize(
    ("path", "content", "told"),
    [
        ("", "", r"data\.path of client food=''"),
        ("gone.csv", None, r"data\.path of client food='gone\.csv'"),
        ("rows.txt", "text,label\na,0\n", "be a csv, jsonl or parquet file"),
        ("rows.csv", "words,label\na,0\n", r"data\.text_column='text' to be a column"),
        ("rows.csv", "text,mood\na,0\n", r"data\.label_column='label' to be a column"),
        ("rows.csv", "text,label\na,glee\n", "rows.csv with label 'glee'"),
        ("rows.csv", "text,label\na,77\n", "rows.csv with label '77'"),
        ("rows.csv", "text,label\n", "it is empty"),
    ],
)
def test_unfit_data_is_told(deployment: Path, path: str, content: str | None, told: str) -> None:
    client = deployment / "clients" / "food"
    if path and content is not None:
        (client / path).write_text(content)
    set_data(client, path)
    with pytest.raises(DataError, match=told):
        prepare_client_dirs(client)
    assert not (home(client) / "client.json").exists()


def test_unknown_teacher_is_told(deployment: Path) -> None:
    client = deployment / "clients" / "food"
    with (client / "client.toml").open("a") as file:
        file.write('\nname = "no/such-model"\n')
    text = (client / "client.toml").read_text().replace('model = "bow"', 'model = "transformer"')
    (client / "client.toml").write_text(text)
    with pytest.raises(ModelError, match="no/such-model"):
        prepare_client_dirs(client)


def test_laying_out_again_keeps_the_teacher_and_refuses_other_rows(deployment: Path) -> None:
    client = deployment / "clients" / "food"
    prepare_client_dirs(client)
    ClassifierClient(load_client(home(client))).train()
    teacher = {p: p.read_bytes() for p in (home(client) / "teacher").iterdir()}
    prepare_client_dirs(client)
    assert {p: p.read_bytes() for p in (home(client) / "teacher").iterdir()} == teacher
    (client / "other.csv").write_text("text,label\nsomething else,0\n")
    set_data(client, "other.csv")
    before = (home(client) / "private.jsonl").read_bytes()
    with pytest.raises(DataError, match="changed after the teacher was trained"):
        prepare_client_dirs(client)
    assert (home(client) / "private.jsonl").read_bytes() == before


def test_files_that_the_scenario_names_lie_in_each_operators_own_folder(tmp_path: Path) -> None:
    with own_rows(tmp_path / "public.csv").open(newline="") as file:
        names = {row["label"] for row in csv.DictReader(file)}
    np.save(tmp_path / "cost.npy", 1 - np.eye(len(names)))
    scenario = small(
        tmp_path,
        data={"source": "public.csv", "transfer": {"from": "train", "max_samples": 150}},
        labels={"geometry": "matrix", "matrix": "cost.npy"},
        clients={"count": 1},
        teacher={"model": "bow", "loss": "transport"},
    )
    made = tmp_path / "made"
    init_deployment(made, ["a"], "localhost", 8443, write_scenario(tmp_path / "s.toml", scenario))
    server, client = made / "server", made / "clients" / "a"
    set_data(client, "public.csv")
    for folder in (server, client):
        with pytest.raises(DataError, match=f"relative to {folder}"):
            lifecycle.check(folder, print)
        for name in ("public.csv", "cost.npy"):
            (folder / name).write_bytes((tmp_path / name).read_bytes())
    (public,) = prepare_server_dirs(server)[1:]
    assert public.rpartition(" ")[2] in " ".join(prepare_client_dirs(client))


def test_a_new_budget_does_not_claim_that_nothing_was_spent_where_the_state_is_lost(
    deployment: Path,
) -> None:
    client = deployment / "clients" / CLIENTS[0]
    prepare_client_dirs(client)
    assert "of which nothing is spent" in start_new_budget(client, "other rows")
    (client / "state" / "seen.json").write_text("7")  # as a refusal leaves it
    assert "counts nowhere" in start_new_budget(client, "the disk broke")


def test_server_keeps_a_run_folder_that_holds_answers(deployment: Path) -> None:
    server = deployment / "server"
    prepare_server_dirs(server)
    run = RunDirectory(server / "work" / load_deployed_scenario(server).folder(0))
    run.transfer_predictions.mkdir()
    (run.transfer_predictions / "answer").write_text("kept")
    before = (run.root / "federation.json").stat().st_mtime_ns
    prepare_server_dirs(server)
    assert (run.transfer_predictions / "answer").read_text() == "kept"
    assert (run.root / "federation.json").stat().st_mtime_ns == before


def asked(client: Path, run_folder: str) -> Path:
    """Return the folder from which a client answers a run; raises where it does not."""
    config = {"data-dir": str(client / "state")}
    return client_folder(Context(1, 1, config, RecordDict(), {"run-folder": run_folder}))


def test_node_answers_only_what_its_client_has_agreed_to(deployment: Path) -> None:
    client = deployment / "clients" / "food"
    prepare_client_dirs(client)
    agreed = load_deployed_scenario(client).folder(0).as_posix()

    assert asked(client, agreed) == home(client)
    others = (
        agreed[:-1] + "7",
        "runs/small/0123456789ab/0",
        "",
        "../../..",
        f"{agreed}/../../{home(client).parent.name}",
    )
    for other in others:
        with pytest.raises(DataError, match="has agreed to"):
            asked(client, other)
    other_transfer = fingerprint(["another transfer set"])
    with pytest.raises(ReleaseError, match="transfer_id"):
        ClassifierClient(load_client(home(client))).release_predictions(
            "transfer", (0, 1), other_transfer
        )
    # A stricter policy holds at once, and what was agreed to before is not left with the old one.
    (client / "policy.toml").write_text("max_queries = 5\n")
    with pytest.raises(PolicyError, match=r"policy\.toml='changed'.*fedkd deploy check"):
        asked(client, agreed)
    file = client / "scenario.toml"
    file.write_text(file.read_text().replace("epochs = ", "epochs = 1"))
    prepare_client_dirs(client)
    assert asked(client, load_deployed_scenario(client).folder(0).as_posix()) == home(client)
    with pytest.raises(DataError, match="has agreed to"):
        asked(client, agreed)


def test_up_makes_a_changed_policy_hold_for_a_client_that_runs(
    deployment: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, notes = deployment / "clients" / "food", []
    prepare_client_dirs(client)
    agreed = load_deployed_scenario(client).folder(0).as_posix()
    (client / "policy.toml").write_text("max_queries = 5000\n")
    with pytest.raises(PolicyError, match="changed"):
        asked(client, agreed)
    monkeypatch.setattr(Daemon, "process", lambda daemon: psutil.Process())
    lifecycle.up(client, notes.append)
    assert "was running already" in notes[-1]
    policy = read_policy(asked(client, agreed))
    assert policy is not None and policy.max_queries == 5000


def test_a_client_that_has_decided_nothing_allows_what_the_scenario_needs(deployment: Path) -> None:
    client = deployment / "clients" / "food"
    assert "has the last word" in (client / "policy.toml").read_text()
    assert read_policy(client) == PrivacyPolicy()
    notes = prepare_client_dirs(client)
    assert any("No formal privacy guarantee" in note for note in notes)
    needed = ("describe", "train", "predict_transfer", "predict_test", "evaluate")
    assert read_policy(home(client)) == PrivacyPolicy(allowed_requests=needed)


def test_a_new_budget_is_written_down_with_its_reason(deployment: Path) -> None:
    client = deployment / "clients" / "food"
    command = ["deploy", "new-budget", str(client), "--reason", "other patients"]
    assert "nothing is spent" in CliRunner().invoke(app, command).output
    (entry,) = read_ledger(client / "state" / "ledger.jsonl")
    assert (entry["client"], entry["processing"]) == ("food", "other patients")


def test_questions_about_single_texts_are_refused(deployment: Path) -> None:
    for folder, write_federation in (
        ("clients/food", prepare_client_dirs),
        ("server", prepare_server_dirs),
    ):
        file = deployment / folder / "scenario.toml"
        file.write_text(file.read_text().replace("max_samples = 150", "max_samples = 49"))
        with pytest.raises(DataError, match=r"data.transfer.max_samples=49 to be at least 50"):
            write_federation(deployment / folder)


def test_a_policy_that_cannot_be_read_keeps_the_client_from_starting(deployment: Path) -> None:
    client = deployment / "clients" / "food"
    (client / "policy.toml").write_text("unit = 'record'\nepsilon = 0\n")
    with raises(PolicyError, file="policy.toml", line=2):
        prepare_client_dirs(client)
    assert not home(client).exists()


def test_the_clients_policy_is_calibrated_and_bounds_the_scenario(deployment: Path) -> None:
    client = deployment / "clients" / "food"
    own = "epsilon = 3\ndelta = 1e-6\nmechanism = { name = 'gaussian' }\n"
    (client / "policy.toml").write_text(own)
    notes = prepare_client_dirs(client)
    assert any("epsilon 3 at delta 1e-06" in note for note in notes)
    settled = read_policy(home(client))
    assert settled is not None and (settled.mechanism.noise_scale or 0) > 1
    file = client / "scenario.toml"
    asked = file.read_text() + "\n[privacy]\nepsilon = 50\nmechanism = { name = 'argmax' }\n"
    file.write_text(asked)
    with pytest.raises(PolicyError, match="gaussian"):
        prepare_client_dirs(client)
    file.write_text(asked.replace("argmax", "gaussian"))
    prepare_client_dirs(client)
    both = read_policy(home(client))
    assert both is not None and both.epsilon == 3 and both.delta == 1e-6


def test_client_uses_code_that_its_own_operator_names(deployment: Path) -> None:
    client = deployment / "clients" / "food"
    (client / "mine.py").write_text(
        "from typing import Literal\n"
        "from fedkd.privacy.mechanisms.base import Mechanism\n"
        "class Mine(Mechanism):\n"
        "    name: Literal['mine'] = 'mine'\n"
        "    protection = 'heuristic'\n"
    )
    (client / "policy.toml").write_text('mechanism = { name = "mine" }\n')
    with pytest.raises(PolicyError, match="mine"):
        prepare_client_dirs(client)
    settings = (client / "client.toml").read_text()
    (client / "client.toml").write_text(f'plugins = ["mine.py"]\n{settings}')
    prepare_client_dirs(client)
    assert read_client_config(home(client)).plugins == (str(client / "mine.py"),)
    assert read_policy(home(client)).mechanism.name == "mine"


def test_client_attacks_by_its_own_settings_alone(deployment: Path) -> None:
    client = deployment / "clients" / CLIENTS[0]
    with (client / "client.toml").open("a") as file:
        file.write('\n[adversary]\nkind = "farthest"\nfraction = 0.5\n')
    prepare_client_dirs(client)
    config = read_client_config(home(client))
    assert config.adversary == AttackConfig(kind="farthest", fraction=0.5)
    assert np.shape(config.ground_cost) == (len(config.class_names),) * 2
