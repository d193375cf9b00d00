"""An instance of the user's subclass of a settings class either runs or is refused."""

import runpy
from pathlib import Path
from typing import Literal

import numpy as np
import pandas as pd
import pytest
from pydantic import BaseModel, create_model

import fedkd
from fedkd._utils import plugins
from fedkd.aggregation.config import AggregationOverride
from fedkd.algorithms import ALGORITHMS
from fedkd.app.binding.python_inputs import merge_settings, open_scenario
from fedkd.app.scenario.config import Scenario, TopicScenario
from fedkd.config import BaseConfig
from fedkd.data.clients_config import ClientsConfig, PartitionConfig
from fedkd.data.schema import DataSchema
from fedkd.errors import ArgumentError, FedkdError
from fedkd.federation.privacy.config import PrivacyConfig
from fedkd.federation.privacy.mechanisms import MECHANISMS
from fedkd.federation.privacy.mechanisms.pate import PATE
from fedkd.federation.releases import STATISTICS
from fedkd.flower.job import open_settings
from fedkd.generators import TextKind
from fedkd.methods import METHODS, parse_methods
from fedkd.methods.baselines import CrossEntropy
from fedkd.models import MODELS, parse_model
from fedkd.models.spec import TeacherOverride, TeacherSpec
from fedkd.models.tabular.mlp import MLP
from tests.errors import raises

FRAME = pd.DataFrame({"x": np.arange(40.0), "label": ["a", "b"] * 20})
BASE = {"name": "own", "data": {"source": "a.csv", "input_type": "table"}, "clients": {"count": 2}}
PLUGIN = """
from typing import Literal
from fedkd.models.tabular.mlp import MLP

class Quick(MLP):
    model: Literal["quick"] = "quick"
"""


def subclass(kind, **fields):
    return create_model("Mine", __base__=kind, __module__=__name__, **fields)


def refused(key, error=ArgumentError):
    return raises(error, code="own_subclass", key=key, value="Mine")


