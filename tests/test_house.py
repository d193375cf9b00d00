"""The rules of the project, read off its source: who imports whom, what has one name or place."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from fedkd.scenario.tables import Scenario
from fedkd.validation import keys_at

ROOT = Path(__file__).resolve().parents[1]
APPS = ("clients", "server")
# From the lowest up: a package imports only what stands on a line above its own.
LAYERS = """
errors logs arrays lazy machine_code
validation files seeds requests student progress processes
format_version
registry run_folder
_flower
scenario
protocol
engines
transport
aggregation models data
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
commands
cli
__main__
clients server
"""
LEVEL = {part: level for level, line in enumerate(LAYERS.split("\n")) for part in line.split()}
MOST_LINES = 500
HEAVY = {"torch", "numba", "flwr", "transformers", "datasets", "pandas", "sklearn", "scipy.linalg"}
CHECKED_LIGHTLY = ("quickstart", "adversaries", "topics-quickstart")
WHOLE_SCENARIO = {  # what checks, plans, prepares and runs a whole scenario
    *("fedkd/api.py", "fedkd/task.py", "fedkd/experiment/runner.py"),
    *(
        f"fedkd/{family}/{file}.py"
        for family in ("classification", "topics")
        for file in ("task", "plan", "prepare", "policies", "references", "selection", "deployment")
    ),
    *("fedkd/experiment/layout.py", "fedkd/deploy/layout.py"),
    *("fedkd/sweep/plan.py", "fedkd/sweep/points.py"),
    *("fedkd/deploy/init.py", "fedkd/deploy/submit.py"),
    *("server/app.py", "server/classification/run.py", "server/run.py", "server/task.py"),
}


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


def functions(tree: ast.AST) -> Iterator[ast.FunctionDef]:
    return (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef))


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


def test_every_class_and_type_has_a_name_of_its_own():
    places: dict[str, list[str]] = defaultdict(list)
    for file, tree in TREES.items():
        for node in ast.iter_child_nodes(tree):
            name = node.name if isinstance(node, ast.ClassDef) else ""
            if isinstance(node, ast.Assign):
                name = ast.unparse(node.targets[0])
            if re.fullmatch("[A-Z]+[a-z][A-Za-z0-9]*", name):
                places[name].append(file)
    twice = {name: files for name, files in places.items() if len(files) > 1}
    assert not twice


def test_functions_take_what_they_need_and_no_whole_scenario():
    wrong = {
        f"{file}:{function.lineno} {function.name}"
        for file, tree in TREES.items()
        for function in functions(tree)
        for argument in (*function.args.args, *function.args.kwonlyargs)
        if argument.annotation is not None
        and re.search(r"\bScenario\b", ast.unparse(argument.annotation))
        and not file.startswith("fedkd/scenario/")
        and file not in WHOLE_SCENARIO
    }
    assert not wrong, "\n".join(sorted(wrong))


def test_one_place_asks_which_family_a_scenario_is_of():
    asks = {
        f"{file}:{node.lineno}"
        for file, tree in TREES.items()
        for node in ast.walk(tree)
        if isinstance(node, ast.Compare)
        and re.search(r"scenario\.topics is (not )?None$", ast.unparse(node))
        and file != "fedkd/task.py"
    }
    assert not asks, "\n".join(sorted(asks))


def test_files_end_where_their_idea_ends():
    files = source_files("fedkd", *APPS, "tests", "benchmarks")
    long = {file.name for file in files if len(file.read_text().splitlines()) > MOST_LINES}
    assert not long


def test_formatter_is_never_switched_off():
    switch = "fmt: " + "skip"
    files = source_files("fedkd", *APPS, "tests", "benchmarks")
    assert not [file.name for file in files if switch in file.read_text(encoding="utf-8")]


@pytest.mark.parametrize(
    "command",
    [("--help",), ("scenarios",), ("schema",), *(("check", name) for name in CHECKED_LIGHTLY)],
    ids=" ".join,
)
def test_scenarios_are_listed_and_checked_without_heavy_packages(command):
    allowed = {"flwr"} if command[0] == "check" else set()  # it measures message sizes
    assert set(heavy_packages_of(command)) <= allowed


def heavy_packages_of(command: tuple[str, ...]) -> list[str]:
    """Return the packages of ``HEAVY`` that a command imports."""
    return heavy_packages_after(
        f"from fedkd.cli import app; app({command!r}, standalone_mode=False)"
    )


def heavy_packages_after(code: str) -> list[str]:
    """Return the packages of ``HEAVY`` that a line of Python imports."""
    code = f"""
import sys
{code}
print(*sorted(sys.modules.keys() & {HEAVY!r}), file=sys.stderr)
"""
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stderr.split()


@pytest.mark.slow
def test_run_of_bags_of_words_imports_no_topic_models_and_no_transformers(tmp_path):
    code = f"""
import sys
from pathlib import Path
from fedkd.experiment.runner import run_scenario
from tests.system.small import small
run_scenario(small(Path({str(tmp_path)!r})))
absent = ("fedkd.topics", "clients.topics", "server.topics", "transformers")
print(*(name for name in sys.modules if name.startswith(absent)))
"""
    done = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout.split()) == (0, []), done.stderr


def test_messages_name_keys_that_a_scenario_has():
    tables = "|".join(name for name in Scenario.model_fields if keys_at(Scenario, [name]))
    wrong = {
        f"{file}:{call.lineno} names {key}"
        for file, tree in TREES.items()
        for call in ast.walk(tree)
        if isinstance(call, ast.Call) and ast.unparse(call.func) == "expected"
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
    return last in keys_at(Scenario, tables) or (
        tables in (["teacher"], ["student"]) and last in _model_keys()
    )


@cache
def _model_keys() -> set[str]:
    """Return the keys of all kinds of models, read off their classes."""
    return {
        ast.unparse(node.target)
        for file, tree in TREES.items()
        for kind in ast.walk(tree)
        if file.startswith("fedkd/models/") and isinstance(kind, ast.ClassDef)
        for node in kind.body
        if isinstance(node, ast.AnnAssign)
    }
