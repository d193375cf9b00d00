"""Writes ``docs/scenario.md`` from the types that a scenario is read with."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from fedkd.methods import METHODS
from fedkd.models import MODELS, is_pretrained
from fedkd.privacy.mechanisms import MECHANISMS
from fedkd.scenario.config import Scenario
from fedkd.scenario.schema import format_default, is_list, type_name
from fedkd.topics.method import TopicMethod
from fedkd.validation import nested_config_type

PAGE = Path(__file__).with_name("scenario.md")
HEAD = """# Every key of a scenario

A scenario is one TOML file. All keys can be left out but those marked as required; – is no default.
`fedkd schema` prints the same in a terminal, `fedkd schema labels.geometry` one of them.

Editors that read TOML schemas complete the keys, explain them and mark mistakes. `fedkd init`
prepares that; for a scenario of yours write `fedkd schema --json > fedkd-schema.json` beside it
and, as its first line, `#:schema ./fedkd-schema.json`.
"""
METHOD_KEYS = """
A table `aggregation` in `[[method]]` may change any key of [`[aggregation]`](#aggregation)
for this student alone.
"""
COLUMNS = ["", "| key | default | |", "|---|---|---|"]
Rows = dict[str, str]  # a line of a table by its key


def render() -> str:
    """Return the whole page."""
    models = MODELS.built_in()
    trained = {name: kind for name, kind in models.items() if not is_pretrained(name)}
    finished = {name: kind for name, kind in models.items() if is_pretrained(name)}
    lines = [HEAD, "## The file itself", *_table(_rows(Scenario)), *_tables(Scenario)]
    lines += [*_kinds("Methods", "[[method]]", METHODS.built_in(), "name"), METHOD_KEYS]
    lines += _kinds("Methods for topic models", "[[method]]", {"topics": TopicMethod}, "name")
    mechanisms = MECHANISMS.built_in()
    perturbations = {n: kind for n, kind in mechanisms.items() if kind.protection == "heuristic"}
    private = {n: kind for n, kind in mechanisms.items() if n not in perturbations}
    lines += _kinds("Mechanisms", "mechanism", private, "name")
    lines += _kinds("Output perturbations without a guarantee", "mechanism", perturbations, "name")
    lines += _kinds("Models of teachers and students", "[teacher]", trained, "model")
    lines += _kinds("Teachers that exist already", "[teacher]", finished, "model")
    return re.sub(r"\n{3,}", "\n\n", "\n".join(lines)) + "\n"


def _tables(model: type[BaseModel]) -> Iterator[str]:
    """Yield a section for every table of a scenario, and for those in it."""
    written: dict[str, Rows] = {}
    for path, table, field in _walk(model):
        rows = _rows(table)
        heading = f"[[{path}]]" if is_list(field.annotation) else f"[{path}]"
        yield from ("", f"## `{heading}`", "", field.description or _first_line(table))
        alike = (name for name, others in written.items() if others.items() <= rows.items())
        same = next(alike, None)
        if same is not None:
            rows = {key: row for key, row in rows.items() if key not in written[same]}
            link = f"[`{same}`](#{re.sub(r'[^a-z_]', '', same)})"
            yield from ("", f"It has the keys of {link}{', and:' if rows else '.'}")
        elif len(rows) > 3:
            written[heading] = rows
        yield from _table(rows)


def _walk(
    model: type[BaseModel], prefix: str = ""
) -> Iterator[tuple[str, type[BaseModel], FieldInfo]]:
    """Yield path, type and field of every table below one, each before those in it."""
    for name, field in model.model_fields.items():
        table = nested_config_type(field.annotation)
        if table is not None:
            path = f"{prefix}{field.alias or name}"
            yield path, table, field
            yield from _walk(table, f"{path}.")


def _kinds(
    title: str, table: str, classes: Mapping[str, type[BaseModel]], key: str
) -> Iterator[str]:
    """Yield what all kinds of something have in common, then a section for each."""
    kinds = {name: _rows(kind, {key, "aggregation"}, nested=True) for name, kind in classes.items()}
    common = _common(list(kinds.values()))
    yield from ("", f"## {title}", "", f"Keys of `{table}` besides `{key}`.")
    if common:
        yield "All kinds have these; one is repeated below where its default differs."
        yield from _table(common)
    for name, rows in kinds.items():
        yield from ("", f'### `{key} = "{name}"`', "", _first_line(classes[name]))
        yield from _table({k: row for k, row in rows.items() if common.get(k) != row})


def _common(kinds: list[Rows]) -> Rows:
    """Return the keys that all kinds have, each with the line that most of them share."""
    common = {}
    for key in kinds[0]:
        line, times = Counter(rows.get(key, "") for rows in kinds).most_common(1)[0]
        if 2 * times > len(kinds) > 1 and all(key in rows for rows in kinds):
            common[key] = line
    return common


def _first_line(kind: type[BaseModel]) -> str:
    return (kind.__doc__ or "").strip().splitlines()[0]


def _table(rows: Rows) -> list[str]:
    return [*COLUMNS, *rows.values()] if rows else []


def _rows(
    model: type[BaseModel],
    without: set[str] | frozenset[str] = frozenset(),
    prefix: str = "",
    *,
    nested: bool = False,
) -> Rows:
    """Return the keys of a table, with those of tables in it where ``nested``."""
    rows: Rows = {}
    for name, field in model.model_fields.items():
        key, table = field.alias or name, nested_config_type(field.annotation)
        if key in without:
            continue
        if table is None:
            rows[f"{prefix}{key}"] = _row(f"{prefix}{key}", field)
        elif nested:
            rows |= _rows(table, without, f"{prefix}{key}.", nested=True)
    return rows


def _row(key: str, field: FieldInfo) -> str:
    default = "required" if field.is_required() else f"`{format_default(field)}`"
    kinds = type_name(field.annotation).replace(" | ", ", ")
    meaning = f"*{kinds}*: {field.description or key}".replace("|", "\\|")
    return f"| `{key}` | {default.replace('`(absent)`', '–')} | {meaning} |"
