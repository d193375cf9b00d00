"""The coverage check on tables, and its use by each command."""

import json
import warnings

import numpy as np
import pandas as pd
import pytest
import tomli_w
from sklearn.linear_model import LogisticRegression

import fedkd
from fedkd.app.deploy.approval import review
from fedkd.app.deploy.approval.decisions import approve_job, receive_job, review_job
from fedkd.app.run.student_predictions import predict_arguments
from fedkd.data.coverage.findings import Finding, Problem, group_findings
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import Texts
from fedkd.errors import FedkdWarning
from fedkd.models.coverage import check_coverage
from tests.app.deploy.federation import init_deployment
from tests.app.deploy.jobs import submit
from tests.app.deploy.reviews import DP_SGD, configure
from tests.errors import codes, raises


def patients(count=300, seed=0, shift=0.0):
    """Return a hospital's table. ``shift`` moves its population by that many deviations."""
    rng = np.random.default_rng(seed)
    age, frailty = rng.normal(shift, 1, (2, count))
    male = rng.random(count) < 0.5 + 0.15 * shift
    smoker = rng.random(count) < 0.2 + 0.05 * shift
    columns = {
        "age": (60 + 12 * age).round(),
        "male": male * 1,
        "smoker": smoker * 1,
        "weight": (68 + 14 * male + 4 * shift + rng.normal(0, 13, count)).round(1),
        "height": (164 + 13 * male + rng.normal(0, 7, count)).round(),
        "fever": (37.2 + 0.6 * frailty).round(1),
        "ejection": rng.beta(8, 7, count).round(2),
        "cost": np.exp(6 + 0.4 * shift + rng.normal(0, 1, count)).round() * (frailty > 0),
        "stage": np.digitize(frailty, [-0.7, 0.3, 1]),
        "ward": rng.choice(["day care", "surgery", "medicine"], count, p=rng.dirichlet([9] * 3)),
    }
    risk = age + frailty + 2 * smoker + rng.normal(0, 0.5, count)
    return pd.DataFrame(columns).assign(label=(risk > 0.5) * 1)


def rows(frame):
    cells = {name: frame[name].to_numpy() for name in frame if name != "label"}
    return TableRows.from_columns(cells, "", None)


def check(sites, public=None):
    reference = {} if public is None else json.loads(json.dumps(rows(public).summarize()))
    labels = {name: frame.label.to_numpy() for name, frame in sites.items()}
    return check_coverage(reference, {n: rows(f) for n, f in sites.items()}, labels=labels)


def found(notices):
    return {
        (notice.code, finding["site"], finding["column"])
        for notice in notices
        for finding in getattr(notice, "details", {}).get("findings", ())
    }


def hospitals(count, seed=0):
    shifts = np.linspace(-0.7, 0.7, count)
    return {f"s{i}": patients(seed=100 * seed + i, shift=shifts[i]) for i in range(count)}


CHANGES = {
    "pounds": ("different_units", "weight", lambda x: x * 2.205),
    "meters": ("different_units", "height", lambda x: x / 100),
    "inches": ("different_units", "height", lambda x: x / 2.54),
    "fahrenheit": ("different_units", "fever", lambda x: x * 1.8 + 32),
    "kelvin": ("different_units", "fever", lambda x: x + 273.15),
    "percent": ("different_units", "ejection", lambda x: x * 100),
    "cents": ("different_units", "cost", lambda x: x * 100),
    "months": ("different_units", "age", lambda x: x * 12),
    "case": ("different_categories", "ward", lambda x: x.str.upper()),
    "spaces": ("different_categories", "ward", lambda x: x.str.replace(" ", "  ")),
    "synonym": ("different_categories", "ward", lambda x: x.replace("surgery", "OR")),
    "one-based": ("different_categories", "smoker", lambda x: x + 1),
    "shifted": ("different_categories", "stage", lambda x: x + 1),
    "swapped rare": ("swapped_codes", "smoker", lambda x: 1 - x),
    "swapped balanced": ("swapped_codes", "male", lambda x: 1 - x),
    "swapped label": ("swapped_labels", "label", lambda x: 1 - x),
}


