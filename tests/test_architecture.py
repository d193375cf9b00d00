"""Static checks of the source: layering, import cycles and the keys named in errors."""

import ast
import re
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from fedkd._utils.config_errors import valid_keys_at
from fedkd.algorithms import ALGORITHMS
from fedkd.app.scenario.config import Scenario, TopicScenario
from fedkd.federation.client_settings import ClientSettings
from fedkd.federation.privacy.mechanisms import MECHANISMS
from fedkd.methods import METHODS
from fedkd.models import MODELS
from fedkd.topics.method import TopicMethod

ROOT = Path(__file__).resolve().parents[1]
APPS = ("clients", "server")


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


def named_modules(node: ast.AST) -> Iterator[str]:
    """Yield the modules that strings name, such as a registry's built-in classes."""
    children = list(ast.iter_child_nodes(node))
    if isinstance(node, ast.Constant) and str(node.value).startswith("fedkd."):
        yield from {node.value.partition(":")[0]} & MODULES.keys()
    elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith("Registry"):
        children = node.args[1:]  # The first names an entry point group.
    for child in children:
        yield from named_modules(child)


def lint_with_imports(folder: Path, added: dict[str, list[str]]) -> subprocess.CompletedProcess:
    """Run import-linter on a copy of the source, in which some files import further modules."""
    shutil.copy(ROOT / "pyproject.toml", folder)
    for file in FILES:
        imports = "".join(f"import {name}\n" for name in added.get(file, ()))
        (folder / file).parent.mkdir(parents=True, exist_ok=True)
        (folder / file).write_bytes((ROOT / file).read_bytes() + imports.encode())
    command = [Path(sys.executable).with_name("lint-imports"), "--no-cache"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_contracts_also_hold_for_modules_that_are_imported_by_name(tmp_path):
    named = {file: list(named_modules(syntax_tree(file))) for file in FILES}
    assert "fedkd.methods.knot" in named["fedkd/methods/__init__.py"]
    result = lint_with_imports(tmp_path, named)
    assert result.returncode == 0, result.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "module"),
    [
        ("server/runtime.py", "fedkd.app.cli.app"),
        ("fedkd/app/report/page.py", "fedkd.app.deploy.status"),
        ("fedkd/losses/kd.py", "fedkd.federation.plan"),
        ("clients/gate.py", "fedkd.algorithms.anchored"),
        ("clients/app.py", "clients.simulation.attacks"),
    ],
)
def test_import_against_the_order_fails_the_checks(tmp_path, file, module):
    result = lint_with_imports(tmp_path, {file: [module]})
    assert result.returncode == 1 and "BROKEN" in result.stdout
    assert module in result.stdout


@pytest.mark.slow
def test_cycle_between_subpackages_fails_the_checks(tmp_path):
    added = {"fedkd/federation/protocol/fields.py": ["fedkd.federation.privacy.accountant"]}
    result = lint_with_imports(tmp_path, added)
    assert result.returncode == 1 and "BROKEN" in result.stdout
    assert ".protocol -> .privacy" in result.stdout  # A cycle is reported by package.


def test_no_two_classes_share_a_name():
    nodes = (node for file in FILES for node in syntax_tree(file).body)
    counts = Counter(node.name.lstrip("_") for node in nodes if isinstance(node, ast.ClassDef))
    assert not [name for name, count in counts.items() if count > 1]


@pytest.mark.slow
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


def imported_test_modules(source: str) -> set[str]:
    """Return the names of the test modules that the source imports, in any form."""
    nodes = ast.walk(ast.parse(source))
    imports = [ast.unparse(node) for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]
    return set(re.findall(r"\btest_\w+", " ".join(imports)))


def test_only_the_tests_of_benchmarks_import_them():
    pattern = re.compile(r"^\s*(from|import) benchmarks\b", re.MULTILINE)
    files = [file for file in source_files("tests") if pattern.search(file.read_text("utf-8"))]
    assert {file.parent for file in files} == {ROOT / "tests" / "benchmarks"}


@pytest.mark.slow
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
    if key.startswith("method."):
        candidates.append((TopicMethod, key.split(".")[1:]))
    return any(path[-1] in valid_keys_at(config, path[:-1]) for config, path in candidates)


@pytest.mark.slow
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
