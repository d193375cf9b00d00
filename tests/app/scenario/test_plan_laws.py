"""A plan depends on values, and never on which keys were written or what an algorithm is called.

The keys come from the configuration's classes, so a new key is covered without a change here.
Nothing is trained, and no data are read.
"""

import inspect
import re
from contextlib import suppress
from dataclasses import fields
from functools import cache
from pathlib import Path
from typing import Literal, get_args, get_origin

import pytest
from pydantic import BaseModel
from pydantic_core import PydanticUndefined, to_jsonable_python

from docs.routes import GRID
from fedkd._utils.plugins import load_plugins
from fedkd.algorithms import ALGORITHMS
from fedkd.app.binding.python_inputs import merge_settings
from fedkd.app.run.row_key import _used_settings
from fedkd.app.scenario.algorithm import UnnamedRounds
from fedkd.app.scenario.compatibility import check_conflicts
from fedkd.app.scenario.load import example_scenarios, parse_scenario, resolve_plugins
from fedkd.errors import FedkdError, ScenarioError
from fedkd.federation.algorithm import AlgorithmSpec
from fedkd.federation.plan import Plan
from fedkd.federation.privacy.config import MechanismSpec, get_mechanism
from fedkd.methods import METHODS, parse_methods
from fedkd.methods.spec import MethodSpec
from fedkd.models import MODELS, parse_teacher
from fedkd.models.spec import BaseModelSpec, teacher_tables
from fedkd.topics.method import TopicMethod
from tests.errors import raises

TABLE = GRID["table", "no", "no", "no"]
TEXTS = GRID["text", "yes", "no", "no"]
FINE_TUNED = {"model": "transformer", "name": "any/bert"}
# Each of these makes a choice, or derives a default, that the grid does not.
OTHERS = {
    "sites": {"data.source": ["a.csv", "b.csv"]},
    "schema": TABLE | {"data.transfer.from": "schema"},
    "bins": TABLE | {"labels.bins": [0, 1, 2]},
    "shared budget": TABLE | {"privacy": {"epsilon": 1, "mechanism": {"name": "dp-sgd"}}},
    "own budget": TEXTS | {"privacy.override": [{"clients": [0], "epsilon": 1}]},
    "masked": TABLE | {"privacy": {"epsilon": 1, "secure_aggregation": True}},
    "job": TABLE | {"run.backend": "remote", "data.test_size": 0},
    "pretrained": TEXTS
    | {"teacher": {"model": "frozen", "name": "any"}, "aggregation.robust": "median"},
    "inherited": TEXTS
    | {"aggregation.robust": "median", "method.0.aggregation.prior_correction": "none"},
    "fine-tuning": TEXTS | {"teacher": FINE_TUNED, "student": FINE_TUNED},
    "hidden layer": TEXTS | {"student.hidden_size": 8},
}
SOURCES = {" ".join(cell): settings for cell, settings in GRID.items()}
SOURCES |= OTHERS | {name: name for name in example_scenarios()}
# These explain a plan, or describe work that a finished or interrupted run can still add.
NOT_COMPARED = {"choices", "is_job", "trains_baselines", "compares_sites"}
UNSET_MEANS = {"algorithm.client_fraction": 1.0}
ROW_NAMES = {"listed_methods", "unread_steps", "row_names", "listed_rows"}


@pytest.fixture(autouse=True, scope="module")
def own_plugins():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("fedkd._utils.plugins._plugins", {})
        yield


def resolve(name, changes=None):
    values = merge_settings(SOURCES[name], changes)
    resolve_plugins(values, import_plugins=True)
    scenario = parse_scenario(values)
    check_conflicts(scenario, deployed=scenario.run.backend == "remote")
    return scenario


@cache
def runnable():
    """Return the scenarios by name, without those cells of the grid that need public data."""
    scenarios = {}
    for name in SOURCES:
        try:
            scenarios[name] = resolve(name)
        except FedkdError:
            assert name in (" ".join(cell) for cell in GRID if cell[1] == "no")
    return scenarios


def behavior(scenario):
    """Return what each experiment would do, from its parsed objects instead of its hash."""
    return [_behavior(experiment.plan) for experiment in scenario.experiments]


def _behavior(plan):
    values = {f.name: getattr(plan, f.name) for f in fields(plan) if f.name not in NOT_COMPARED}
    values["requests"] = plan.requests.chunk_size, plan.requests.baselines
    values["algorithm"] = plan.algorithm.model_dump(exclude={"bounded"})
    values["bounded"] = getattr(plan.algorithm, "is_bounded", False)
    values["privacy"] = plan.privacy.model_dump(exclude={"mechanism"})
    values["mechanisms"] = [get_mechanism(plan.privacy.for_client(i, "")) for i in range(2)]
    del values["method"]  # A topic algorithm has its own.
    if isinstance(plan, Plan):
        values["method"] = [m.model_dump(exclude={"display_name"}) for m in plan.methods]
        values["listed_methods"] = [method.key for method in parse_methods(plan.listed_methods)]
        values["teacher"] = [parse_teacher(t, "") for t in teacher_tables(plan.teacher).values()]
        values["student"] = parse_teacher(plan.student, "")
    return to_jsonable_python(values)


