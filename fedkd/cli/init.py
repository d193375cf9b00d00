"""``fedkd init``: a scenario for somebody's own data."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fedkd.errors import DataError, ScenarioError, expected, one_of

if TYPE_CHECKING:
    from fedkd.data.profile import ColumnRoles, Columns, DataProfile
    from fedkd.report.terminal.plan import Plan

_NOBODY = "none"


def init(
    data: Annotated[
        Path | None, typer.Argument(help="csv, tsv, jsonl or parquet file, or a folder of them")
    ] = None,
    file: Annotated[
        Path | None, typer.Argument(help="scenario to write; named after the data when absent")
    ] = None,
    *,
    text: Annotated[str | None, typer.Option(help="column that holds the texts")] = None,
    label: Annotated[str | None, typer.Option(help="column that holds the labels")] = None,
    domain: Annotated[
        str | None, typer.Option(help="column that says who holds a row, or 'none'")
    ] = None,
    clients: Annotated[int | None, typer.Option(min=1, help="number of clients")] = None,
) -> None:
    """Look at your data and write a scenario that runs; what is not given is asked or found."""
    from fedkd._utils.files import check_writable, slugify, write_json, write_text
    from fedkd.cli.schema import json_schema
    from fedkd.data.profile import ColumnRoles, infer_column_roles, profile_source, read_columns
    from fedkd.data.readers.sources import resolve_sources
    from fedkd.experiment.scaffold import (
        DEFAULT_NUM_CLIENTS,
        SCHEMA_FILE,
        default_num_clients,
        scaffold_scenario,
    )

    ask = sys.stdin.isatty() and sys.stdout.isatty() and text is None and label is None
    if data is None:
        if not ask:
            raise ScenarioError(expected("data", None, "be given", "fedkd init reviews.csv"))
        data = Path(typer.prompt("Data file"))
    target = file or Path(f"{slugify(data.stem) or 'mine'}.toml")
    if target.exists():
        remedy = f"fedkd init {data} OTHER.toml"
        raise ScenarioError(expected("scenario", str(target), "be a new file", remedy))
    check_writable(target)
    source = _find_source(data)
    (located,) = resolve_sources(source)
    columns = read_columns(located)
    known = ColumnRoles(text, label, "" if domain == _NOBODY else domain)
    roles = infer_column_roles(columns, known)
    if ask:
        roles = _ask_roles(columns, roles)
    profile = profile_source(located, tuple(columns), roles)
    if ask and clients is None and profile.domain is None:
        clients = typer.prompt("Number of clients", default=default_num_clients(profile), type=int)
    name = slugify(target.stem) or "mine"
    draft = scaffold_scenario(name, source, profile, clients)
    try:
        plan = _plan_draft(draft, target)
    except DataError as error:
        if clients is not None or len(profile.domain_counts) <= DEFAULT_NUM_CLIENTS:
            raise
        _plan_draft(
            scaffold_scenario(name, source, profile, DEFAULT_NUM_CLIENTS), target
        )  # or its own error
        relation = (
            f"leave each of its {len(profile.domain_counts)} values a private row to learn from"
        )
        remedy = f"--clients {DEFAULT_NUM_CLIENTS}, which puts several together"
        raise DataError(expected("--domain", profile.domain, relation, remedy)) from error
    write_text(target, draft)
    write_json(target.with_name(SCHEMA_FILE), json_schema())
    _print_next(data, target, profile, plan)


def _find_source(data: Path) -> str:
    """Return the user's file or folder as a scenario names it, even if a known set is called so."""
    from fedkd._utils.files import suggest_path
    from fedkd.data.catalog import load_catalog

    if not data.exists():
        remedy = suggest_path(data) or "`fedkd scenarios`, which lists examples"
        raise DataError(expected("data", str(data), "be a file or folder of your own", remedy))
    return f"./{data}" if str(data) in load_catalog() else str(data)


def _ask_roles(columns: Columns, found: ColumnRoles) -> ColumnRoles:
    """Ask which column holds what; an empty answer takes what was found."""
    from fedkd.data.profile import ColumnRoles
    from fedkd.report.formatting import join_words

    typer.echo(f"Its columns are {join_words(columns)}.")
    text = _ask_column("Column of the texts", columns, found.text)
    label = _ask_column("Column of the labels", columns, found.label)
    question = f"Column that says who holds a row, or {_NOBODY}"
    domain = _ask_column(question, [*columns, _NOBODY], found.domain or _NOBODY)
    return ColumnRoles(text, label, None if domain == _NOBODY else domain)


def _ask_column(question: str, names: Columns | list[str], default: str | None) -> str:
    while (answer := str(typer.prompt(question, default=default))) not in names:
        typer.echo(f"There is no column {answer!r}. Try {one_of(answer, names)}.")
    return answer


def _plan_draft(draft: str, target: Path) -> Plan:
    """Return what the scenario would do, so that none is written that cannot run."""
    import tomllib

    from fedkd.scenario.load import parse_scenario
    from fedkd.task import make_plan

    return make_plan(parse_scenario(tomllib.loads(draft), str(target), draft))


def _print_next(data: Path, target: Path, profile: DataProfile, plan: Plan) -> None:
    """Print what the data were taken for, and what can be done now."""
    from fedkd.experiment.scaffold import describe_labels
    from fedkd.report.formatting import sanitize, shorten
    from fedkd.report.terminal.plan import MAX_NAME_LENGTH
    from fedkd.report.terminal.table import print_text

    names = [shorten(sanitize(client.name), MAX_NAME_LENGTH) for client in plan.clients]
    shown = f"{', '.join(names[:8])}{' …' if len(names) > 8 else ''}"
    print_text(f"data      {data}, {profile.num_samples:,} rows")
    print_text(f"texts     {profile.text}")
    print_text(f"labels    {profile.label}: {describe_labels(profile)}")
    print_text(f"clients   {len(names)}, by {profile.domain or 'chance'}: {shown}")
    for warning in plan.warnings:
        print_text(f"warning   {warning}")
    typer.echo(f"scenario  {target}")
    file = shlex.quote(str(target))
    typer.echo(f"\nfedkd check {file}  # what would leave whom, before anything runs")
    typer.echo(f"fedkd run {file}    # students and a report")
