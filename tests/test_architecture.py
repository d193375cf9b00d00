"""Static checks of the source: layering, import cycles and the keys named in errors."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from graphlib import CycleError, TopologicalSorter
from importlib.util import resolve_name
from pathlib import Path

import pytest

from fedkd._utils.validation import valid_keys_at
from fedkd.algorithms import ALGORITHMS
from fedkd.app.scenario.config import Scenario, TopicScenario
from fedkd.federation.client_settings import ClientSettings
from fedkd.federation.privacy.mechanisms import MECHANISMS
from fedkd.methods import METHODS
from fedkd.models import MODELS

ROOT = Path(__file__).resolve().parents[1]
APPS = ("clients", "server")
# Everything else under `fedkd/` is the library, layer 0. The two Flower apps come last.
LAYERS = {"federation": 1, "algorithms": 2, "clients": 4, "server": 4}
LAYERS |= dict.fromkeys(("app", "flower", "testing", "fedkd", "__main__"), 3)


def source_files(*packages: str) -> list[Path]:
    return [file for name in packages for file in sorted((ROOT / name).rglob("*.py"))]


@cache
def syntax_tree(file: str) -> ast.Module:
    """Parse on demand, since every pytest worker imports this module."""
    return ast.parse((ROOT / file).read_text(encoding="utf-8"))


FILES = [file.relative_to(ROOT).as_posix() for file in source_files("fedkd", *APPS)]
MODULES = {
    file.removesuffix(".py").removesuffix("/__init__").replace("/", "."): file for file in FILES
}


def package(module: str, depth: int = 1) -> str:
    """Return the first ``depth`` parts of a module's name below ``fedkd``."""
    return ".".join(module.removeprefix("fedkd.").split(".")[:depth])


def imported_names(node: ast.AST, parent: str, *, plugins: bool) -> Iterator[str]:
    """Yield the names in all import statements, and all strings that could be imported by name.

    Args:
        node: The code to search.
        parent: The package that relative imports start from.
        plugins: Whether to include the built-in classes of a ``Registry``. Like any plugin, they
            may use the registry that lists them, so they count for layers but not for cycles.
    """
    children = list(ast.iter_child_nodes(node))
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        origin = resolve_name("." * node.level + (node.module or ""), parent)
        names = (f"{origin}.{alias.name}" for alias in node.names)
        yield from (name if name in MODULES else origin for name in names)
    elif isinstance(node, ast.Constant) and str(node.value).startswith("fedkd."):
        yield node.value.partition(":")[0]
    elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith("Registry"):
        children = node.args[1:] if plugins else []  # the first names an entry point group
    for child in children:
        yield from imported_names(child, parent, plugins=plugins)


@cache
def import_graph(*, plugins: bool) -> dict[str, set[str]]:
    graph = {}
    for module, file in MODULES.items():
        parent = file.rpartition("/")[0].replace("/", ".")
        names = set(imported_names(syntax_tree(file), parent, plugins=plugins))
        graph[module] = (names & MODULES.keys()) - {module}
    return graph


def test_imports_point_down_the_layers():
    violations = {
        f"{module} imports {name}"
        for module, names in import_graph(plugins=True).items()
        for name in names
        if LAYERS.get(package(name), 0) > LAYERS.get(package(module), 0)
    }
    assert not violations, "\n".join(sorted(violations))


def test_nothing_imports_the_simulated_adversaries_and_faults():
    graph = import_graph(plugins=True)
    simulation = {module for module in graph if module.startswith("clients.simulation")}
    assert simulation
    assert not [module for module in graph.keys() - simulation if graph[module] & simulation]


def test_server_and_clients_find_algorithms_only_through_the_registry():
    packages = ("clients.", "server.", "fedkd.federation.", "fedkd.app.deploy.")
    importers = {
        module
        for module, names in import_graph(plugins=True).items()
        if any(name.startswith("fedkd.algorithms.") for name in names)
    }
    assert importers
    assert not [module for module in importers if f"{module}.".startswith(packages)]