def keys_of(table, prefix=""):
    """Yield the dotted name and the field of each key that a table or its subtables leave out."""
    declared = _named_fields(table) | type(table).model_fields
    for name, field in declared.items():
        key = prefix + (field.alias or name)
        value = getattr(table, name, None)
        if key == "algorithm":
            value = value or (AlgorithmSpec(),)
        if key == "privacy" or (name == "aggregation" and isinstance(value, dict)):
            value = get_args(field.annotation)[0].model_validate(value or {})
        if isinstance(value, BaseModel):
            yield from keys_of(value, f"{key}.")
        elif isinstance(value, tuple) and value and isinstance(value[0], BaseModel):
            for index, item in enumerate(value):
                is_single = key == "algorithm" and len(value) == 1
                yield from keys_of(item, f"{key}." if is_single else f"{key}.{index}.")
        elif name not in table.model_fields_set:
            yield key, field


def _named_fields(table):
    """Return the keys of the algorithm, method, mechanism or model that a table names."""
    if isinstance(table, AlgorithmSpec):
        kind = ALGORITHMS.find(table.name) if table.name else UnnamedRounds
        return {} if kind.trains_topics else kind.model_fields
    if isinstance(table, MethodSpec):
        return (METHODS.find(table.name) or TopicMethod).model_fields
    if isinstance(table, MechanismSpec):
        return type(table.resolve()).model_fields
    # An override inherits from [teacher], so a default of one model is a value for another.
    is_shared = getattr(table, "override", ()) or hasattr(table, "clients")
    if isinstance(table, BaseModelSpec) and not is_shared:
        return MODELS.find(table.settings["model"]).model_fields
    return {}


def defaults(name):
    """Return the default of every key that the scenario leaves out. None cannot be written."""
    found = {key: field.default for key, field in keys_of(runnable()[name])}
    if SOURCES[name] == name and "method" not in merge_settings(name, None):  # It has no table.
        found = {key: value for key, value in found.items() if not key.startswith("method")}
    written = {k: v for k, v in found.items() if v is not None and v is not PydanticUndefined}
    return to_jsonable_python(written)


def printed_choices(scenario):
    """Return the choices that ``check`` prints as settings, if they hold for all experiments."""
    printed = [{(c.key, c.value) for c in e.plan.choices} for e in scenario.experiments]
    common = set.intersection(*printed) if len(scenario.algorithm) < 2 else ()
    return {key: value for key, value in sorted(common) if "." in key}


def assert_same_plan(name, changes):
    """Write the settings, without any that are refused as unused, and compare the plans."""
    try:
        other = resolve(name, changes)
    except FedkdError as error:
        unused = {leaf.key for leaf in error.flatten() if leaf.code == "unused_key"}
        assert unused & changes.keys(), f"{name}: {error}"
        assert_same_plan(name, {k: value for k, value in changes.items() if k not in unused})
        return
    assert behavior(other) == behavior(runnable()[name]), (name, changes)
    assert other.config_hash == runnable()[name].config_hash, (name, changes)


def restatements(name):
    """Return values that say what an unset key means, although it has no default to write."""
    unset = dict(keys_of(runnable()[name]))
    if "algorithm.clients_per_round" not in unset:
        return {}
    return {key: value for key, value in UNSET_MEANS.items() if key in unset}


@pytest.mark.slow
def test_writing_all_defaults_and_meanings_of_unset_keys_gives_the_same_plan():
    for name in runnable():
        written = defaults(name)
        assert len(written) > 20
        assert_same_plan(name, written | restatements(name))


@pytest.mark.soak
def test_writing_any_one_default_gives_the_same_plan():
    for name in runnable():
        for key, value in defaults(name).items():
            assert_same_plan(name, {key: value})


@pytest.mark.slow
def test_writing_a_printed_choice_gives_the_same_plan():
    for name, scenario in runnable().items():
        choices = printed_choices(scenario)
        assert_same_plan(name, choices)
        is_default = isinstance(scenario.plan, Plan) and not scenario.algorithm
        if is_default and scenario.plan.algorithm.name != "votes":  # Those are bounded by default.
            choices.setdefault("algorithm.bounded", False)
        for key, value in choices.items():
            assert_same_plan(name, {key: value})


def _route(scenario):
    plan = scenario.plan
    return plan.algorithm.name, get_mechanism(plan.privacy), plan.privacy.statistics