@pytest.mark.parametrize("num_sites", [2, 3, 6])
@pytest.mark.parametrize("name", CHANGES)
def test_site_that_records_a_column_differently_is_named(name, num_sites):
    code, column, change = CHANGES[name]
    sites = hospitals(num_sites)
    sites["s1"][column] = change(sites["s1"][column])
    suspects = sites if num_sites == 2 else ["s1"]  # Neither of two sites is the majority.
    public = pd.concat(sites.values())[::4]
    named = "" if column == "label" else column  # The check does not know the label's column.
    assert found(check(sites, public)) == {(code, site, named) for site in suspects}


@pytest.mark.parametrize("num_sites", [2, 5])
@pytest.mark.parametrize("seed", range(5))
def test_different_populations_raise_no_alarm(seed, num_sites):
    sites = hospitals(num_sites, seed)
    assert check(sites, pd.concat(sites.values())[::4]) == []


@pytest.mark.slow
def test_tiny_sites_have_other_codes_only_if_chance_cannot_explain_it():
    rng = np.random.default_rng(0)
    counts = rng.integers(17, size=(150, 60)) * (rng.random((150, 60)) < 0.4)
    data = pd.DataFrame(counts).add_prefix("x").assign(male=np.arange(150) % 2, label=0)
    data.loc[:9, "male"] += 1
    sites = {f"s{index}": data[10 * index :][:10] for index in range(15)}
    recoded = {finding for finding in found(check(sites)) if finding[0] == "different_categories"}
    assert recoded == {("different_categories", "s0", "male")}


def test_label_skew_and_a_much_older_site_raise_no_alarm():
    data = patients(3000)
    ill, well = data[data.label == 1], data[data.label == 0]
    skewed = {"a": pd.concat([ill[:400], well[:20]]), "b": pd.concat([ill[400:420], well[20:]])}
    assert check(skewed) == []
    young = data.assign(age=data.age / 2)
    assert check({"a": young[:500], "b": young[500:].assign(age=young.age + 30)}) == []


def test_site_with_its_own_extra_category_raises_no_alarm():
    sites = hospitals(4)
    sites["s0"].loc[:50, "ward"] = "burns"
    assert check(sites) == []


def test_unrecorded_columns_are_counted():
    sites = hospitals(4)
    sites["s0"]["weight"] = 0.0
    sites["s1"].loc[:39, "weight"] = 0.0
    sites["s2"].loc[:29, "age"] = -999
    sites["s3"].loc[:199, "fever"] = np.nan
    counts = {
        (notice.code, f["site"], f["column"], f["count"])
        for notice in check(sites)
        for f in notice.details["findings"]
    }
    assert counts == {
        ("constant_column", "s0", "weight", 300),
        ("missing_value_code", "s1", "weight", 40),
        ("missing_value_code", "s2", "age", 30),
        ("missing_at_sites", "s3", "fever", 200),
    }


@pytest.mark.parametrize(
    ("code", "column", "change"),
    [
        ("ignored_column", "smoker", lambda x: x.assign(smoker=0)),
        ("ignored_column", "weight", lambda x: x.assign(weight=np.nan)),
        ("unknown_categories", "ward", lambda x: x[x.ward != "surgery"]),
        ("out_of_range", "age", lambda x: x[x.age.between(52, 66)]),
        ("different_units", "height", lambda x: x.assign(height=x.height / 100)),
    ],
)
def test_transfer_set_that_misses_the_private_data_is_reported(code, column, change):
    assert found(check({"a": patients()}, change(patients(seed=1)))) == {(code, "a", column)}


@pytest.mark.parametrize(("minimum", "is_far"), [(1e-5, False), (1.0, True)])
def test_zero_is_far_only_from_a_quantity_that_stays_clear_of_it(minimum, is_far):
    public = patients(seed=1)
    public["dose"] = np.linspace(minimum, 4, len(public))
    site = patients()
    site["dose"] = np.linspace(minimum, 4, len(site)) * (np.arange(len(site)) % 20 > 0)
    assert (("out_of_range", "a", "dose") in found(check({"a": site}, public))) == is_far


