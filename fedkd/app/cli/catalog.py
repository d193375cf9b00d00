"""``fedkd datasets`` and ``fedkd scenarios``: the named datasets and the bundled scenarios."""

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
    """List the bundled scenarios, what each must download, and their files."""
    from fedkd.app.scenario.config import Scenario
    from fedkd.app.scenario.load import example_scenarios, load_scenario
    from fedkd.app.scenario.prerequisites import missing_checkpoints, missing_extras

    folder = None
    width = max(map(len, example_scenarios()))
    indent = " " * (width + 12)
    files = example_scenarios().values()
    for file in sorted(files, key=lambda file: (file.parent, file.stem != "quickstart", file)):
        if folder != file.parent:
            folder = file.parent
            typer.secho(f"{folder.name.upper():<{width}}  DOWNLOAD", bold=True, nl=False)
            typer.echo(f"  {folder / 'NAME.toml'}")
        scenario = load_scenario(file)
        source = scenario.data.source
        server = scenario.server if isinstance(scenario, Scenario) else None
        sources = [source] if isinstance(source, str) else source
        transfer = scenario.plan.data.transfer
        status = _download_size(*sources, transfer.source, server and server.source)
        checkpoints = missing_checkpoints(scenario)
        extras = missing_extras(scenario)
        if status == "ready":
            status = "model" if checkpoints else "extra" if extras else "offline"
        title = file.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")
        line = f"{file.stem:<{width}}  {status:>8}  {title}"
        typer.echo(textwrap.fill(line, 80, subsequent_indent=indent))
        needs = [f"+ {name}" for name in checkpoints]
        needs += [f'+ pip install ".[{extra}]" in your clone' for extra in extras]
        for need in needs:
            typer.echo(f"{indent[: max(2, 80 - len(need))]}{need}")
    typer.echo(
        "\nRun one with `fedkd run NAME`, or copy its file. Those marked offline need\n"
        "nothing more on this machine. Data and models are downloaded on first use."
    )


def _download_size(*sources: object) -> str:
    """Return the total size of the datasets that are not available locally, or "ready"."""
    from fedkd.data.catalog.recipes import dataset_name, find_dataset, load_catalog
    from fedkd.results.formatting import format_bytes

    names = {dataset_name(source) for source in sources if isinstance(source, str)}
    missing = [r for n, r in load_catalog().items() if n in names and not find_dataset(n)]
    files = {file for recipe in missing for file in recipe.files}
    return format_bytes(sum(file.size for file in files)) if files else "ready"
