"""``fedkd datasets`` and ``fedkd scenarios``: the named datasets and the bundled scenarios."""

from __future__ import annotations

import textwrap
from typing import Annotated

import typer

from fedkd.errors import rescope_error_key


def datasets(
    names: Annotated[list[str] | None, typer.Argument(help="Datasets to download.")] = None,
) -> None:
    """List the named datasets, or download some and print their directories."""
    from fedkd.app.report.terminal.table import print_table
    from fedkd.data.catalog.download import fetch_dataset
    from fedkd.data.catalog.recipes import dataset_cache, load_catalog

    with rescope_error_key("data.source", "NAMES"):
        for name in names or ():
            typer.echo(fetch_dataset(name))
    if not names:
        rows = [[n, r.description, r.license, _download_size(n)] for n, r in load_catalog().items()]
        print_table(["dataset", "content", "license", "download"], rows, left=3)
        typer.echo(f"\nDatasets are downloaded on first use, to {dataset_cache()}.")


def scenarios() -> None:
    """List the bundled scenarios. Run one with `fedkd run NAME`."""
    from fedkd.app.scenario.config import Scenario
    from fedkd.app.scenario.load import example_scenarios, load_scenario

    group = ""
    width = max(map(len, example_scenarios()))
    for file in sorted(example_scenarios().values()):
        if group != file.parent.name:
            group = file.parent.name
            typer.secho(f"{group.upper():<{width}}  {'DATA':>8}", bold=True)
        scenario = load_scenario(file)
        source = scenario.data.source
        server = scenario.server if isinstance(scenario, Scenario) else None
        sources = [source] if isinstance(source, str) else source
        transfer = scenario.plan.data.transfer
        size = _download_size(*sources, transfer.source, server and server.source)
        title = file.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")
        line = f"{file.stem:<{width}}  {size:>8}  {title}"
        typer.echo(textwrap.fill(line, 80, subsequent_indent=" " * (width + 12)))
    typer.echo("\nData that is not ready is downloaded on first use, as are pretrained models.")


def _download_size(*sources: object) -> str:
    """Return the total size of the datasets that are not available locally, or "ready"."""
    from fedkd.data.catalog.recipes import dataset_name, find_dataset, load_catalog
    from fedkd.results.formatting import format_bytes

    names = {dataset_name(source) for source in sources if isinstance(source, str)}
    missing = [r for n, r in load_catalog().items() if n in names and not find_dataset(n)]
    files = {file for recipe in missing for file in recipe.files}
    return format_bytes(sum(file.size for file in files)) if files else "ready"