@pytest.mark.slow
@pytest.mark.parametrize("stride", [11, pytest.param(1, marks=pytest.mark.soak)])
def test_setting_configures_the_default_algorithm_or_is_refused(stride):
    """With a stride, each scenario tries another part of the settings."""
    edits = [
        {f"algorithm.{key}": value}
        for key, field in UnnamedRounds.model_fields.items()
        for value in (1, *_values(field.annotation))
        if key not in ("name", "display_name")
    ]
    num_accepted = 0
    for index, name in enumerate(name for name in runnable() if SOURCES[name] != name):
        for changes in edits[index % stride :: stride]:
            with suppress(FedkdError):
                assert _route(resolve(name, changes)) == _route(runnable()[name]), (name, changes)
                num_accepted += 1
    assert num_accepted > 20


@pytest.mark.parametrize(
    ("name", "key", "suggested"),
    [
        ("text yes no yes", "algorithm.rounds", ["consensus"]),
        ("text yes no no", "algorithm.digest_epochs", ["consensus"]),
        ("table no no yes", "algorithm.digest_epochs", []),  # It would need public data.
    ],
)
def test_refused_setting_names_an_algorithm_that_runs_with_it(name, key, suggested):
    with raises(ScenarioError, key=key, value=3, code="unused_key") as caught:
        resolve(name, {key: 3})
    assert re.findall(r"algorithm\.name = '(\w+)'", caught.value.hint) == suggested
    for algorithm in suggested:
        assert resolve(name, {key: 3, "algorithm.name": algorithm}).plan.algorithm.name == algorithm


def _values(annotation):
    """Yield a few values of a type."""
    if get_origin(annotation) is Literal:
        yield from get_args(annotation)
    elif annotation in (bool, int, float):
        yield from {bool: (False, True), int: (3,), float: (0.25,)}[annotation]
    elif get_origin(annotation) not in (tuple, dict):
        for argument in get_args(annotation):
            yield from _values(argument)


@pytest.mark.slow
@pytest.mark.parametrize("stride", [53, pytest.param(1, marks=pytest.mark.soak)])
def test_equal_hashes_mean_equal_plans(stride):
    """With a stride, each scenario tries another part of the settings."""
    by_run, by_row = {}, {}
    num_repeated = 0
    for index, (name, base) in enumerate(runnable().items()):
        edits = [{k: value} for k, field in keys_of(base) for value in _values(field.annotation)]
        for changes in ({}, *edits[index % stride :: stride]):
            with suppress(FedkdError):
                scenario = resolve(name, changes)
                plans = behavior(scenario)
                key = scenario.config_hash
                num_repeated += key in by_run
                assert by_run.setdefault(key, plans) == plans, (name, changes)
                row = _used_settings(scenario.experiments[0])
                assert by_row.setdefault(key, row) == row, (name, changes)
    assert num_repeated > 20


def _outcome(name, changes):
    """Return a plan without its names, or else the reasons for its refusal."""
    try:
        plans = behavior(resolve(name, changes))
    except FedkdError as error:
        return sorted((leaf.key, leaf.code) for leaf in error.flatten())
    for plan in plans:
        del plan["algorithm"]["name"]
    return {key: [plan[key] for plan in plans] for key in plans[0].keys() - ROW_NAMES}


@pytest.mark.slow
@pytest.mark.parametrize("original", ALGORITHMS.builtin_paths)
@pytest.mark.parametrize("stride", [9, pytest.param(1, marks=pytest.mark.soak)])
def test_renamed_copy_gets_the_plan_of_the_built_in_algorithm(original, stride, tmp_path):
    kind = ALGORITHMS.find(original)
    source = Path(inspect.getfile(kind)).read_text("utf-8")
    renamed = f"renamed-{stride}-{original}"
    file = tmp_path / f"{renamed.replace('-', '_')}.py"
    file.write_text(re.sub(r"(?m)^    name: .*$", f'    name: str = "{renamed}"', source), "utf-8")
    plugins = {"plugins": list(load_plugins([file]))}
    names = [
        name
        for name, scenario in runnable().items()
        if isinstance(scenario.plan, Plan) != kind.trains_topics and len(scenario.experiments) == 1
    ]
    num_planned = 0
    for index, name in enumerate(names):
        if index % stride and runnable()[name].plan.algorithm.name != original:
            continue
        expected = _outcome(name, plugins | {"algorithm.name": original})
        assert _outcome(name, plugins | {"algorithm.name": renamed}) == expected, name
        num_planned += isinstance(expected, dict)
    assert num_planned


def test_written_values_of_automatic_keys_keep_their_meaning():
    lending = "text (`encoder` student) yes no yes"
    assert resolve(lending).plan.teacher.model == "encoder"
    assert resolve(lending, {"teacher.model": "bow"}).plan.teacher.model == "bow"
    assert resolve("job").plan.clients.evaluate_student
    assert not resolve("job", {"clients.evaluate_student": False}).plan.clients.evaluate_student
    assert resolve("schema", {"aggregation.instance_weights": "open-set"}).plan.instance_weights
    assert resolve("text yes yes no", {"server.warm_start": True}).plan.algorithm.name == "one-shot"
    assert resolve("pretrained", {"algorithm.rounds": 5}).plan.algorithm.rounds == 5
