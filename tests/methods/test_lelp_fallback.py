"""LELP delivers the student of plain distillation where its subclasses do not help."""

import numpy as np
import pandas as pd
import pytest
from torch import nn

import fedkd
from fedkd._utils.files import read_arrays, read_json
from fedkd.app.prepare.classifier_data import build_federation
from fedkd.app.report.algorithm_table import build_table
from fedkd.app.report.model_cards import write_model_cards
from fedkd.app.report.page import write_report
from fedkd.app.report.summary import summarize
from fedkd.app.run.run_result import RunResults
from fedkd.pipeline import student as student_module
from fedkd.results.seed_result import read_result
from tests.end_to_end.small import run, small
from tests.errors import codes

RNG = np.random.default_rng(0)
X = RNG.normal(size=(200, 4)).astype(np.float32)
PROBS = np.stack([1 / (1 + np.exp(3 * X[:, 0])), 1 / (1 + np.exp(-3 * X[:, 0]))], axis=1)
NOISE = RNG.normal(size=(200, 8))  # embeddings that no student can predict
MLP = {"model": "mlp", "hidden_sizes": [32], "max_steps": 150}
BOW = {"model": "bow", "hidden_size": 8, "max_steps": 20}


def distill(student=MLP, **options):
    return fedkd.distill(PROBS, X, student, class_names=["no", "yes"], **options)


def make_trials_favor(name, monkeypatch):
    """Return the list to which each trial appends the student that it would start from."""
    starts = []

    def score(method, predictions, space, setup, **_):
        starts.append(setup.init_from)
        return float(method.name != name)

    monkeypatch.setattr(student_module, "_score", score)
    return starts


@pytest.mark.slow
def test_subclasses_of_noise_give_the_student_of_kd():
    result = distill(method="lelp", embeddings=NOISE)
    assert result.method.name == "kd"
    np.testing.assert_array_equal(result.predict_proba(X), distill(method="kd").predict_proba(X))


@pytest.mark.slow
@pytest.mark.parametrize("splitter", ["pca", "random"])
def test_controls_never_fall_back(splitter, monkeypatch):
    make_trials_favor("kd", monkeypatch)
    assert distill(method="lelp", splitter=splitter, embeddings=NOISE).method.name == "lelp"


def test_module_with_subclass_outputs_never_falls_back(monkeypatch):
    make_trials_favor("kd", monkeypatch)
    result = distill(nn.Linear(4, 2 * 20), method="lelp", embeddings=NOISE, epochs=1)
    assert result.method.name == "lelp"


@pytest.mark.slow
@pytest.mark.parametrize("winner", ["kd", "lelp"])
def test_row_and_model_card_say_which_student_the_rounds_deliver(winner, tmp_path, monkeypatch):
    starts = make_trials_favor(winner, monkeypatch)
    tables = {"teacher": BOW, "student": BOW, "algorithm": {"name": "anchored", "rounds": 2}}
    methods = [{"name": "lelp"}, {"name": "kd"}]
    folder = run(small(tmp_path, public=True, method=methods, **tables))
    assert starts == [None, None]
    result = read_result(folder)
    summary = summarize([result])
    write_model_cards([result], summary)
    fell_back = winner == "kd"
    assert (bool(summary.row("lelp").note), summary.row("kd").note) == (fell_back, "")
    table = {row.name: row for row in build_table([result])}
    assert ("note" in table["lelp"].to_record(), table["kd"].note) == (fell_back, "")
    assert (table["lelp"].cells()[0] != "lelp") == fell_back
    assert ("fell_back" in result.warning_codes.values()) == fell_back
    assert ("did not help" in (folder.student("lelp") / "README.md").read_text()) == fell_back
    results = RunResults(folder.root.parent, (folder,), write_report(folder.root.parent))
    stored = read_json(results.folder / "summary.json")["methods"]["lelp"]
    assert stored.get("fell_back_to_kd") == ([True] if fell_back else None)
    saved = pd.read_csv(results.folder / "metrics.csv", index_col="model")
    assert saved.note.notna()[["lelp", "kd"]].tolist() == [fell_back, False]
    assert saved.accuracy.to_dict() == pytest.approx(results.metrics.accuracy.to_dict())
    for frame in (results.metrics, results.seed_metrics.groupby("model").mean()):
        assert ("fell_back_to_kd" in frame) == fell_back
        if fell_back:
            assert frame.fell_back_to_kd[["lelp", "kd"]].tolist() == [1, 0]
    lelp, kd = (
        read_arrays(result.experiment(key).folder.student(key) / "predictions.npz")["test"]
        for key in ("lelp", "kd")
    )
    assert np.array_equal(lelp, kd) == fell_back


@pytest.mark.parametrize(("method", "public"), [("lelp", False), ("lelp", True), ("kd", False)])
def test_check_warns_of_lelp_on_synthetic_texts(method, public, tmp_path):
    scenario = small(tmp_path, public=public, teacher=BOW, student=BOW, method=[{"name": method}])
    is_warned = "synthetic_texts" in codes(build_federation(scenario, 0).warnings)
    assert is_warned == (method == "lelp" and not public)
