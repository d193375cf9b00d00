"""Image folders, with one subdirectory per class or a ``metadata.csv`` as on the Hub."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedkd.data.readers.tables import ColumnNames, RawTable
from fedkd.data.types.image import Images

IMAGE_SUFFIXES = (".png", ".jpg", ".jpeg", ".bmp", ".gif", ".webp", ".tif", ".tiff", ".pgm", ".ppm")
METADATA_FILES = ("metadata.csv", "metadata.jsonl", "metadata.parquet")


def find_images(folder: Path) -> Iterator[str]:
    """Yield the relative paths of the images below a directory in order, skipping hidden ones."""
    for parent, children, names in os.walk(folder, followlinks=True):
        children[:] = sorted(name for name in children if name[0] != ".")
        prefix = "".join(f"{part}/" for part in Path(parent).relative_to(folder).parts)
        visible = (name for name in sorted(names) if name[0] != ".")
        yield from (prefix + name for name in visible if name.lower().endswith(IMAGE_SUFFIXES))


def read_image_folder(
    folder: Path, origin: str, columns: ColumnNames, metadata: Mapping[str, Sequence[Any]]
) -> RawTable:
    """Read the columns "image" and "label", or "image" and those of the ``metadata`` file.

    Args:
        folder: Directory of images. Without metadata, its subdirectories name the classes.
        origin: Name to show in messages instead of the path.
        columns: Columns to read.
        metadata: The metadata file's cells by column, including "file_name", or empty if none.

    Raises:
        DataError: If a required column is missing.
    """
    if cells := dict(metadata):
        ColumnNames(inputs=("file_name",)).find(list(cells), f"the metadata of {origin}")
    files = cells.pop("file_name") if cells else list(find_images(folder))
    if not cells and any("/" in file for file in files):
        cells["label"] = [file.split("/")[0] if "/" in file else None for file in files]
    cells["image"] = [f"{folder}/{file}" for file in files]
    names = tuple(cells)
    selected = replace(columns, inputs=("image",))
    values = {role: cells[names[index]] for role, index in selected.find(names, origin).items()}
    if "image" in values:  # `fedkd init` reads all columns, and recognizes images by this form.
        values["image"] = [{"bytes": None, "path": path} for path in cells["image"]]
    return RawTable(names, values, inputs=Images.from_columns({"x": cells["image"]}, origin, None))
