"""The training loop examples learn."""

import runpy
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ["knot_training_loop", "lelp_training_loop", "topic_training_loop", "knot_hf_trainer"]


@pytest.mark.parametrize("name", EXAMPLES)
@pytest.mark.slow
def test_example_student_agrees_with_its_teachers(name):
    assert runpy.run_path(str(ROOT / "examples" / f"{name}.py"))["agreement"] > 0.75
