"""Execution of commands in this process, and a scenario for them."""

import sys
from contextlib import chdir, redirect_stderr, redirect_stdout
from dataclasses import dataclass
from io import StringIO
from pathlib import Path

import pytest

from fedkd.app.cli.app import main

SCENARIO = """
name = "tiny"
seeds = [0, 1]
[data]
source = "generated:moods"
domain_column = "domain"
max_samples = 500
transfer = { from = "train", max_samples = 100, num_augmented = 0 }
[labels]
geometry = "coordinates"
[clients]
count = 4
partition = { by = "domain" }
[teacher]
epochs = 2
[student]
epochs = 2
[[method]]
name = "knot"
[[method]]
name = "cross-entropy"
"""


@dataclass(frozen=True)
class CliResult:
    """Exit code and captured output of a command."""

    returncode: int
    stdout: str
    stderr: str


def fedkd(*arguments: str, cwd: Path) -> CliResult:
    """Run a command in this process, which avoids repeating the slow imports."""
    output, errors = StringIO(), StringIO()
    with pytest.MonkeyPatch.context() as patch, pytest.raises(SystemExit) as end:
        patch.setattr(sys, "argv", ["fedkd", *arguments])
        patch.setenv("NO_COLOR", "1")
        with chdir(cwd), redirect_stdout(output), redirect_stderr(errors):
            main()
    return CliResult(int(end.value.code or 0), output.getvalue(), errors.getvalue())
