"""The Jinja environment for ``templates/``, with its filters and helper functions.

Templates are read at render time. Flower's app bundle omits them, so the client and server apps
may import this module but must not render.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from io import StringIO
from typing import Any
from urllib.parse import quote

from jinja2 import Environment, PackageLoader, StrictUndefined, select_autoescape
from markupsafe import Markup, escape

from fedkd.report.formatting import MINUS
from fedkd.report.metrics import Metric, ScoreGroup

_LONGEST_WORD = 24
_FIGURES = ("", " ±", " difference", " difference ±")
# After these, and inside a word that is too long for a column, a name may go on in the next line.
_BREAKS = re.compile(rf"[/_]+|[^\s/_-]{{{_LONGEST_WORD}}}")
_FORMULA = re.compile(r"[=+\-@\t\r](?![\d.])")


def render_template(template: str, /, **values: Any) -> str:
    """Render a file in ``templates/``. Values are escaped in HTML; undefined ones raise."""
    return _environment().get_template(template).render(values)


@cache
def _environment() -> Environment:
    environment = Environment(
        loader=PackageLoader("fedkd.report"),
        autoescape=select_autoescape(["html"]),
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        keep_trailing_newline=True,
    )
    environment.filters["breakable"] = add_word_breaks
    environment.globals.update(csv_address=csv_data_uri, score_rows=score_rows)
    return environment


def add_word_breaks(text: object) -> Markup:
    """Return a name that a column can break at its joints, escaped; markup stays as it is."""
    if isinstance(text, Markup):
        return text
    pieces, end = [], 0
    for match in _BREAKS.finditer(str(text)):
        pieces.append(escape(str(text)[end : match.end()]))
        end = match.end()
    return Markup("<wbr>").join([*pieces, escape(str(text)[end:])])


def csv_data_uri(rows: Iterable[Sequence[object]]) -> str:
    """Return a table as the address of a csv file that the page itself holds."""
    buffer = StringIO()
    csv.writer(buffer, lineterminator="\n").writerows([_cell(cell) for cell in row] for row in rows)
    return f"data:text/csv;charset=utf-8,{quote(buffer.getvalue(), safe=',.:;/()')}"


def score_rows(metrics: Sequence[Metric], groups: Sequence[ScoreGroup]) -> Iterator[list[object]]:
    """Yield the heading and the rows of a table of scores, every figure in a cell of its own."""
    yield ["group", "name", *(f"{m.title}{kind}" for m in metrics for kind in _FIGURES)]
    for group in groups:
        for row in group.rows:
            cells = (cell.numbers or (cell.value, None, None, None) for cell in row.cells)
            yield [group.title, row.name, *(figure for numbers in cells for figure in numbers)]


def _cell(value: object) -> object:
    """Return a cell as it is stored; a name that a spreadsheet would run as a formula is quoted."""
    if isinstance(value, Markup):
        value = value.striptags()
    if not isinstance(value, str):
        return value
    text = value.replace(MINUS, "-")
    return f"'{text}" if _FORMULA.match(text) else text
