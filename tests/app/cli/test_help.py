"""The grouping of commands in ``--help``."""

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
