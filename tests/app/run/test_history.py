"""The scores after each round are those of that round's models, and stay outside the protocol."""

import shutil

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd.errors import ScenarioError
from tests.app.run.scores import CLIENT_COLUMNS, accuracies, left_models, skewed_digits
from tests.callbacks import History
from tests.end_to_end.small import PowerCutError
from tests.errors import raises

pytestmark = pytest.mark.usefixtures("blank_charts")


def silent(out, rounds=3):
    """Return a scenario whose plugin never calls `federation.report`."""
    return skewed_digits(out, {"name": "take-turns", "rounds": rounds})


@pytest.fixture(scope="module")
def three_rounds(tmp_path_factory):
    history = History()
    return fedkd.run(silent(tmp_path_factory.mktemp("history")), callbacks=[history]), history


@pytest.mark.slow
def test_each_round_has_the_scores_of_a_run_that_ends_there(three_rounds, tmp_path):
    result, history = three_rounds
    runs = [fedkd.run(silent(tmp_path, rounds)).seeds[0] for rounds in (1, 2)] + [*result.seeds]
    expected = np.array([accuracies(run, left_models(run)).mean(axis=0) for run in runs])
    assert len(set(expected[:, 1])) == 3, "otherwise any round's models would pass"
    np.testing.assert_allclose(result.history[CLIENT_COLUMNS], expected)
    np.testing.assert_allclose(result.table.loc["take-turns", CLIENT_COLUMNS], expected[-1])
    assert result.history.student_accuracy.isna().all()
    assert history.steps() == ["begin", 1, 2, 3, "end"]
    assert [m.client_all_accuracy for m in history.rounds] == pytest.approx(expected[:, 1])


@pytest.mark.slow
def test_resumed_and_reused_runs_keep_the_scores_of_replaced_models(three_rounds, tmp_path):
    class Crash(fedkd.Callback):
        def on_round_end(self, metrics):
            if metrics.round == 2:
                raise PowerCutError

    with pytest.raises(PowerCutError):
        fedkd.run(silent(tmp_path), callbacks=[Crash()])
    for history in (History(), History()):
        result = fedkd.run(silent(tmp_path), callbacks=[history])
        assert history.rounds == three_rounds[1].rounds
        pd.testing.assert_frame_equal(result.history, three_rounds[0].history)


@pytest.mark.slow
def test_skipping_rounds_changes_neither_models_nor_releases(three_rounds, tmp_path):
    every, _ = three_rounds
    shutil.copytree(every.folder.parents[1], tmp_path, dirs_exist_ok=True)  # It is not reused.
    some = fedkd.run(silent(tmp_path), {"run.eval_every": 2})
    assert some.history.client_all_accuracy.isna().tolist() == [True, False, False]
    pd.testing.assert_frame_equal(some.history[1:], every.history[1:])
    first, second = ([e["request"] for e in r.seeds[0].records("ledger")] for r in (some, every))
    assert first == second


@pytest.mark.slow
def test_students_of_a_plugin_are_scored_in_their_rounds(tmp_path):
    scenario = skewed_digits(tmp_path, {"name": "sharpen", "epochs": 3}, method="cross-entropy")
    result = fedkd.run(scenario, {"run.baselines": False})
    (run,) = result.seeds
    students = [run.at_round(1).student("sharpen"), run.root / "student"]
    assert result.history["round"].tolist() == [1, 2]
    np.testing.assert_allclose(result.history.student_accuracy, accuracies(run, students)[:, 1])


@pytest.mark.parametrize("changes", [{"run.backend": "remote"}, {"data.test_size": 0}])
def test_interval_is_refused_where_nothing_is_scored(changes):
    scenario = {"data.source": "generated:moods", "clients.count": 2, "run.eval_every": 2}
    with raises(ScenarioError, key="run.eval_every", code="unused_key"):
        fedkd.plan(scenario | changes)


@pytest.mark.slow
@pytest.mark.long
def test_ray_gives_the_same_history(three_rounds, tmp_path):
    result = fedkd.run(silent(tmp_path), {"run.backend": "ray"})
    pd.testing.assert_frame_equal(result.history, three_rounds[0].history)
