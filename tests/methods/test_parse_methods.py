"""Parsing and validation of ``[[method]]`` tables."""

from typing import Any

import pytest

from fedkd._utils import plugins
from fedkd.errors import ScenarioError
from fedkd.methods import METHODS, parse_methods
from fedkd.methods.knot import KNOT
from fedkd.methods.spec import MethodSpec
from tests.errors import raises
from tests.methods.extra import PLUGIN


def specs(*tables: dict[str, Any]) -> list[MethodSpec]:
    return [MethodSpec(**table) for table in tables]


def test_registry_lists_all_built_in_methods() -> None:
    assert set(METHODS.built_in()) == {
        "cross-entropy",
        "sharpened-average",
        "embedding-distillation",
        "logit-average",
        "logit-matching",
        "kd",
        "knot",
        "lelp",
        "symmetric-kl",
    }


@pytest.mark.parametrize("name", ["centralized", "teacher/client-0", "ensemble"])
def test_rejects_display_name_reserved_for_baselines(name: str) -> None:
    with raises(ScenarioError, key="method.0", value=name):
        parse_methods(specs({"name": "knot", "display_name": name}))


@pytest.mark.parametrize(
    ("table", "key"),
    [
        ({"name": "knot"}, "knot/mixture/size"),
        ({"name": "knot", "objective": "sum", "weights": "bias"}, "knot/sum/bias"),
        ({"name": "knot", "geometry": "onehot"}, "knot/mixture/size/onehot"),
        (
            {"name": "knot", "geometry": "hybrid", "solver": "pot"},
            "knot/mixture/size/hybrid/pot",
        ),
        ({"name": "cross-entropy"}, "cross-entropy"),
        ({"name": "cross-entropy", "weights": "uniform"}, "cross-entropy/uniform"),
        ({"name": "logit-average"}, "logit-average"),
        ({"name": "knot", "display_name": "mine"}, "mine"),
    ],
)
def test_method_result_name_has_distinguishing_settings(table: dict[str, Any], key: str) -> None:
    (method,) = parse_methods(specs(table))
    assert method.key == key


def test_parse_methods_preserves_order_and_values() -> None:
    first, second = parse_methods(
        specs({"name": "cross-entropy"}, {"name": "knot", "relative_reg": 0.1, "ce_weight": 1})
    )
    assert first.name == "cross-entropy"
    assert isinstance(second, KNOT)
    assert (second.relative_reg, second.ce_weight) == (0.1, 1.0)


@pytest.mark.parametrize(
    ("tables", "fields"),
    [
        ([{"name": "knott"}], {"key": "method.0.name", "suggestion": "knot"}),
        (
            [{"name": "knot", "relative_re": 1}],
            {"key": "method.0.relative_re", "suggestion": "relative_reg"},
        ),
        ([{"name": "knot", "relative_reg": 0}], {"key": "method.0.relative_reg"}),
        ([{"name": "knot", "relative_reg": "big"}], {"key": "method.0.relative_reg"}),
        ([{"name": "knot", "weights": "sizes"}], {"key": "method.0.weights", "suggestion": "size"}),
        *(
            ([{"name": name, "weights": weights}], {"key": "method.0.weights"})
            for name, weights in (("knot", "confidence"), ("kd", "entropy"), ("lelp", "variance"))
        ),
        ([{"name": "knot", "objective": "max"}], {"key": "method.0.objective"}),
        ([{"name": "cross-entropy", "relative_reg": 1}], {"key": "method.0.relative_reg"}),
        ([{"name": "logit-average", "temperature": -1}], {"key": "method.0.temperature"}),
        (
            [{"name": "knot", "objective": "mixture", "normalize_weights": False}],
            {"key": "method.0.normalize_weights"},
        ),
        *(
            ([{"name": "knot", key: value}], {"key": f"method.0.{key}"})
            for key, value in (("solver", "geomloss_compat"), ("debias", True), ("reach", 0.5))
        ),
        (
            [{"name": "sharpened-average", "normalize_weights": False}],
            {"key": "method.0.normalize_weights"},
        ),
        ([{"name": "knot"}, {"name": "knot", "relative_reg": 0.1}], {"key": "method.1"}),
        (
            [{"name": "knot", "display_name": "a"}, {"name": "cross-entropy", "display_name": "a"}],
            {"key": "method.1"},
        ),
    ],
)
def test_rejects_invalid_method_tables(
    tables: list[dict[str, Any]], fields: dict[str, str]
) -> None:
    with raises(ScenarioError, **fields):
        parse_methods(specs(*tables))


def test_display_name_disambiguates_duplicate_methods() -> None:
    methods = parse_methods(specs({"name": "knot"}, {"name": "knot", "display_name": "again"}))
    assert [method.key for method in methods] == ["knot/mixture/size", "again"]


@pytest.mark.parametrize("name", ["crd", "dist", "dkd", "fitnet", "rkd", "vid"])
def test_extra_method_needs_its_plugin(name: str, monkeypatch) -> None:
    monkeypatch.setattr(plugins, "_plugins", {})
    with raises(ScenarioError, key="method.0.name", value=name, code="unknown_name"):
        parse_methods(specs({"name": name}))
    plugins.load_plugins([PLUGIN])
    assert parse_methods(specs({"name": name}))[0].name == name
