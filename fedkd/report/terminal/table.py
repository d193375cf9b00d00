"""One printer for every table of figures in the terminal."""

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
_SHORTEST_NAME = 10
_MAX_LINES = 4  # of a name beside its figures
# Where a cell that is too wide may go on in the next line: "0.21 ± 0.03", "knot/sum/size".
_PIECE = re.compile(r"(?:[±…] \S+|[^\s/-]*[a-z][/-]|\S+)\s*")


def is_terminal() -> bool:
    """Return whether output is read in a terminal, whose lines have a width."""
    return Console(file=sys.stdout).is_terminal


def print_text(text: str) -> None:
    """Print a sentence, broken at the words of a terminal's line; elsewhere in one line."""
    text = sanitize(text)
    print(fill(text, shutil.get_terminal_size().columns) if is_terminal() else text)


def print_table(
    header: Sequence[str],
    rows: Sequence[Sequence[str | Text]],
    *,
    title: str = "",
    left: int = 1,
    essential: Sequence[int] = (),
) -> bool:
    """Print a table that fits the terminal; where output is no terminal, one line a row.

    In a terminal long names are cut in their middle, and figures never.

    Args:
        header: a heading for each column.
        rows: cells, the row's name first; the style of a :class:`~rich.text.Text` is one for the
            whole cell and shows in a terminal alone.
        title: a line above the table.
        left: how many columns are aligned to the left; the others are figures.
        essential: the columns, after the names, that stay in a terminal without room for all.

    Returns:
        Whether all columns were printed.
    """
    console = Console(file=sys.stdout, highlight=False)
    lines = [[Text(cell, "bold") for cell in header]]
    lines += [[Text(cell) if isinstance(cell, str) else cell for cell in row] for row in rows]
    for line in lines:
        line[0] = Text(sanitize(line[0].plain), line[0].style)
    widths = [max(map(_width, column)) for column in zip(*lines, strict=True)]
    room = console.width if console.is_terminal else None
    complete = not essential or room is None or _table_width(widths) <= room
    if not complete:
        lines = [[line[place] for place in (0, *essential)] for line in lines]
        widths = [widths[place] for place in (0, *essential)]
    if room is not None and _table_width(widths) > room:
        pieces = [max(map(_longest_piece, column)) for column in zip(*lines, strict=True)]
        widths = _fit_widths(widths, pieces, room - len(_GAP) * (len(widths) - 1))
        for line in lines:
            line[0] = _cut_name(line[0], widths[0], console.width)
    if title:
        console.print(Text(title), soft_wrap=True)
    for line in lines:
        for part in _fold_line(line, widths):
            text = Text(_GAP).join(
                Text(pad(cell.plain, width, right=place >= left), cell.style)
                for place, (cell, width) in enumerate(zip(part, widths, strict=False))
            )
            text.rstrip()
            console.print(text, soft_wrap=True)
    return complete


def _table_width(widths: Sequence[int]) -> int:
    return sum(widths) + len(_GAP) * (len(widths) - 1)


def _width(cell: Text) -> int:
    return cell_len(cell.plain)


def _fit_widths(longest: Sequence[int], least: Sequence[int], available: int) -> list[int]:
    """Return column widths that fill ``available``; 0 for names that do not fit.

    Args:
        longest: the longest cell of each column.
        least: the longest piece of a cell that cannot be broken, for each column.
        available: characters for all columns together.
    """
    widths = [min(longest[0], _SHORTEST_NAME), *least[1:]]
    if sum(widths) > available:
        widths[0] = 0
    spare = available - sum(widths)
    for place in range(1 if not widths[0] else 0, len(widths)):
        more = max(0, min(longest[place] - widths[place], spare))
        widths[place] += more
        spare -= more
    return widths


def _cut_name(name: Text, width: int, console_width: int) -> Text:
    """Return a name that takes few lines beside its figures, or one line above them."""
    if not width:
        return Text(shorten(name.plain, console_width), name.style)
    text, most = name.plain, _MAX_LINES * width
    while len(lines := _fold(Text(text), width)) > _MAX_LINES or any(
        _width(line) > width for line in lines
    ):
        text, most = shorten(name.plain, most), most - 1
    return Text(text, name.style)


def _fold_line(line: Sequence[Text], widths: Sequence[int]) -> Iterator[Sequence[Text]]:
    """Yield the lines that a row takes up; a name without a column stands above its figures."""
    name, *figures = line
    if not widths[0] and len(name):
        yield [name]
        name = Text()
    yield from zip_longest(*map(_fold, [name, *figures], widths), fillvalue=Text())


def _fold(cell: Text, width: int) -> list[Text]:
    """Return the cell in lines of at most ``width`` characters, where its pieces allow it."""
    lines = [""]
    for piece in _PIECE.findall(cell.plain):
        if lines[-1] and cell_len((lines[-1] + piece).rstrip()) > width:
            lines.append("")
        lines[-1] += piece
    return [Text(line.rstrip(), cell.style) for line in lines]


def _longest_piece(cell: Text) -> int:
    return max((cell_len(piece.rstrip()) for piece in _PIECE.findall(cell.plain)), default=0)
