"""What ``import fedkd`` offers."""

from __future__ import annotations

import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import numpy as np
import pytest

import fedkd
from fedkd.errors import ModelError, ScenarioError
from fedkd.run_directory import RunDirectory
from tests.system.small import small, write_scenario


def test_import_is_cheap_and_names_come_when_they_are_used():
    code = """
import sys, time
import fedkd
print(time.process_time() < 0.5, {"torch", "numpy", "flwr", "pydantic"} & set(sys.modules))
fedkd.load_scenario
print({"torch", "flwr"} & set(sys.modules))
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines() == ["True set()", "set()"]


def test_no_public_name_is_that_of_a_module():
    assert not [name for name in fedkd.__all__ if find_spec(f"fedkd.{name}")]


def test_plan_says_what_would_happen():
    plan = fedkd.plan(fedkd.load_scenario("quickstart"))
    assert len(plan.clients) == 4
    assert all(client.name in str(plan) for client in plan.clients)


def test_student_of_a_run_labels_texts(honest: RunDirectory):
    prediction = fedkd.load_student(honest.root).predict(["so glad", "so sad"])
    assert prediction.probabilities.shape == (2, len(prediction.classes))
    np.testing.assert_allclose(prediction.probabilities.sum(axis=1), 1)
    assert set(prediction.labels) <= set(prediction.classes)
    once = (text for text in ["so glad", "so sad"])
    assert fedkd.load_student(honest.root).predict(once).labels == prediction.labels


@pytest.mark.parametrize("texts", ["so glad", [None], ["so glad", 1.0]])
def test_students_read_lists_of_texts_alone(honest: RunDirectory, texts):
    with pytest.raises(ModelError, match=r"be a (list of texts|text)\."):
        fedkd.load_student(honest.root).predict(texts)


def test_student_of_a_users_own_kind_needs_its_file(honest: RunDirectory, tmp_path: Path):
    folder = Path(shutil.copytree(honest.root / "student", tmp_path / "student"))
    card = (folder / "fedkd.json").read_text()
    (folder / "fedkd.json").write_text(card.replace('"bow"', '"mine"'))
    with pytest.raises(ModelError, match="--plugin"):
        fedkd.load_student(folder)
    (tmp_path / "mine.py").write_text(
        "from typing import Literal\n"
        "from fedkd.models.bow.config import BagOfWords\n"
        "class Mine(BagOfWords):\n"
        "    model: Literal['mine'] = 'mine'\n"
    )
    student = fedkd.load_student(folder, plugins=[tmp_path / "mine.py"])
    assert len(student.predict(["so glad"]).labels) == 1


def test_real_machines_are_left_to_the_command_line(tmp_path: Path):
    file = write_scenario(tmp_path / "small.toml", small(tmp_path / "runs"))
    with pytest.raises(ScenarioError, match=r"run\.backend.*--server"):
        fedkd.run(fedkd.load_scenario(file, ["run.backend=remote"]))
