"""One positive class for thresholds, coefficients, metrics and reports."""

import numpy as np
import pandas as pd
import pytest
from scipy.special import expit
from sklearn.metrics import average_precision_score

import fedkd
from fedkd.errors import ScenarioError
from fedkd.results.seed_result import check_positive_class, load_predictions, read_result
from tests.errors import codes, raises
from tests.logistic import logistic_regression

RNG = np.random.default_rng(0)
ROWS = pd.DataFrame({"age": RNG.uniform(30, 90, 600), "pulse": RNG.normal(75, 12, 600)})
RISK = expit(-7 + 0.08 * ROWS.age).to_numpy()  # about 15%
TEACHER = pd.DataFrame({"cancer": RISK, "healthy": 1 - RISK})
LABELS = np.where(RNG.random(600) < RISK, "cancer", "healthy")


def distill(teacher=TEACHER, **options):
    student = logistic_regression(C=1e6, tol=1e-8)
    return fedkd.distill([teacher], ROWS, student, prior_strength=0, **options)


def run(root, source, **labels):
    data = {"source": source, "input_type": "table"}
    data["transfer"] = {"from": "synthetic", "max_samples": 200}
    settings = {"data": data, "labels": labels, "clients": {"count": 2}, "method": "cross-entropy"}
    settings |= {"teacher": {"max_steps": 20}, "student": {"max_steps": 20}}
    return fedkd.run(settings | {"algorithm": {"rounds": 1}, "run": {"output_dir": str(root)}})


@pytest.mark.parametrize("order", [["cancer", "healthy"], ["healthy", "cancer"]])
def test_threshold_and_coefficients_refer_to_the_rare_class_in_any_order(order, tmp_path):
    distill(class_names=order).save(tmp_path)
    student = fedkd.load_student(tmp_path)
    assert student.pos_label == "cancer"
    flagged = student.with_rule(threshold=0.1).predict(ROWS) == "cancer"
    assert np.mean(flagged == (RISK >= 0.1)) > 0.98
    assert student.coefficients().loc["age"].to_dict() == pytest.approx({"cancer": 0.08}, rel=0.05)


def test_pos_label_overrides_the_default():
    for student in (distill(pos_label="healthy"), distill().with_rule(pos_label="healthy")):
        cleared = student.with_rule(threshold=0.9).predict(ROWS) == "healthy"
        assert np.mean(cleared == (RISK <= 0.1)) > 0.98
        assert student.coefficients().loc["age", "healthy"] == pytest.approx(-0.08, rel=0.05)


@pytest.mark.parametrize("labels", [[0, 1], [False, True], [0.5, 1.0], ["0", "1"]])
def test_pos_label_has_the_type_of_the_labels(labels):
    student = distill(TEACHER.to_numpy()[:, ::-1], class_names=labels, pos_label=labels[0])
    assert student.pos_label == labels[0] and type(student.pos_label) is type(labels[0])


@pytest.mark.slow
def test_pos_label_must_be_one_of_two_classes(tmp_path):
    with raises(ValueError, key="pos_label", value="Cancer"):
        distill(pos_label="Cancer")
    three = distill(np.column_stack([RISK / 2, RISK / 2, 1 - RISK]))
    assert three.pos_label is None
    with raises(ValueError, key="pos_label", value=1):
        three.with_rule(pos_label=1)
    with raises(ScenarioError, key="labels.pos_label", value="ill"):
        run(tmp_path, ROWS.assign(label=LABELS), pos_label="ill")


@pytest.mark.slow
def test_run_scores_the_students_positive_class_whatever_the_test_set_holds(tmp_path):
    rows = ROWS.assign(label=LABELS)
    test = rows[400:].groupby("label").head(20)  # balanced, unlike the training set
    for labels, name in (({}, "cancer"), ({"pos_label": "healthy"}, "healthy")):
        results = run(tmp_path, {"train": rows[:400], "test": test}, **labels)
        assert results.student.pos_label == name
        assert f"<strong>{name}</strong>" in results.report.read_text(encoding="utf-8")
        result = read_result(results.seeds[0])
        index = result.class_names.index(name)
        for model in ("cross-entropy", "centralized"):
            saved = load_predictions([result], model)
            expected = average_precision_score(saved.y_true == index, saved.probs[:, index])
            assert results.metrics.average_precision[model] == pytest.approx(expected, abs=0.01)


def test_seeds_with_different_positive_classes_are_reported():
    assert codes(check_positive_class([0, 1, 1])) == ["positive_class_differs"]
    assert not check_positive_class([0, 0])
