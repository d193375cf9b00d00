"""The folders that server and parties lay out apart fit together as a simulation's do."""

from __future__ import annotations

import csv
from pathlib import Path

import numpy as np
import psutil
import pytest
from flwr.app import Context, RecordDict
from typer.testing import CliRunner

from clients.app import party_folder
from clients.classification.party import ClassifierParty
from clients.party import open_party
from fedkd.cli import app
from fedkd.deploy import lifecycle
from fedkd.deploy.daemon import Daemon
from fedkd.deploy.init import init_deployment
from fedkd.deploy.layout import agreed_scenario, begin_budget, lay_out_party, lay_out_server
from fedkd.errors import (
    DataError,
    ModelError,
    PolicyError,
    ReleaseError,
    ScenarioError,
)
from fedkd.experiment.layout import prepare_run
from fedkd.files import read_json, read_rows
from fedkd.privacy.ledger import read_ledger
from fedkd.privacy.policy import read_policy
from fedkd.protocol.party_config import DELIVERED, read_party_config
from fedkd.protocol.release import fingerprint
from fedkd.run_folder import RunFolder
from fedkd.scenario.adversaries import Attack
from fedkd.scenario.privacy import PrivacyPolicy
from tests.deploy.conftest import PARTIES
from tests.errors import raises
from tests.system.small import own_rows, small, write_scenario


@pytest.fixture
def simulated(tmp_path: Path) -> RunFolder:
    return prepare_run(small(tmp_path / "runs"), 0)


@pytest.fixture
def deployment(tmp_path: Path, scenario_file: Path, simulated: RunFolder) -> Path:
    """A deployment whose parties own the rows that a simulation would have dealt to them."""
    folder = tmp_path / "made"
    init_deployment(folder, PARTIES, "localhost", 8443, scenario_file)
    for index, name in enumerate(PARTIES):
        assert read_party_config(simulated.party(index)).name == name
        set_data(folder / "parties" / name, str(simulated.party(index) / "private.jsonl"))
    return folder


def set_data(party: Path, path: str, more: str = "") -> None:
    lines = (party / "party.toml").read_text().splitlines()
    new = [f'path = "{path}"\n{more}' if one.startswith("path =") else one for one in lines]
    (party / "party.toml").write_text("\n".join(new))


def test_where_a_finished_teacher_lies_is_for_its_party_to_say(
    tmp_path: Path, simulated: RunFolder
) -> None:
    teacher = {"model": "answers", "path": "of/the/scenario.csv", "unmapped": "drop"}
    folder, file = tmp_path / "made", tmp_path / "finished.toml"
    write_scenario(file, small(tmp_path / "runs", teacher=teacher))
    init_deployment(folder, PARTIES, "localhost", 8443, file)
    party = folder / "parties" / PARTIES[0]
    assert "unmapped" in (party / "party.toml").read_text()
    with raises(ScenarioError, key="teacher.path", code="missing_key"):
        lay_out_party(party)
    with (party / "party.toml").open("a") as settings:
        settings.write('\npath = "own.csv"\n')
    known = read_rows(simulated.public / "transfer.jsonl")["text"][:-10]
    with (party / "own.csv").open("w", newline="") as table:
        csv.writer(table).writerows([("text", "calm", "joy"), *((text, 1, 0) for text in known)])
    assert "own.csv has no answer for 10 of 150 texts" in " ".join(lay_out_party(party))
    laid_out = open_party(home(party))
    assert laid_out.describe()["rows"] == laid_out.rows == 0
    public = fingerprint(laid_out.public_texts("transfer"))
    answer = ClassifierParty(laid_out).answer("transfer", (0, 5), public).arrays["probs"]
    assert answer[:, laid_out.config.labels.index("calm")].tolist() == [1] * 5


def home(folder: Path) -> Path:
    return folder / "state" / agreed_scenario(folder).config_hash / "0"


def test_party_folder_is_that_of_the_simulation(deployment: Path, simulated: RunFolder) -> None:
    for index, name in enumerate(PARTIES):
        party = deployment / "parties" / name
        lay_out_party(party)
        own, theirs = home(party), simulated.party(index)
        assert (own / "private.jsonl").read_bytes() == (theirs / "private.jsonl").read_bytes()
        transfer = (simulated.public / "transfer.jsonl").read_bytes()
        assert (own / "texts" / "transfer.jsonl").read_bytes() == transfer
        card, other = read_json(own / "party.json"), read_json(theirs / "party.json")
        told = {"public": "", "deployed": True}
        assert card | told == other | told
        assert card["deployed"] and not other["deployed"]