def test_only_the_application_and_the_entry_points_know_the_scenario():
    importers = {
        module
        for module, names in import_graph(plugins=True).items()
        if any(name.startswith("fedkd.app.scenario") for name in names) and package(module) != "app"
    }
    own_apps = {f"fedkd.flower.{name}" for name in ("job", "modules", "node")}
    assert importers == {"fedkd", "fedkd.testing", "clients.app", "server.app", *own_apps}


def test_tables_that_the_plan_completes_are_read_from_the_plan():
    """The scenario's own lack the chosen mechanism, statistics and transfer set."""
    pattern = r"scenario\.(privacy|aggregation|data\.transfer|clients\.evaluate_student)\b"
    readers = {
        file
        for file in FILES
        for node in ast.walk(syntax_tree(file))
        if isinstance(node, ast.Attribute) and re.search(f"{pattern}$", ast.unparse(node))
    }
    assert readers
    assert all(file.startswith("fedkd/app/scenario/") for file in readers), readers


@pytest.mark.parametrize("depth", [1, 99], ids=["packages", "modules"])
def test_imports_have_no_cycles(depth):
    graph = defaultdict(set)
    for module, names in import_graph(plugins=False).items():
        if module != "fedkd":  # it only re-exports, lazily
            source = package(module, depth)
            graph[source] |= {package(name, depth) for name in names} - {source}
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        pytest.fail(" <- ".join(error.args[1]))


@pytest.mark.parametrize(
    "source",
    [
        "def f():\n    from fedkd.app import api",
        "from ..app.api import run",
        'import_module("fedkd.app.api.scenarios")',
        'TABLE = {"run": "fedkd.app.api.scenarios:run"}',
    ],
)
def test_lazy_relative_and_dynamic_imports_are_found(source):
    names = imported_names(ast.parse(source), "fedkd.losses", plugins=False)
    assert list(names) == ["fedkd.app.api.scenarios"]


def imported_test_modules(source: str) -> set[str]:
    """Return the names of the test modules that the source imports, in any form."""
    nodes = ast.walk(ast.parse(source))
    imports = [ast.unparse(node) for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]
    return set(re.findall(r"\btest_\w+", " ".join(imports)))


def test_only_the_tests_of_benchmarks_import_them():
    pattern = re.compile(r"^\s*(from|import) benchmarks\b", re.MULTILINE)
    names = {file.stem for file in source_files("tests") if pattern.search(file.read_text("utf-8"))}
    assert {name for name in names if "benchmark" not in name} == {"test_quality_suite"}


def test_test_modules_are_never_imported():
    violations = {
        f"{file.relative_to(ROOT)} imports {name}"
        for file in source_files("tests")
        for name in imported_test_modules(file.read_text(encoding="utf-8"))
    }
    assert not violations, "\n".join(sorted(violations))


@pytest.mark.parametrize(
    "source",
    [
        "import tests.app.cli.test_cli",
        "from tests import test_cli as cli",
        "from .test_cli import fedkd",
        "def f():\n    from tests.app.cli.test_cli import fedkd",
    ],
)
def test_imports_of_test_modules_are_found(source):
    assert imported_test_modules(source) == {"test_cli"}


TABLES = "|".join(
    ["topics", *(name for name in Scenario.model_fields if valid_keys_at(Scenario, [name]))]
)
KEY_PATH = rf"(?:{TABLES})(?:\.(?!shape\b)\w+)+"  # `topics.shape` refers to an array argument.
REGISTRIES = {
    "teacher": MODELS,
    "student": MODELS,
    "method": METHODS,
    "algorithm": ALGORITHMS,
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
    candidates = [(kind, key.split(".")) for kind in (Scenario, TopicScenario, ClientSettings)]
    for table, registry in REGISTRIES.items():
        if key.startswith(f"{table}."):
            path = key.removeprefix(f"{table}.").split(".")
            candidates += [(config, path) for config in registry.built_in().values()]
    return any(path[-1] in valid_keys_at(config, path[:-1]) for config, path in candidates)


def test_errors_name_only_existing_scenario_keys():
    references = [(file, *found) for file in FILES for found in referenced_keys(syntax_tree(file))]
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
