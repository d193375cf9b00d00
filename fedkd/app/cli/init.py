"""``fedkd init``: generate a scenario for a user's dataset."""

import shlex
import sys
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fedkd.app.scenario.paths import relative_path, resolve_paths
from fedkd.errors import DataError, ScenarioError, is_note, rescope_error_key, use_arguments

if TYPE_CHECKING:
    from fedkd.app.infer.request import UserRequest
    from fedkd.app.infer.settings import TransferChoice
    from fedkd.app.report.terminal.dry_run import DryRun
    from fedkd.data.bins import Bins
    from fedkd.data.readers.sources import ResolvedSource
    from fedkd.data.roles.choices import Prompts
    from fedkd.data.roles.data_profile import ColumnRoles, Columns, DataProfile, Tables
    from fedkd.data.roles.label_column import LabelColumn

_MAX_COLUMNS_LENGTH = 480
_SHARE_OPTIONS = {
    "privacy.allow": "--share",
    "data.transfer.source": "--public",
    "labels.bins": "--bins",
}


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
    group: Annotated[
        str | None, typer.Option(help="Column with a person's or ticket's ID, or 'none'.")
    ] = None,
    bins: Annotated[
        str | None,
        typer.Option(
            help="Number of bins for a continuous label, 0 for classes, or edges: '0,5,9'."
        ),
    ] = None,
    order: Annotated[
        str | None, typer.Option(help="Class order: 'low,medium,high', 'numeric' or 'none'.")
    ] = None,
    clients: Annotated[int | None, typer.Option(min=1, help="Number of clients.")] = None,
    public: Annotated[
        str | None, typer.Option(help="Unlabeled public data to use instead of synthetic samples.")
    ] = None,
    share: Annotated[
        str | None,
        typer.Option(help="What may leave a site: probabilities, validation or embeddings."),
    ] = None,
    public_samples: Annotated[
        int | None, typer.Option(min=1, help="Number of your own samples to treat as public.")
    ] = None,
    backbone: Annotated[
        str | None, typer.Option(help="Frozen vision model, with which images need no public data.")
    ] = None,
    topics: Annotated[
        int | None, typer.Option(min=2, help="Number of topics to find, instead of classifying.")
    ] = None,
) -> None:
    """Generate a scenario for your dataset. Missing options are inferred or asked for."""
    from fedkd.app.cli.init_file import render_scenario
    from fedkd.app.cli.init_prompts import (
        TerminalPrompts,
        ask_num_clients,
        choose_order,
        choose_transfer,
    )
    from fedkd.app.infer.settings import (
        TransferChoice,
        classifier_settings,
        divide_corpus,
        divide_files,
        topic_settings,
    )
    from fedkd.app.infer.site_roles import read_public_columns
    from fedkd.data.roles.choices import choose_roles, choose_text, to_column
    from fedkd.data.roles.data_profile import ColumnRoles, read_tables
    from fedkd.data.roles.features import explain_unused
    from fedkd.data.roles.texts import settle_text
    from fedkd.topics.data.documents import is_octis

    request, limit = _validate(share, public)
    edges = _read_bins(bins)
    can_ask = sys.stdin.isatty() and sys.stdout.isatty()
    prompts = TerminalPrompts() if can_ask else None
    interactive = can_ask and text is None and label is None
    data, resolved, target = _find_paths(data, files or [], can_ask=can_ask)
    # The documents of an OCTIS corpus are no table: their file has no header.
    has_octis = topics and is_octis(data)
    specs = [data] if has_octis else [source.spec for source in resolved]
    sources = [relative_path(spec, target.parent) for spec in specs]
    given = ColumnRoles(
        to_column(text),
        label,
        to_column(domain or ("" if len(sources) > 1 else None)),
        group=to_column(group),
    )
    tables: Tables = {} if has_octis else read_tables(resolved, given)
    tables, given = settle_text(tables, given, partial(read_public_columns, public))
    transfer = TransferChoice(public, public_samples, backbone)
    if topics:
        _refuse_with_topics(order, edges, given.domain, public_samples, backbone)
        given = replace(given, text=None if has_octis else choose_text(tables, given, prompts))
        settings = topic_settings(request, given, topics, divide_corpus(len(sources), clients))
        _init_topics(_with_sources(settings, target, sources) | limit, transfer, target)
        return
    roles, left_out, role_guesses = choose_roles(tables, given, prompts, confirm=interactive)
    column = _read_label(resolved, tables, roles, edges, order=order, prompts=prompts)
    profile = column.profile
    left_out = explain_unused(profile, tables, left_out)
    positions, order_guesses = (
        ({}, []) if profile.bins else choose_order(column, order, can_ask=can_ask)
    )
    transfer = choose_transfer(profile, transfer, target.parent, can_ask=can_ask)
    parts = [
        *tables.values(),
        *_read_test_files(resolved, profile.label, sources, left_out, target),
    ]
    if interactive and clients is None and profile.domain is None and len(sources) == 1:
        clients = ask_num_clients(profile, transfer)
    request = replace(request, public=transfer.source)  # It may have been asked for.
    division = divide_files(profile, len(sources), clients, transfer)
    settings = classifier_settings(request, profile, positions, division, transfer) | limit
    with _drafted_schema(request, profile, parts, target, settings) as schema_file:
        draft = render_scenario(_with_sources(settings, target, sources), profile)
        plan = _plan_draft(draft, target)
    _print_summary(data, column, plan, left_out, positions=positions)
    _print_guesses([*role_guesses, *column.guesses, *order_guesses], schema_file, parts)
    _write_scenario(target, draft, plan, schema_file)


