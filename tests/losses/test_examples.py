"""The training loop examples learn, and the losses import without the federation."""

import runpy
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ["knot_training_loop", "lelp_training_loop", "topic_training_loop", "knot_hf_trainer"]


@pytest.mark.parametrize("name", EXAMPLES)
def test_example_student_agrees_with_its_teachers(name):
    assert runpy.run_path(str(ROOT / "examples" / f"{name}.py"))["agreement"] > 0.75


@pytest.mark.slow
def test_losses_do_not_import_the_federation():
    code = "import sys; from fedkd.losses import *; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True).split()
    assert not {"fedkd.scenario", "fedkd.protocol", "flwr", "ray"} & set(modules)
