"""The headings and values of a column that assigns each row to a split.

Each cell is read alone, so under DP no row decides the split of another. A column with such a
heading but other values, like the numbers of folds, assigns nothing.
"""

from collections.abc import Iterable, Sequence
from functools import partial

from fedkd._utils.arrays import AnyArray
from fedkd.columns.cells import Coded
from fedkd.columns.names import matches

_SPLITS = {
    "train": "train(ing)?|trn",
    "validation": "val|valid|validation|validate|dev|devel|development",
    "test": "(public |private )?test(ing)?|tst|hold ?out|held ?out|eval|evaluation",
}
_SUFFIX = "( ?(set|data|split))?"
_ANY = "|".join(_SPLITS.values())
_HEADINGS = (  # If several columns assign a row, the one that is listed first counts.
    "split",
    r"(data|data ?set|official|original|ml) ?split|split ?(name|type|set|label)|splits",
    f"train(ing)?( ?(or )?({_ANY}))+{_SUFFIX}",
    "is ?(train(ing)?|test)",
    "(data ?|sub ?)?set( name| type)?|(data )?partition|fold|usage",
)
_TRUE = "true|yes|1( 0)?"
_FALSE = "false|no|0( 0)?"
_MAX_LENGTH = 30


def split_headings(names: Iterable[str]) -> list[str]:
    """Return the names of the columns that may assign splits, the most telling one first.

    Example:
        >>> split_headings(["Set", "age", "train_test", "test_result", "Usage"])
        ['train_test', 'Set', 'Usage']
    """
    found = [name for name in names if matches(name, "|".join(_HEADINGS))]
    return [name for pattern in _HEADINGS for name in found if matches(name, pattern)]


def parse_splits(heading: str, cells: Sequence[object]) -> AnyArray:
    """Return "train", "validation" or "test" for each cell, or "" if it names none of them.

    Example:
        >>> parse_splits("set", ["DEV", "Training", 1]).tolist()
        ['validation', 'train', '']
    """
    return Coded.of(cells).apply(partial(_parse_split, heading))


def _parse_split(heading: str, cell: object) -> str:
    if len(text := str(cell)) > _MAX_LENGTH:
        return ""
    if matches(heading, "is ?(train(ing)?|test)") and matches(text, _TRUE, _FALSE):
        return "test" if matches(heading, "is ?test") == matches(text, _TRUE) else "train"
    return next((s for s, words in _SPLITS.items() if matches(text, f"({words}){_SUFFIX}")), "")
