"""``fedkd init``: generate a scenario for a user's dataset."""

from __future__ import annotations

import shlex
import sys
import tomllib
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fedkd.app.scenario.paths import relative_path, resolve_paths
from fedkd.errors import DataError, ScenarioError, closest, rescope_error_key

if TYPE_CHECKING:
    from fedkd.app.experiment.profile import ColumnRoles, Columns, DataProfile
    from fedkd.app.report.terminal.plan import Plan
    from fedkd.data.readers.sources import ResolvedSource

_NO_COLUMN = "none"


def init(
    data: Annotated[
        Path | None, typer.Argument(help="CSV, TSV, JSON, Parquet or npz file, or a directory.")
    ] = None,
    files: Annotated[
        list[Path] | None,
        typer.Argument(
            help="More data files, one per client, and last the .toml file to write, which is "
            "named after the data by default."
        ),
    ] = None,
    *,
    text: Annotated[
        str | None,
        typer.Option(help="Text column, 'first,second' for pairs, or 'none' for a table."),
    ] = None,
    label: Annotated[str | None, typer.Option(help="Name of the label column.")] = None,
    domain: Annotated[
        str | None, typer.Option(help="Column that assigns samples to clients, or 'none'.")
    ] = None,
    order: Annotated[
        str | None, typer.Option(help="Class order: 'low,medium,high', 'numeric' or 'none'.")
    ] = None,
    clients: Annotated[int | None, typer.Option(min=1, help="Number of clients.")] = None,
    teacher: Annotated[
        list[str] | None,
        typer.Option(help="Classifier or predictions file to distill without labels. Repeatable."),
    ] = None,
) -> None:
    """Generate a scenario for your dataset. Missing options are inferred or prompted for."""
    from fedkd._utils.files import slugify, truncate_name
    from fedkd.app.experiment.profile import (
        ColumnRoles,
        infer_column_roles,
        profile_sources,
        read_columns,
    )
    from fedkd.app.experiment.scaffold import (
        default_num_clients,
        scaffold_scenario,
        scaffold_unlabeled,
    )
    from fedkd.app.report.terminal.table import print_text

    can_ask = sys.stdin.isatty() and sys.stdout.isatty()
    interactive = can_ask and text is None and label is None
    data, resolved, target = _find_paths(data, files or [], can_ask=can_ask)
    sources = [relative_path(source.spec, target.parent) for source in resolved]
    columns = max(map(read_columns, resolved), key=len)
    domain = domain or (_NO_COLUMN if len(sources) > 1 else domain)
    given = ColumnRoles(_column(text), label, _column(domain))
    roles = infer_column_roles(columns, given)
    name = slugify(target.stem).lstrip("._-") or truncate_name("", target.stem)
    if teacher:
        if label or order or clients or given.domain:
            message = "$key cannot be combined with --label, --order, --domain or --clients."
            raise ScenarioError(message, key="--teacher")
        teachers = [relative_path(t, target.parent) if Path(t).exists() else t for t in teacher]
        text = roles.text or (_ask_column("Text column", columns, None) if can_ask else "text")
        draft = scaffold_unlabeled(name, sources, text, teachers)
        with rescope_error_key("data.text_column", "--text"):
            plan = _plan_draft(draft, target)
        print_text(f"texts     {text}: {plan.num_transfer:,} distinct unlabeled samples")
        print_text(f"classes   {', '.join(plan.class_names)}")
        _write_scenario(target, draft, plan)
        return
    if interactive or (can_ask and None in (roles.text, roles.label)):
        roles = _ask_roles(columns, roles)
    profile = profile_sources(resolved, tuple(columns), roles)
    positions = _choose_order(profile, order, can_ask=can_ask)
    for index, source in enumerate(resolved):  # Kaggle's test.csv has no labels
        has_test = "test" in source.files and len(source.files["train"]) == 1
        if has_test and roles.label not in read_columns(source, "test"):
            sources[index] = relative_path(source.files["train"][0], target.parent)
    if interactive and clients is None and profile.domain is None and len(sources) == 1:
        clients = typer.prompt("Number of clients", default=default_num_clients(profile), type=int)
    draft = scaffold_scenario(name, sources, profile, positions, clients)
    try:
        plan = _plan_draft(draft, target)
    except DataError as error:
        if (error.key or "").startswith("clients"):
            error.add_hint("To use fewer clients, pass `--clients N`.")
        raise
    _print_summary(data, profile, plan, by_file=len(plan.clients) == len(sources) > 1)
    print_text(f"order     {' < '.join(sorted(positions, key=positions.__getitem__)) or 'none'}")
    _write_scenario(target, draft, plan)


def _find_paths(
    data: Path | None, files: list[Path], *, can_ask: bool
) -> tuple[Path, tuple[ResolvedSource, ...], Path]:
    """Return the location of the data, its sources and the scenario file to write."""
    from fedkd._utils.files import check_writable, suggest_path
    from fedkd.data.readers.sources import find_client_files, resolve_sources

    if data is None:
        if not can_ask:
            raise ScenarioError("Pass a data file, as in `fedkd init reviews.csv`.", key="data")
        data = Path(typer.prompt("Data file"))
    paths = [data, *files]
    file = paths.pop() if files and files[-1].suffix == ".toml" else None
    if len(paths) == 1:
        paths = find_client_files(data) or paths
    else:
        data = data.parent
    target = file or Path(f"{data.stem.replace(' ', '-').lstrip('.-') or 'mine'}.toml")
    if target.exists():
        hint = f"Choose another name: `fedkd init {data} OTHER.toml`."
        raise ScenarioError("$value already exists.", key="scenario", value=str(target), hint=hint)
    check_writable(target)
    if missing := next((path for path in paths if not path.exists()), None):
        message = "The data file or directory $value does not exist."
        raise DataError(message, key="data", value=str(missing), suggestion=suggest_path(missing))
    with rescope_error_key("data.source", "DATA"):
        return data, resolve_sources([relative_path(path, Path()) for path in paths]), target


