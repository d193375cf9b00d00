"""Print tables and notes that adapt to the terminal width."""

import re
import shutil
import sys
from collections.abc import Sequence
from textwrap import fill

from rich.cells import cell_len
from rich.console import Console

from fedkd.results.formatting import MINUS, drop_empty_columns, pad, shorten
from fedkd.text import sanitize

WIDTH = 80


def is_terminal() -> bool:
    """Return whether standard output is a terminal."""
    return Console(file=sys.stdout).is_terminal


def print_text(text: str) -> None:
    """Print sanitized text, wrapped to the terminal width. Piped output is not wrapped."""
    text = sanitize(text)
    print(fill(text, shutil.get_terminal_size().columns) if is_terminal() else text)


def print_notes(*notes: str) -> None:
    """Print the notes below a table, wrapped at 80 columns or the width of a narrower terminal."""
    for note in notes:
        print(fill(sanitize(note), min(WIDTH, _width()), break_on_hyphens=False))


def print_table(header: Sequence[str], rows: Sequence[Sequence[str]], *, left: int = 1) -> None:
    """Print :func:`format_table` at the terminal's width, or with one line per row if piped."""
    print(format_table(header, rows, _width(), left=left))


def format_field(title: str, text: str) -> str:
    """Wrap sanitized text at 80 columns, beside any title of up to eight characters.

    Paths and `code` stay on one line, even if they are longer, so that they can be pasted.
    """
    margin = f"{title:9}" if title else ""
    # Sanitized text has no null characters, so they can stand in for the spaces within code.
    joined = re.sub(r"`[^`]*`", lambda code: code[0].replace(" ", "\0"), sanitize(text))
    return fill(
        joined,
        WIDTH,
        initial_indent=margin,
        subsequent_indent=" " * len(margin),
        break_long_words=False,
        break_on_hyphens=False,
    ).replace("\0", " ")


def format_table(
    header: Sequence[str], rows: Sequence[Sequence[str]], width: int = WIDTH, *, left: int = 1
) -> str:
    """Format a table. As in pandas, columns that do not fit continue in a block below.

    Columns without any value are left out, and a table without any is "".

    Args:
        header: Column titles.
        rows: Cells of each row, starting with its name, which may be truncated.
        width: Maximum line width in terminal columns.
        left: Number of left-aligned columns. The remaining columns are right-aligned.
    """
    header, rows = drop_empty_columns(header, rows)
    if len(header) == 1:
        return ""
    names, *values = (list(map(sanitize, cells)) for cells in zip(header, *rows, strict=True))
    columns = [_align(cells, right=index >= left) for index, cells in enumerate(values, 1)]
    limit = max(width // 3, width - 2 - max(cell_len(cells[0]) for cells in columns))
    names = _align([shorten(name, limit) for name in names], right=False)
    blocks = [[names, columns[0]]]
    for column in columns[1:]:
        if cell_len("  ".join(cells[0] for cells in (*blocks[-1], column))) > width:
            blocks.append([names])
        blocks[-1].append(column)
    lines = (zip(*block, strict=True) for block in blocks)
    return "\n\n".join("\n".join("  ".join(line).rstrip() for line in block) for block in lines)


def _align(cells: Sequence[str], *, right: bool) -> list[str]:
    width = max(map(cell_len, cells))
    return [pad(cell.replace(MINUS, "-"), width, right=right) for cell in cells]


def _width() -> int:
    return shutil.get_terminal_size().columns if is_terminal() else sys.maxsize
