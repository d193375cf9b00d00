"""The top-level Python API."""

import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest

import fedkd
from fedkd.errors import ModelError, ScenarioError
from fedkd.federation.run_directory import RunDirectory
from tests.end_to_end.small import small, write_scenario
from tests.errors import raises


@pytest.mark.slow
def test_package_imports_heavy_dependencies_lazily():
    code = """
import sys, time
import fedkd
print(time.process_time() < 0.5, {"torch", "numpy", "flwr", "pydantic"} & set(sys.modules))
fedkd.load_scenario
print({"torch", "flwr"} & set(sys.modules))
"""
    process = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    assert process.stdout.splitlines() == ["True set()", "set()"]


def test_public_names_do_not_shadow_submodules():
    assert not [name for name in fedkd.__all__ if find_spec(f"fedkd.{name}")]


@pytest.mark.slow
def test_plan_lists_all_clients():
    plan = fedkd.plan(fedkd.load_scenario("generated-emotions"))
    assert len(plan.clients) == 4
    assert all(client.name in str(plan) for client in plan.clients)


def test_loaded_student_predicts_labels_and_probabilities(completed_run: RunDirectory):
    student = fedkd.load_student(completed_run.root)
    texts = ["so glad", "so sad"]
    assert student.predict_proba(texts).shape == (2, len(student.classes_))
    np.testing.assert_allclose(student.predict_proba(texts).sum(axis=1), 1)
    assert set(student.predict(texts)) <= set(student.classes_)
    assert list(student.predict(text for text in texts)) == list(student.predict(texts))


@pytest.mark.parametrize(
    ("texts", "key"),
    [("so glad", "inputs"), ([None], "inputs[0]"), (["so glad", {"a": 1}], "inputs[1]")],
)
def test_predict_requires_a_list_of_strings(completed_run: RunDirectory, texts, key):
    with raises(TypeError, key=key):
        fedkd.load_student(completed_run.root).predict(texts)


def test_loading_a_custom_student_requires_its_plugin(completed_run: RunDirectory, tmp_path: Path):
    folder = Path(shutil.copytree(completed_run.root / "student", tmp_path / "student"))
    metadata = (folder / "fedkd.json").read_text()
    (folder / "fedkd.json").write_text(metadata.replace('"bow"', '"mine"'))
    with raises(ModelError, key="kind", value="mine"):
        fedkd.load_student(folder)
    (tmp_path / "mine.py").write_text(
        "from typing import Literal\n"
        "from fedkd.models.bow.model import BagOfWords\n"
        "class Mine(BagOfWords):\n"
        "    model: Literal['mine'] = 'mine'\n"
    )
    student = fedkd.load_student(folder, plugins=[tmp_path / "mine.py"])
    assert len(student.predict(["so glad"])) == 1


def test_python_api_rejects_the_remote_backend(tmp_path: Path):
    file = write_scenario(tmp_path / "small.toml", small(tmp_path / "runs"))
    with raises(ScenarioError, key="run.backend", value="remote"):
        fedkd.run(fedkd.load_scenario(file, ["run.backend=remote"]))