def _choose_order(profile: DataProfile, order: str | None, *, can_ask: bool) -> dict[str, Decimal]:
    """Return the positions of ordinal classes from ``--order``, their names or a prompt."""
    from fedkd.app.experiment.profile import infer_label_order
    from fedkd.data.readers.cleaning import all_numeric, sort_class_names

    names = sort_class_names(profile.class_counts)
    if order is None:
        if (inferred := infer_label_order(profile.label, names)) is not None:
            return inferred
        if not (can_ask or profile.text):  # In tables, numbers are usually class codes.
            return {}
        question = f"Are the classes {', '.join(names)} ordered, like ratings?"
        if not can_ask:
            hint = "Pass `--order numeric` if so, or else `--order none`."
            raise DataError(question, key="--order", code="undetected_order", hint=hint)
        order = "numeric" if typer.confirm(question) else "none"
    if order == "numeric" and all_numeric(names):
        return {name: Decimal(name) for name in names}
    listed = [] if order == "none" else [name.strip() for name in order.split(",")]
    if listed and sorted(listed) != sorted(names):
        message = f"$key is $value, but it must list each class once: {','.join(names)}."
        raise DataError(message, key="--order", value=order)
    return {name: Decimal(index) for index, name in enumerate(listed)}


def _column(choice: str | None) -> str | None:
    return "" if choice == _NO_COLUMN else choice


def _ask_roles(columns: Columns, inferred: ColumnRoles) -> ColumnRoles:
    from fedkd.app.experiment.profile import ColumnRoles, infer_column_roles
    from fedkd.app.report.formatting import join_words

    typer.echo(f"The columns are {join_words(columns)}.")
    default = _NO_COLUMN if inferred.text == "" else inferred.text
    choices = [*columns, _NO_COLUMN]
    if inferred.input_type == "pair":
        default = ",".join(inferred.features)
        choices.append(default)
    text = _ask_column(f"Text column, or {_NO_COLUMN} for a table", choices, default)
    label = _ask_column("Label column", columns, inferred.label)
    question = f"Column that assigns samples to clients, or {_NO_COLUMN}"
    domain = _ask_column(question, [*columns, _NO_COLUMN], inferred.domain or _NO_COLUMN)
    return infer_column_roles(columns, ColumnRoles(_column(text), label, _column(domain)))


def _ask_column(question: str, names: Columns | list[str], default: str | None) -> str:
    while (choice := str(typer.prompt(question, default=default))) not in names:
        match = closest(choice, names)
        hint = f"Did you mean {match!r}?" if match else f"Choose from {', '.join(names)}."
        typer.echo(f"There is no column {choice!r}. {hint}")
    return choice


def _plan_draft(draft: str, target: Path) -> Plan:
    """Plan the generated scenario to verify that it can run before writing it."""
    from fedkd.app.scenario.load import parse_scenario
    from fedkd.app.tasks.task_type import make_plan

    target.parent.mkdir(parents=True, exist_ok=True)  # or paths such as ../data.csv do not open
    values = resolve_paths(tomllib.loads(draft), target.parent)
    return make_plan(parse_scenario(values, str(target), draft))


def _print_summary(data: Path, profile: DataProfile, plan: Plan, *, by_file: bool) -> None:
    from fedkd._utils.text import sanitize
    from fedkd.app.experiment.scaffold import describe_labels
    from fedkd.app.report.formatting import shorten
    from fedkd.app.report.terminal.plan import MAX_NAME_LENGTH
    from fedkd.app.report.terminal.table import print_text

    names = [shorten(sanitize(client.name), MAX_NAME_LENGTH) for client in plan.clients]
    shown = f"{', '.join(names[:8])}{' …' if len(names) > 8 else ''}"
    print_text(f"data      {data}, {profile.num_samples:,} samples")
    texts = ", ".join(profile.features) if profile.inputs.name == "pair" else profile.text
    print_text(f"texts     {texts}" if texts else f"inputs    {profile.inputs}")
    if profile.inputs.name == "table" and profile.unused:
        print_text(f"ignored   {', '.join(profile.unused)} (IDs, free text or copies of the label)")
    print_text(f"labels    {profile.label}: {describe_labels(profile)}")
    by = profile.domain or ("file" if by_file else "random split")
    print_text(f"clients   {len(names)}, by {by}: {shown}")


def _write_scenario(target: Path, draft: str, plan: Plan) -> None:
    """Save the scenario with its schema, and print its warnings and the next steps."""
    from fedkd._utils.files import write_json, write_text
    from fedkd.app.cli.schema import json_schema
    from fedkd.app.experiment.scaffold import SCHEMA_FILE
    from fedkd.app.report.terminal.table import print_text

    write_text(target, draft)
    write_json(target.with_name(SCHEMA_FILE), json_schema())
    for warning in plan.warnings:
        print_text(f"warning   {warning}")
    typer.echo(f"scenario  {target}")
    file = shlex.quote(str(target))
    typer.echo(f"\nfedkd check {file}  # preview the run and what clients would send")
    typer.echo(f"fedkd run {file}    # train the students and write a report")
