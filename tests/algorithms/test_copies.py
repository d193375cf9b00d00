"""Built-in algorithms are ordinary plugins: a renamed copy of each one gives the same result."""

import ast

import pytest

from fedkd import algorithms
from fedkd.app.run.task_type import make_plan
from fedkd.results.seed_result import read_result
from tests.algorithms.copies import (
    BUILT_IN,
    PUBLIC,
    SYNTHETIC,
    ledger_totals,
    scenario,
    source,
    write_copy,
)
from tests.end_to_end.small import run

pytestmark = pytest.mark.usefixtures("small_clusters")

LIBRARY = {
    "aggregation",
    "calibration",
    "callbacks",
    "data",
    "errors",
    "generators",
    "losses",
    "methods",
    "models",
    "topics",
    "votes",
}
BOW = {"teacher": "bow", "student": {"model": "bow", "max_steps": 20}}
TWO_ROUNDS = {"algorithm.rounds": 2}
LOCAL = TWO_ROUNDS | {"algorithm.epochs": 1}
CONSENSUS = PUBLIC | TWO_ROUNDS | {"algorithm.digest_epochs": 1, "algorithm.revisit_epochs": 1}
DP_SGD = {"privacy": {"epsilon": 8, "mechanism": {"name": "dp-sgd", "steps": 5}}}
PATE = {"name": "pate", "num_teachers": 3}
PAPER = {"method": {"name": "knot", "weights": "bias", "objective": "sum"}}
THREE_CLIENTS = {"clients.count": 3}  # Otherwise, two are enough.
CASES = {
    "one-shot": PUBLIC | PAPER,
    "one-shot lelp": PUBLIC | {"method": "lelp"},
    "one-shot pate": PUBLIC | {"privacy": {"epsilon": 8, "mechanism": PATE}},
    "one-shot masked": SYNTHETIC | THREE_CLIENTS | {"privacy.secure_aggregation": True},
    "anchored": SYNTHETIC | TWO_ROUNDS | {"algorithm.bounded": True},
    "anchored barycenter": PUBLIC
    | THREE_CLIENTS
    | TWO_ROUNDS
    | {"method.0.objective": "barycenter"},
    "anchored unvalidated": PUBLIC
    | TWO_ROUNDS
    | {"privacy.allow": ["defaults", "-validation", "unvalidated_rounds"]},
    "votes": SYNTHETIC
    | TWO_ROUNDS
    | {"privacy.epsilon": 8, "data.source": "generated:moods"}
    | BOW,
    "consensus dp-sgd": CONSENSUS | DP_SGD,
    "fedmd": CONSENSUS | THREE_CLIENTS | {"algorithm.clients_per_round": 2},
    "ds-fl": CONSENSUS | {"algorithm.samples_per_round": 40},
    "fd": LOCAL,
    "no-exchange": LOCAL,
    "fedproto": LOCAL | {"algorithm.dim": 8},
}
# Other fast tests run the anchored rounds and the votes.
FAST = ("one-shot lelp", "consensus dp-sgd", "fedmd", "ds-fl", "fd", "no-exchange", "fedproto")


def outcome(folder, changes):
    """Run in a directory with its own cache; return the models and the ledger's totals."""
    checked = scenario(folder, {"clients.count": 2} | changes)
    make_plan(checked)
    directory = run(checked)
    if checked.plan.has_student:
        models = list(read_result(directory).hashes["student"].values())
    else:
        files = sorted(directory.root.glob("clients/*/model/*.safetensors"))
        models = [file.read_bytes() for file in files]
    assert models
    return models, ledger_totals(directory)


def test_every_built_in_algorithm_has_a_case():
    assert sorted({case.split()[0] for case in CASES}) == BUILT_IN


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", [pytest.param(c, marks=() if c in FAST else pytest.mark.slow) for c in CASES]
)
@pytest.mark.whole_run
def test_renamed_copy_gives_the_same_models_and_ledger(case, tmp_path):
    name = case.split()[0]
    original = outcome(tmp_path / "original", CASES[case] | {"algorithm.name": name})
    assert outcome(tmp_path / "copy", CASES[case] | write_copy(tmp_path, name)) == original


@pytest.mark.slow
def test_edited_copy_gives_another_student_and_ledger(tmp_path):
    edit = ("teachers.predict()", "teachers.predict(federation.clients[:2])")
    changes = PUBLIC | THREE_CLIENTS | {"clients.quorum": 2}
    original = outcome(tmp_path, changes | {"algorithm.name": "one-shot"})
    edited = outcome(tmp_path, changes | write_copy(tmp_path, "one-shot", edit))
    assert original[0] != edited[0]
    assert original[1] > edited[1]


def undocumented_imports(text: str) -> list[str]:
    names = []
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.ImportFrom):
            names += [f"{'fedkd.' * node.level}{node.module}.{a.name}" for a in node.names]
        elif isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
    documented = {f"fedkd.algorithms.{name}" for name in algorithms.__all__}
    documented |= {path.replace(":", ".") for path in algorithms.ALGORITHMS.builtin_paths.values()}
    own = [name for name in names if name.startswith(("fedkd.", "clients.", "server."))]
    return [n for n in own if n not in documented and (n.split(".")[1] not in LIBRARY or "._" in n)]


@pytest.mark.parametrize("name", algorithms.ALGORITHMS.builtin_paths)
def test_built_in_algorithm_imports_only_the_library_and_the_documented_interface(name):
    assert undocumented_imports(source(name)) == []


@pytest.mark.parametrize(
    "line",
    [
        "from fedkd.federation.schedule import Step",
        "from fedkd.algorithms import job_schedule",
        "import server.runtime",
        "from ._vocabulary import count_words",
    ],
)
def test_import_of_the_runtime_is_found(line):
    assert undocumented_imports(f"def step():\n    {line}")
