"""An input type that is defined in one plugin file works in every part of a run."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd._utils import plugins
from fedkd.app.audit.run import audit_run
from fedkd.app.run.calibrate import calibrate_student
from fedkd.app.run.saved_students import find_student_dir
from fedkd.app.run.student_predictions import predict_arguments
from fedkd.errors import ModelError, ScenarioError
from tests.errors import raises

PLUGIN = Path(__file__).with_name("signals.py")


def signals(count, seed):
    rng, labels = np.random.default_rng(seed), ["low", "high"] * (count // 2)
    times = [np.arange(rng.integers(12, 20)) + rng.random() for _ in labels]
    waves = [np.sin(t * (2.5 if i % 2 else 0.5)).tolist() for i, t in enumerate(times)]
    return pd.DataFrame({"wave": waves, "label": labels})


@pytest.fixture
def scenario(tmp_path, monkeypatch):
    monkeypatch.setattr(plugins, "_plugins", {})
    model = {"model": "spectrum", "epochs": 4, "learning_rate": 0.1}
    data = {
        "source": signals(240, 0),
        "input_type": "signal",
        "transfer": {"from": "train", "max_samples": 60},
    }
    return {
        "name": "signals",
        "plugins": [str(PLUGIN)],
        "data": data,
        "clients": {"count": 3},
        "teacher": model,
        "student": dict(model),
        "method": [{"name": "cross-entropy"}],
        "run": {"output_dir": str(tmp_path)},
    }


@pytest.mark.slow
def test_run_predict_calibrate_and_audit(scenario, tmp_path):
    run, new, file = fedkd.run(scenario), signals(20, 1), str(tmp_path / "new.parquet")
    new[["wave"]].to_parquet(file)
    assert [line.split()[0] for line in predict_arguments(run.folder, [file])] == list(new.label)
    new.to_parquet(file)
    student = find_student_dir(run.folder, None)
    result, _ = calibrate_student(student, file, tmp_path / "calibrated", "text", "label")
    assert result.accuracy == 1
    assert tuple(fedkd.load_student(tmp_path / "calibrated").predict(new.wave)) == tuple(new.label)
    audit_run(run.folder, max_samples=10, log=print)
    with np.load(run.seeds[0].root / "audit/probes.npz") as probes:
        assert len(probes["member/client-0"])


@pytest.mark.parametrize(
    "overrides",
    [
        {
            "algorithm": {"name": "consensus", "rounds": 2, "samples_per_round": 30},
            "clients.evaluate_student": True,
        },
        {"server": {"max_samples": 30, "pretrain_teachers": True}, "method.0.weights": "bias"},
        {"privacy.secure_aggregation": True, "baseline": [{"name": "fedavg", "num_rounds": 1}]},
        {"privacy": {"epsilon": 5000.0, "mechanism": {"name": "pate", "num_teachers": 2}}},
        {"data.test_size": 0},
    ],
)
@pytest.mark.slow
def test_features_do_not_depend_on_the_input_type(scenario, overrides):
    new = signals(20, 1)
    assert tuple(fedkd.run(scenario, overrides).student.predict(new.wave)) == tuple(new.label)


@pytest.mark.parametrize(
    ("key", "value", "error"),
    [
        ("teacher.model", "bow", ModelError),
        ("student.model", "bow", ModelError),
        ("data.input_type", "signals", ScenarioError),
        ("data.transfer.num_augmented", 10, ScenarioError),
    ],
)
def test_unsuitable_settings_are_refused_when_planning(scenario, key, value, error):
    with raises(error, key=key, value=value):
        fedkd.plan(scenario, {key: value})
