"""Keep a client's rows in their classes when the list of classes changes.

A label may be a position in that list, so a class that is inserted before the end would give such
rows another class. Whether a file has such labels depends only on the file and on the earlier list,
and not on whether any row has a new class, so a coordinator cannot probe for one.

The client refuses such a change of its own list until the operator confirms it with ``refresh``. If
it declares no list, it refuses a job whose order would move its rows.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from fedkd.app.deploy.approval.schema import drop_bad_rows
from fedkd.app.prepare.deployed.classifier_setup import read_labeled_file
from fedkd.data.samples import format_truncated
from fedkd.errors import DataError
from fedkd.federation.client_settings import ClientSettings, PrivateFile


def count_moved_rows(
    folder: Path, settings: ClientSettings, before: Sequence[str], after: Sequence[str]
) -> int:
    """Count the private rows that would not keep their class, although it is in both lists."""
    if not before or settings.data.bins or tuple(before) == tuple(after):
        return 0
    old = _read_labels(folder, settings, before)
    new = _read_labels(folder, settings, after)
    kept = set(after)
    return sum(name in kept and new.get(row) != name for row, name in old.items())


def check_label_order(
    folder: Path, settings: ClientSettings, before: Sequence[str], after: Sequence[str]
) -> None:
    """Raise :class:`DataError` if reading the labels with other classes would move any row."""
    count = count_moved_rows(folder, settings, before, after)
    if not count:
        return
    hint = f"Set `data.class_names` in client.toml to start with {format_truncated(before)}."
    raise DataError(
        "$value rows would get another class than in earlier jobs, since their labels are "
        "positions in the list of classes, which has changed.",
        key="data.class_names",
        value=count,
        code="moved_classes",
        hint=f"{hint} A job may have them in any order. If you have renumbered the labels, list "
        "the classes in that order instead, and run `fedkd deploy refresh DIR`.",
    )


def _read_labels(
    folder: Path, settings: ClientSettings, classes: Sequence[str]
) -> dict[tuple[str, int], str]:
    """Return the class of each valid row, by its file and number."""
    data = drop_bad_rows(settings).data.model_copy(update={"class_names": tuple(classes)})
    labels: dict[tuple[str, int], str] = {}
    for key, path in {"data.path": data.path, "data.test": data.test}.items():
        with suppress(DataError):  # Then no row has a class. An approval says what is wrong.
            table, _ = read_labeled_file(PrivateFile.find(folder, key, path or ""), data)
            rows = ((key, number) for number in table.row_numbers)
            labels.update(zip(rows, table.label or (), strict=True))
    return labels
