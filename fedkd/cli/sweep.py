"""``fedkd sweep``: many settings of one scenario, compared on one page."""

from __future__ import annotations

from typing import Annotated

import typer

from fedkd.cli.arguments import Overrides, ScenarioFile


def sweep(
    file: ScenarioFile,
    *,
    overrides: Overrides = None,
    grid: Annotated[
        list[str] | None,
        typer.Option(metavar="KEY=[VALUE,…]", help="values to try; repeat it for more keys"),
    ] = None,
    workers: Annotated[
        int | None, typer.Option(min=1, help="runs side by side; run.num_workers when absent")
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="run more than 500 runs")] = False,
    quiet: Annotated[bool, typer.Option(help="no progress, only the table")] = False,
) -> None:
    """Run a scenario with many settings, side by side, and show which is best."""
    from contextlib import nullcontext

    from fedkd.scenario.load import load_scenario

    def note(line: str) -> None:
        if not quiet:
            typer.echo(line)

    changes = overrides or []
    side_by_side = [] if workers is None else [f"run.num_workers={workers}"]
    scenario = load_scenario(file, [*changes, *side_by_side])
    note(f"sweeping {scenario.name}")  # before what takes seconds to import
    from fedkd._utils.progress import disable_progress
    from fedkd.experiment.results import run_warnings
    from fedkd.sweep.plan import plan_sweep
    from fedkd.sweep.runner import run_sweep
    from fedkd.sweep.summary import print_sweep_table

    plan = plan_sweep(file, changes, grid=grid or [], workers=workers, allow_large=yes)
    with disable_progress() if quiet else nullcontext():
        results = run_sweep(plan, log=note)
    print_sweep_table(results, plan.source)
    for number in results.ranking[:1]:
        for text in run_warnings(results.trials[number].trial.folders):
            typer.echo(f"warning  {text}", err=True)
    for measured in results.trials:
        if measured.result.error:
            typer.echo(f"failed   {measured.trial.name}: {measured.result.error}", err=True)
    typer.echo(f"report   {results.folder / 'report.html'}")
    if any(measured.result.error for measured in results.trials):
        raise typer.Exit(1)
