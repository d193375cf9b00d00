"""Canaries in cells, categories, texts and paths reach the terminal, but no shareable file."""

import io
import json
import zipfile
from dataclasses import replace
from types import SimpleNamespace

import pandas as pd
import pytest
from huggingface_hub import ModelCard

import fedkd
from clients.refusals import refusal_message
from clients.teachers.classifier_client import ClassifierClient
from fedkd._utils.format_version import check_version
from fedkd.app.report.page import write_report
from fedkd.app.run.runner import run_scenario
from fedkd.app.scenario.sharing import PathMask
from fedkd.app.sweep.page import write_sweep_page
from fedkd.app.sweep.results import EvaluatedTrial
from fedkd.app.sweep.trial_scores import TrialResult
from fedkd.data.schema import draft_schema
from fedkd.errors import (
    DataError,
    LedgerError,
    Notice,
    QuorumError,
    shareable_error,
    shareable_text,
)
from fedkd.federation.protocol.roster import Roster
from tests.app.deploy.hospitals import deploy
from tests.app.deploy.jobs import run_job, submit
from tests.app.prepare.scenarios import build
from tests.app.sweep.fake_results import fake_results
from tests.patients import patients

CANARY = "quill"
# As listed in docs/serving.md.
SHAREABLE = [
    "report.html",
    "summary.json",
    "metrics.csv",
    "result.json",
    "sweep.json",
    "privacy-utility.*",
    "audit.json",
    "README.md",
    "plan.json",
    "environment.json",
    "events.jsonl",
    "wire.jsonl",
    "ledger.jsonl",
]
BRIEF = {
    "data.transfer.max_samples": 300,
    "run.baselines": False,
    "algorithm.rounds": 1,
    "student.epochs": 1,
}


def content(file):
    """Return a file's bytes in lowercase, with any compressed content expanded."""
    if file.suffix == ".parquet":
        return pd.read_parquet(file).to_csv().lower().encode()
    data = file.read_bytes()
    if zipfile.is_zipfile(file):
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            data = b"".join(map(archive.read, archive.namelist()))
    return data.lower()


def leaks(root, expected):
    """Name the shareable files below ``root`` that have the canary or the path of ``root``."""
    files = [file for name in SHAREABLE for file in root.rglob(name)]
    assert {file.name for file in files} >= set(expected)
    secrets = (CANARY.encode(), str(root).lower().encode())
    return sorted({f.name for f in files if any(secret in content(f) for secret in secrets)})


def private_directory(tmp_path):
    (tmp_path / "Quill-ward").mkdir()
    return tmp_path / "Quill-ward"


def tables(root, **changes):
    rows = patients(600).astype({"glucose": object})
    rows.loc[:11, "ward"] = "Quill clinic"  # enough to be drafted
    rows.loc[12, "ward"] = "Quill annex"
    schema = draft_schema([rows.drop(columns="outcome")])
    if "privacy.epsilon" in changes:  # DP refuses a draft.
        schema = schema.model_copy(update={"origin": "declared"})
    schema.write(root / "Quill.schema.json")
    rows.loc[20:30, "glucose"] = "see Mrs Quillfeather"
    rows.to_csv(root / "Quill.csv", index=False)
    settings = {
        "data.source": str(root / "Quill.csv"),
        "data.input_type": "table",
        "data.label_column": "outcome",
        "data.schema": str(root / "Quill.schema.json"),
        "data.on_bad_cells": "repair",
    }
    return build(root, **BRIEF | settings | changes)


def card(results):
    return ModelCard.load(results.seeds[0].root / "student" / "README.md")


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
def test_table_runs_share_no_cell_rare_category_or_path(tmp_path):
    root = private_directory(tmp_path)
    linear = {"student": {"model": "sklearn", "estimator": "LogisticRegression"}}
    exact = run_scenario(tables(root, **linear))
    private = run_scenario(tables(root, **{"privacy.epsilon": 8.0}))
    expected = ["report.html", "README.md", "result.json"]
    assert not leaks(tmp_path, expected)

    for results, scope in ((exact, "simulation_without_dp"), (private, "report_outside_epsilon")):
        assert any("Mrs Quillfeather" in text and str(root) in text for text in results.warnings)
        html = results.report.read_text(encoding="utf-8")
        assert html.index(f'data-code="{scope}"') < html.index("<h2")
    assert [card(r).data.get("private_values") for r in (exact, private)] == [["schema"], None]
    header = exact.seeds[0].generator.read_bytes().partition(b"\n")[0]
    assert b"Quill clinic" in header and "DO_NOT_PUBLISH" in json.loads(header)[1]


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
@pytest.mark.parametrize("has_dp", [False, True])
def test_text_run_shares_no_word_and_marks_the_files_that_do(tmp_path, has_dp):
    root = private_directory(tmp_path)
    moods = [("great lovely", "good"), ("awful broken", "bad")]
    rows = [(f"a {moods[i % 2][0]} thing number {i}", moods[i % 2][1]) for i in range(300)]
    rows += [(f"awful Quillfeather note {i}", "bad") for i in range(30)] + [("Quill", "")]
    pd.DataFrame(rows, columns=["text", "label"]).to_csv(root / "Quill.csv", index=False)
    settings = {"data.source": str(root / "Quill.csv"), "data.on_bad_rows": "drop"}
    budget = {"privacy.epsilon": 8.0} if has_dp else {}
    results = run_scenario(build(root, **BRIEF | settings | budget))
    assert not leaks(tmp_path, ["report.html", "README.md", "events.jsonl"])
    assert any(str(root) in text for text in results.warnings)
    generator = content(results.seeds[0].generator)
    assert (CANARY.encode() in generator) == (b"do_not_publish" in generator) == (not has_dp)
    assert card(results).data.get("private_values") == (None if has_dp else ["words"])