def sections(annotation, key=""):
    """Yield the dotted key and the class of every table in a scenario."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        if key:
            yield key, annotation
        for name, field in annotation.model_fields.items():
            yield from sections(field.annotation, f"{key}.{name}".removeprefix("."))
    for argument in getattr(annotation, "__args__", ()):
        yield from sections(argument, key)


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
def test_subclass_of_any_table_model_mechanism_or_statistic_is_refused():
    named = {"student": MODELS, "privacy.mechanism": MECHANISMS, "privacy.statistics": STATISTICS}
    places = [(key, kind) for key, kinds in named.items() for kind in kinds.built_in().values()]
    places += [*sections(Scenario), *sections(TopicScenario), ("data.schema", DataSchema)]
    assert {"privacy.override", "clients.partition", "topics.student"} < dict(places).keys()
    for key, kind in places:
        with refused(key):
            merge_settings(BASE, {key: subclass(kind).model_construct()})


MODEL = subclass(MLP)()
MECHANISM = subclass(PATE)()
OVERRIDE = subclass(TeacherOverride)(clients=[0])
PARTITION = subclass(PartitionConfig)()
ROUTES = {
    "scenario": lambda: fedkd.run(subclass(Scenario)(**BASE)),
    "student": lambda: fedkd.fit([FRAME, FRAME], label="label", student=MODEL),
    "teachers.1": lambda: fedkd.fit([FRAME, FRAME], label="label", teachers=["mlp", MODEL]),
    "teacher": lambda: fedkd.run(BASE | {"teacher": MODEL}),
    "teacher.model": lambda: fedkd.plan(BASE, {"teacher": {"model": MODEL}}),
    "privacy.mechanism": lambda: fedkd.run(BASE, {"privacy": {"mechanism": MECHANISM}}),
    "privacy.override.0.mechanism": lambda: fedkd.plan(
        BASE, {"privacy.override": [{"clients": [0], "mechanism": MECHANISM}]}
    ),
    "teacher.override.0": lambda: fedkd.plan(BASE, {"teacher": TeacherSpec(override=[OVERRIDE])}),
    "clients.partition": lambda: fedkd.plan(
        BASE, {"clients": ClientsConfig(count=2, partition=PARTITION)}
    ),
    "privacy": lambda: fedkd.run(Scenario(**BASE, privacy=subclass(PrivacyConfig)())),
    "aggregation": lambda: fedkd.distill(
        [np.full((40, 2), 0.5)], FRAME[["x"]], "mlp", aggregation=subclass(AggregationOverride)()
    ),
    "sweep.grid.student.0": lambda: fedkd.sweep(BASE | {"sweep.grid": {"student": [MODEL]}}),
}


@pytest.mark.parametrize("key", ROUTES)
def test_subclass_is_refused_at_any_depth_and_entry_point(key):
    with refused(key):
        ROUTES[key]()


def test_subclass_is_refused_in_a_grid_a_flower_app_and_a_scenarios_constructor():
    with refused("student"):
        fedkd.sweep(BASE, {"student": [MLP(), MODEL]})
    with refused("student"), open_settings(BASE, {"student": MODEL}):
        pass
    with refused("student", ValueError):
        Scenario(**BASE, student=MODEL)
    with refused("clients", ValueError):
        Scenario(**BASE | {"clients": subclass(ClientsConfig)(count=2)})


def test_subclass_of_a_schema_is_refused_by_fit():
    schema = subclass(DataSchema)(fields=[{"name": "x", "type": "number"}])
    with raises(ArgumentError, code="own_subclass"):
        fedkd.fit([FRAME, FRAME], label="label", schema=schema)


def test_arguments_that_take_only_names_refuse_objects():
    with raises(TypeError, key="student"):
        fedkd.distill([np.full((40, 2), 0.5)], ["a text"] * 40, MODEL)
    generator = type("Mine", (TextKind,), {})(2, ("word",))
    with raises(FedkdError, key="data.transfer.generator"):
        fedkd.plan(BASE, {"data.transfer.generator": generator})
    with raises(ArgumentError, key="method.0"):
        fedkd.plan(BASE, {"method": CrossEntropy(aggregation=subclass(AggregationOverride)())})


@pytest.mark.parametrize("name", ["mlp", "bow"])
def test_declaring_a_built_in_name_is_not_enough(name):
    with refused("student"):
        merge_settings(BASE, {"student": subclass(MLP, model=(Literal[name], name))()})


def test_instance_with_its_own_name_runs_from_its_plugin_unlike_its_subclass(monkeypatch):
    monkeypatch.setattr(plugins, "_plugins", {})
    Path("quick.py").write_text(PLUGIN)
    quick = runpy.run_path("quick.py")["Quick"]
    with raises(FedkdError, code="unknown_name", value="quick"):
        fedkd.plan(BASE, {"student": quick()})
    with open_scenario(BASE, {"student": quick(epochs=7), "plugins": ["quick.py"]}) as scenario:
        student = parse_model(scenario.student, "student")
    assert (type(student).__name__, student.epochs) == ("Quick", 7)
    with refused("student"):
        merge_settings(BASE, {"student": subclass(quick)(), "plugins": ["quick.py"]})


def test_plugins_own_nested_table_is_accepted():
    shape = subclass(BaseConfig, width=(int, 1))
    model = subclass(MLP, model=(Literal["wide"], "wide"), shape=(shape, shape()))
    values = merge_settings(BASE, {"student": model(shape=shape(width=2))})
    assert values["student"] == {"model": "wide", "shape": {"width": 2}}


def test_subclass_of_a_method_or_an_algorithm_keeps_its_class():
    method = subclass(METHODS.find("kd"))
    with open_scenario(BASE, {"method": method()}) as scenario:
        assert isinstance(parse_methods(scenario.method)[0], method)
    algorithm = subclass(ALGORITHMS.find("anchored"))
    with open_scenario(BASE, {"algorithm": algorithm()}) as scenario:
        assert isinstance(scenario.plan.algorithm, algorithm)
