"""Tests for the model, data and privacy checks that precede a classification run."""

from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import fedkd
from fedkd.app.scenario.load import parse_scenario
from fedkd.errors import FedkdError, ModelError, PolicyError
from fedkd.models.bow.model import BagOfWords
from fedkd.models.training import trainer
from tests.app.prepare.scenarios import make_scenario, plan
from tests.errors import codes, raises

CALLABLE_TEACHER = {"model": "callable", "function": "tests.custom_teacher:guess_moods"}


@pytest.mark.parametrize("table", ["teacher", "student"])
def test_plan_rejects_mlp_on_text_data(table: str) -> None:
    with raises(FedkdError, code="wrong_input_type"):
        plan(**{table: {"model": "mlp"}})


def test_image_model_on_elongated_images_names_the_input_type_that_works(tmp_path: Path) -> None:
    file = tmp_path / "strips.npz"
    np.savez(file, x=np.random.default_rng(0).random((80, 4, 16)), y=np.arange(80) % 2)
    data = {"source": str(file), "transfer": {"from": "train", "max_samples": 10}}
    models = {"teacher": {"model": "cnn"}, "student": {"model": "cnn"}}
    with raises(ModelError, code="wrong_input_type", mentions="data.input_type = 'image'"):
        plan(data=data, **models)
    plan(data=data | {"input_type": "image"}, **models)


def test_failed_model_smoke_test_reports_model_and_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise IndexError("more tokens than rows")

    monkeypatch.setattr(BagOfWords, "needs_smoke_test", True)
    monkeypatch.setattr(trainer, "predict_proba", fail)
    with raises(ModelError, value="bow", mentions="more tokens than rows"):
        plan(student={"epochs": 77})


@pytest.mark.slow
def test_uniform_ground_cost_note_applies_only_to_optimal_transport_methods() -> None:
    assert "uniform_ground_cost" in codes(plan().notes)
    default = {"name": "a", "data": make_scenario().data, "clients": {"count": 2}}
    for scenario in (default, parse_scenario(default)):
        assert "uniform_ground_cost" not in codes(fedkd.plan(scenario).notes)
    assert "uniform_ground_cost" not in codes(plan(method=[{"name": "cross-entropy"}]).notes)
    assert "uniform_ground_cost" not in codes(plan(labels={"geometry": "onehot"}).notes)


def test_plan_states_one_collusion_threshold() -> None:
    privacy = {"secure_aggregation": True, "max_colluding": 0.2}
    lines = [text for _, text in plan(clients={"count": 6}, privacy=privacy).releases]
    on_collusion = [line for line in lines if "collude" in line]
    assert on_collusion and all("20%" in line for line in on_collusion)
    (smallest,) = (line for line in lines if getattr(line, "code", "") == "smallest_sum")
    assert smallest.details == {"size": 3, "num_honest": 2}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "sends_weights"), [("fedavg", True), ("local-only", False)])
def test_plan_excludes_weight_averaging_from_its_privacy_claims(name, sends_weights) -> None:
    lines = [text for _, text in plan(baseline=[{"name": name}]).releases]
    found = [getattr(line, "code", None) for line in lines]
    assert ("baseline_sends_weights" in found) == sends_weights


@pytest.mark.slow
def test_plan_checks_min_train_samples_for_every_seed(tmp_path: Path) -> None:
    rows = [f"text {n} of {n % 7},{n % 2},{'B' if n % 15 == 14 else 'A'}\n" for n in range(60)]
    (tmp_path / "a.csv").write_text(f"text,label,site\n{''.join(rows)}")
    tables = {
        "data": {
            "source": str(tmp_path / "a.csv"),
            "transfer": {"from": "train", "max_samples": 12, "num_augmented": 0},
            "domain_column": "site",
        },
        "clients": {"count": 2, "partition": {"by": "domain"}},
        "privacy": {"min_train_samples": 2},
    }
    refused = []
    for seed in range(9):
        try:
            plan(seeds=[seed], **tables)
        except FedkdError:
            refused.append(seed)
    assert 0 < len(refused) < 9
    good = min({*range(9)} - {*refused})
    with raises(FedkdError, key="privacy.min_train_samples", value=2) as error:
        plan(seeds=[good, refused[0]], **tables)
    assert str(refused[0]) in error.value.hint


@pytest.mark.parametrize("name", ["dp-sgd", "noisy-label"])
@pytest.mark.usefixtures("noisy_label")
def test_plan_rejects_noise_too_small_for_the_privacy_budget(name: str) -> None:
    for noise, refused in ((1e-3, True), (1e5, False)):
        key = "noise_multiplier" if name == "dp-sgd" else "noise_scale"
        privacy = {"epsilon": 3, "mechanism": {"name": name, key: noise}}
        with raises(PolicyError, key="privacy.epsilon", value=3) if refused else nullcontext():
            plan(privacy=privacy)


def test_feature_distillation_requires_hidden_layers() -> None:
    hidden, methods = {"hidden_size": 8}, [{"name": "embedding-distillation"}]
    with raises(ModelError, key="teacher.hidden_size", value=0):
        plan(method=methods, teacher={"model": "bow"}, student=hidden)
    with raises(ModelError, key="student.hidden_size", value=0):
        plan(method=methods, teacher=hidden, student={"model": "bow"})
    one_linear = hidden | {"override": [{"clients": [0], "hidden_size": 0}]}
    plan(method=methods, student=hidden, teacher=one_linear, clients={"count": 2, "quorum": 1})


@pytest.mark.parametrize(
    ("tables", "key"),
    [
        (
            {"teacher": CALLABLE_TEACHER, "method": [{"name": "embedding-distillation"}]},
            "teacher.model",
        ),
        (
            {
                "teacher": CALLABLE_TEACHER,
                "privacy": {"epsilon": 3, "mechanism": {"name": "dp-sgd"}},
            },
            "privacy.mechanism",
        ),
        (
            {
                "privacy": {"secure_aggregation": True},
                "method": [{"name": "cross-entropy", "weights": "size"}],
            },
            "teacher.num_train_samples",
        ),
        ({}, "teacher.function"),
    ],
    ids=["embeddings", "dp-sgd", "secure aggregation", "no module"],
)
def test_plan_rejects_unsupported_pretrained_teacher_settings(
    tables: dict[str, Any], key: str
) -> None:
    common = {"clients": {"count": 3}, "teacher": {"model": "callable", "function": "missing:f"}}
    with raises(FedkdError, key=key):
        plan(**common | {"student": {"hidden_size": 8}} | tables)