def _refuse_with_topics(*options: object) -> None:
    if any(options):
        message = "$key only takes --text, --label, --group, --clients, --public and --share."
        raise ScenarioError(message, key="--topics")


def _validate(share: str | None, public: str | None) -> tuple[UserRequest, dict[str, Any]]:
    """Return the request of these options, and the table that ``--share`` stands for."""
    from fedkd.app.infer.request import UserRequest
    from fedkd.federation.privacy.allow_list import shared_entries

    limit = {} if share is None else {"privacy": {"allow": list(shared_entries(share, "--share"))}}
    return UserRequest.of(limit | {"data": {"transfer": {"source": public}}}), limit


def _read_label(
    sources: Sequence[ResolvedSource],
    tables: Tables,
    roles: ColumnRoles,
    bins: int | Bins | None,
    *,
    order: str | None,
    prompts: Prompts | None,
) -> LabelColumn:
    """Read the label column. An ``--order`` says that it has classes, and may list them."""
    from fedkd.data.roles.features import profile_tables
    from fedkd.data.roles.label_column import read_label_column

    with rescope_error_key("data.label_column", "--label"):
        return read_label_column(
            tables,
            roles,
            partial(profile_tables, sources, tables, roles),
            bins=0 if order and not bins else bins,
            settings={"keep": [name.strip() for name in (order or "").split(",")]},
            prompts=prompts,
        )


def _read_bins(text: str | None) -> int | Bins | None:
    """Return the count or the edges that ``--bins`` gives."""
    from fedkd.data.bins import read_bins

    value: object = text
    with suppress(ValueError):  # The text is then refused.
        value = text and (list(map(float, text.split(","))) if "," in text else int(text))
    return read_bins(value, "--bins")


def _read_test_files(
    resolved: Sequence[ResolvedSource],
    label: str,
    sources: list[str],
    left_out: dict[str, str],
    target: Path,
) -> Iterator[Columns]:
    """Yield the labeled test sets. Move any other from ``sources`` to ``left_out``, in place."""
    from fedkd.data.roles.data_profile import read_columns

    for index, source in enumerate(resolved):
        test = (
            read_columns(source, "test", label=label, known=[label])
            if "test" in source.files
            else None
        )
        if test is not None and label in test:
            yield test
        elif test is not None and len(source.files["train"]) == 1:  # as in Kaggle's competitions
            sources[index] = relative_path(source.files["train"][0], target.parent)
            left_out[source.origin("test")] = "a test file without labels"


