"""The grouping of commands in ``--help``."""

from __future__ import annotations

import pytest
import typer
from typer.testing import CliRunner

from fedkd.app.cli.app import app


def test_every_command_is_listed_under_a_task_and_init_is_first() -> None:
    main = typer.main.get_command(app)
    for group in (main, main.commands["deploy"]):
        titles = [command.rich_help_panel for command in group.commands.values()]
        assert all(isinstance(title, str) for title in titles), "Add it to cli/groups.py."
    lines = CliRunner().invoke(app, ["--help"], env={"NO_COLOR": "1"}).output.splitlines()
    first_words = [word for line in lines for word in typer.unstyle(line).split()[1:2]]
    assert next(word for word in first_words if word in main.commands) == "init"


@pytest.mark.parametrize("arguments", [["runs/quickstart"], ["--help"]])
def test_former_distill_command_names_its_replacements(arguments: list[str]) -> None:
    result = CliRunner().invoke(app, ["distill", *arguments])
    assert result.exit_code == 2
    assert "redistill" in result.output and "fedkd.distill" in result.output


def test_former_compare_command_names_its_replacement() -> None:
    result = CliRunner().invoke(app, ["compare", "runs/first", "runs/second"])
    assert result.exit_code == 2
    assert "seed_metrics" in typer.unstyle(result.output)


def test_former_push_command_names_its_replacement() -> None:
    result = CliRunner().invoke(app, ["push", "runs/quickstart", "hub:owner/name"])
    assert result.exit_code == 2
    assert {"`hf", "upload"} <= set(typer.unstyle(result.output).split())
