"""Static checks of the source: layering, import cycles and the keys named in errors."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from fedkd.methods import METHODS
from fedkd.models import MODELS
from fedkd.privacy.mechanisms import MECHANISMS
from fedkd.scenario.client import ClientSettings
from fedkd.scenario.config import Scenario
from fedkd.validation import valid_keys_at

ROOT = Path(__file__).resolve().parents[1]
APPS = ("clients", "server")
# Lowest layer first. A package may only import packages on earlier lines.
LAYERS = """
errors logs
_utils
validation requests student
format_version
registry
inputs
cache
run_directory
_flower
transport
scenario
aggregation
protocol
models data
training
teachers
onnx_export text_loss
subclass
losses
privacy metrics
methods
distillation
flower
engines
audit
report
classification topics
task
experiment
sweep
deploy
api
fedkd
cli
__main__
clients server
"""
LEVEL = {part: level for level, line in enumerate(LAYERS.split("\n")) for part in line.split()}


def source_files(*packages: str) -> list[Path]:
    return [file for name in packages for file in sorted((ROOT / name).rglob("*.py"))]


TREES = {
    file.relative_to(ROOT).as_posix(): ast.parse(file.read_text(encoding="utf-8"))
    for file in source_files("fedkd", *APPS)
}
MODULES = {
    file.removesuffix(".py").removesuffix("/__init__").replace("/", "."): file for file in TREES
}


def top_level_package(module: str) -> str:
    """Return the package or file directly below ``fedkd``, or the app."""
    first, *rest = module.split(".")
    return rest[0] if first == "fedkd" and rest else first


def imports(module: str) -> Iterator[tuple[int, str]]:
    """Yield the line and name of each internal import in a module, including lazy ones."""
    package = module if MODULES[module].endswith("__init__.py") else module.rpartition(".")[0]
    for node in ast.walk(TREES[MODULES[module]]):
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            parents = package.split(".")[: len(package.split(".")) - node.level + 1]
            origin = ".".join([*(parents if node.level else []), *filter(None, [node.module])])
            full = [f"{origin}.{alias.name}" for alias in node.names]
            names = [name if name in MODULES else origin for name in full]
        else:
            continue
        yield from ((node.lineno, name) for name in names if name in MODULES and name != module)


def test_packages_import_only_lower_layers():
    violations = {
        f"{MODULES[module]}:{line} imports {name}"
        for module in MODULES
        for line, name in imports(module)
        if top_level_package(module) != top_level_package(name)
        and LEVEL[top_level_package(name)] >= LEVEL[top_level_package(module)]
    }
    assert not violations, "\n".join(sorted(violations))


def test_modules_have_no_import_cycles():
    graph = {module: {name for _, name in imports(module)} for module in MODULES}
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        pytest.fail(" <- ".join(error.args[1]))


TABLES = "|".join(name for name in Scenario.model_fields if valid_keys_at(Scenario, [name]))
KEY_PATH = rf"(?:{TABLES})(?:\.(?!shape\b)\w+)+"  # `topics.shape` refers to an array argument.
REGISTRIES = {
    "teacher": MODELS,
    "student": MODELS,
    "method": METHODS,
    "privacy.mechanism": MECHANISMS,
}


def referenced_keys(tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield the line and path of scenario keys in ``key=`` arguments or single backticks.

    All strings are searched, because messages and hints are often assigned to variables first.
    """
    for node in ast.walk(tree):
        if isinstance(node, ast.keyword) and node.arg == "key":
            for child in ast.walk(node.value):
                if re.fullmatch(KEY_PATH, key := string_value(child)):
                    yield node.lineno, key
        elif isinstance(node, ast.Constant | ast.JoinedStr):
            for key in re.findall(rf"(?<![`:])`({KEY_PATH})[` =]", string_value(node)):
                yield node.lineno, key


def string_value(node: ast.AST) -> str:
    """Return the text of a string literal. An f-string field between dots becomes a list index."""
    if isinstance(node, ast.JoinedStr):
        return "".join(string_value(part) or "{}" for part in node.values).replace(".{}.", ".0.")
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""


def is_scenario_key(key: str) -> bool:
    """Return whether the scenario, or a built-in model, method or mechanism, has this key."""
    key = re.sub(r"\.\d+", "", key)
    candidates = [(Scenario, key.split(".")), (ClientSettings, key.split("."))]
    for table, registry in REGISTRIES.items():
        if key.startswith(f"{table}."):
            path = key.removeprefix(f"{table}.").split(".")
            candidates += [(config, path) for config in registry.built_in().values()]
    return any(path[-1] in valid_keys_at(config, path[:-1]) for config, path in candidates)


def test_errors_name_only_existing_scenario_keys():
    references = [(file, *found) for file, tree in TREES.items() for found in referenced_keys(tree)]
    assert len(references) > 100
    unknown = {f"{file}:{line} {key}" for file, line, key in references if not is_scenario_key(key)}
    assert not unknown, "\n".join(sorted(unknown))


@pytest.mark.parametrize(
    "source",
    [
        'DataError("Invalid.", key="KEY")',
        'DataError("Set `KEY`.")',
        'DataError("Invalid.", hint=f"Set `KEY = {value}`.")',
        'message = "Set `KEY`."',
    ],
    ids=["key", "message", "hint", "variable"],
)
def test_scenario_key_check_detects_unknown_keys(source):
    for valid in ("data.max_samples", "student.hidden_size", "method.0.relative_reg"):
        for key in (valid, f"{valid}_typo"):
            assert set(referenced_keys(ast.parse(source.replace("KEY", key)))) == {(1, key)}
            assert is_scenario_key(key) == (key == valid)
