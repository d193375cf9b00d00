"""Continuous targets: bins, expected values and regression metrics."""

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import mean_absolute_error, root_mean_squared_error

import fedkd
from fedkd.app.run.calibrate import calibrate_student
from fedkd.app.run.saved_students import find_student_dir
from fedkd.app.run.student_predictions import predict_arguments
from fedkd.data.bins import Bins, assign_bins, quantile_bins
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.split.corpus import load_corpus
from fedkd.errors import DataError, ScenarioError
from tests.errors import raises
from tests.patients import stays

RNG = np.random.default_rng(0)


@pytest.mark.parametrize(
    "target",
    [
        RNG.normal(size=300) * 1e-4,
        RNG.lognormal(12, 2, size=300),
        RNG.normal(-1e6, 3, size=300),
        np.where(RNG.random(300) < 0.9, 0, RNG.exponential(50, 300)),
        RNG.exponential(50, 300).clip(max=20),
    ],
    ids=["tiny", "skewed", "offset", "mostly-zero", "capped"],
)
def test_proposed_bins_keep_the_range_and_mean_that_five_people_share(target):
    bins = quantile_bins(target, 5)
    label = assign_bins(target, bins.edges)
    target = target.clip(*np.sort(target)[[4, -5]])
    assert bins.edges[0] <= target.min() and target.max() <= bins.edges[-1]
    assert (np.diff(bins.edges) > 0).all() and len(set(label)) == len(bins.values) >= 3
    assert np.take(bins.values, label).mean() == pytest.approx(target.mean(), abs=target.std() / 50)


def test_labels_are_binned_like_pandas_and_outliers_are_reported(tmp_path):
    frame = stays(100).astype({"target": object})
    frame.loc[:2, "target"] = [90, "4", "4.0"]
    frame.to_csv(file := tmp_path / "a.csv", index=False)
    data = DataConfig(source=str(file), input_type="table", label_column="target", test_size=0)
    labels = LabelsConfig(bins=(-5, 4, 6.5, 15))
    corpus = load_corpus(data, labels, 0)
    target = frame.target.astype(float)
    expected = pd.cut(target, [-np.inf, 4, 6.5, np.inf], right=False, labels=False)
    assert corpus.splits["train"].label.tolist() == expected.tolist()
    assert corpus.splits["train"].target.tolist() == target.tolist()
    assert (labels.resolved_geometry, corpus.values) == ("ordinal", (-0.5, 5.25, 10.75))
    assert [w.details["count"] for w in corpus.warnings if w.code == "outside_bins"] == [1]
    frame.loc[4, "target"] = "long"
    frame.to_csv(file, index=False)
    with raises(DataError, code="bad_rows", value=[5]):
        load_corpus(data, labels, 0)


@pytest.mark.parametrize(
    ("labels", "key"),
    [({"bins": [0, 2, 1]}, "labels.bins"), ({"bins": [0, 1, 2], "keep": ["a"]}, "labels.keep")],
)
def test_invalid_bins_are_refused(labels, key):
    with raises(ScenarioError, key=key):
        fedkd.run({"data": {"source": "a.csv"}, "labels": labels})


@pytest.mark.slow
def test_run_scores_the_expected_value_against_the_unbinned_target(tmp_path):
    test = stays(100, 2)
    data = {"source": {"train": stays(300), "test": test}, "input_type": "table"}
    data |= {
        "label_column": "target",
        "transfer": {"from": "train", "max_samples": 100, "num_augmented": 0},
    }
    model = {"model": "mlp", "epochs": 5}
    settings = {"data": data, "clients": {"count": 2}, "teacher": model, "student": model}
    settings["labels"] = {"bins": [-2, 4, 7, 13], "values": [3, 5.5, 8]}
    run = fedkd.run(settings, {"run.output_dir": str(tmp_path)})
    expected = run.student.output_probabilities(test) @ [3, 5.5, 8]
    np.testing.assert_allclose(run.student.predict_expected(test), expected, rtol=1e-5)
    scores = run.metrics.iloc[0]
    assert scores.mae == pytest.approx(mean_absolute_error(test.target, expected), rel=1e-4)
    assert scores.rmse == pytest.approx(root_mean_squared_error(test.target, expected), rel=1e-4)
    assert run.metrics.mae.notna().all() and f"{scores.rmse:.3f}" in run.report.read_text()
    test.to_csv(file := tmp_path / "new.csv", index=False)
    printed = [float(line.split()[0]) for line in predict_arguments(run.folder, [str(file)])]
    np.testing.assert_allclose(printed, expected, rtol=1e-4)
    student = find_student_dir(run.folder, None)
    calibrate_student(student, str(file), tmp_path / "calibrated", "text", "target")
    assert Bins.load(tmp_path / "calibrated") == Bins((-2, 4, 7, 13), (3, 5.5, 8))
