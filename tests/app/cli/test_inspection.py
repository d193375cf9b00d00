"""A run with a scikit-learn student, from `init` to its report, predictions and calibration."""

import shutil
from contextlib import chdir

import numpy as np
import pandas as pd
import pytest
from scipy.special import expit
from sklearn.metrics import precision_score, recall_score
from typer.testing import CliRunner

import fedkd
from fedkd.app.cli.app import app
from fedkd.app.report.charts.html import Mark, StripChart, StripRow
from fedkd.app.report.sections.risk import threshold_rows
from fedkd.app.run.student_predictions import write_predictions
from fedkd.errors import DataError
from tests.errors import codes, raises

pytestmark = pytest.mark.slow
STUDENT = {"model": "sklearn", "estimator": "LogisticRegression"}


def patients(count, seed):
    rng = np.random.default_rng(seed)
    age, smoker = rng.uniform(30, 90, count).round(1), rng.choice(["no", "yes"], count)
    died = rng.random(count) < expit(-8 + 0.11 * age + (smoker == "yes"))
    noise = rng.normal(size=count).round(2)
    return pd.DataFrame({"age": age, "smoker": smoker, "noise": noise, "died": died})


def cli(*arguments):
    result = CliRunner().invoke(app, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == 0, result.output


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sites")
    with chdir(folder):
        for seed, name in enumerate(("north", "south", "west")):
            patients(250, seed).to_csv(f"{name}.csv", index=False)
        cli("init", "north.csv", "south.csv", "west.csv", "--label", "died")
        (scenario,) = folder.glob("*.toml")
        changes = {"student": STUDENT, "seeds": [0], "run.output_dir": str(folder / "runs")}
        return fedkd.run(
            scenario,
            changes
            | {"run.backend": "inline", "data.transfer.max_samples": 1000, "teacher.max_steps": 30},
        )


def test_student_of_a_csv_run_predicts_booleans_and_has_coefficients(run):
    new = patients(500, 9)
    assert run.student.predict(new).dtype == bool and run.student.score(new, new.died) > 0.75
    assert 0.06 < run.student.coefficients().loc["age", True] < 0.16
    assert run.metrics.accuracy["centralized"] > 0.75
    assert "loss_not_used" not in codes(run.warnings)  # There is no ground cost to lose.
    ordered = {"labels.geometry": "ordinal", "labels.values": {"False": 0, "True": 1}}
    with chdir(run.folder.parents[2]):
        assert "loss_not_used" in codes(fedkd.plan(run.seeds[0].scenario, ordered).warnings)


def test_report_fits_a_binary_table(run):
    page = run.report.read_text(encoding="utf-8")
    assert 'download="thresholds.csv"' in page
    assert page.count('class="curve risk"') == 3
    assert 'data-column="Semantic distance' not in page


@pytest.mark.parametrize("suffix", ["csv", "parquet"])
def test_output_has_ids_labels_and_all_probabilities(run, suffix, tmp_path):
    new = patients(30, 9).drop(columns="died").assign(mrn=[f"{i:04}" for i in range(30)])
    new.to_csv(file := tmp_path / "new.csv", index=False)
    cli("predict", run.folder, file, "--output", output := tmp_path / f"out.{suffix}")
    table = pd.read_csv(output, dtype={"mrn": str}) if suffix == "csv" else pd.read_parquet(output)
    assert list(table.mrn) == list(new.mrn) and list(table.row) == list(range(1, 31))
    np.testing.assert_array_equal(table.prediction, run.student.predict(new))
    np.testing.assert_allclose(table.filter(like="probability_"), run.student.predict_proba(new))


def test_output_names_each_file_and_never_replaces_an_input(run, tmp_path):
    files = [str(tmp_path / f"{name}.csv") for name in "ab"]
    for file in files:
        patients(3, 9).to_csv(file, index=False)
    write_predictions(run.folder, files, tmp_path / "out.csv")
    assert list(pd.read_csv(tmp_path / "out.csv").file) == [files[0]] * 3 + [files[1]] * 3
    for name in ("a.csv", "out.xlsx"):
        with raises(DataError, key="--output"):
            write_predictions(run.folder, files, tmp_path / name)


def test_calibrate_finds_the_label_column_of_a_copied_student(run, tmp_path):
    student = shutil.copytree(run.seeds[0].root / "student", tmp_path / "student")
    new = patients(400, 9)
    new.to_csv(tmp_path / "new.csv", index=False)
    cli("calibrate", student, tmp_path / "new.csv", tmp_path / "calibrated")
    calibrated = fedkd.load_student(tmp_path / "calibrated")
    assert calibrated.predict(new).dtype == bool
    assert not np.allclose(calibrated.predict_proba(new), run.student.predict_proba(new))


def test_threshold_table_matches_scikit_learn():
    rng = np.random.default_rng(0)
    risk = rng.uniform(0.03, 0.6, 300)
    is_event = rng.random(300) < risk
    rows = {name: values for name, _, *values in threshold_rows(risk, is_event)}
    assert list(rows) == ["5%", "10%", "20%", "30%", "50%"]
    scores = [
        score(is_event, risk >= 0.2, pos_label=label)
        for score in (recall_score, precision_score)
        for label in (True, False)
    ]
    np.testing.assert_allclose(list(map(float, rows["20%"])), scores, atol=1e-3)


def test_axis_does_not_magnify_a_negligible_difference():
    rows = tuple(StripRow(str(value), ((Mark(value),),)) for value in (0.930, 0.933))
    (scale,) = StripChart(("accuracy",), rows, "").scales
    assert scale.fraction(0.933) - scale.fraction(0.930) < 0.1
