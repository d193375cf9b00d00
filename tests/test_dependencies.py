"""Third-party imports are declared and pinned, and Flower internals stay in the adapter."""

from __future__ import annotations

import ast
import json
import re
import sys
import tomllib
from collections.abc import Iterator
from functools import cache
from importlib import import_module, metadata
from itertools import chain
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from fedkd._utils import imports

ROOT = Path(__file__).resolve().parents[1]
PACKAGES = ("fedkd", "clients", "server")
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
EXTRAS = PROJECT["optional-dependencies"]
FLOWER_API = (
    "flwr.app",
    "flwr.clientapp",
    "flwr.serverapp",
    "flwr.serverapp.strategy",
    "flwr.simulation",
)
INDIRECT = {"accelerate"}  # Transformers imports it for `device_map`, but does not require it.
DYNAMIC_IMPORTS = ("import_module", "import_optional")


def imported_names(file: Path) -> Iterator[str]:
    """Yield the dotted name of every absolute import, including dynamic ones."""
    for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
        match node:
            case ast.Import(names=aliases):
                yield from (alias.name for alias in aliases)
            case ast.ImportFrom(module=module, names=aliases, level=0):
                yield from (f"{module}.{alias.name}" for alias in aliases)
            case ast.Call(func=function, args=[ast.Constant(value=str(name)), *_]):
                if ast.unparse(function).endswith(DYNAMIC_IMPORTS) and not name.startswith("."):
                    yield name


@cache
def all_imports() -> set[tuple[str, str]]:
    return {
        (file.relative_to(ROOT).as_posix(), name)
        for package in PACKAGES
        for file in (ROOT / package).rglob("*.py")
        for name in imported_names(file)
    }


def distribution_name(requirement: str) -> str:
    return canonicalize_name(Requirement(requirement).name)


def test_imports_match_declared_dependencies():
    modules = {name.partition(".")[0] for _, name in all_imports()}
    providers = metadata.packages_distributions()
    imported = {
        module: set(map(canonicalize_name, providers.get(module, [module])))
        for module in modules - sys.stdlib_module_names - set(PACKAGES)
    }
    required = set(map(distribution_name, PROJECT["dependencies"]))
    optional = chain(*(EXTRAS[extra] for extra in EXTRAS.keys() - {"test", "docs"}))
    declared = required | set(map(distribution_name, optional))
    undeclared = {module for module, names in imported.items() if not names & declared}
    unused = required.difference(INDIRECT, *imported.values())
    assert (undeclared, unused) == (set(), set())


def test_constraints_pin_an_allowed_version_of_every_dependency():
    lines = (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
    pins = {distribution_name(line): line.partition("==")[2] for line in lines if "==" in line}
    for requirement in map(Requirement, chain(PROJECT["dependencies"], *EXTRAS.values())):
        if requirement.name != PROJECT["name"]:
            assert pins[canonicalize_name(requirement.name)] in requirement.specifier, requirement


def test_flower_internals_are_imported_only_by_the_flower_wrapper_package():
    public = {f"{module}.{name}" for module in FLOWER_API for name in import_module(module).__all__}
    assert not {
        (file, name)
        for file, name in all_imports()
        if name.partition(".")[0] == "flwr"
        and name not in {*public, *FLOWER_API}
        and not file.startswith("fedkd/federation/_flower/")
    }


def test_errors_name_an_extra_that_installs_the_missing_package():
    for package, (extra, _) in imports.EXTRAS.items():
        assert canonicalize_name(package) in map(distribution_name, EXTRAS[extra])


def test_optional_packages_are_only_imported_by_import_optional():
    optional = "|".join(imports.EXTRAS)
    direct = re.compile(rf'(^ *(import|from) |import_module\(")({optional})\b', re.M)
    files = {file for file, _ in all_imports()}
    assert not [file for file in files if direct.search((ROOT / file).read_text(encoding="utf-8"))]


def test_workflow_tests_every_advertised_python():
    advertised = re.findall(r"Python :: (3\.\d+)", " ".join(PROJECT["classifiers"]))
    workflow = (ROOT / ".github/workflows/test.yml").read_text(encoding="utf-8")
    assert f"python: {json.dumps(advertised)}" in workflow
