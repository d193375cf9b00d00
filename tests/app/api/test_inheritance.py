"""An update is as private as its parent, and reads its data as the parent did."""

import json
import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd.app.report.verdict import BOUND_CAPTION, NO_FAIR_SCORE
from fedkd.data.types.storage import read_keys
from fedkd.errors import ModelError, PolicyError, ScenarioError
from fedkd.federation.ancestors import read_lineage
from fedkd.federation.run_lookup import seed_guarantee
from fedkd.results.stored_settings import read_scenario_values
from tests.errors import codes, raises
from tests.patients import PATIENT_SCHEMA, patients, stays
from tests.stored.archives import command

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("blank_charts", "in_tmp_path")]
SMALL = {"run.baselines": False, "data.transfer.max_samples": 100, "student.epochs": 2}
SITES = {"north": patients(100, 0), "south": patients(100, 1)}
LATER = {"east": patients(100, 2)}
WORDS = {"low": "awful poor dull", "mid": "okay fair plain", "top": "great fine lovely"}


@pytest.fixture
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fit(sites, label=None, overrides=(), **arguments):
    overrides = SMALL | dict(overrides)
    return fedkd.fit(sites, label, overrides=overrides, n_jobs=1, progress=False, **arguments)


def reviews(size, seed):
    rng = np.random.default_rng(seed)
    labels = rng.choice(list(WORDS), size)
    texts = [
        f"{' '.join(rng.choice(WORDS[y].split(), 3))} item{rng.integers(9999)}" for y in labels
    ]
    return pd.DataFrame({"body": texts, "verdict": labels})


def released(result):
    return {entry["kind"] for entry in result.seeds[0].records("ledger") if entry.get("arrays")}


def as_parent(result, form):
    if form == "saved":
        result.student.save("saved")
    return {"result": result, "run": result.folder, "student": result.student, "saved": "saved"}[
        form
    ]


@pytest.mark.parametrize("form", ["result", "saved"])
def test_child_spends_its_parents_budget_again_with_the_same_schema(form):
    parent = fit(SITES, "outcome", epsilon=1, schema=PATIENT_SCHEMA)
    child = fit(LATER, parent=as_parent(parent, form))
    assert 1.3 < seed_guarantee(child.seeds[0]).epsilon < 1.6  # about √2 for two equal jobs
    assert released(child) == released(parent)
    assert child.student.spec.schema_origin == "declared"
    assert list(child.client_models) == ["east"]
    plain = fit(LATER, parent=as_parent(parent, form), epsilon=False)
    assert seed_guarantee(plain.seeds[0]).epsilon is None


def test_new_site_gets_the_smallest_of_the_sites_own_budgets():
    public = patients(100, 9).drop(columns="outcome")
    budgets = [{"clients": [0], "epsilon": 8}, {"clients": ["south"], "epsilon": 2}]
    parent = fit(
        SITES, "outcome", {"privacy.override": budgets}, schema=PATIENT_SCHEMA, public=public
    )
    child = fit({"north": patients(100, 3), **LATER}, parent=parent.student, public=public)
    spent = {e["client"]: e["epsilon_spent"] for e in child.seeds[0].records("ledger")}
    assert spent == pytest.approx({"north": 8, "east": 2}, rel=0.02)
    assert released(child) == released(parent) == {"probabilities"}
    child.export_job("job")
    assert "south" not in Path("job/job.toml").read_text()


def test_child_sends_only_probabilities_on_its_parents_public_samples():
    sites, public = [reviews(60, seed) for seed in range(2)], reviews(80, 9).body.tolist()
    parent = fit(sites, "verdict", public=public, share="probabilities", algorithm={"rounds": 2})
    later = {"east": reviews(60, 3)}
    assert released(fit(later, parent=parent)) == {"probabilities"}
    with raises(PolicyError, key="share", code="no_statistics"):
        fit(later, parent=parent.student)
    assert released(fit(later, parent=parent.student, public=public)) == {"probabilities"}
    synthetic = {"data.transfer.from": "synthetic"}
    wider = fit(later, None, synthetic, parent=parent, share="statistics")
    assert released(wider) > {"probabilities"}


