"""Print tables and notes that adapt to the terminal width."""

from __future__ import annotations

import re
import shutil
import sys
from collections.abc import Iterator, Sequence
from itertools import zip_longest
from textwrap import fill

from rich.cells import cell_len
from rich.console import Console
from rich.text import Text

from fedkd.report.formatting import pad, sanitize, shorten

_GAP = "  "
_MIN_NAME_WIDTH = 10
_MAX_NAME_LINES = 4
_NOTE_WIDTH = 80
# Matches the unbreakable tokens of a cell, such as "0.21" and "± 0.03", or "knot/" and "sum".
_TOKEN = re.compile(r"(?:[±…] \S+|[^\s/-]*[a-z][/-]|\S+)\s*")


def is_terminal() -> bool:
    """Return whether standard output is a terminal."""
    return Console(file=sys.stdout).is_terminal


def print_text(text: str) -> None:
    """Print sanitized text, wrapped to the terminal width. Piped output is not wrapped."""
    text = sanitize(text)
    print(fill(text, shutil.get_terminal_size().columns) if is_terminal() else text)


def print_notes(*notes: str) -> None:
    """Print the notes below a table, wrapped at 80 columns or the width of a narrower terminal."""
    width = min(_NOTE_WIDTH, shutil.get_terminal_size().columns) if is_terminal() else _NOTE_WIDTH
    for note in notes:
        print(fill(sanitize(note), width, break_on_hyphens=False))


def print_table(
    header: Sequence[str],
    rows: Sequence[Sequence[str | Text]],
    *,
    title: str = "",
    left: int = 1,
    essential: Sequence[int] = (),
) -> bool:
    """Print a table that fits the terminal, truncating long row names but never values.

    Piped output has one unstyled line per row.

    Args:
        rows: Cells of each row, starting with its name. A ``Text`` style covers the whole cell.
        left: Number of left-aligned columns. The remaining columns are right-aligned.
        essential: Indices of the columns to keep, besides the names, if the terminal is too narrow.

    Returns:
        Whether all columns were printed.
    """
    console = Console(file=sys.stdout, highlight=False)
    lines = [[Text(cell, "bold") for cell in header]]
    lines += [[Text(cell) if isinstance(cell, str) else cell for cell in row] for row in rows]
    for line in lines:
        line[0] = Text(sanitize(line[0].plain), line[0].style)
    widths = [max(cell.cell_len for cell in column) for column in zip(*lines, strict=True)]
    available = console.width if console.is_terminal else None
    complete = not essential or available is None or _table_width(widths) <= available
    if not complete:
        lines = [[line[index] for index in (0, *essential)] for line in lines]
        widths = [widths[index] for index in (0, *essential)]
    if available is not None and _table_width(widths) > available:
        min_widths = [max(map(_longest_token, column)) for column in zip(*lines, strict=True)]
        widths = _fit_widths(widths, min_widths, available - len(_GAP) * (len(widths) - 1))
        for line in lines:
            line[0] = _truncate_name(line[0], widths[0], console.width)
    if title:
        console.print(Text(title), soft_wrap=True)
    for line in lines:
        for part in _wrap_row(line, widths):
            text = Text(_GAP).join(
                Text(pad(cell.plain, width, right=index >= left), cell.style)
                for index, (cell, width) in enumerate(zip(part, widths, strict=False))
            )
            text.rstrip()
            console.print(text, soft_wrap=True)
    return complete


def _table_width(widths: Sequence[int]) -> int:
    return sum(widths) + len(_GAP) * (len(widths) - 1)


def _fit_widths(max_widths: Sequence[int], min_widths: Sequence[int], available: int) -> list[int]:
    """Distribute the ``available`` width over columns. The name column gets 0 if it cannot fit."""
    widths = [min(max_widths[0], _MIN_NAME_WIDTH), *min_widths[1:]]
    if sum(widths) > available:
        widths[0] = 0
    spare = available - sum(widths)
    for index in range(1 if not widths[0] else 0, len(widths)):
        extra = max(0, min(max_widths[index] - widths[index], spare))
        widths[index] += extra
        spare -= extra
    return widths


def _truncate_name(name: Text, width: int, console_width: int) -> Text:
    """Truncate a name to a few lines of its column, or to one full line if ``width`` is 0."""
    if not width:
        return Text(shorten(name.plain, console_width), name.style)
    text, limit = name.plain, _MAX_NAME_LINES * width
    while len(lines := _wrap(Text(text), width)) > _MAX_NAME_LINES or any(
        line.cell_len > width for line in lines
    ):
        text, limit = shorten(name.plain, limit), limit - 1
    return Text(text, name.style)


def _wrap_row(line: Sequence[Text], widths: Sequence[int]) -> Iterator[Sequence[Text]]:
    """Yield the wrapped lines of a row. Without a name column, the name gets a separate line."""
    name, *values = line
    if not widths[0] and len(name):
        yield [name]
        name = Text()
    yield from zip_longest(*map(_wrap, [name, *values], widths), fillvalue=Text())


def _wrap(cell: Text, width: int) -> list[Text]:
    """Wrap a cell at token boundaries. A single token may exceed ``width``."""
    lines = [""]
    for token in _TOKEN.findall(cell.plain):
        if lines[-1] and cell_len((lines[-1] + token).rstrip()) > width:
            lines.append("")
        lines[-1] += token
    return [Text(line.rstrip(), cell.style) for line in lines]


def _longest_token(cell: Text) -> int:
    return max((cell_len(token.rstrip()) for token in _TOKEN.findall(cell.plain)), default=0)