def test_server_and_parties_agree_and_the_server_holds_no_private_row(deployment: Path) -> None:
    with (deployment / "server" / "server.toml").open("a") as settings:
        settings.write("rows = { food = 100 }\n")
    lay_out_server(deployment / "server")
    scenario = agreed_scenario(deployment / "server")
    run = RunFolder(deployment / "server" / "work" / scenario.folder(0))
    agreed = {name: {} for name in PARTIES} | {"food": {"rows": 100}}
    assert run.party_key("work").is_file()
    (deployment / "server" / "nodes" / "work.pub").unlink()
    lay_out_server(deployment / "server")
    assert not run.party_key("work").exists(), "its key was revoked"
    assert read_json(run.deployment)["parties"] == agreed
    texts = {name: read_rows(run.public / f"{name}.jsonl")["text"] for name in ("transfer", "test")}
    private: set[str] = set()
    for name in PARTIES:
        party = deployment / "parties" / name
        lay_out_party(party)
        for public, mine in texts.items():
            assert read_rows(home(party) / "texts" / f"{public}.jsonl")["text"] == mine
        private |= set(read_rows(home(party) / "private.jsonl")["text"])
    held = "".join(p.read_text() for p in run.root.rglob("*.json*"))
    assert not [text for text in private - set(texts["test"]) if text in held]
    with np.load(run.truth) as truth:
        assert len(truth["test"]) == len(texts["test"])
    assert set(read_json(run.root / "federation.json")["parties"]) == set(PARTIES)


def test_public_texts_come_from_the_server_only_where_all_agreed_to_it(deployment: Path) -> None:
    party = deployment / "parties" / "food"
    lay_out_party(party)
    local = open_party(home(party))
    assert local.config.public != DELIVERED
    text = (party / "scenario.toml").read_text()
    changed = text.replace("[data.transfer]", '[data.transfer]\ndelivery = "server"')
    assert changed != text
    (party / "scenario.toml").write_text(changed)
    lay_out_party(party)
    assert home(party) != local.folder
    assert open_party(home(party)).config.public == DELIVERED
    assert not list(home(party).rglob("transfer.jsonl"))


def test_label_names_and_csv_are_read(deployment: Path, simulated: RunFolder) -> None:
    party = deployment / "parties" / "food"
    rows = read_rows(simulated.party(0) / "private.jsonl")
    labels = read_party_config(simulated.party(0)).labels
    with (party / "mine.csv").open("w", newline="", encoding="utf-8") as file:
        writer = csv.writer(file)
        writer.writerow(["id", "text", "label"])
        writer.writerows(
            (i, text, labels[y])
            for i, (text, y) in enumerate(zip(rows["text"], rows["label"], strict=True))
        )
    set_data(party, "mine.csv", 'test = "mine.csv"')
    lay_out_party(party)
    assert read_rows(home(party) / "private.jsonl") == rows
    assert read_rows(home(party) / "test.jsonl") == rows


def test_public_texts_are_not_trained_on(deployment: Path, simulated: RunFolder) -> None:
    party = deployment / "parties" / "food"
    public = read_rows(simulated.public / "transfer.jsonl")["text"][:3]
    lines = [f'{{"text": "{text}", "label": 0}}' for text in ["a text of my own", *public]]
    (party / "mine.jsonl").write_text("\n".join(lines))
    set_data(party, "mine.jsonl")
    assert any("3 rows of mine.jsonl" in note for note in lay_out_party(party))
    assert read_rows(home(party) / "private.jsonl")["text"] == ["a text of my own"]
    (party / "mine.jsonl").write_text("\n".join(lines[1:]))
    with pytest.raises(DataError, match="hold rows that are not public"):
        lay_out_party(party)


@pytest.mark.parametrize(
    ("path", "content", "told"),
    [
        ("", "", r"data\.path of party food=''"),
        ("gone.csv", None, r"data\.path of party food='gone\.csv'"),
        ("rows.txt", "text,label\na,0\n", "be a csv, jsonl or parquet file"),
        ("rows.csv", "words,label\na,0\n", r"data\.text='text' to be a column"),
        ("rows.csv", "text,mood\na,0\n", r"data\.label='label' to be a column"),
        ("rows.csv", "text,label\na,glee\n", "rows.csv with label 'glee'"),
        ("rows.csv", "text,label\na,77\n", "rows.csv with label '77'"),
        ("rows.csv", "text,label\n", "it is empty"),
    ],
)
def test_unfit_data_is_told(deployment: Path, path: str, content: str | None, told: str) -> None:
    party = deployment / "parties" / "food"
    if path and content is not None:
        (party / path).write_text(content)
    set_data(party, path)
    with pytest.raises(DataError, match=told):
        lay_out_party(party)
    assert not (home(party) / "party.json").exists()