@pytest.mark.slow
def test_failing_client_is_quoted_in_the_terminal_only(tmp_path, monkeypatch):
    def fail(*_):
        raise DataError("Cannot read $value.", key="data.source", value="Mrs Quillfeather")

    monkeypatch.setattr(ClassifierClient, "train", fail)
    changes = {"algorithm.name": "one-shot"}
    with pytest.raises(QuorumError, match="Quillfeather"):
        run_scenario(tables(private_directory(tmp_path), **changes))
    assert not leaks(tmp_path, ["events.jsonl", "wire.jsonl"])


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
def test_server_of_a_deployment_stores_nothing_about_a_clients_bad_cells(tmp_path):
    root = deploy(private_directory(tmp_path), "epsilon = 3\n")
    rows = patients(200, 0).astype({"glucose": object})
    rows.loc[:5, ["glucose", "ward"]] = "see Mrs Feather"
    rows.to_csv(root / "clients/a/train.csv", index=False)
    run = run_job(root, submit(root, "privacy.epsilon=3", "student.epochs=1"))
    report = write_report(run.root.parent)
    assert not leaks(root / "server", ["report.html", "README.md", "events.jsonl"])
    files = [file for file in (root / "server").rglob("*") if file.is_file()]
    assert not [file for file in files if b"mrs feather" in content(file)]
    assert "data-code" not in report.read_text(encoding="utf-8")


@pytest.mark.usefixtures("blank_charts")
def test_sweep_shares_neither_swept_paths_nor_error_messages(tmp_path):
    results = fake_results(tmp_path, [[0.9], [0.8]])
    error = DataError("Cannot read 'Mrs Quillfeather'.", key="data.schema")
    outcomes = [results.trials[0].result, TrialResult({}, str(error), shareable_error(error))]
    trials = tuple(
        EvaluatedTrial(replace(entry.trial, params={"data.source": f"Quill{index}.csv"}), outcome)
        for index, (entry, outcome) in enumerate(zip(results.trials, outcomes, strict=True))
    )
    shared = replace(results, keys=("data.source",), trials=trials).shareable()
    assert "data.schema)" in write_sweep_page(shared).read_text(encoding="utf-8")
    assert not leaks(tmp_path, ["report.html"])
    assert "Quill" not in json.dumps(shared.to_dict())


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
def test_privacy_utility_plot_of_teachers_under_dp_shares_no_cell_or_path(tmp_path):
    root = private_directory(tmp_path)
    scenario = tables(root, **{"privacy.epsilon": 8.0, "privacy.statistics_only": False})
    sources = [str(root / "Quill.csv")]
    results = fedkd.sweep(scenario, {"privacy.epsilon": [4.0, 8.0], "data.source": sources})
    assert results.table.has_teachers.all()
    assert not leaks(tmp_path, ["privacy-utility.csv", "privacy-utility.svg", "sweep.json"])


def test_deployed_client_sends_no_path_even_if_it_cannot_load(tmp_path):
    root = private_directory(tmp_path)
    failures = [
        lambda: Roster.read(root / "roster.json"),
        lambda: check_version(0, root / "ledger.jsonl", LedgerError, "Upgrade."),
        lambda: check_version(0, root / "client.json", DataError, "Upgrade."),
    ]
    loaded = SimpleNamespace(config=SimpleNamespace(deployed=True), root=root, folder=root)
    for fail in failures:
        with pytest.raises(Exception, match="Quill") as caught:
            fail()
        for client in (None, loaded):
            assert "Quill" not in repr(refusal_message(client, caught.value, has_data_dir=True))


def test_warning_is_private_unless_it_says_otherwise():
    assert "Quill" not in shareable_text("Quill") + shareable_text(Notice("Quill", code="new"))
    assert shareable_text(Notice("3 rows", code="new", shareable=True)) == "3 rows"


def test_paths_are_masked_but_public_names_are_not(tmp_path):
    (tmp_path / "models" / "Quill").mkdir(parents=True)
    scenario = {
        "plugins": ["Quill.py"],
        "data": {"source": ["Quill", "hub:a/b", "generated:moods"], "schema": "Quill.json"},
        "student": {"name": "org/bert", "custom": "/srv/Quill"},
        "teacher": {"name": "models/Quill", "override": [{"function": "Quill.py:predict"}]},
    }
    mask = PathMask(tmp_path)
    text = json.dumps(mask.apply(scenario))
    assert "Quill" not in text
    assert all(name in text for name in ("hub:a/b", "generated:moods", "org/bert"))
    first, second = (mask.apply({"data.source": name}) for name in ("Quill", "other.csv"))
    assert first["data.source"] in text and first != second