def test_many_findings_give_one_short_warning():
    problem = Problem("code", "Title", "Remedy.")
    findings = [Finding(problem, f"s{i}", 1, 2, f"c{j}") for i in range(50) for j in range(50)]
    (notice,) = group_findings(findings)
    assert len(notice) < 6 * 80 and len(notice.details["findings"]) == 2500


def test_input_type_adds_its_own_findings():
    class Logs(Texts):
        @classmethod
        def check_coverage(cls, reference, datasets, labels):
            problem = Problem("long", "Too long", "Split them.")
            return [Finding(problem, site, reference["n"], len(x)) for site, x in datasets.items()]

    assert found(check_coverage({"n": 1}, {"a": Logs(["x"]), "b": Logs([])})) == {("long", "a", "")}


def write_sites(folder):
    sites = hospitals(3)
    sites["s1"]["weight"] *= 2.205
    for name, frame in sites.items():
        frame.to_csv(folder / f"{name}.csv", index=False)
    return {
        "data.source": [str(folder / f"{name}.csv") for name in sites],
        "data.input_type": "table",
        "data.transfer": {"from": "train", "max_samples": 200, "num_augmented": 0},
        "clients": {"count": 3, "partition": {"by": "source"}},
        "teacher": {"model": "mlp", "max_steps": 2},
        "student": {"model": "mlp", "epochs": 1},
        "method": "cross-entropy",
        "run": {"output_dir": str(folder), "baselines": False},
    }


def test_check_counts_the_rows_of_the_whole_file(tmp_path):
    plan = fedkd.plan(write_sites(tmp_path))
    (warning,) = (w for w in plan.warnings if "findings" in w.details)
    finding = {"site": "s1", "column": "weight", "count": 300, "total": 300}
    assert (warning.code, warning.details) == ("different_units", {"findings": [finding]})


@pytest.mark.slow
def test_run_reports_and_its_student_checks_new_files(tmp_path):
    run = fedkd.run(write_sites(tmp_path))
    (warning,) = (text for text in run.warnings if "'weight' in s1" in text)
    page = run.report.read_text()
    assert warning.partition(":")[0] in page and warning.rpartition("'")[2] not in page
    new = patients(50, seed=9)
    new.assign(height=new.height / 100).to_csv(file := tmp_path / "new.csv", index=False)
    lines = predict_arguments(run.folder, [str(file)])
    assert found(lines[50:]) == {("different_units", str(file), "height")}


def warned(function, *arguments, **options):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        result = function(*arguments, **options)
    return result, [w.message.args[0] for w in caught if w.category is FedkdWarning]


@pytest.mark.slow
def test_distill_and_its_saved_student_warn(tmp_path):
    public = patients().drop(columns="label").assign(smoker=0)
    public.loc[100:, "age"] = np.nan
    probs = np.eye(2)[public.male]
    result, notices = warned(fedkd.distill, [probs], public, method="kd", epochs=3)
    assert found(notices) == {
        ("mostly_missing", "transfer", "age"),
        ("label_leak", "transfer", "male"),
    }
    result.save(tmp_path)
    student = fedkd.load_student(tmp_path)
    assert warned(student.predict, public[30:31])[1] == []
    no_height = warned(student.predict, public.assign(height=np.nan))[1]
    assert found(no_height) == {("mostly_missing", "inputs", "height")}  # but not the age
    one = public[30:31].assign(smoker=1, ward="burns", height=1.8)
    assert found(warned(student.predict, one)[1]) == {
        ("ignored_column", "inputs", "smoker"),
        ("unknown_categories", "inputs", "ward"),
        ("out_of_range", "inputs", "height"),
    }


