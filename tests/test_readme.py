"""Run the README's examples, and the guides' fine-tuning example and one-file algorithm."""

import platform
import re
import shutil
import subprocess
import sys
import tomllib
from ast import literal_eval
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_digits
from sklearn.ensemble import RandomForestClassifier
from sklearn.linear_model import LogisticRegression

import fedkd
from fedkd.app.prepare.deployed.classifier_setup import server_setup
from fedkd.app.scenario.load import load_scenario
from fedkd.federation.run_directory import RunDirectory
from fedkd.results.round_teachers import read_teachers
from fedkd.results.seed_result import read_result
from tests.end_to_end.small import COMMAND
from tests.hub import DISTILBERT, MINILM
from tests.manual import page_text, python_blocks
from tests.shell import assert_ends_with_table
from tests.tiny_bert import write_tiny_bert

ROOT = Path(__file__).parents[1]
README = (ROOT / "README.md").read_text("utf-8")
FIRST_EXAMPLE, _ = python_blocks(README)  # tests/app/api/test_sharing.py runs the second.
(TRANSFORMER_EXAMPLE,) = python_blocks(page_text("text"))
CHEAP = {"data.transfer.max_samples": 500, "run.baselines": False}

pytestmark = pytest.mark.slow


def patients(seed: int) -> pd.DataFrame:
    values = np.random.default_rng(seed).normal(size=(120, 2)).round(2)
    return pd.DataFrame(values, columns=["dose", "weight"]).assign(disease=values.sum(axis=1) > 0)


SITES = [patients(seed) for seed in range(3)]
NEW = patients(3)


def tables_of(summary: str) -> str:
    """Return a summary's tables, without the winner's name and signs, which can vary by CPU."""
    tables = "\n\n".join(summary.split("\n\n")[1:-1])  # between the verdict and the other lines
    return re.sub(r"\(.*?\)|[+-](?=0\.)", "", tables)


@pytest.mark.usefixtures("announced")
def test_first_example_merges_different_classes_and_exports_its_job(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    exec(FIRST_EXAMPLE, names := {})
    # On a slow machine, further lines report the progress of long steps.
    printed = "".join(capsys.readouterr()).splitlines()
    assert len([line for line in printed if not re.match(r"\[\D|.*: .*\d+ s", line)]) <= 20
    result, unseen = names["result"], names["digits"][0::4]
    assert result.student.score(unseen, unseen.target) > 0.88
    summary = " ".join(str(result).split())
    assert "Sent probabilities (" in summary
    opening = result.verdict[0]
    assert "all 10 classes" in opening and opening.details["gain"] > 0.25
    card = (result.seeds[0].main_student / "README.md").read_text("utf-8")
    assert all(opening in view for view in (summary, card, result.report.read_text("utf-8")))
    assert "differ too much" not in summary
    shutil.rmtree("runs")
    assert [client.name for client in fedkd.plan("job/job.toml").clients] == list(names["sites"])
    job = load_scenario(Path("job/job.toml"))
    assert job.plan.algorithm.is_bounded and len(server_setup(job, 0).public.transfer) >= len(
        unseen
    )


@pytest.mark.long
def test_summary_is_the_one_that_the_manual_shows(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    output = re.search(r"^```text\n(.*?)^```", page_text("results"), re.S | re.M)[1]
    rows = load_digits(as_frame=True).frame
    teachers = [RandomForestClassifier(), LogisticRegression(), "mlp"] * 2
    result = fedkd.fit([rows[start::6] for start in range(6)], label="target", teachers=teachers)
    printed = tables_of(str(result))
    expected = tables_of(output)
    # Another CPU can change a few of a site's 60 predictions, but hardly the scores on all 360.
    assert_ends_with_table(printed, expected, tolerance=0.07)
    pooled = (re.sub(r"(?m)^site-.*\n", "", text) for text in (printed, expected))
    assert_ends_with_table(*pooled, tolerance=0.025)
    gain, margin = re.search(r"(?m)^mean .* (\S+) ± (\S+)$", str(result)).groups()
    assert float(gain) > float(margin)
    assert result.student.score(rows, rows.target) > 0.9
    assert result.client_models["site-0"].score(rows, rows.target) > 0.9


def test_transformer_example_serves_the_students_probabilities(tmp_path, monkeypatch):
    """Tiny local checkpoints under the Hub IDs stand in for the real ones, which take minutes."""
    monkeypatch.chdir(tmp_path)
    commands = {"weather": "will it rain in", "music": "play a song by"}
    for name in ("north", "south", "west", "public"):
        rows = [
            (f"{text} {name} {n}", label) for label, text in commands.items() for n in range(30)
        ]
        frame = pd.DataFrame(rows, columns=["text", "label"])
        (frame[["text"]] if name == "public" else frame).to_csv(f"{name}.csv", index=False)
    texts = list(frame.text)
    for checkpoint in (DISTILBERT, MINILM):
        # Larger weights make the features depend on the text, as pretrained ones do. Fine-tuning's
        # eight passes are too few to learn them from nothing.
        write_tiny_bert(Path(checkpoint), texts, initializer_range=0.1)
    names = {}
    exec(TRANSFORMER_EXAMPLE, names)
    served = pd.DataFrame(names["classify"](texts))
    assert (served.label == frame.label).mean() > 0.9
    expected = names["result"].student.predict_proba(texts).max(axis=1)
    np.testing.assert_allclose(served.score, expected, atol=1e-3)


def test_knot_command_runs_the_setting_of_its_paper(tmp_path):
    (line,) = re.findall(r"(?m)^fedkd run knot.*", README)
    command = [sys.executable, "-c", COMMAND, *line.split()[1:], "--set=seeds=[0]"]
    printed = subprocess.check_output(command, cwd=tmp_path, text=True)
    run = RunDirectory(next(tmp_path.glob("runs/*/*/0")))
    scenario = tomllib.loads((run.root / "scenario.toml").read_text("utf-8"))
    assert scenario["run"]["backend"] == "ray"
    assert {"weights": "bias", "objective": "sum"}.items() <= scenario["method"][0].items()
    result = read_result(run)
    assert result.algorithm == "one-shot" and list(result.contents) == ["probabilities"]
    assert [entry["kind"] for entry in run.records("ledger")].count("bias") == len(result.clients)
    places = [(p["client"], p["host"], p["device"]) for p in run.records("placement")]
    assert sorted(places) == [(name, platform.node(), "cpu") for name in result.clients]
    report = (run.root.parent / "report.html").read_text("utf-8")
    assert all(
        f"{weight:.3f}" in report for weight in read_teachers(result, "knot", 1).weights.mean(0)
    )
    assert platform.node() in printed and result.teachers["knot"]["solver"].count("closed form")
    # Optimal transport outvotes the biased rater, who pulls the mean of the same teachers upward.
    assert result.methods["knot"]["accuracy"] > result.methods["mean"]["accuracy"] + 0.02


def test_one_file_algorithm_trains_a_student(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    guide = page_text("extending")
    name, code = re.search(r'^```python title="(.+?)"\n(.*?)^```', guide, re.S | re.M).groups()
    Path(name).write_text(code, "utf-8")
    (overrides,) = re.findall(r"`overrides=(.+?)`", guide)
    result = fedkd.fit(SITES, label="disease", overrides=literal_eval(overrides) | CHEAP)
    assert result.student.score(NEW, NEW.disease) > 0.8
    steps = [entry["request"].partition("/")[0] for entry in result.seeds[0].records("ledger")]
    assert steps.count("vote") == len(SITES)