def test_unknown_teacher_is_told(deployment: Path) -> None:
    party = deployment / "parties" / "food"
    with (party / "party.toml").open("a") as file:
        file.write('\nname = "no/such-model"\n')
    text = (party / "party.toml").read_text().replace('model = "bow"', 'model = "transformer"')
    (party / "party.toml").write_text(text)
    with pytest.raises(ModelError, match="no/such-model"):
        lay_out_party(party)


def test_laying_out_again_keeps_the_teacher_and_refuses_other_rows(deployment: Path) -> None:
    party = deployment / "parties" / "food"
    lay_out_party(party)
    ClassifierParty(open_party(home(party))).train()
    teacher = {p: p.read_bytes() for p in (home(party) / "teacher").iterdir()}
    lay_out_party(party)
    assert {p: p.read_bytes() for p in (home(party) / "teacher").iterdir()} == teacher
    (party / "other.csv").write_text("text,label\nsomething else,0\n")
    set_data(party, "other.csv")
    before = (home(party) / "private.jsonl").read_bytes()
    with pytest.raises(DataError, match="changed after the teacher was trained"):
        lay_out_party(party)
    assert (home(party) / "private.jsonl").read_bytes() == before


def test_files_that_the_scenario_names_lie_in_each_operators_own_folder(tmp_path: Path) -> None:
    with own_rows(tmp_path / "public.csv").open(newline="") as file:
        names = {row["label"] for row in csv.DictReader(file)}
    np.save(tmp_path / "cost.npy", 1 - np.eye(len(names)))
    scenario = small(
        tmp_path,
        data={"source": "public.csv", "transfer": {"from": "train", "rows": 150}},
        labels={"geometry": "matrix", "matrix": "cost.npy"},
        parties={"count": 1},
        teacher={"model": "bow", "loss": "transport"},
    )
    made = tmp_path / "made"
    init_deployment(made, ["a"], "localhost", 8443, write_scenario(tmp_path / "s.toml", scenario))
    server, party = made / "server", made / "parties" / "a"
    set_data(party, "public.csv")
    for folder in (server, party):
        with pytest.raises(DataError, match=f"relative to {folder}"):
            lifecycle.check(folder, print)
        for name in ("public.csv", "cost.npy"):
            (folder / name).write_bytes((tmp_path / name).read_bytes())
    (public,) = lay_out_server(server)[1:]
    assert public.rpartition(" ")[2] in " ".join(lay_out_party(party))


def test_a_new_budget_does_not_claim_that_nothing_was_spent_where_the_state_is_lost(
    deployment: Path,
) -> None:
    party = deployment / "parties" / PARTIES[0]
    lay_out_party(party)
    assert "of which nothing is spent" in begin_budget(party, "other rows")
    (party / "state" / "seen.json").write_text("7")  # as a refusal leaves it
    assert "counts nowhere" in begin_budget(party, "the disk broke")


def test_server_keeps_a_run_folder_that_holds_answers(deployment: Path) -> None:
    server = deployment / "server"
    lay_out_server(server)
    run = RunFolder(server / "work" / agreed_scenario(server).folder(0))
    run.intake.mkdir()
    (run.intake / "answer").write_text("kept")
    before = (run.root / "federation.json").stat().st_mtime_ns
    lay_out_server(server)
    assert (run.intake / "answer").read_text() == "kept"
    assert (run.root / "federation.json").stat().st_mtime_ns == before


def asked(party: Path, run_folder: str) -> Path:
    """Return the folder from which a party answers a run; raises where it does not."""
    config = {"data-dir": str(party / "state")}
    return party_folder(Context(1, 1, config, RecordDict(), {"run-folder": run_folder}))


def test_node_answers_only_what_its_party_has_agreed_to(deployment: Path) -> None:
    party = deployment / "parties" / "food"
    lay_out_party(party)
    agreed = agreed_scenario(party).folder(0).as_posix()

    assert asked(party, agreed) == home(party)
    others = (
        agreed[:-1] + "7",
        "runs/small/0123456789ab/0",
        "",
        "../../..",
        f"{agreed}/../../{home(party).parent.name}",
    )
    for other in others:
        with pytest.raises(DataError, match="has agreed to"):
            asked(party, other)
    other_transfer = fingerprint(["another transfer set"])
    with pytest.raises(ReleaseError, match="transfer_id"):
        ClassifierParty(open_party(home(party))).answer("transfer", (0, 1), other_transfer)
    # A stricter policy holds at once, and what was agreed to before is not left with the old one.
    (party / "policy.toml").write_text("most_rows = 5\n")
    with pytest.raises(PolicyError, match=r"policy\.toml='changed'.*fedkd deploy check"):
        asked(party, agreed)
    file = party / "scenario.toml"
    file.write_text(file.read_text().replace("epochs = ", "epochs = 1"))
    lay_out_party(party)
    assert asked(party, agreed_scenario(party).folder(0).as_posix()) == home(party)
    with pytest.raises(DataError, match="has agreed to"):
        asked(party, agreed)


