"""The grouping of commands in ``--help``."""

from __future__ import annotations

from typing import Any, ClassVar

from typer.core import TyperGroup

_FORMER_COMMANDS = {
    "compare": "`fedkd compare` was removed. `fedkd report RUN` prints a run's metrics, and "
    "`fedkd sweep` compares settings. In Python, `fedkd.run(SCENARIO).seed_metrics` is a "
    "DataFrame with one row per model and seed.",
    "distill": "`fedkd distill` is now `fedkd redistill`, which trains new students from a "
    "finished run. To run a scenario, use `fedkd run`. To distill your own teachers in Python, "
    "call `fedkd.distill`.",
    "push": "`fedkd push` was removed. Read the Privacy section of the student's README.md, then "
    "run `hf upload OWNER/NAME STUDENT_DIR . --private --exclude predictions.npz "
    "--exclude history.json`.",
}


class _GroupedCommands(TyperGroup):
    """A command group that lists its commands under the titles and in the order of ``PANELS``."""

    PANELS: ClassVar[dict[str, tuple[str, ...]]]
    FORMER: ClassVar[dict[str, str]]

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        ordered = {}
        for title, names in self.PANELS.items():
            for name in names:
                command: Any = self.commands[name]
                command.rich_help_panel = title
                ordered[name] = command
        self.commands = {**ordered, **self.commands}

    def resolve_command(self, ctx: Any, args: list[str]) -> tuple[str | None, Any, list[str]]:
        """Find a command, or explain the alternatives to a former one."""
        if args[0] in self.FORMER and not ctx.resilient_parsing:
            ctx.fail(self.FORMER[args[0]])
        return super().resolve_command(ctx, args)


class MainCommands(_GroupedCommands):
    """The commands of ``fedkd``, by task."""

    FORMER = _FORMER_COMMANDS
    PANELS: ClassVar = {
        "Set up an experiment": ("init", "check", "schema", "scenarios", "datasets"),
        "Train": ("run", "sweep", "redistill"),
        "Read the results": ("report",),
        "Use a student": ("predict", "calibrate", "personalize", "export"),
        "Verify privacy": ("ledger", "audit"),
        "Run across organizations": ("deploy",),
    }


class DeployCommands(_GroupedCommands):
    """The commands of ``fedkd deploy``, by who runs them."""

    FORMER: ClassVar = {
        "init": "`fedkd deploy invite DIR NAME... --server HOST[:PORT]` now creates the server.",
        "check": "`fedkd deploy check DIR` is now `fedkd check DIR`.",
        "serve": "`fedkd deploy serve DIR` is now `fedkd deploy up --foreground DIR`.",
        "roster": "`fedkd deploy trust DIR FILE` now shows a new roster before installing it, and "
        "`fedkd check DIR` shows the installed one.",
        "new-budget": "`fedkd deploy new-budget` is now `fedkd deploy refresh DIR --new-budget`.",
        "rotate-key": "`fedkd deploy rotate-key DIR` is now `fedkd deploy renew DIR`.",
    }
    PANELS: ClassVar = {
        "Try it on one machine": ("demo",),
        "Coordinator: server and clients": ("invite", "admit", "remove"),
        "Coordinator: jobs": ("submit", "jobs", "wait", "cancel", "resume"),
        "Client: keys and data": ("join", "trust", "refresh"),
        "Client: jobs": ("review", "approve", "reject", "fetch"),
        "Any machine": ("up", "status", "down", "renew"),
    }
