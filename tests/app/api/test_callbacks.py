"""Callbacks and the terminal follow the rounds live, and agree with the stored result."""

import pytest

import fedkd
from fedkd.calibration.validation import ValidationSums
from fedkd.errors import ArgumentTypeError
from fedkd.federation.progress import RoundReporter, read_rounds, watch_rounds
from fedkd.federation.run_directory import RunDirectory
from tests.algorithms.anchored.skewed_federation import (
    held_out_losses,
    kept_round,
    round_accuracies,
    skewed,
)
from tests.callbacks import History
from tests.end_to_end.small import run
from tests.errors import raises

pytestmark = pytest.mark.usefixtures("blank_charts")
QUICK = {"run.baselines": False}


class Broken(fedkd.Callback):
    def fail(self, argument):
        raise ConnectionError("tracker is down")

    on_train_begin = on_round_end = on_train_end = fail


class Interrupt(fedkd.Callback):
    def on_round_end(self, metrics):
        if metrics.round == 1:
            raise KeyboardInterrupt


@pytest.mark.slow
def test_interrupted_resumed_and_reused_runs_report_each_round_once(tmp_path, capsys):
    scenario = skewed(tmp_path)
    interrupted, resumed, reused = (History() for _ in range(3))
    with pytest.raises(KeyboardInterrupt):
        fedkd.run(scenario, QUICK, callbacks=[interrupted, Interrupt()])
    assert interrupted.steps() == ["begin", 0, 1]
    assert not list(tmp_path.rglob("rounds/2/steps/anchored_teacher")), "round 2 has not started"
    stored = read_rounds(RunDirectory(next(tmp_path.rglob("scenario.toml")).parent))
    assert [metrics.val_loss for metrics in stored] == interrupted.losses()
    output = capsys.readouterr()
    for loss in interrupted.losses():
        assert f"{loss:.4f}" in output.err

    (folder,) = fedkd.run(scenario, QUICK, callbacks=[Broken(), resumed]).seeds
    assert capsys.readouterr().err.count("tracker is down") == 3  # once per method
    fedkd.run(scenario, QUICK, callbacks=[reused])
    assert resumed.steps() == reused.steps() == ["begin", 0, 1, 2, "end"]
    assert resumed.losses() == reused.losses() == held_out_losses(folder)
    assert [m.student_accuracy for m in resumed.rounds] == pytest.approx(round_accuracies(folder))
    assert max(m.round for m in resumed.rounds if m.kept) == kept_round(folder)


@pytest.mark.slow
@pytest.mark.usefixtures("small_clusters")
def test_round_that_does_not_lower_the_loss_is_not_kept(tmp_path, monkeypatch):
    monkeypatch.setattr(ValidationSums, "loss", 0.5)
    rounds = read_rounds(run(skewed(tmp_path, clients={"count": 2})))
    assert [(m.round, m.max_rounds, m.kept) for m in rounds] == [(n, 2, n == 0) for n in range(3)]


@pytest.mark.slow
@pytest.mark.usefixtures("small_clusters")
def test_rounds_without_validation_have_no_loss(tmp_path):
    algorithm = {"name": "consensus", "rounds": 2, "digest_epochs": 1, "revisit_epochs": 1}
    rounds = read_rounds(run(skewed(tmp_path, clients={"count": 2}, algorithm=algorithm)))
    assert [(m.round, m.val_loss) for m in rounds] == [(1, None), (2, None)]


def test_nested_run_does_not_reach_the_callback(tmp_path):
    history = History()
    with watch_rounds(RunDirectory(tmp_path), history):
        RoundReporter(RunDirectory(tmp_path / "fold"), 0).end_round(fedkd.RoundMetrics(1, 1))
    assert not history.calls


@pytest.mark.parametrize("callbacks", [History(), [History], [print], None])
def test_invalid_callbacks_are_refused_before_any_work(tmp_path, callbacks):
    with raises(ArgumentTypeError, key="callbacks"):
        fedkd.run(skewed(tmp_path), callbacks=callbacks)
    assert not list(tmp_path.rglob("scenario.toml"))
