"""Writes ``docs/commands.md``: every command with its arguments and options."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer

from fedkd.cli.app import app

PAGE = Path(__file__).with_name("commands.md")
HEAD = """# Every command

`fedkd COMMAND --help` says the same in a terminal. `fedkd --install-completion` lets the tab key
complete commands and options.
"""
NOTE = re.compile(r"\\\[((?:default: (?!no-)|env var: )[^\]]+)\]")  # the usage tells the others


def render() -> str:
    """Return the whole page."""
    command = typer.main.get_command(app)
    return "\n".join([HEAD, *_sections(command, typer.Context(command, info_name="fedkd"))])


def _sections(group: Any, above: typer.Context) -> Iterator[str]:
    """Yield a section for every command of a group, and of the groups in it."""
    for name, command in group.commands.items():
        context = typer.Context(command, info_name=name, parent=above)
        if hasattr(command, "commands"):
            yield from _sections(command, context)
            continue
        usage = " ".join(command.collect_usage_pieces(context))
        yield f"## {context.command_path}\n\n{' '.join(command.help.split())}\n"
        yield f"```text\n{context.command_path} {usage}\n```\n"
        rows = [_row(parameter, context) for parameter in command.params if parameter.help]
        if rows:
            yield "\n".join(["| argument | |", "|---|---|", *rows, ""])


def _row(parameter: Any, context: typer.Context) -> str:
    """Return what an argument or option is for, and its default."""
    name, notes = parameter.get_help_record(context)
    name = name.partition(" / --no-")[0].replace("|", "\\|")
    return f"| `{name}` | {'; '.join([parameter.help, *NOTE.findall(notes)])} |"
