"""Epochs that the user wrote are a maximum for every model. Defaults keep a minimum of steps."""

from types import SimpleNamespace

import numpy as np
import pytest
from torch import nn

import fedkd
from fedkd.app.scenario.load import load_scenario
from fedkd.cache.keys import digest
from fedkd.distillation.students import ModuleConfig
from fedkd.models import MODELS, parse_model
from fedkd.models.featurized import VectorInputs
from fedkd.models.training.minibatches import MinibatchLoop

IMAGES = np.random.default_rng(0).integers(256, size=(150, 8, 8), dtype=np.uint8)
LABELS = np.arange(150) % 2


def linear():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 2))


@pytest.fixture
def schedules(monkeypatch):
    """Skip all minibatch training, and record the epochs and steps that each would have taken."""
    planned = []

    def record(loop, evaluate, seed, title):
        planned.append((title or "phase", loop.steps / loop.epoch_steps, loop.steps))
        return [1.0, 0.999], 1

    monkeypatch.setattr(MinibatchLoop, "run", record)
    return planned


def run_fedmd(folder, model, **settings):
    images = IMAGES if model == "cnn" else IMAGES / 255
    scenario = {
        "data.source": [(images[:50], LABELS[:50]), (images[50:100], LABELS[50:100])],
        "data.transfer": images[100:],
        "algorithm": "fedmd",
        "algorithm.rounds": 2,
        "run": {"output_dir": str(folder), "baselines": False},
    }
    return fedkd.run(scenario, settings, student=model, teachers=model)


@pytest.mark.slow
@pytest.mark.parametrize("model", [linear, "cnn"])
@pytest.mark.parametrize("epochs", [1, 5, 12, 30])  # The last three are default numbers.
def test_written_epochs_limit_every_training(tmp_path, schedules, model, epochs):
    keys = (
        "teacher.epochs",
        "student.epochs",
        "algorithm.digest_epochs",
        "algorithm.revisit_epochs",
    )
    run_fedmd(tmp_path, model, **dict.fromkeys(keys, epochs))
    assert {title.split(", ")[-1].split()[0] for title, _, _ in schedules} == {
        "teacher",
        "phase",
        "student",
    }
    assert {num_epochs for _, num_epochs, _ in schedules} == {epochs}


@pytest.mark.slow
@pytest.mark.parametrize(("model", "minimum"), [(linear, 200), ("cnn", 100)])
def test_default_epochs_keep_the_minimum_of_steps(tmp_path, schedules, model, minimum):
    run_fedmd(tmp_path, model, **{"algorithm.revisit_epochs": 2})
    assert [steps for title, _, steps in schedules if title == "phase"] == [minimum, 2] * 2
    assert min(steps for title, _, steps in schedules if title != "phase") == minimum


def steps_without_a_gain(monkeypatch, settings, epoch_steps=10):
    """Count the steps of training if the validation loss never falls."""
    steps = []
    monkeypatch.setattr(MinibatchLoop, "step", lambda _, index, batch: steps.append(index))
    inputs = VectorInputs(np.zeros((epoch_steps * settings.batch_size, 1), np.float32))
    classifier = SimpleNamespace(module=nn.Linear(1, 2))
    loop = MinibatchLoop(classifier, inputs, None, settings, np.arange(len(inputs)))
    loop.run(lambda: 1.0, 0, None)
    return len(steps)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [({}, 200), ({"epochs": 99}, 200), ({"epochs": 15}, 150), ({"patience": 2}, 20)],
)
@pytest.mark.parametrize(
    "model",
    [
        {"model": "bow", "solver": "sgd"},
        {"model": "encoder", "name": "any", "solver": "sgd"},
        {"model": "backbone", "name": "any"},
        {"model": "module", "factory": "any"},
        None,  # a module that is passed to `distill`
    ],
)
def test_only_written_limits_stop_training_before_the_minimum_of_steps(
    monkeypatch, model, settings, expected
):
    config = (
        MODELS.parse(model | settings, "student") if model else ModuleConfig(model=None, **settings)
    )
    assert steps_without_a_gain(monkeypatch, config) == expected


@pytest.mark.parametrize(
    ("settings", "epoch_steps", "expected"),
    [({}, 2, 80), ({}, 20, 120), ({"epochs": 15}, 2, 30), ({"patience": 2}, 2, 4)],
)
def test_default_patience_of_a_table_network_counts_steps(
    monkeypatch, settings, epoch_steps, expected
):
    config = MODELS.parse({"model": "mlp"} | settings, "student")
    assert steps_without_a_gain(monkeypatch, config, epoch_steps) == expected


def test_minimum_of_steps_leaves_short_schedules_of_shallow_and_pretrained_models():
    bow = MODELS.parse({"model": "bow", "batch_size": 50}, "teacher")
    assert bow.for_client(100, 2).max_steps == 8 * 2
    assert bow.with_default_epochs(5).required_steps(2) == 0
    tuned = MODELS.parse({"model": "backbone", "name": "any", "fine_tune": True}, "student")
    assert tuned.with_default_epochs(1).required_steps(2) == 0


@pytest.mark.slow
def test_exported_job_keeps_the_minimum_of_steps(tmp_path, schedules):
    run_fedmd(tmp_path, "cnn").export_job(tmp_path / "job")
    (file,) = (tmp_path / "job").glob("*.toml")
    job = load_scenario(file)
    assert parse_model(job.student, "student").required_steps(1) == 100
    assert job.plan.teacher_rounds.digest_epochs is job.plan.teacher_rounds.revisit_epochs is None


@pytest.mark.parametrize("name", ["cnn", "mlp", "transformer"])
def test_writing_the_default_number_of_epochs_does_not_reuse_a_cached_model(name):
    default = MODELS.parse({"model": name}, "teacher")
    written = MODELS.parse({"model": name, "epochs": default.max_epochs}, "teacher")
    assert digest(default) != digest(written)


@pytest.mark.parametrize(("student", "steps"), [({}, 1500), ({"epochs": 7}, 7)])
def test_new_table_student_has_a_longer_schedule_than_labels_would_get(schedules, student, steps):
    rows = IMAGES.reshape(150, -1)[:, :4] / 255
    fedkd.distill([lambda x: np.eye(2)[LABELS[: len(x)]]], rows, student={"model": "mlp"} | student)
    assert {planned for _, _, planned in schedules} == {steps}
