"""A scenario and its overrides, as every command that runs one takes them."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer


def complete_scenario(incomplete: str) -> list[str]:
    """Return what a shell offers: examples, folders and TOML files whose names begin so."""
    from fedkd._utils.files import bundled_path

    examples = sorted(file.stem for file in bundled_path("scenarios").glob("*.toml"))
    folder = Path(incomplete).parent if not incomplete.endswith("/") else Path(incomplete)
    paths = sorted(folder.glob("*")) if folder.is_dir() else []
    offered = [
        *(f"{path}/" for path in paths if path.is_dir() and not path.name.startswith(".")),
        *(str(path) for path in paths if path.suffix == ".toml"),
        *examples,
    ]
    return [name for name in offered if name.startswith(incomplete)]


ScenarioFile = Annotated[
    Path,
    typer.Argument(
        help="scenario file (TOML) or name (`fedkd scenarios`)",
        show_default=False,
        autocompletion=complete_scenario,
    ),
]
Overrides = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help='override a key, such as "seeds=[0,1]"'),
]
