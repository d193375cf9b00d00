"""Static checks of the source: layering, import cycles and the keys named in errors."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from fedkd.scenario.config import Scenario
from fedkd.validation import valid_keys_at

ROOT = Path(__file__).resolve().parents[1]
APPS = ("clients", "server")
# From the lowest up: a package imports only what stands on a line above its own.
LAYERS = """
errors logs
_utils
validation requests student
format_version
registry run_directory
_flower
scenario
protocol
transport
aggregation models data
training
teachers
onnx_export
subclass
privacy metrics
methods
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


def part_of(module: str) -> str:
    """Return the package or file directly below ``fedkd``, or the app."""
    first, *rest = module.split(".")
    return rest[0] if first == "fedkd" and rest else first


def imports(module: str) -> Iterator[tuple[int, str]]:
    """Yield line and name of every module of ours that a module imports, lazily too."""
    package = module if MODULES[module].endswith("__init__.py") else module.rpartition(".")[0]
    for node in ast.walk(TREES[MODULES[module]]):
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            above = package.split(".")[: len(package.split(".")) - node.level + 1]
            origin = ".".join([*(above if node.level else []), *filter(None, [node.module])])
            full = [f"{origin}.{alias.name}" for alias in node.names]
            names = [name if name in MODULES else origin for name in full]
        else:
            continue
        yield from ((node.lineno, name) for name in names if name in MODULES and name != module)


def test_packages_import_only_those_below_them():
    wrong = {
        f"{MODULES[module]}:{line} imports {name}"
        for module in MODULES
        for line, name in imports(module)
        if part_of(module) != part_of(name) and LEVEL[part_of(name)] >= LEVEL[part_of(module)]
    }
    assert not wrong, "\n".join(sorted(wrong))


def test_no_files_import_each_other_in_a_circle():
    graph = {module: {name for _, name in imports(module)} for module in MODULES}
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        pytest.fail(" <- ".join(error.args[1]))


def test_messages_name_keys_that_a_scenario_has():
    tables = "|".join(name for name in Scenario.model_fields if valid_keys_at(Scenario, [name]))
    wrong = {
        f"{file}:{call.lineno} names {key}"
        for file, tree in TREES.items()
        for call in ast.walk(tree)
        if isinstance(call, ast.Call)
        and re.fullmatch(r"expected|Notice|\w+Error", ast.unparse(call.func))
        for key in re.findall(rf"(?<![\w./=])(?:{tables})(?:\.[a-z_]+)+", _text(call))
        if not key.endswith((".json", ".shape", ".crt")) and not _is_key(key)
    }
    assert not wrong, "\n".join(sorted(wrong))


def _text(call: ast.Call) -> str:
    """Return the literal text of a message, its values left out."""
    parts = (node.value for node in ast.walk(call) if isinstance(node, ast.Constant))
    return "\n".join(part for part in parts if isinstance(part, str))


def _is_key(key: str) -> bool:
    *tables, last = key.split(".")
    return last in valid_keys_at(Scenario, tables) or (
        tables in (["teacher"], ["student"]) and last in _model_keys()
    )


@cache
def _model_keys() -> set[str]:
    """Return the keys of all kinds of models, read off their classes."""
    return {
        ast.unparse(node.target)
        for file, tree in TREES.items()
        for kind in ast.walk(tree)
        if file.startswith(("fedkd/models/", "fedkd/teachers/")) and isinstance(kind, ast.ClassDef)
        for node in kind.body
        if isinstance(node, ast.AnnAssign)
    }
