"""The grouping of commands in ``--help``, and the replacements of removed ones."""

from __future__ import annotations

from typing import Any, ClassVar

from typer.core import TyperGroup

from fedkd.errors import REDISTILL_HINT, FedkdError

SUBMIT_HINT = (
    "Use `fedkd deploy submit DIR FILE --wait`. DIR is the server's directory, or a copy of its "
    "server.toml, ca.crt and control.token."
)
_REMOVED_RUN_OPTIONS = ("--server", "--ca", "--token")


class _GroupedCommands(TyperGroup):
    """A command group that lists its commands under the titles and in the order of ``PANELS``."""

    PANELS: ClassVar[dict[str, tuple[str, ...]]]

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        ordered = {}
        for title, names in self.PANELS.items():
            for name in names:
                command: Any = self.commands[name]
                command.rich_help_panel = title
                ordered[name] = command
        self.commands = {**ordered, **self.commands}


class MainCommands(_GroupedCommands):
    """The commands of ``fedkd``, by task."""

    PANELS: ClassVar = {
        "Set up an experiment": ("init", "check", "schema", "scenarios", "datasets"),
        "Train": ("run", "sweep"),
        "Read the results": ("report",),
        "Use a student": ("predict", "calibrate", "personalize", "export"),
        "Verify privacy": ("ledger", "audit"),
        "Run across organizations": ("deploy",),
    }

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Look up a command, or name the replacement of a removed command or option."""
        command, *arguments = args
        if command == "redistill":
            raise _removed_error(command, REDISTILL_HINT)
        for option in (argument.partition("=")[0] for argument in arguments):
            if command == "run" and option in _REMOVED_RUN_OPTIONS:
                raise _removed_error(option, SUBMIT_HINT)
        return super().resolve_command(ctx, args)


def _removed_error(name: str, hint: str) -> FedkdError:
    return FedkdError("$key was removed.", key=name, code="removed_name", hint=hint)


class DeployCommands(_GroupedCommands):
    """The commands of ``fedkd deploy``, by who runs them."""

    PANELS: ClassVar = {
        "Try it on one machine": ("demo",),
        "Coordinator: server and clients": ("invite", "admit", "remove"),
        "Coordinator: jobs": ("submit", "jobs", "wait", "cancel", "resume"),
        "Client: keys and data": ("join", "trust", "refresh"),
        "Client: jobs": ("review", "approve", "reject", "fetch"),
        "Any machine": ("up", "status", "down", "renew"),
    }