def test_teachers_with_shifted_class_numbers_are_reported():
    rng = np.random.default_rng(0)
    y = rng.integers(0, 4, 200)
    x = np.eye(4)[y] * 2 + rng.normal(0, 0.4, (200, 4))
    one, zero = (LogisticRegression().fit(x, labels) for labels in (y + 1, y))
    partial = LogisticRegression().fit(x[y > 0], y[y > 0])
    options = {"method": "kd", "epochs": 1, "num_augmented": 0}
    assert "shifted_classes" in codes(warned(fedkd.distill, [one, zero], x, **options)[1])
    assert "shifted_classes" not in codes(warned(fedkd.distill, [partial, zero], x, **options)[1])


class RenamingTeacher:
    """Like LightGBM, it lists "a b" as "a_b" and reads columns by position."""

    feature_names_in_ = np.array(["blood_glucose", "smoker", "age"])

    def predict_proba(self, frame):
        return np.eye(2)[frame.to_numpy()[:, 1].astype(int)]


def test_teacher_gets_the_columns_that_it_renamed():
    frame = patients(40)[["age", "smoker", "weight"]].rename(columns={"weight": "blood glucose"})
    options = {"method": "cross-entropy", "epochs": 1, "num_augmented": 0, "prior_strength": 0}
    columns = ["smoker", "blood glucose"]
    result, notices = warned(
        fedkd.distill, RenamingTeacher(), frame, input_column=columns, **options
    )
    assert (result.soft_labels.argmax(axis=1) == frame.smoker).all()
    assert [n.details["columns"] for n in notices if n.code == "ignored_column"] == [["age"]]
    with raises(ValueError, code="missing_columns", value=["age"]):
        fedkd.distill(RenamingTeacher(), frame[columns], **options)


@pytest.mark.slow
def test_review_tells_only_the_operator_and_never_blocks_approval(tmp_path, monkeypatch):
    patients(100).drop(columns="label").to_csv(tmp_path / "public.csv", index=False)
    data = {"source": str(tmp_path / "public.csv"), "labeled": False, "input_type": "table"}
    tables = {"name": "t", "data": data, "labels": {"keep": ["0", "1"]}, "clients": {"count": 1}}
    tables |= {"teacher": {"model": "mlp"}, "student": {"model": "mlp"}, "method": [{"name": "kd"}]}
    (tmp_path / "s.toml").write_text(tomli_w.dumps(tables))
    init_deployment(root := tmp_path / "deployment", ["a"], "localhost", 8443, tmp_path / "s.toml")
    client, private = root / "clients/a", patients(seed=1)
    private.assign(weight=private.weight * 2.205).to_csv(client / "own.csv", index=False)
    own = {"path": "own.csv", "input_type": "table", "num_samples": 300, "class_names": ["0", "1"]}
    configure(client, data=own, teacher={"model": "mlp"})
    (client / "policy.toml").write_text(DP_SGD)
    job = submit(root)
    receive_job(client, job.to_bytes())
    lines = review_job(client, job.id)
    assert found(lines) == {("different_units", "own.csv", "weight")}
    assert "unprotected_findings" in codes(lines)
    monkeypatch.setattr(review, "check_coverage", lambda *_, **__: 1 / 0)
    assert "coverage_failed" in codes(approve_job(client, job.id))


def test_sites_that_merely_differ_get_one_note():
    sites = hospitals(6)
    for index, frame in enumerate(sites.values()):
        frame["weight"] *= 1.7**index
    sites["s0"]["cost"] = 0.0  # as for half of the patients elsewhere
    (note,) = check(sites)
    assert note.code == "sites_differ"
    assert {column for _, _, column in found([note])} == {"weight", "cost"}


def test_subgroup_and_one_rare_value_in_a_small_batch_raise_no_alarm():
    public = patients(2000)
    reference = rows(public).summarize()
    batch = patients(25, seed=1).assign(cost=0.0)
    batch.loc[0, ["ward", "weight"]] = "burns", 190.0
    assert check_coverage(reference, {}, others={"new": rows(batch)}) == []
    batch.loc[:9, "ward"] = "burns"
    batch.loc[0, "height"] = 1.8
    notices = check_coverage(reference, {}, others={"new": rows(batch)})
    assert {column for _, _, column in found(notices)} == {"ward", "height"}
