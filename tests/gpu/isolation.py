"""Run the tests that are marked ``gpu`` in a child process with a real or a stand-in GPU.

The stand-in must be loaded before PyTorch and cannot be unloaded. So the first such test of a file
starts pytest on all that are selected in that file, and each then reports its own outcome.
"""

import json
import os
import subprocess
import sys
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.gpu import fake_cuda

OUTCOMES_VARIABLE = "TEST_GPU_OUTCOMES"  # the file that the child writes


def is_delegated(item: pytest.Item) -> bool:
    """Tell whether a child process has to run this test."""
    return item.get_closest_marker("gpu") is not None and OUTCOMES_VARIABLE not in os.environ


def report_outcome(item: pytest.Item) -> None:
    """Pass, skip or fail as the test does in the child process."""
    siblings = (other for other in item.session.items if other.path == item.path)
    outcomes, log = _run(tuple(other.nodeid for other in siblings if is_delegated(other)))
    outcome, details = outcomes.get(item.nodeid, ("failed", f"The child process died:\n{log}"))
    if outcome == "skipped":
        pytest.skip(details)
    if outcome != "passed":
        pytest.fail(details, pytrace=False)


@cache
def _run(tests: tuple[str, ...]) -> tuple[dict[str, list[str]], str]:
    """Return the outcome and details of each test that has finished, and the child's output."""
    import torch

    library = ""
    if not torch.cuda.is_available():
        if missing := fake_cuda.missing_requirement():
            pytest.skip(f"There is no GPU, and its stand-in needs {missing}.")
        library = str(fake_cuda.build())
    with TemporaryDirectory() as folder:
        file = Path(folder, "outcomes.json")
        file.write_text("{}")
        env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
        # Models stay on the CPU, for reference results, until a test calls `as_default_device`.
        env |= {OUTCOMES_VARIABLE: str(file), "FEDKD_DEVICE": "cpu", "NVIDIA_TF32_OVERRIDE": "0"}
        options = ["-p", "no:cacheprovider", "--tb=short", f"--basetemp={folder}/test"]
        command = [sys.executable, "-m", __name__, library, *options, *tests]
        root = Path(__file__).parents[2]
        child = subprocess.run(
            command, cwd=root, env=env, capture_output=True, text=True, check=False
        )
        return json.loads(file.read_text()), child.stdout + child.stderr


class _Recorder:
    """The child's plugin, which saves each outcome at once, in case a later test crashes."""

    def __init__(self) -> None:
        self.outcomes: dict[str, list[str]] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" or not report.passed:
            self.outcomes[report.nodeid] = [report.outcome, report.longreprtext]
            Path(os.environ[OUTCOMES_VARIABLE]).write_text(json.dumps(self.outcomes))


if __name__ == "__main__":
    stand_in, *arguments = sys.argv[1:]
    if stand_in:
        fake_cuda.install(stand_in)
    sys.exit(pytest.main(arguments, plugins=[_Recorder()]))
