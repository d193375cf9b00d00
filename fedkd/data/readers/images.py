"""Image folders, with one subdirectory per class or a ``metadata.csv`` as on the Hub."""

import os
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import filterfalse
from pathlib import Path
from typing import Any

from fedkd.data.pixels import FULL_RANGES
from fedkd.data.readers.tables import ColumnNames, RawTable, Table
from fedkd.data.samples import format_truncated
from fedkd.data.types.image import Images
from fedkd.data.types.image_paths import IMAGE_SUFFIXES
from fedkd.errors import Notice

METADATA_FILES = ("metadata.csv", "metadata.jsonl", "metadata.parquet")
_NOT_DATA = re.compile(
    r"(readme|licen[cs]e|metadata|labels)\b.*|thumbs\.db|desktop\.ini", re.IGNORECASE
)
# Directories inside a class or a site that name neither.
_GROUPING = re.compile(
    r"train(ing)?|test(ing)?|val(id|idation)?|images?|imgs?|masks?|data"
    r"|(patient|subject|case|scan|series|study|slide|video|batch|session|part|fold)[\W_]*\d+",
    re.IGNORECASE,
)
_SITE = re.compile(r"(site|hospital|clinic|cent(er|re)|client)([\W_]+\w+|\w|\d+)", re.IGNORECASE)


def find_images(folder: Path) -> Iterator[str]:
    """Yield the relative paths of the images below a directory in order, skipping hidden ones."""
    return filter(_is_image, _find_files(folder))


def _is_image(file: str) -> bool:
    return file.lower().endswith(IMAGE_SUFFIXES)


def _find_files(folder: Path) -> Iterator[str]:
    for parent, children, names in os.walk(folder, followlinks=True):
        children[:] = sorted(name for name in children if name[0] != "." and name != "__MACOSX")
        prefix = "".join(f"{part}/" for part in Path(parent).relative_to(folder).parts)
        yield from (prefix + name for name in sorted(names) if name[0] != ".")


def read_image_folder(
    folder: Path, origin: str, columns: ColumnNames, metadata: Mapping[str, Sequence[Any]]
) -> RawTable:
    """Read the columns "image", "label" and any "site", or "image" and those of ``metadata``.

    Args:
        folder: Directory of images. Without metadata, it holds ``CLASS/`` or ``SITE/CLASS/``.
        origin: Name to show in messages instead of the path.
        columns: Columns to read.
        metadata: The metadata file's cells by column, including "file_name", or empty if none.

    Raises:
        DataError: If a required column is missing.
    """
    if cells := dict(metadata):
        ColumnNames(inputs=("file_name",)).find(list(cells), f"the metadata of {origin}")
    found = list(_find_files(folder))
    files = cells.pop("file_name") if metadata else list(filter(_is_image, found))
    warnings = _report_skipped(found, files, origin, has_metadata=bool(metadata))
    if not metadata:
        cells = _read_directories(files, folder.name, infer=columns.infer_images)
        if "site" in cells and columns.label == "label" and columns.domain is None:
            sites = format_truncated(sorted(set(cells["site"])))
            text = (
                f"The directories {sites} in {origin} are read as sites, not as classes. Set "
                "`data.domain_column = 'site'` to confirm, or `data.label_column = 'site'`."
            )
            warnings.append(Notice(text, code="site_directories"))
    cells["image"] = [f"{folder}/{file}" for file in files]
    names = tuple(cells)
    selected = replace(columns, inputs=("image",))
    values = {role: cells[names[index]] for role, index in selected.find(names, origin).items()}
    if "image" in values:  # `fedkd init` reads all columns, and recognizes images by this form.
        values["image"] = [{"bytes": None, "path": path} for path in cells["image"]]
    images = Images.from_columns({"x": cells["image"]}, origin, None)
    return RawTable(names, values, inputs=images, warnings=tuple(warnings))


def apply_image_schema(
    tables: Mapping[str, Table], columns: ColumnNames
) -> tuple[dict[str, Table], list[str]]:
    """Give the images of all splits the declared format, or else one inferred pixel range.

    Returns:
        The tables by split, and a warning if the inferred range is not that of a data type.
    """
    declared = columns.image
    images = {
        split: table.inputs.with_declared(declared)
        for split, table in tables.items()
        if isinstance(table.inputs, Images)
    }
    warnings: list[str] = []
    if images and columns.infer_images and not (declared and declared.pixel_range):
        first, *others = images.values()
        inferred = first.concat(others).with_inferred_range().inferred_range
        for part in images.values():
            part.inferred_range = inferred
        if inferred and inferred not in FULL_RANGES:
            text = (
                f"The images of {next(iter(tables.values())).origin} have more than 8 bits, and "
                f"{inferred[0]:g} to {inferred[1]:g} was inferred as their pixel range. To confirm "
                "or change it, set `image.pixelRange` in the schema, which `fedkd init` drafts."
            )
            warnings.append(Notice(text, code="inferred_pixel_range", pixel_range=list(inferred)))
    changed = {split: replace(tables[split], inputs=part) for split, part in images.items()}
    return {**tables, **changed}, warnings


def _read_directories(files: Sequence[str], root: str, *, infer: bool) -> dict[str, Sequence[Any]]:
    """Derive the columns "label" and "site" from the directories in relative paths.

    Without ``infer``, no image affects how another is labeled, as differential privacy requires.
    """
    paths = [file.split("/")[:-1] for file in files]
    # Extracting an archive often adds a directory around the classes, as in train/train/CLASS.
    paths = [path[1:] if path[1:] and path[0] == root else path for path in paths]
    while infer and _has_one_wrapper(paths):
        paths = [path[1:] for path in paths]
    outer = [path[0] if path else None for path in paths]
    inner = [next(filterfalse(_GROUPING.fullmatch, path[1:]), None) for path in paths]
    if not any(outer):
        return {}
    if not (infer and all(inner)):
        return {"label": outer}
    num_parents = Counter(name for _, name in set(zip(outer, inner, strict=True)))
    num_repeated = sum(count > 1 for count in num_parents.values())
    is_named_site = all(_SITE.fullmatch(str(name)) for name in set(outer))
    if len(num_parents) < 2 or (2 * num_repeated < len(num_parents) and not is_named_site):
        return {"label": outer}  # CLASS/SUBGROUP/
    if all(_SITE.fullmatch(str(name)) for name in num_parents):
        return {"site": inner, "label": outer}
    return {"site": outer, "label": inner}


def _has_one_wrapper(paths: Sequence[Sequence[str]]) -> bool:
    """Return whether all paths start with the same directory and continue below it."""
    return all(path[1:] for path in paths) and len({path[0] for path in paths}) == 1


def _report_skipped(
    found: Sequence[str], used: Sequence[Any], origin: str, *, has_metadata: bool
) -> list[str]:
    """Count the files that are not read, by suffix."""
    skipped = set(found) - {os.path.normpath(str(file)).replace(os.sep, "/") for file in used}
    files = [Path(file) for file in sorted(skipped)]
    suffixes = Counter(f.suffix.lower() or f.name for f in files if not _NOT_DATA.fullmatch(f.name))
    if not suffixes:
        return []
    kinds = format_truncated([f"{count} {suffix}" for suffix, count in suffixes.most_common()])
    remedy = "list them in the metadata file" if has_metadata else "convert them to PNG or JPEG"
    text = f"Skipped {suffixes.total()} files in {origin} ({kinds}). To use them, {remedy}."
    return [Notice(text, code="skipped_files", count=suffixes.total(), suffixes=dict(suffixes))]
