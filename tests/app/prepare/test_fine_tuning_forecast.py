"""What a user who waits for fine-tuning is told: its steps, its disk space and its progress."""

from collections import Counter
from pathlib import Path

import pytest

from fedkd._utils import progress
from fedkd.app.check.classifier_check import dry_run
from fedkd.calibration.selection import Selector
from fedkd.models.hf.classifier import TransformerClassifier
from fedkd.models.training import anchored_teacher, minibatches, trainer
from tests.cache.tiny import VALIDATED_SIZE, tiny, write_data
from tests.end_to_end.small import run
from tests.tiny_bert import write_tiny_bert


def fine_tuning(folder: Path, changes):
    text = Path(write_data(folder / "data.csv", size=VALIDATED_SIZE)).read_text()
    model = {"model": "transformer", "name": write_tiny_bert(folder / "bert", [text])}
    model |= {"num_features": None, "epochs": None}
    values = {f"{role}.{key}": x for role in ("teacher", "student") for key, x in model.items()}
    return tiny(folder, values, {"clients.count": 2}, changes, public=True)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, 3),
        ({"rounds": 4}, 4),
        ({"client_fraction": 0.5}, 5),
        ({"student.frozen_layers": 0}, 5),
        ({"student.lora_rank": 2}, 5),
        ({"teacher.name": None}, 5),
        ({"data.input_type": "pair", "data.input_columns": ["a", "b"]}, 5),
    ],
)
def test_default_fine_tuning_takes_fewer_rounds(tmp_path, changes, expected):
    table = {"name": "anchored"} | {key: x for key, x in changes.items() if "." not in key}
    others = {key: x for key, x in changes.items() if "." in key}
    assert fine_tuning(tmp_path, others | {"algorithm": [table]}).plan.algorithm.rounds == expected


def forecast(scenario):
    notice = dict(dry_run(scenario).releases).get("fine-tuning")
    return notice and notice.details


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", [{"name": "one-shot"}, {"name": "anchored", "rounds": 3}])
def test_forecast_and_progress_match_a_run_without_early_stopping(tmp_path, monkeypatch, algorithm):
    scenario = fine_tuning(tmp_path, {"algorithm": [algorithm]})
    labels, steps = [], Counter()

    def count(model, *_, **__):
        steps[labels[-1].rpartition(", ")[0]] += isinstance(model, TransformerClassifier)

    monkeypatch.setattr(progress, "STAGE_LISTENERS", [labels.append])
    monkeypatch.setattr(minibatches, "training_step", count)
    monkeypatch.setattr(anchored_teacher, "training_step", count)
    monkeypatch.setattr(minibatches, "last_gain", len)
    monkeypatch.setattr(trainer, "RETRY_LR_SCALES", ())
    monkeypatch.setattr(trainer, "MIN_VALIDATION_SAMPLES", 1)  # or unimproved teachers start over
    monkeypatch.setattr(Selector, "takes_every_round", True)
    monkeypatch.setattr(Selector, "needs_first", lambda *_: True)
    expected = forecast(scenario)
    folder = run(scenario)

    for party in ("client", "server"):
        taken = sum(number for label, number in steps.items() if label.startswith(party))
        assert expected[f"{party}_steps"] == pytest.approx(taken, rel=0.05)
    size = (folder.student("cross-entropy") / "model.safetensors").stat().st_size
    num_models = 3 + algorithm.get("rounds", 0)  # two teachers and the students
    assert expected["num_bytes"] == pytest.approx(num_models * size, rel=0.1)
    if "rounds" in algorithm:
        assert steps["client-1, round 3"] and steps["server, round 3"]


@pytest.mark.slow
def test_lora_teachers_take_little_disk_space(tmp_path):
    full, lora = (
        forecast(fine_tuning(tmp_path, {"student.model": "bow", "student.name": None} | changes))
        for changes in ({}, {"teacher.lora_rank": 1})
    )
    assert 0 < lora["num_bytes"] < full["num_bytes"] / 10
    assert lora["client_steps"] == full["client_steps"] > full["server_steps"] == 0


@pytest.mark.parametrize("name", ["consensus", "fd"])
def test_steps_that_cannot_be_counted_are_named(tmp_path, name):
    scenario = fine_tuning(tmp_path, {"algorithm": [{"name": name, "rounds": 2}], "method": None})
    steps = scenario.plan.schedule(list("abc"), range(30))
    (own,) = {step.name for step in steps if step.trains and step.keeps_state}
    assert repr(own) in dict(dry_run(scenario).releases)["fine-tuning"]


def test_other_jobs_have_no_forecast(tmp_path):
    assert forecast(tiny(tmp_path)) is None
