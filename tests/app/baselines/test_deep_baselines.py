"""Baselines and site models, which are too costly to be a default for deep models."""

import pytest

from fedkd.app.run.runner import pending_seeds, run_scenario
from fedkd.models.training import trainer
from fedkd.models.training.anchored_teacher import AnchoredTask
from fedkd.pipeline import student
from fedkd.results.seed_result import read_result
from tests.cache.tiny import tiny
from tests.data.types.pictures import write_folder


@pytest.fixture
def fits(monkeypatch):
    """Record every call of the functions that train a model."""
    calls = []

    def record(owner, name):
        original = getattr(owner, name)

        def recorded(*args, **kwargs):
            calls.append(kwargs.get("progress") or name)
            return original(*args, **kwargs)

        monkeypatch.setattr(owner, name, recorded)

    record(trainer, "fit")
    record(student, "fit_student")
    record(AnchoredTask, "_fit")
    return calls


ONE_SHOT = {"data.transfer.from": "train", "algorithm.name": "one-shot"}


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
def test_deep_models_are_trained_again_only_on_request(fits, tmp_path):
    sources = [tmp_path / "north", tmp_path / "south"]
    for seed, source in enumerate(sources):
        write_folder(source, 40, seed)
    cnn = {"model": "cnn", "channels": [2], "max_steps": 2}
    changes = (
        ONE_SHOT
        | {"teacher.num_features": None, "student.num_features": None}
        | {
            "data.source": list(map(str, sources)),
            "data.input_type": "image",
            "clients": None,
            "aggregation.instance_weights": "none",
            "teacher": cnn,
            "student": cnn,
        }
    )
    default = tiny(tmp_path, changes)
    result = read_result(run_scenario(default).seeds[0])
    assert len(fits) == 3  # two teachers and the student
    assert "teachers-mean" in result.baselines and not pending_seeds(default)

    asked = tiny(tmp_path, changes, {"run.baselines": True})
    assert len(default.plan.choices) == len(asked.plan.choices) + 2
    result = read_result(run_scenario(asked).seeds[0])
    assert "centralized" in result.baselines and result.sites
    assert len(fits) > 3