def test_saved_student_of_public_samples_gets_no_statistics_unasked():
    sites, public = [reviews(60, seed) for seed in range(2)], reviews(80, 9).body.tolist()
    parent = fit(sites, "verdict", public=public, algorithm="one-shot")
    with raises(ScenarioError, key="public", code="parent_mismatch"):
        fit(sites, parent=parent.student)
    assert released(fit(sites, parent=parent.student, public=public)) == released(parent)
    shy = fit(sites, "verdict", public=public, algorithm="one-shot", share="probabilities").student
    with raises(PolicyError, mentions=["share='statistics'"]):
        fit(sites, parent=shy)
    assert released(fit(sites, parent=shy, share="statistics")) > {"probabilities"}


def test_run_from_inherits_privacy_schema_and_columns_and_resumes_in_its_directory():
    parent = fit(SITES, "outcome", epsilon=1, schema=PATIENT_SCHEMA)
    LATER["east"].to_csv("east.csv", index=False)
    Path("next.toml").write_text(
        'name = "next"\nclients.count = 2\nrun.baselines = false\nstudent.epochs = 2\n'
        'data = { source = "east.csv", transfer.max_samples = 100 }\n'
    )
    assert "ε" in command("check", "next.toml", "--from", parent.folder)
    command("run", "next.toml", "--from", parent.folder, "--set", "run.n_jobs=1")
    (stored,) = Path("runs/next").glob("*/0/scenario.toml")
    assert read_scenario_values(stored)["privacy"]["epsilon"] == 1
    assert fedkd.load_scenario(stored).folder(0).resolve() == stored.parent.resolve()


def test_each_trial_of_a_sweep_inherits_privacy():
    parent = fit(SITES, "outcome", epsilon=1, schema=PATIENT_SCHEMA)
    LATER["east"].to_csv("east.csv", index=False)
    scenario = {"name": "next", "data.source": "east.csv", "clients.count": 2}
    overrides = SMALL | {"run.parent": str(parent.folder), "run.n_jobs": 1}
    fedkd.sweep(scenario, {"student.learning_rate": [0.01, 0.02]}, overrides, progress=False)
    stored = list(Path("runs/next").glob("*/0/scenario.toml"))
    assert [read_scenario_values(file)["privacy"]["epsilon"] for file in stored] == [1, 1]


def test_person_stays_the_unit_of_privacy():
    def visits(seed):
        return patients(100, seed).assign(patient=[f"p{seed}-{i // 2}" for i in range(100)])

    sites = [visits(0), visits(1)]
    parent = fit(sites, "outcome", epsilon=2, schema=PATIENT_SCHEMA, group="patient")
    assert seed_guarantee(fit([visits(2)], parent=parent).seeds[0]).unit == "person"
    with raises(ValueError, key="group"):
        fit(LATER, parent=parent)
    by_record = fit(LATER, parent=parent, group=False)
    assert read_lineage(by_record.seeds[0])[0].weakest().unit == "record"


@pytest.mark.parametrize("form", ["result", "saved"])
def test_child_keeps_the_label_column_and_the_order_of_the_classes(form):
    scale = pd.CategoricalDtype(["top", "low", "mid"], ordered=True)
    sites = [reviews(60, seed).astype({"verdict": scale}) for seed in range(2)]
    parent = fit(sites, "verdict", algorithm="one-shot")
    later = reviews(60, 3).assign(category=["x", "y"] * 30)
    child = fit({"east": later}, parent=as_parent(parent, form))
    assert child.student.classes_.tolist() == ["low", "mid", "top"]
    np.testing.assert_allclose(child.student.rule.cost, [[0, 0.5, 0.5], [0.5, 0, 1], [0.5, 1, 0]])
    with raises(ValueError, key="labels.values"):
        fit({"east": later.replace({"verdict": {"mid": "new"}})}, parent=as_parent(parent, form))


def test_texts_and_labels_update_a_student_of_texts_and_labels():
    pairs = [(list(rows.body), list(rows.verdict)) for rows in (reviews(60, s) for s in range(3))]
    child = fit({"east": pairs[2]}, parent=fit(pairs[:2], algorithm="one-shot"))
    assert child.student.score(*pairs[0]) > 0.9 and list(child.client_models) == ["east"]


def test_bins_from_private_rows_stay_marked_as_such():
    parent = fit([stays(100, 0), stays(100, 1)], "target", bins=3, algorithm="one-shot")
    public = stays(100, 2).drop(columns="target")
    with raises(ScenarioError, key="bins", code="drafted_bins"):
        fit([stays(100, 3)], parent=parent.student, share="probabilities", public=public)


