"""``fedkd init`` on tables with the traits of real files: it is right, asks or refuses."""

import sys
import tomllib
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_diabetes
from sklearn.linear_model import RidgeCV
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

import fedkd
from fedkd.app.cli.init import init
from fedkd.app.scenario.load import load_scenario
from fedkd.data.schema import DataSchema
from fedkd.data.split.federated_data import split_federation
from fedkd.errors import DataError, ScenarioError
from fedkd.metrics.bootstrap import BOOTSTRAP_ERROR
from fedkd.results.seed_result import read_result
from tests.errors import raises
from tests.patients import patients, stays, symptoms, visits

FEATURES = ("age", "glucose", "smoker", "ward")
WORDS = ["seen", "today", "mild", "pain", "sleeps", "well", "no", "fever", "follow", "up", "rest"]


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def init_table(frame, **options):
    frame.to_csv("a.csv", index=False)
    init(Path("a.csv"), **options)
    return load_scenario("a.toml")


def init_sites(frames, **options):
    Path("sites").mkdir()
    for index, frame in enumerate(frames):
        frame.to_csv(f"sites/site{index}.csv", index=False)
    init(Path("sites"), **options)
    return load_scenario("sites.toml")


def with_notes(frame):
    rng = np.random.default_rng(0)
    notes = [" ".join(rng.choice(WORDS, 9)) for _ in range(len(frame))]
    return frame.assign(notes=notes)[[*FEATURES, "notes", "outcome"]]


def left_out(capsys):
    lines = capsys.readouterr().out.splitlines()
    listed = (line[10:].split(" (")[0] for line in lines if line.startswith("left out"))
    return {name for names in listed for name in names.split(", ")}


@pytest.mark.parametrize(
    ("frame", "option", "choices"),
    [
        (symptoms(100).rename(columns={"outcome": "arm"}), "--label", ["arm", "a"]),
        (
            stays(100)[["age", "smoker", "target"]].set_axis(list("abc"), axis=1),
            "--label",
            ["b", "c"],
        ),
    ],
    ids=["label-at-either-end", "continuous-last"],
)
def test_init_stops_with_the_question_and_its_option(tmp_path, frame, option, choices):
    with raises(DataError, key=option, value=choices):
        init_table(frame)
    assert [file.name for file in tmp_path.iterdir()] == ["a.csv"]


