"""Tests of the model registry, model configuration and model plugins."""

from typing import Any

import pytest

from fedkd.app.run.task_type import get_task
from fedkd.app.scenario.load import parse_scenario
from fedkd.errors import ScenarioError
from fedkd.models import MODELS, base, check_model_specs, parse_model, parse_teachers
from fedkd.models.bow.model import BagOfWords
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.transformer import Transformer
from fedkd.models.modules.model import ModuleModel
from fedkd.models.spec import ModelSpec, TeacherSpec
from fedkd.models.tabular.estimator import SklearnModel
from fedkd.models.tabular.mlp import MLP
from fedkd.models.teachers.callable import CallableTeacher
from fedkd.models.teachers.frozen import FrozenTeacher
from fedkd.models.vision.backbone import BackboneModel
from fedkd.models.vision.cnn import CNN
from tests.errors import raises


def test_registry_lists_built_in_models_and_defaults_to_bow() -> None:
    assert MODELS.built_in() == {
        "module": ModuleModel,
        "backbone": BackboneModel,
        "cnn": CNN,
        "bow": BagOfWords,
        "callable": CallableTeacher,
        "encoder": EncoderModel,
        "frozen": FrozenTeacher,
        "mlp": MLP,
        "sklearn": SklearnModel,
        "transformer": Transformer,
    }
    sgd = {"learning_rate": 0.015, "batch_size": 64, "patience": 3}
    assert parse_model(ModelSpec(), "student") == BagOfWords(
        num_features=2**18, hidden_size=0, solver="lbfgs", l2_strength=1, **sgd
    )


@pytest.mark.parametrize(
    ("model", "settings"),
    [
        (BagOfWords(), {"max_epochs": 8}),
        (BagOfWords(hidden_size=8), {"learning_rate": 0.01}),
        (BagOfWords(hidden_size=8, learning_rate=0.1), {"learning_rate": 0.1}),
        (
            EncoderModel(name="a"),
            {"hidden_size": 0, "learning_rate": 0.002, "max_epochs": 20, "patience": 5},
        ),
        (EncoderModel(name="a", hidden_size=8), {"learning_rate": 0.005}),
        (
            MLP(),
            {"hidden_sizes": (128, 128), "learning_rate": 0.01, "max_epochs": 60, "patience": 6},
        ),
        (Transformer(), {"max_epochs": 30, "samples_per_step": 32, "patience": 5}),
        (Transformer(name="a"), {"max_epochs": 4, "samples_per_step": 16, "patience": 2}),
    ],
)
def test_default_hyperparameters_depend_on_architecture(
    model: base.TrainableModel, settings: dict[str, Any]
) -> None:
    assert {name: getattr(model, name) for name in settings} == settings


def test_teacher_overrides_inherit_applicable_settings() -> None:
    teacher = TeacherSpec(
        model="bow",
        hidden_size=8,
        epochs=7,
        override=[
            {"clients": [1], "model": "mlp", "hidden_sizes": [5]},
            {"clients": ["c"], "hidden_size": 0},
        ],
    )
    check_model_specs(teacher, ModelSpec())
    assert parse_teachers(teacher, ["a", "b", "c"]) == (
        BagOfWords(hidden_size=8, epochs=7),
        MLP(hidden_sizes=(5,), epochs=7),
        BagOfWords(hidden_size=0, epochs=7),
    )


@pytest.mark.parametrize(("default", "other"), [("transformer", "bow"), ("bow", "transformer")])
def test_override_between_transformer_and_bow_does_not_inherit_hidden_size(
    default: str, other: str
) -> None:
    teacher = TeacherSpec(
        model=default,
        hidden_size=32,
        epochs=7,
        override=[
            {"clients": [0], "model": other},
            {"clients": [1], "model": other, "hidden_size": 16},
            {"clients": [2], "model": default},
            {"clients": [3], "epochs": 2},
        ],
    )
    assert [teacher.for_client(index, name) for index, name in enumerate("abcde")] == [
        ModelSpec(model=other, epochs=7),
        ModelSpec(model=other, epochs=7, hidden_size=16),
        ModelSpec(model=default, epochs=7, hidden_size=32),
        ModelSpec(model=default, epochs=2, hidden_size=32),
        ModelSpec(model=default, epochs=7, hidden_size=32),
    ]


@pytest.mark.parametrize(
    ("tables", "fields"),
    [
        ({"student": {"model": "magic"}}, {"key": "student.model"}),
        ({"student": {"epoch": 4}}, {"key": "student.epoch", "suggestion": "epochs"}),
        ({"student": {"model": "encoder"}}, {"key": "student.name"}),
        (
            {"student": {"model": "transformer", "hidden_size": 30, "num_heads": 4}},
            {"key": "student.hidden_size"},
        ),
        ({"teacher": {"num_features": 0}}, {"key": "teacher.num_features"}),
        ({"teacher": {"override": [{"model": "magic"}]}}, {"key": "teacher.override.0.model"}),
        (
            {"teacher": {"override": [{}, {"model": "mlp", "hidden_sizes": ["a"]}]}},
            {"key": "teacher.override.1.hidden_sizes.0"},
        ),
        ({"teacher": {"override": [{"sizes": 1}]}}, {"key": "teacher.override.0.sizes"}),
        ({"student": {"hidden_sizes": [3]}}, {"key": "student.hidden_sizes"}),
        (
            {"teacher": {"model": "frozen", "name": "a", "num_features": 4}},
            {"key": "teacher.num_features"},
        ),
        (
            {"teacher": {"override": [{"model": "transformer", "num_features": 8}]}},
            {"key": "teacher.override.0.num_features"},
        ),
    ],
)
def test_invalid_model_setting_reports_full_key_path(
    tables: dict[str, Any], fields: dict[str, str]
) -> None:
    teacher = tables.get("teacher", {})
    override = [{"clients": [0]} | table for table in teacher.get("override", ())]
    with raises(ScenarioError, **fields):
        check_model_specs(
            TeacherSpec(**teacher | {"override": override}), ModelSpec(**tables.get("student", {}))
        )


def test_required_teacher_keys_are_checked_after_merging_overrides() -> None:
    overrides = [{"clients": [0, 1], "model": "encoder"}, {"clients": [1], "name": "./encoder"}]
    teacher = TeacherSpec(override=overrides)
    check_model_specs(teacher, ModelSpec())
    with raises(ScenarioError, key="teacher.override.0.name", code="missing_key"):
        parse_teachers(teacher, ["a", "b"])


def test_check_rejects_unknown_model_keys() -> None:
    tables = {
        "name": "any",
        "data": {"source": "generated:moods"},
        "clients": {"count": 2},
        "method": [{"name": "knot"}],
        "teacher": {"epoch": 3},
    }
    scenario = parse_scenario(tables)
    with raises(ScenarioError, key="teacher.epoch", code="unknown_key"):
        get_task(scenario).check(scenario)
