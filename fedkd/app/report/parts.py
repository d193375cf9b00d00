"""The Jinja environment for ``templates/``, with its filters and helper functions.

Templates are read at render time. Flower's app bundle omits them, so the client and server apps
may import this module but must not render.
"""

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from io import StringIO
from itertools import pairwise
from typing import Any
from urllib.parse import quote

from jinja2 import Environment, PackageLoader, StrictUndefined, select_autoescape
from markupsafe import Markup

from fedkd.app.report.metrics import Metric, ScoreGroup
from fedkd.results.formatting import (
    MINUS,
    drop_empty_columns,
    format_interval,
    format_number,
    select_notes,
    shorten,
)
from fedkd.text import guard_formula, sanitize

_MAX_WORD_LENGTH = 24
_CSV_SUFFIXES = ("", " ±", " difference", " difference ±")
# Allow line breaks after separators and inside overlong words.
_BREAKS = re.compile(rf"[/_]+|[^\s/_-]{{{_MAX_WORD_LENGTH}}}")
_CODE = re.compile(r"`([^`]+)`")


def render_template(template: str, /, **values: Any) -> str:
    """Render a file in ``templates/``. Values are escaped in HTML; undefined ones raise."""
    return _environment().get_template(template).render(values)


@cache
def _environment() -> Environment:
    environment = Environment(
        loader=PackageLoader("fedkd.app.report"),
        autoescape=select_autoescape(["html"]),
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters.update(breakable=add_word_breaks, number=format_number, shorten=shorten)
    environment.filters.update(interval=format_interval, sanitize=sanitize, code=mark_code)
    environment.globals.update(csv_data_uri=csv_data_uri, score_rows=score_rows)
    environment.globals.update(any_epsilon=any_epsilon, drop_empty_columns=drop_empty_columns)
    environment.globals.update(select_notes=select_notes)
    return environment


def add_word_breaks(text: object) -> Markup:
    """Escape a name and insert ``<wbr>`` line break opportunities. Markup is returned unchanged."""
    if isinstance(text, Markup):
        return text
    ends = [match.end() for match in _BREAKS.finditer(str(text))]
    return Markup("<wbr>").join(str(text)[start:end] for start, end in pairwise([0, *ends, None]))


def mark_code(text: str) -> Markup:
    """Escape a message, and show the commands and keys between backticks as code."""
    parts = _CODE.split(text)
    code = Markup("<code>{}</code>")
    return Markup().join(code.format(p) if index % 2 else p for index, p in enumerate(parts))


def csv_data_uri(rows: Iterable[Sequence[object]]) -> str:
    """Encode a table as a CSV data URI."""
    buffer = StringIO()
    csv.writer(buffer, lineterminator="\n").writerows([_cell(cell) for cell in row] for row in rows)
    return f"data:text/csv;charset=utf-8,{quote(buffer.getvalue(), safe=',.:;/()')}"


def any_epsilon(groups: Sequence[ScoreGroup]) -> bool:
    """Return whether any row of a metrics table is a model with a privacy guarantee."""
    header, _ = drop_empty_columns(["", "ε"], [["", row.epsilon] for g in groups for row in g.rows])
    return "ε" in header


def score_rows(metrics: Sequence[Metric], groups: Sequence[ScoreGroup]) -> Iterator[list[object]]:
    """Yield the CSV header and rows of a metrics table, with one number per cell."""
    has_epsilon = any_epsilon(groups)
    titles = [f"{m.title}{kind}" for m in metrics for kind in _CSV_SUFFIXES]
    yield ["group", "name", *titles, *(["epsilon"] if has_epsilon else [])]
    for group in groups:
        for row in group.rows:
            cells = (cell.numbers or (cell.value, None, None, None) for cell in row.cells)
            values = [value for numbers in cells for value in numbers]
            yield [group.title, row.name, *values, *([row.epsilon] if has_epsilon else [])]


def _cell(value: object) -> object:
    """Convert a cell to plain text, guarding against spreadsheet formula injection."""
    if isinstance(value, Markup):
        value = value.striptags()
    if not isinstance(value, str):
        return value
    return guard_formula(value.replace(MINUS, "-"))