def printed(capsys):
    return " ".join(capsys.readouterr().out.split())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("frame", "alternative"),
    [
        (with_notes(patients(100)), "--text notes"),
        (visits().rename(columns={"patient_id": "id"}), "Assumed `--group id`"),
        (visits().rename(columns={"patient_id": "who"}), "--group who"),
        (patients(200).assign(outcome=lambda d: d.age // 4), "--bins"),
    ],
    ids=["notes", "id", "unnamed-id", "integers"],
)
def test_init_guesses_without_losing_a_column_and_names_the_option(frame, alternative, capsys):
    data = init_table(frame).data
    assert {*DataSchema.read(data.schema_).names, data.label_column, data.group_column} >= set(
        frame
    )
    assert alternative in printed(capsys)


@pytest.mark.slow
def test_init_prompts_on_a_terminal(monkeypatch):
    replies = iter(["none", "id"])
    monkeypatch.setattr("click.termui.visible_prompt_func", lambda _: next(replies))
    for stream in (sys.stdin, sys.stdout):
        monkeypatch.setattr(stream, "isatty", lambda: True, raising=False)
    frame = with_notes(patients(200)).assign(id=np.arange(200) // 2)
    data = init_table(frame, label="outcome").data
    assert (data.input_type, data.group_column) == ("table", "id")
    assert DataSchema.read(data.schema_).names == (*FEATURES, "notes")


@pytest.mark.parametrize(
    ("columns", "label", "code"),
    [
        ({}, "outcome,smoker", "multi_label_target"),
        ({"outcome": ["a", "b", "a|b", "c"] * 25}, None, "multi_label_target"),
        ({"outcome": [["a"], ["a", "b"]] * 50}, None, "multi_label_target"),
        ({"time": range(0, 200, 2), "event": [0, 1] * 50}, "time,event", "survival_target"),
        ({"futime": range(0, 200, 2), "status": [0, 1] * 50}, None, "survival_target"),
    ],
)
def test_unsupported_targets_are_refused_by_name(columns, label, code):
    frame = patients(100).drop(columns="outcome" if "status" in columns else [])
    with raises(DataError, key="--label", code=code):
        init_table(frame.assign(**columns), label=label)


def test_site_whose_rows_all_have_an_unreadable_cell_is_still_a_client():
    numbers = np.random.default_rng(0).normal(size=(300, 3))
    rows = pd.DataFrame(numbers, columns=["dose", "age", "weight_kg"]).assign(site=[*"abc"] * 100)
    rows = rows.assign(outcome=np.arange(300) // 3 % 2).astype({"dose": object})
    rows.loc[:11, ["dose", "site"]] = "unknown?", "d"
    scenario = init_table(rows, label="outcome", domain="site")
    assert (scenario.data.input_type, scenario.clients.count) == ("table", 4)


def test_init_lists_what_it_leaves_out_and_drafts_a_schema(capsys):
    frame = patients(120).assign(row=range(120), copy=lambda d: d.outcome == "ill")
    frame = frame.rename(columns={"outcome": "event"})
    scenario = init_table(frame, label="event")
    assert left_out(capsys) == {"row", "copy"}
    schema = DataSchema.read(scenario.data.schema_)
    assert schema.is_drafted and schema.names == scenario.data.input_columns == FEATURES
    assert "knot" in [method.name for method in scenario.method]
    Path("a.toml").unlink()
    with raises(ScenarioError, key="schema"):  # It may have been reviewed and edited.
        init_table(frame, label="event")


def test_possible_follow_up_time_stays_an_input_and_is_named(capsys):
    frame = patients(120).assign(time=np.arange(120) * 1.5).rename(columns={"outcome": "status"})
    data = init_table(frame, label="status").data
    assert DataSchema.read(data.schema_).names == (*FEATURES, "time")
    assert "'time' is named like a follow-up time" in printed(capsys)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["PID", "studyid", "chart_no"])
def test_patient_numbers_and_the_site_column_are_not_inputs(name, capsys):
    ids = np.random.default_rng(0).choice(10**6, (3, 60), replace=False)
    sites = [patients(60, seed).assign(center=f"C{seed}", **{name: ids[seed]}) for seed in range(3)]
    assert init_sites(sites).data.input_columns == FEATURES
    assert left_out(capsys) == {name, "center"}


@pytest.mark.slow
def test_column_removed_from_the_schema_gives_one_warning_for_all_sites():
    scenario = init_sites([patients(60, seed) for seed in range(3)])
    DataSchema.read(scenario.data.schema_).select(FEATURES[1:]).write(Path(scenario.data.schema_))
    warnings = fedkd.plan("sites.toml").warnings
    assert [w.details["column"] for w in warnings if w.code == "schema_extra"] == ["age"]


def test_init_lists_the_columns_beside_a_text(capsys):
    init_table(with_notes(patients(100)), text="notes", label="outcome")
    assert left_out(capsys) == set(FEATURES)


def test_a_site_may_lack_a_column_or_have_an_extra_one(capsys):
    sites = [patients(60, seed).rename(columns={"outcome": "sick"}) for seed in range(3)]
    sites[0] = sites[0].drop(columns="glucose")
    sites[1] = sites[1].assign(scanner=["old", "new"] * 30)
    scenario = init_sites(sites)
    assert (scenario.data.label_column, scenario.data.input_columns) == ("sick", FEATURES)
    assert left_out(capsys) == {"scanner"}
    clients = split_federation(scenario.data, scenario.labels, scenario.clients, 0).clients
    missing = [client.train.inputs.to_python().glucose.isna().all() for client in clients]
    assert missing == [True, False, False]


def with_dates_and_percentages(frame):
    days = pd.to_timedelta(frame.age * 365 + frame.index % 365, "D")
    return frame.assign(
        age=pd.Timestamp("2024-01-01") - days, glucose=frame.glucose.astype(str) + "%"
    )


def run_first_method():
    """Train only the student that a run returns, in two rounds with unchanged settings."""
    first = tomllib.loads(Path("a.toml").read_text())["method"][:1]
    changes = {"method": first, "algorithm.rounds": 2, "baseline": None, "run.baselines": False}
    return fedkd.run("a.toml", changes)


def accuracy(run, rows):
    return np.mean(np.array(run.student.predict(rows)) == rows.outcome)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(
    ("change", "options"),
    [
        (lambda d: d.assign(glucose=d.glucose.where(d.index % 10 > 0, -999)), {}),
        (with_dates_and_percentages, {}),
        (with_notes, {"text": "none"}),
    ],
    ids=["missing-value-code", "dates-and-percentages", "notes"],
)
@pytest.mark.filterwarnings("ignore:Outside the ranges or categories")
def test_unedited_scenario_uses_every_predictor(change, options):
    init_table(change(patients(600)), **options)
    # Without the age or the glucose, the best accuracy is about 0.83.
    assert accuracy(run_first_method(), change(patients(1000, 1))) > 0.87


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Outside the ranges or categories")
def test_drafted_schema_keeps_a_column_that_is_constant_in_the_public_rows():
    patients(200, 2).drop(columns="outcome").assign(smoker=0).to_csv("public.csv", index=False)
    init_table(patients(600), public="public.csv")
    run = run_first_method()
    is_reported = any("smoker" in warning for warning in run.warnings)
    assert accuracy(run, patients(1000, 1)) > 0.87 or is_reported


@pytest.mark.slow
def test_unedited_scenario_learns_from_few_distinct_rows():
    init_table(symptoms(1000))
    assert accuracy(run_first_method(), symptoms(1000, 1)) > 0.95


@pytest.mark.slow
def test_coin_toss_per_patient_scores_at_chance():
    assert init_table(visits()).data.group_column == "patient_id"
    result = read_result(fedkd.run("a.toml", {"data.transfer.max_samples": 1000}).seeds[0])
    for scores in (*result.methods.values(), result.baselines["centralized"]):
        assert abs(scores["accuracy"] - 0.5) < scores[BOOTSTRAP_ERROR]["accuracy"]


def test_init_proposes_ordered_bins_for_a_continuous_target():
    frame = stays(400)
    labels = init_table(frame).labels
    assert labels.resolved_geometry == "ordinal" and 3 <= len(labels.values) <= 10
    target = frame.target.clip(*np.sort(frame.target)[[4, -5]])
    means = target.groupby(np.digitize(target, labels.bins[1:-1])).mean()
    np.testing.assert_allclose(labels.values, means, atol=0.1)


@pytest.mark.slow
@pytest.mark.long
def test_binned_student_is_close_to_pooled_ridge_regression():
    scenario = init_table(load_diabetes(as_frame=True).frame)
    clients = split_federation(scenario.data, scenario.labels, scenario.clients, 0).clients
    (x, y), (x_test, y_test) = (
        (np.vstack([part.inputs.numbers for part in parts]), np.hstack([p.target for p in parts]))
        for parts in ([c.train for c in clients], [c.test for c in clients])
    )
    ridge = make_pipeline(StandardScaler(), RidgeCV(np.logspace(-2, 3))).fit(x, y)
    assert len(clients) == 4
    assert (
        fedkd.run("a.toml", {"baseline": None, "run.baselines": False}).metrics.mae.iloc[0]
        < 1.1 * np.abs(ridge.predict(x_test) - y_test).mean()
    )


@pytest.mark.parametrize("name", ["worker_no", "who"])
def test_init_warns_about_numeric_ids_whose_label_changes(name, capsys):
    ids = np.arange(200) // 4
    is_smoker = np.random.default_rng(0).integers(2, size=50)[ids if name == "who" else 0]
    frame = patients(200).assign(smoker=is_smoker, **{name: 7 * ids})
    init_table(frame, label="outcome")
    assert f"--group {name}" in printed(capsys)


def test_column_with_derived_columns_is_not_taken_for_an_id():
    frame = patients(400).assign(decade=lambda d: d.age // 10, squared=lambda d: d.age**2)
    assert init_table(frame, label="outcome").data.group_column is None


def private_samples(scenario):
    clients = split_federation(scenario.data, scenario.labels, scenario.clients, 0).clients
    return [part for client in clients for part in (client.train, client.test)]


@pytest.mark.slow
@pytest.mark.parametrize("write", [float, "${:,.2f}".format], ids=["plain", "amount"])
def test_continuous_target_may_have_a_notation_and_a_missing_value_code(write):
    cost = np.random.default_rng(0).uniform(500, 3000, 300).round(2)
    cells = [-999 if row % 10 == 0 else write(value) for row, value in enumerate(cost)]
    scenario = init_table(stays(300).assign(target=cells))
    assert scenario.labels.bins[0] >= 400 and "target" not in scenario.data.input_columns
    read = np.hstack([part.target for part in private_samples(scenario)])
    assert len(read) > 100 and set(read) <= set(cost[np.arange(300) % 10 > 0])


@pytest.mark.slow
def test_declared_missing_value_code_is_not_a_class():
    frame = patients(300).assign(outcome=lambda d: d.outcome.where(d.index % 10 > 0, "n.d."))
    scenario = init_table(frame)
    schema = DataSchema.read(scenario.data.schema_).to_dict()
    schema["fields"].append({"name": "outcome", "missingValues": ["n.d."]})
    DataSchema.from_dict(schema).write(scenario.data.schema_)
    assert set(fedkd.plan("a.toml").class_names) == set(patients(300).outcome)


@pytest.mark.slow
def test_header_in_another_spelling_is_pointed_out():
    sites = [patients(60, seed) for seed in range(3)]
    init_sites([sites[0].rename(columns={"glucose": "glucose_"}), *sites[1:]])
    (notice,) = (n for n in fedkd.plan("sites.toml").warnings if n.code == "similar_column")
    assert notice.details["column"] == "glucose" and "site0" in notice.details["file"]