def _with_sources(settings: Mapping[str, Any], target: Path, sources: list[str]) -> dict[str, Any]:
    from fedkd._utils.files import slugify, truncate_name

    name = slugify(target.stem).lstrip("._-") or truncate_name("", target.stem)
    data = {"source": sources if len(sources) > 1 else sources[0], **settings["data"]}
    return {"name": name, **settings, "data": data}


def _init_topics(settings: dict[str, Any], transfer: TransferChoice, target: Path) -> None:
    from fedkd.app.cli.init_file import render_scenario
    from fedkd.app.report.terminal.table import print_text

    if public := transfer.relative_to(target.parent).source:
        settings["data"]["transfer"] = {"source": public}
    draft = render_scenario(settings, None)
    with rescope_error_key("data.text_column", "--text"):
        plan = _plan_draft(draft, target)
    print_text(f"documents {dict(plan.data)['documents']}")
    _write_scenario(target, draft, plan)


@contextmanager
def _drafted_schema(
    request: UserRequest,
    profile: DataProfile,
    tables: Sequence[Columns],
    target: Path,
    settings: dict[str, Any],
) -> Iterator[Path | None]:
    """Write a data schema beside the scenario, and name it in the scenario's ``settings``.

    Yields:
        The file, which is removed again if the block fails, or None for inputs without a schema.
    """
    from fedkd.app.infer.settings import draft_data_schema, violates_schema

    data = settings["data"]
    has_backbone = settings["student"].get("model") == "backbone"
    schema = draft_data_schema(profile, tables, request, has_backbone=has_backbone)
    if schema is None:
        yield None
        return
    file = target.with_suffix(".schema.json")
    if file.exists():
        hint = f"Delete it, or choose another name than {target.name} for the scenario."
        raise ScenarioError("$value already exists.", key="schema", value=str(file), hint=hint)
    file.parent.mkdir(parents=True, exist_ok=True)
    schema.write(file)
    data["schema"] = file.name
    if violates_schema(schema, profile, tables):
        data["on_bad_cells"] = "repair"
    try:
        yield file
    except BaseException:
        file.unlink()
        raise


def _find_paths(
    data: Path | None, files: list[Path], *, can_ask: bool
) -> tuple[Path, tuple[ResolvedSource, ...], Path]:
    """Return the location of the data, its sources and the scenario file to write."""
    from fedkd._utils.file_access import check_writable, suggest_path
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


def _plan_draft(draft: str, target: Path) -> DryRun:
    """Plan the generated scenario to verify that it can run before writing it."""
    from fedkd.app.run.task_type import make_plan
    from fedkd.app.scenario.load import parse_scenario

    target.parent.mkdir(parents=True, exist_ok=True)  # or paths such as ../data.csv do not open
    try:
        values = resolve_paths(tomllib.loads(draft), target.parent)
        with use_arguments(_SHARE_OPTIONS if "privacy" in values else {}):
            return make_plan(parse_scenario(values, str(target), draft))
    except ScenarioError as error:
        if error.code == "schema_required":  # Its draft is deleted with the scenario.
            error.hint = (
                "Pass public rows with `--public`. Or omit `--share`, edit the drafted schema, and "
                "set `privacy.allow` in the scenario."
            )
        raise
    except DataError as error:
        if (error.key or "").startswith("clients"):
            error.add_hint("To use fewer clients, pass `--clients N`.")
        elif error.key == "data.transfer.from" or error.code == "empty_vocabulary":
            error.add_hint("Or pass `--public PATH`, `--public-samples N` or fewer `--clients`.")
        raise


