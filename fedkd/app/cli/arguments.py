"""Arguments and options shared by several commands."""

from pathlib import Path
from typing import Annotated

import typer


def complete_scenario(incomplete: str) -> list[str]:
    """Return shell completions: matching directories, TOML files and example scenarios."""
    from fedkd._utils.files import bundled_path

    examples = sorted(file.stem for file in bundled_path("scenarios").rglob("*.toml"))
    folder = Path(incomplete).parent if not incomplete.endswith("/") else Path(incomplete)
    paths = sorted(folder.glob("*")) if folder.is_dir() else []
    candidates = [
        *(f"{path}/" for path in paths if path.is_dir() and not path.name.startswith(".")),
        *(str(path) for path in paths if path.suffix == ".toml"),
        *examples,
    ]
    return [name for name in candidates if name.startswith(incomplete)]


ScenarioFile = Annotated[
    Path,
    typer.Argument(
        help="Scenario file (TOML), or a name from `fedkd scenarios`.",
        show_default=False,
        autocompletion=complete_scenario,
    ),
]
Overrides = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help='Override a key, such as "seeds=[0,1]".'),
]
RunPath = Annotated[
    Path,
    typer.Argument(metavar="RUN", help="Run directory. runs/NAME means the run that you last ran."),
]
StudentPath = Annotated[
    Path,
    typer.Argument(
        metavar="RUN", help="Run or student directory. runs/NAME means the run that you last ran."
    ),
]
MethodName = Annotated[str | None, typer.Option(help="Distillation method. Defaults to the first.")]
Quiet = Annotated[bool, typer.Option("--quiet", help="Hide progress and print only the results.")]


def ask(question: str) -> str:
    """Return the lowercase answer to a question without a default, or "" if there is no input."""
    try:
        return str(typer.prompt(question)).strip().lower()
    except typer.Abort:
        typer.echo()
        return ""
