"""Tables with the traits of hospitals' exports, from ``fit`` to predictions."""

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd.app.run.saved_students import find_student_dir
from fedkd.app.run.student_predictions import predict_arguments
from fedkd.columns.cells import to_cells
from fedkd.data.roles.choices import choose_roles
from fedkd.data.roles.data_profile import ColumnRoles
from fedkd.errors import FedkdError
from fedkd.models.onnx_export import export_onnx
from fedkd.models.onnx_inference import predict_onnx
from tests.errors import raises

QUICK = {"run.baselines": False, "data.transfer.max_samples": 500, "algorithm.rounds": 1}


def patients(seed, size=200):
    """Return rows whose label is 1 for a top code, a word or one diagnosis, but not for a blank."""
    rng = np.random.default_rng(seed)
    gain = rng.integers(0, 5000, size).astype(object)
    kind = rng.choice(["number", "blank", "code", "word"], size, p=[0.55, 0.15, 0.15, 0.15])
    gain[kind == "blank"], gain[kind == "code"], gain[kind == "word"] = None, 99_999, "Refused"
    codes = [rng.choice(list("ABCDEFGH"), rng.integers(1, 4), False) for _ in range(size)]
    is_ill = np.isin(kind, ["code", "word"]) | np.array(["A" in row for row in codes])
    return pd.DataFrame(
        {
            "age": rng.integers(20, 70, size),
            "gain": gain,
            "codes": list(map(";".join, codes)),
            "smoker": rng.choice(["yes", "no"], size),
            "label": np.where(is_ill, "ill", "well"),
        }
    )


@pytest.fixture
def fit(tmp_path):
    overrides = QUICK | {"run.output_dir": str(tmp_path)}
    return lambda sites, **options: fedkd.fit(sites, overrides=overrides, **options)


@pytest.mark.slow
def test_student_and_its_export_tell_special_values_from_blanks_and_find_items(fit, tmp_path):
    south = patients(1)
    south = south.assign(label=south.label.str.upper(), smoker=south.smoker.str.title())
    south.loc[:9, "label"] = "Unknown"
    run = fit([patients(0), south])
    student = run.student
    assert student.classes_.tolist() == ["ill", "well"]
    gains, codes = [900, None, 99_999, "refused", 900], ["B;C"] * 4 + ["c; a"]
    rows = pd.DataFrame({"age": 45, "gain": gains, "codes": codes, "smoker": "YES"})
    assert student.predict(rows).tolist() == ["well", "well", "ill", "ill", "ill"]
    export_onnx(find_student_dir(run.folder, None), file := tmp_path / "student.onnx")
    np.testing.assert_allclose(predict_onnx(file, rows), student.predict_proba(rows), atol=1e-4)
    patients(2).assign(gain="a lot").to_csv(file := tmp_path / "new.csv")
    with raises(FedkdError, code="unreadable_column", value="gain"):
        predict_arguments(run.folder, [str(file)])


def test_predictors_and_outcomes_on_different_rows_are_refused(fit):
    rows = patients(0, 40).assign(patient_id=range(40))
    events = pd.concat([rows.drop(columns="label"), rows[["patient_id", "smoker", "label"]]])
    with raises(ValueError, code="split_records", mentions=["'age'", "groupby('patient_id'"]):
        fit([events, events], label="label")


@pytest.mark.slow
def test_partly_labeled_outcome_is_scored_by_its_names(fit):
    rows = patients(0)[["age", "smoker"]]
    rows["children"] = pd.Categorical([[0.0, 1.0, "two or more"][age // 25] for age in rows.age])
    student = fit([rows[:100], rows[100:]], label="children").student
    assert student.classes_.tolist() == ["0", "1", "two or more"]
    assert student.score(rows, rows.children) > 0.85


def test_unit_column_that_differs_between_sites_is_refused(fit):
    sites = [patients(0, 40).assign(age_unit=unit) for unit in ("years", "months")]
    with raises(ValueError, code="mixed_units", mentions=["years", "months", "df.pop('age_unit')"]):
        fit(sites)


def test_id_that_repeats_for_only_some_people_is_the_group():
    people = patients(0).assign(uniquepid=[f"002-{7 * row}" for row in range(200)])
    stays = pd.concat([people, people[::4].assign(gain=1)], ignore_index=True)
    columns = {name: to_cells(cells) for name, cells in stays.items()}
    roles, _, _ = choose_roles({"stays.csv": columns}, ColumnRoles("", "label", None))
    assert roles.group == "uniquepid"


@pytest.mark.slow
def test_headings_and_classes_are_spelled_as_most_sites_do(fit):
    first = patients(0, 60).rename(columns={"age": "Age"})
    first["label"] = first.label.str.title()
    student = fit([first, patients(1, 60), patients(2, 60)]).student
    assert list(student.classes_) == ["ill", "well"]
    assert student.feature_names_in_[0] == "age"