def _print_summary(
    data: Path,
    column: LabelColumn,
    plan: DryRun,
    left_out: Mapping[str, str],
    *,
    positions: Mapping[str, Decimal],
) -> None:
    from fedkd.app.cli.init_file import describe_labels
    from fedkd.app.report.terminal.dry_run import MAX_NAME_LENGTH
    from fedkd.app.report.terminal.table import print_text
    from fedkd.results.formatting import shorten
    from fedkd.text import sanitize

    profile = column.profile
    print_text(f"data      {data}, {profile.num_samples:,} samples")
    if profile.text or profile.inputs.name == "pair":
        print_text(f"texts     {profile.text or ', '.join(profile.features)}")
    elif profile.inputs.name == "table" and profile.features:
        shown = shorten(sanitize(", ".join(profile.features)), _MAX_COLUMNS_LENGTH)
        print_text(f"inputs    {len(profile.features)} columns: {shown}")
    else:
        print_text(f"inputs    {profile.inputs}")
    for reason in dict.fromkeys(left_out.values()):
        names = (name or "the unnamed column" for name in left_out if left_out[name] == reason)
        print_text(f"left out  {sanitize(', '.join(names))} ({reason})")
    print_text(f"labels    {profile.label}: {describe_labels(profile)}")
    for marker, count in column.unlabeled.items():
        print_text(f"unlabeled {count:,} rows with {sanitize(marker)}")
    if profile.bins:
        print_text("order     bins of a continuous target; predictions include the expected value")
    else:
        print_text(
            f"order     {' < '.join(sorted(positions, key=positions.__getitem__)) or 'none'}"
        )
    if profile.group:
        print_text(f"groups    {profile.group}: each stays in one split and client; not an input")
    clients = [shorten(sanitize(client.name), MAX_NAME_LENGTH) for client in plan.clients]
    shown = f"{', '.join(clients[:8])}{' …' if len(clients) > 8 else ''}"
    by_file = plan.scenario.clients.partition.by == "source"
    by = profile.domain or ("file" if by_file else "random split")
    print_text(f"clients   {len(clients)}, by {by}: {shown}")
    print_text(f"transfer  {_describe_transfer(plan)}")


def _print_guesses(guesses: list[str], schema_file: Path | None, tables: Sequence[Columns]) -> None:
    """Warn about the guessed roles, and about columns that the schema could read in another way."""
    from fedkd.app.report.terminal.table import print_text
    from fedkd.data.schema import DataSchema
    from fedkd.data.schema.readings import describe_readings
    from fedkd.text import sanitize

    readings = describe_readings(DataSchema.read(schema_file), tables) if schema_file else []
    for warning in (*guesses, *readings):
        print_text(f"{'note' if is_note(warning) else 'warning':9} {sanitize(warning)}")


def _describe_transfer(plan: DryRun) -> str:
    from fedkd.federation.privacy.description import describe_disclosure

    source = plan.scenario.plan.data.transfer.source
    if plan.num_disclosed:
        return describe_disclosure(plan.num_disclosed)
    if source:
        return f"{plan.num_transfer:,} public samples from {Path(source).name}"
    is_skipped = any(getattr(text, "code", "") == "statistics_skipped" for _, text in plan.releases)
    is_skipped |= plan.scenario.plan.data.transfer.from_ == "schema"
    origin = "the schema" if is_skipped else "the clients' summed statistics"
    return (
        f"{plan.num_transfer:,} synthetic samples from {origin}. None of "
        "your training samples is public. If you have public data, pass `--public`."
    )


def _write_scenario(
    target: Path, draft: str, plan: DryRun, data_schema: Path | None = None
) -> None:
    """Save the scenario with its editor schema, and print its warnings and the next steps."""
    from fedkd._utils.files import write_text
    from fedkd.app.cli.init_file import BUNDLED_SCHEMA, SCHEMA_FILE
    from fedkd.app.report.terminal.table import print_text
    from fedkd.federation.privacy.allow_list import DEFAULTS

    write_text(target, draft)
    write_text(target.with_name(SCHEMA_FILE), BUNDLED_SCHEMA.read_text(encoding="utf-8"))
    if DEFAULTS not in (allow := plan.scenario.plan.privacy.allow):
        print_text(f"allowed   {', '.join(allow)}")
    for note in plan.notes:
        print_text(f"note      {note}")
    for warning in plan.warnings:
        print_text(f"warning   {warning}")
    if data_schema is not None:
        print_text(
            f"schema    {data_schema} derives from your files. Review its types, ranges and "
            "categories before you share it: differential privacy does not cover it."
        )
    typer.echo(f"scenario  {target}")
    file = shlex.quote(str(target))
    typer.echo(f"\nfedkd check {file}  # preview the run and what clients would send")
    typer.echo(f"fedkd run {file}    # train the students and write a report")
