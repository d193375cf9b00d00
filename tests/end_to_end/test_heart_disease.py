"""The four-hospital tutorial, from ``init`` to a running deployment, on generated patients."""

import json
import re
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import roc_auc_score

import fedkd
from fedkd._utils.files import read_json
from fedkd._utils.json_lines import read_jsonl
from fedkd.app.deploy import daemon
from fedkd.data.catalog.recipes import bundled_schema
from fedkd.federation.run_directory import RunDirectory
from tests.app.deploy.reviews import configure
from tests.end_to_end.deployment import free_ports
from tests.shell import run_script, shell_script
from tests.subprocess_site.seeded_secrets import SEED_VARIABLE

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/heart-disease.md").read_text(encoding="utf-8")
DEPLOYMENT = (ROOT / "examples/deploy_heart_disease.sh").read_text(encoding="utf-8")
SIMULATION = re.compile(r"^fedkd ((?:run|sweep) .*)", re.M)
SCHEMA = read_json(bundled_schema("heart_disease"))
# The number of patients and the disease rate of each real file.
HOSPITALS = {
    "cleveland": (303, 0.46),
    "hungarian": (294, 0.36),
    "switzerland": (123, 0.93),
    "va": (200, 0.75),
}


def generate_patients(size: int, rate: float, seed: int) -> pd.DataFrame:
    """Draw rows within the schema, with its missing codes. Disease raises every measurement."""
    rng = np.random.default_rng(seed)
    disease = (rng.random(size) < rate) * 1
    columns = {}
    for field in SCHEMA["fields"][:-1]:
        if "categories" in field:
            columns[field["name"]] = rng.choice([*field["categories"], "?"], size)
        else:
            low, high = field["typicalRange"]
            position = 0.7 * rng.random(size) + 0.3 * disease
            columns[field["name"]] = (low + (high - low) * position).round(6)
    columns["chol"][::10] = 0
    return pd.DataFrame(columns | {"disease": disease})


def shrink(arguments: list[str]) -> list[str]:
    """Train one method on few synthetic rows, without the baselines or long reply delays."""
    if arguments[:2] == ["deploy", "up"] and arguments[2] in HOSPITALS:
        configure(Path(arguments[2]), min_reply_seconds=0.05)
    changes = []
    if arguments[0] == "run":
        changes += ['method=[{name="cross-entropy"}]', "data.transfer.max_samples=1000"]
        changes += ["run.baselines=false", "data.cv=2"]
    if arguments[0] == "sweep":
        fewer = {"seeds=[0,1,2]": "seeds=[0]", "privacy.epsilon=[1,3,8]": "privacy.epsilon=[1,8]"}
        arguments = [fewer.get(argument, argument) for argument in arguments]
        changes += ["data.transfer.max_samples=300", "student.epochs=2", "run.baselines=false"]
    return [*arguments, *(f"--set={change}" for change in changes)]


def test_tutorial_quotes_the_recorded_output_of_each_run() -> None:
    """``python -m benchmarks.quality.heart_tutorial`` records it."""
    commands = re.findall(SIMULATION, PAGE)
    before, *sections = re.split(SIMULATION, PAGE)[::2]
    recorded = (
        (ROOT / "benchmarks/results/heart_tutorial.txt").read_text("utf-8").split("$ fedkd ")[1:]
    )
    assert "```text" not in before
    for command, section, output in zip(commands, sections, recorded, strict=True):
        quoted = "".join(re.findall(r"^```text\n(.*?)^```", section, re.S | re.M))
        assert quoted
        assert {command.replace('"', ""), *quoted.splitlines()} <= set(output.splitlines())


def test_tutorial_shows_the_bundled_schema() -> None:
    (block,) = re.findall(r"^```json[^\n]*\n(.*?)^```", PAGE, re.S | re.M)
    assert json.loads(block) == SCHEMA


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
def test_tutorial_deploys_a_private_job_and_no_patient_reaches_the_server(tmp_path, monkeypatch):
    dataset = tmp_path / "data" / "heart_disease"
    dataset.mkdir(parents=True)
    for seed, (name, (size, rate)) in enumerate(HOSPITALS.items()):
        generate_patients(size, rate, seed).to_csv(dataset / f"{name}.csv", index=False)
    monkeypatch.setenv("FEDKD_DATA", str(dataset.parent))
    monkeypatch.setenv(SEED_VARIABLE, "0")
    monkeypatch.chdir(tmp_path)
    script = shell_script(PAGE) + DEPLOYMENT
    try:
        run_script(script.replace("18443", str(*free_ports(1))), shrink)
    finally:
        for name in (*HOSPITALS, "server"):
            daemon.down(tmp_path / name)

    assert Path("runs/heart-disease/sweep/privacy-utility.csv").is_file()
    bundled = fedkd.plan("heart-disease")
    assert [client.name for client in bundled.clients] == list(HOSPITALS)
    assert bundled.num_disclosed == 0

    (deployed,) = tmp_path.glob("server/work/runs/private/*/0")
    new = generate_patients(1000, 0.5, seed=99)
    for run in ("runs/heart", "runs/private", deployed / "student", "cleveland/personalized"):
        risks = fedkd.load_student(run).predict_proba(new)[:, 1]
        assert roc_auc_score(new.disease, risks) > 0.75, run
    assert len(pd.read_csv("risks.csv")) == 60

    for name in HOSPITALS:
        ledger = list(read_jsonl(tmp_path / name / "state" / "ledger.jsonl"))
        assert 0.99 < max(entry["epsilon_spent"] or 0 for entry in ledger) <= 1
    server_run = RunDirectory(deployed)
    kinds = {entry["kind"] for entry in server_run.records("ledger") if entry["arrays"]}
    assert kinds == {"table_statistics", "votes"}  # as in the simulation
    assert not server_run.public_inputs("test")
    on_server = b"".join(file.read_bytes() for file in Path("server").rglob("*") if file.is_file())
    rows = pd.concat(pd.read_csv(file, dtype=str) for file in dataset.iterdir())
    distinctive = [value.encode() for value in rows.thalach if len(value) > 8]
    assert distinctive and not [value for value in distinctive if value in on_server]