def test_up_makes_a_changed_policy_hold_for_a_party_that_runs(
    deployment: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    party, notes = deployment / "parties" / "food", []
    lay_out_party(party)
    agreed = agreed_scenario(party).folder(0).as_posix()
    (party / "policy.toml").write_text("most_rows = 5000\n")
    with pytest.raises(PolicyError, match="changed"):
        asked(party, agreed)
    monkeypatch.setattr(Daemon, "process", lambda daemon: psutil.Process())
    lifecycle.up(party, notes.append)
    assert "was running already" in notes[-1]
    policy = read_policy(asked(party, agreed))
    assert policy is not None and policy.most_rows == 5000


def test_a_party_that_has_decided_nothing_allows_what_the_scenario_needs(deployment: Path) -> None:
    party = deployment / "parties" / "food"
    assert "has the last word" in (party / "policy.toml").read_text()
    assert read_policy(party) == PrivacyPolicy()
    notes = lay_out_party(party)
    assert any("No formal privacy guarantee" in note for note in notes)
    needed = ("describe", "train", "answer", "measure", "evaluate")
    assert read_policy(home(party)) == PrivacyPolicy(requests=needed)


def test_a_new_budget_is_written_down_with_its_reason(deployment: Path) -> None:
    party = deployment / "parties" / "food"
    command = ["deploy", "new-budget", str(party), "--reason", "other patients"]
    assert "nothing is spent" in CliRunner().invoke(app, command).output
    (entry,) = read_ledger(party / "state" / "ledger.jsonl")
    assert (entry["party"], entry["made"]) == ("food", "other patients")


def test_questions_about_single_texts_are_refused(deployment: Path) -> None:
    for folder, lay_out in (("parties/food", lay_out_party), ("server", lay_out_server)):
        file = deployment / folder / "scenario.toml"
        file.write_text(file.read_text().replace("rows = 150", "rows = 49"))
        with pytest.raises(DataError, match=r"data.transfer.rows=49 to be at least 50"):
            lay_out(deployment / folder)


def test_a_policy_that_cannot_be_read_keeps_the_party_from_starting(deployment: Path) -> None:
    party = deployment / "parties" / "food"
    (party / "policy.toml").write_text("unit = 'record'\nepsilon = 0\n")
    with raises(PolicyError, file="policy.toml", line=2):
        lay_out_party(party)
    assert not home(party).exists()


def test_the_partys_policy_is_calibrated_and_bounds_the_scenario(deployment: Path) -> None:
    party = deployment / "parties" / "food"
    own = "epsilon = 3\ndelta = 1e-6\nmechanism = { name = 'gaussian' }\n"
    (party / "policy.toml").write_text(own)
    notes = lay_out_party(party)
    assert any("epsilon 3 at delta 1e-06" in note for note in notes)
    settled = read_policy(home(party))
    assert settled is not None and (settled.mechanism.noise or 0) > 1
    file = party / "scenario.toml"
    asked = file.read_text() + "\n[privacy]\nepsilon = 50\nmechanism = { name = 'argmax' }\n"
    file.write_text(asked)
    with pytest.raises(PolicyError, match="gaussian"):
        lay_out_party(party)
    file.write_text(asked.replace("argmax", "gaussian"))
    lay_out_party(party)
    both = read_policy(home(party))
    assert both is not None and both.epsilon == 3 and both.delta == 1e-6


def test_party_uses_code_that_its_own_operator_names(deployment: Path) -> None:
    party = deployment / "parties" / "food"
    (party / "mine.py").write_text(
        "from typing import Literal\n"
        "from fedkd.privacy.mechanisms.base import Mechanism\n"
        "class Mine(Mechanism):\n"
        "    name: Literal['mine'] = 'mine'\n"
        "    protection = 'heuristic'\n"
    )
    (party / "policy.toml").write_text('mechanism = { name = "mine" }\n')
    with pytest.raises(PolicyError, match="mine"):
        lay_out_party(party)
    settings = (party / "party.toml").read_text()
    (party / "party.toml").write_text(f'plugins = ["mine.py"]\n{settings}')
    lay_out_party(party)
    assert read_party_config(home(party)).plugins == (str(party / "mine.py"),)
    assert read_policy(home(party)).mechanism.name == "mine"


def test_party_attacks_by_its_own_settings_alone(deployment: Path) -> None:
    party = deployment / "parties" / PARTIES[0]
    with (party / "party.toml").open("a") as file:
        file.write('\n[adversary]\nkind = "farthest"\nshare = 0.5\n')
    lay_out_party(party)
    config = read_party_config(home(party))
    assert config.adversary == Attack(kind="farthest", share=0.5)
    assert np.shape(config.ground_cost) == (len(config.labels),) * 2
