"""The rule that leaves unsure samples to a person, and the choice of its threshold."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from typer.testing import CliRunner

import fedkd
from fedkd.app.cli.app import app
from fedkd.app.report.sections.abstention import threshold_rows
from fedkd.calibration import DecisionRule
from fedkd.calibration.abstention import threshold_for_accuracy
from fedkd.results.seed_result import PooledPredictions
from tests.errors import raises

# Three groups of 20 samples, of which 19, 16 and 8 have the predicted class.
PROBS = np.repeat([[0.92, 0.04, 0.04], [0.72, 0.14, 0.14], [0.4, 0.3, 0.3]], 20, axis=0)
Y = np.repeat([0, 1, 0, 1, 0, 1], [19, 1, 16, 4, 8, 12])
TEXTS = ["bill", "login", "parcel", "hello"]


@pytest.fixture(scope="module")
def student():
    probs = np.vstack([np.eye(3), np.full(3, 1 / 3)])
    return fedkd.distill([np.tile(probs, (20, 1))], TEXTS * 20, class_names=[7, 3, 5])


def test_rule_answers_from_its_threshold_on():
    rule = DecisionRule().select("abstain", threshold=0.72)
    assert rule.decide(PROBS[::20]).tolist() == [0, 0, -1]
    assert rule.select(threshold=0.9).decide(PROBS[::20]).tolist() == [0, -1, -1]


@pytest.mark.parametrize(("accuracy", "threshold"), [(0.7, 0), (0.875, 0.56), (0.9, 0.82)])
def test_threshold_is_the_lowest_that_reaches_the_accuracy(accuracy, threshold):
    assert threshold_for_accuracy(PROBS, Y, accuracy) == pytest.approx(threshold)


def test_accuracy_of_a_few_sure_samples_does_not_count():
    probs = np.vstack([[[0.99, 0.01, 0]], PROBS[1:]])
    with raises(ValueError, key="accuracy", value=0.99, mentions="accuracy=0.95"):
        threshold_for_accuracy(probs, Y, 0.99)
    with raises(ValueError, key="y", value=19):
        threshold_for_accuracy(PROBS[:19], Y[:19], 0.5)


def test_report_lists_each_threshold_that_changes_what_is_handled():
    assert threshold_rows(PooledPredictions(PROBS, Y)) == [
        ("0", "100.0%", "0.717"),
        ("0.5", "66.7%", "0.875"),
        ("0.8", "33.3%", "0.950"),
    ]


@pytest.mark.parametrize(
    "arguments",
    [{"threshold": 0.9}, {"rule": "abstain"}, {"rule": "abstain", "threshold": 90}],
)
def test_unusable_rule_is_refused_at_once(student, arguments):
    with raises(ValueError, key="threshold"):
        student.with_rule(**arguments)


def test_tuned_student_abstains_in_python_and_after_saving(student, tmp_path):
    tuned = student.tune_threshold(TEXTS * 10, [7, 3, 5, 4] * 10, accuracy=0.9)
    assert tuned.predict(TEXTS).tolist() == [7, 3, 5, None]
    assert tuned.score(TEXTS, [7, 3, 5, 4]) == 0.75
    replace(tuned, reference=None).save(tmp_path / "saved")
    assert fedkd.load_student(tmp_path / "saved").predict(TEXTS).tolist() == [7, 3, 5, None]

    def predict(*options):
        return CliRunner().invoke(app, ["predict", str(tmp_path / "saved"), *TEXTS, *options])

    assert [line.split()[0] for line in predict().stdout.splitlines()[-2:]] == ["5", "(unsure)"]
    assert "(unsure)" not in predict("--abstain-below", "0.1").stdout
    predict("-o", str(file := tmp_path / "out.csv"))
    written = pd.read_csv(file, dtype=str, keep_default_na=False)
    assert written.prediction.tolist() == ["7", "3", "5", ""] and written.probability_7.all()
