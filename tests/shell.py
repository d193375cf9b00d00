"""Execution of a tutorial's shell script, with its ``fedkd`` commands served by this process."""

import os
import re
import subprocess
from collections.abc import Callable
from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from typer.testing import CliRunner

from fedkd.app.cli.app import app

_BLOCK = re.compile(r'^```(\w*)(?: title="(Append to )?([^"]+)")?\n(.*?)^```', re.S | re.M)
# `fedkd` sends its directory and arguments on descriptor 3, then waits for the saved output.
# `sleep` ends a polling loop that would never finish.
_PRELUDE = r"""
exec 3>&1 4<&0 1>&2 0</dev/null
fedkd() { (IFS=$'\t'; echo "$PWD$IFS$*" >&3); read -r <&4; cat "$FEDKD_OUTPUT"; }
sleep() { test $SECONDS -lt 1200; command sleep 0.2; }
"""


def shell_script(page: str) -> str:
    """Join a page's shell blocks. A block with a title is written or appended to that file."""
    parts = []
    for language, appends, file, text in _BLOCK.findall(page):
        if file:
            parts.append(f"cat {'>>' if appends else '>'} {file} <<'END'\n{text}END\n")
        elif not language:
            parts.append(text)
    return "".join(parts)


def run_script(script: str, adapt: Callable[[list[str]], list[str]] = list) -> dict[str, str]:
    """Run a script in Bash without starting Python for each command, which would take seconds.

    Args:
        script: Shell commands, to run in the working directory. All must succeed.
        adapt: Changes the arguments of each ``fedkd`` command before it runs.

    Returns:
        The output of each ``fedkd`` command, keyed by its original arguments.
    """
    outputs = {}
    umask = os.umask(0o022)  # `fedkd deploy` changes it
    try:
        with (
            TemporaryDirectory() as folder,
            subprocess.Popen(
                ["bash", "-euc", _PRELUDE + script],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                # A service that another test ran in this process has set PYTHONSAFEPATH.
                env=os.environ | {"FEDKD_OUTPUT": f"{folder}/output", "PYTHONSAFEPATH": ""},
                text=True,
            ) as shell,
        ):
            for line in shell.stdout:
                directory, *arguments = line.rstrip("\n").split("\t")
                with chdir(directory):
                    result = CliRunner().invoke(app, adapt(arguments), catch_exceptions=False)
                assert result.exit_code == 0, f"{arguments}\n{result.output}"
                outputs[" ".join(arguments)] = result.output
                Path(folder, "output").write_text(result.stdout, encoding="utf-8")
                print(file=shell.stdin, flush=True)
    finally:
        os.umask(umask)
    assert shell.returncode == 0
    return outputs


def assert_ends_with_table(printed: str, documented: str, tolerance: float) -> None:
    """Check an output against a page's table, whose decimals may differ between CPUs."""
    expected = _cells(documented)
    assert _cells(printed)[-len(expected) :] == pytest.approx(expected, abs=tolerance), printed


def _cells(table: str) -> list[float | str]:
    return [float(cell) if re.fullmatch(r"\d+\.\d+", cell) else cell for cell in table.split()]
