"""No kind of own code passes for built-in code, whose results any later command would reuse."""

import sys
from pathlib import Path

import pytest
from flwr_datasets.partitioner import IidPartitioner

from fedkd._utils import plugins, registry
from fedkd._utils.files import write_json
from fedkd.app.binding.python_inputs import open_scenario
from fedkd.app.scenario.own_code import CacheVersions
from fedkd.models.spec import ModelSpec

BASE = {"data.source": "generated:clusters", "clients.count": 2}
# A plugin with a renamed subclass of a built-in class.
SUBCLASS = """
from {module} import {registry}
class Mine({registry}.find({original!r})):
    {key}: str = "mine"
"""
ONE_SHOT = {"algorithm.name": "one-shot", "data.transfer.from": "train"}
# For each entry point group: the registry, a class to extend, and the settings that can name it.
REGISTRIES = {
    "fedkd.algorithms": ("fedkd.algorithms:ALGORITHMS", "one-shot", [{"algorithm.name": "mine"}]),
    "fedkd.methods": ("fedkd.methods:METHODS", "kd", [{"method": ["knot", "mine"]}]),
    "fedkd.models": (
        "fedkd.models:MODELS",
        "mlp",
        [{"student": "mine"}, {"teacher": "mine"}, {"teachers": ["mlp", "mine"]}],
    ),
    "fedkd.privacy.mechanisms": (
        "fedkd.federation.privacy.mechanisms:MECHANISMS",
        "pate",
        [
            ONE_SHOT | {"privacy": {"epsilon": 1.0, "mechanism": {"name": "mine"}}},
            ONE_SHOT
            | {"privacy.override": [{"clients": [1], "epsilon": 1, "mechanism": {"name": "mine"}}]},
        ],
    ),
    "fedkd.statistics": (
        "fedkd.federation.releases:STATISTICS",
        "class_sums",
        [ONE_SHOT | {"privacy.statistics": [{"name": "mine"}]}],
    ),
    "fedkd.generators": (
        "fedkd.generators:GENERATORS",
        "table",
        [{"data.transfer": {"from": "synthetic", "generator": "mine"}}],
    ),
    "fedkd.inputs": (
        "fedkd.data.types:INPUT_TYPES",
        "table",
        [ONE_SHOT | {"data.input_type": "mine"}],
    ),
}


@pytest.fixture(autouse=True)
def _isolated(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(plugins, "_plugins", {})


def is_computed_again(settings, plugin=None):
    """Return whether two commands share neither a directory nor the row's cache entry."""
    if plugin is not None:
        Path("plugin.py").write_text(plugin)
        settings = settings | {"plugins": ["plugin.py"]}
    folders = set()
    versions = set()
    for _ in range(2):
        with open_scenario(BASE, settings) as scenario:
            folders.add(scenario.folder())
            versions.add(tuple(CacheVersions.of(row).own for row in scenario.experiments))
    assert len(folders) == len(versions)
    return len(folders) == 2


def test_every_registry_has_a_case():
    modules = [module for name, module in sys.modules.items() if name.startswith("fedkd.")]
    values = (value for module in modules for value in vars(module).values())
    found = (value for value in values if isinstance(value, registry.Registry))
    assert {one.package for one in found} == set(REGISTRIES)


@pytest.mark.parametrize("group", REGISTRIES)
def test_plugin_class_is_own_code_only_where_a_setting_names_it(group):
    path, original, cases = REGISTRIES[group]
    module, name = path.split(":")
    key = "model" if name == "MODELS" else "name"
    plugin = SUBCLASS.format(module=module, registry=name, original=original, key=key)
    assert not is_computed_again({}, plugin)
    for settings in cases:
        assert is_computed_again(settings, plugin)
        assert not is_computed_again(settings | {"run.code_version": "1"}, plugin)


@pytest.mark.parametrize(
    "settings",
    [
        {"student": {"model": "module", "factory": "net"}, "teacher": "mlp"},
        {"teachers": ["mlp", {"model": "sklearn", "estimator": "registered"}]},
        {"teachers": ["mlp", {"model": "callable", "function": "math:sqrt"}]},
        {"teacher": {"model": "frozen", "name": "saved"}},
        {"server": {"model_path": "saved", "max_samples": 20}},
    ],
)
def test_function_or_saved_module_is_own_code(settings):
    write_json(Path("saved/fedkd.json"), {"kind": "module"})
    assert is_computed_again(settings)


def test_partitioner_starts_a_new_run():
    def folder():
        with open_scenario(BASE, {"clients.partition": IidPartitioner(2)}) as scenario:
            return scenario.folder()

    assert folder() != folder()


@pytest.mark.parametrize(
    ("code", "is_patch"),
    [
        ("import fedkd", True),
        ("import fedkd\nfedkd.register(lambda: None, 'unused')", False),
        ("import fedkd\nfedkd.register(lambda: None, 'unused')\nfedkd.run = fedkd.run", True),
    ],
)
def test_plugin_that_acts_by_side_effects_reaches_every_stage(code, is_patch):
    assert is_computed_again({}, code) == is_patch
    with open_scenario(BASE, {"plugins": ["plugin.py"]}) as scenario:
        versions = CacheVersions.of(scenario)
    assert bool(versions.built_in) == bool(versions.for_client(ModelSpec())) == is_patch