def rows_of(result, name):
    files = result.seeds[0].clients.glob(f"*/{name}.jsonl")
    return {key for file in files for key in read_keys(file)}


def test_child_is_tested_on_its_parents_test_rows_after_a_column_is_added():
    sites = {name: rows.assign(row=rows.glucose * 7 % 5) for name, rows in SITES.items()}
    parent = fit({name: rows.drop(columns="row") for name, rows in sites.items()}, "outcome")
    child = fit(sites, parent=parent)
    assert not np.load(child.seeds[0].parent_overlap)["test"].any()
    assert len(rows_of(child, "test")) == len(rows_of(parent, "test")) == 40


@pytest.mark.parametrize("is_table", [True, False])
def test_rows_are_recognized_without_a_column_or_in_capitals(is_table):
    rows = patients(200, 0) if is_table else reviews(200, 0)
    parent = fit([rows], "outcome" if is_table else "verdict", algorithm="one-shot")
    changed = rows.assign(**({"glucose": np.nan} if is_table else {"body": rows.body.str.upper()}))
    child = fit([{"train": changed[:60], "test": changed[60:]}], parent=parent)
    assert len(rows_of(child, "test")) < 35  # The parent has trained on four fifths of the 140.


def test_column_that_the_parents_schema_lacks_is_named():
    parent = fit(SITES, "outcome", epsilon=1, schema=PATIENT_SCHEMA)
    child = fit({"east": LATER["east"].assign(dose=np.arange(100) % 7)}, parent=parent)
    (warning,) = (w for w in child.warnings if w.code == "undeclared_columns")
    assert "dose" in warning


def test_descendants_know_the_other_names_of_the_classes():
    rename = {"labels.rename": {"low": "bad", "top": "good"}}
    student = fit([reviews(90, 0)], "verdict", rename, algorithm="one-shot").student
    for seed in (1, 2):
        student = fit([reviews(90, seed)], parent=student).student
        assert sorted(student.classes_) == ["bad", "good", "mid"]


def test_child_is_tested_on_half_of_the_few_new_rows_or_not_at_all():
    old, new = reviews(200, 0), reviews(40, 1)
    parent = fit([old], "verdict", {"data.test_size": 0}, algorithm="one-shot")
    child = fit([pd.concat([old, new])], parent=parent)
    assert rows_of(child, "test") < set(new.body) and len(rows_of(child, "test")) == 20
    assert not child.upper_bound
    for options in ({}, {"cv": 2}):
        again = fit([old], parent=parent, **options)
        assert "accuracy" not in again.metrics and "few_unseen_samples" in codes(again.warnings)
    assert "few_unseen_samples" in codes(fit([old], parent=parent.student).warnings)
    parent.student.save("saved")
    shutil.rmtree(parent.folder)  # Only its run knows its rows.
    blind = fit([pd.concat([old, new])], parent="saved")
    assert "upper_bound" in codes(blind.warnings) and not blind.comparison.unseen.any()
    assert blind.metrics.columns.name == "upper bound"
    card = (blind.seeds[0].main_student / "README.md").read_text("utf-8")
    assert "model-index" not in card
    for view in (" ".join(str(blind).split()), card, blind.report.read_text("utf-8")):
        assert NO_FAIR_SCORE in view and BOUND_CAPTION in view


def test_only_a_student_with_dp_keeps_samples_to_replay():
    private = fit(SITES, "outcome", epsilon=1, schema=PATIENT_SCHEMA)
    fit(SITES, "outcome").student.save("plain")
    private.student.save("private")
    assert [Path(name, "replay.json").is_file() for name in ("plain", "private")] == [False, True]
    child = fit(LATER, parent="private")
    assert len(read_keys(child.seeds[0].parent_samples)) == 100


def test_saved_student_cannot_name_data_for_its_child():
    fit(SITES, "outcome", algorithm="one-shot").student.save("saved")
    file = Path("saved/settings.json")
    record = json.loads(file.read_text())
    file.write_text(json.dumps(record | {"data": {"transfer": {"source": "secret.csv"}}}))
    assert "secret" not in fit(LATER, parent="saved").seeds[0].scenario.read_text()
    file.write_text("{")
    with raises(ModelError, key="settings.json"):
        fit(LATER, parent="saved")
