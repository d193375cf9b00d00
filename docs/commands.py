"""Generate the CLI reference, ``docs/commands.md``, from the Typer app."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import typer

from fedkd.app.cli.app import app

PAGE = Path(__file__).with_name("commands.md")
INTRO = """# CLI reference

Run `fedkd COMMAND --help` to see this information in a terminal, `fedkd --verbose COMMAND` for
diagnostic logs, and `fedkd --install-completion` to enable shell completion.
"""
# Extracts defaults and environment variables. The usage line already shows what is required.
NOTE = re.compile(r"\\\[((?:default: (?!no-)|env var: )[^\]]+)\]")


def render() -> str:
    """Return the page as Markdown."""
    command = typer.main.get_command(app)
    return "\n".join([INTRO, *_sections(command, typer.Context(command, info_name="fedkd"))])


def _sections(group: Any, parent: typer.Context) -> Iterator[str]:
    """Yield a section for each command in a group, including nested groups."""
    for name, command in group.commands.items():
        context = typer.Context(command, info_name=name, parent=parent)
        if hasattr(command, "commands"):
            yield from _sections(command, context)
            continue
        usage = " ".join(command.collect_usage_pieces(context))
        yield f"## {context.command_path}\n\n{' '.join(command.help.split())}\n"
        yield f"```text\n{context.command_path} {usage}\n```\n"
        rows = [_row(parameter, context) for parameter in command.params if parameter.help]
        if rows:
            yield "\n".join(["| Argument | Description |", "|---|---|", *rows, ""])


def _row(parameter: Any, context: typer.Context) -> str:
    """Format an argument or option as a table row."""
    name, notes = parameter.get_help_record(context)
    name = name.partition(" / --no-")[0].replace("|", "\\|")
    suffix = "".join(f" ({note})" for note in NOTE.findall(notes))
    return f"| `{name}` | {parameter.help}{suffix} |"
