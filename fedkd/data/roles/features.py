"""The columns of a table that become inputs, and why each of the others is left out."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any

from fedkd.columns.cells import to_cells
from fedkd.columns.names import matches
from fedkd.columns.typical_names import TABLE_NAMES
from fedkd.data.bins import Bins
from fedkd.data.class_table import NO_CLASSES, ClassTable
from fedkd.data.readers.conforming import similar_columns
from fedkd.data.readers.sources import ResolvedSource
from fedkd.data.roles import questions
from fedkd.data.roles.data_profile import (
    ColumnRoles,
    Columns,
    DataProfile,
    Tables,
    infer_column_roles,
    is_identifier,
    merge_columns,
    profile_sources,
)
from fedkd.data.roles.opinions import find_opinions
from fedkd.data.roles.options import NO_COLUMN, option
from fedkd.data.roles.value_counts import count_values
from fedkd.data.samples import format_truncated
from fedkd.data.schema.cells import has_ambiguous_dates, is_missing
from fedkd.data.schema.draft import MIN_TEXT_WORDS, infer_type, is_free_text
from fedkd.data.schema.readings import describe_stray_cells
from fedkd.data.types.base import vectors_error
from fedkd.data.types.image_paths import (
    are_image_paths,
    are_paths,
)
from fedkd.errors import DataError

_NUM_PROBES = 200  # cells per file and column
_FORMAT_NAMES = {"default": "ISO 8601", "any": "several"}
IS_CONSTANT = "the same value in every row"
MIXES_DATES = "dates in different formats"
NAMES_THE_SITE = "one value per file, so it only names the site"
_IS_OPINION = (
    "an annotator's or a model's opinion of the label, which new rows lack; if they have it, list "
    "it with the other inputs in `data.input_columns`"
)
_COPIES_THE_LABEL = "a copy of the label; if it is a real input, list it in `data.input_columns`"


def choose_features(
    tables: Tables, columns: Columns, roles: ColumnRoles, codes: Collection[str]
) -> tuple[ColumnRoles, dict[str, str]]:
    """Use the columns that at least half of the files have, unless they cannot help or leak."""
    inferred = infer_column_roles(columns, ColumnRoles("", roles.label, roles.domain or ""))
    wanted = {*inferred.features, *codes}
    usable = [name for name in columns if name in wanted]
    counts = count_values(columns)
    left_out = {}
    for name in usable:
        holders = [file for file, table in tables.items() if name in table]
        if 2 * len(holders) < len(tables):
            left_out[name] = f"only in {format_truncated(holders)}"
            if twins := similar_columns(name, usable):
                left_out[name] += f"; rename it if it is {twins[0]!r}"
        elif matches(name, TABLE_NAMES["weight"]):
            left_out[name] = "sample weights are not supported, so all rows count equally"
        elif counts[name].has_only_numbers and len(counts[name]) > 1:
            continue  # None of the reasons below applies to numbers that vary.
        elif are_image_paths(columns[name]):
            left_out[name] = "paths of images; to classify those, pass one folder per class"
        elif are_paths(columns[name]) and is_free_text(to_cells(columns[name]).coded):
            left_out[name] = "file paths, whose words would only name the folders"
        elif _identifies_files(name, tables):
            left_out[name] = NAMES_THE_SITE
        elif _is_constant(name, tables):
            left_out[name] = IS_CONSTANT
        elif formats := _conflicting_date_formats(name, tables):
            found = format_truncated([f"{pattern} in {file}" for pattern, file in formats.items()])
            left_out[name] = f"{MIXES_DATES} ({found}); convert them to one"
    candidates = [name for name in usable if name not in left_out and name != roles.group]
    left_out |= dict.fromkeys(find_opinions(candidates, tables, str(roles.label)), _IS_OPINION)
    features = tuple(name for name in candidates if name not in left_out)
    if not features:
        reasons = format_truncated([f"{name} ({reason})" for name, reason in left_out.items()])
        raise DataError(f"No column is left as an input: {reasons}.", code="no_input_columns")
    if len(features) == 1 and isinstance(columns[features[0]][0], list):
        raise vectors_error(features[0])
    return replace(roles, features=features), left_out


def _is_constant(name: str, tables: Tables) -> bool:
    """Return whether all cells of a column are equal. Being missing counts as another value."""
    return len(set().union(*(_first_values(table.get(name, ())) for table in tables.values()))) < 2


def _first_values(cells: Sequence[Any]) -> set[str]:
    """Return enough distinct cells, as text, to tell whether a column is constant."""
    return set(map(str, to_cells(cells).distinct()[0][:3]))  # Two may print alike, as 1 and "1" do.


def _conflicting_date_formats(name: str, tables: Tables) -> dict[str, str]:
    """Return a file for each format of a date column, unless all files can be read."""
    merged = []
    formats: dict[str, str] = {}
    for file, table in tables.items():
        cells = _first_cells(table.get(name, ()))
        if not cells:
            continue
        column = infer_type(name, cells)
        if column.kind != "date":
            return {}
        formats.setdefault(_FORMAT_NAMES.get(column.format, column.format), file)
        merged += cells
    column = infer_type(name, merged)
    if column.format == "any":
        parts = (to_cells(table.get(name, ())).coded.values for table in tables.values())
        return formats if any(map(has_ambiguous_dates, parts)) else {}
    return formats if len(formats) > 1 and column.kind != "date" else {}


def _first_cells(cells: Iterable[Any]) -> list[Any]:
    """Return enough cells that are not missing to recognize a column's notation."""
    return list(islice((cell for cell in cells if not is_missing(cell)), _NUM_PROBES))


def _identifies_files(name: str, tables: Tables) -> bool:
    """Return whether each of several files has its own single value in a column."""
    values = [_first_values(table.get(name, ())) for table in tables.values()]
    is_constant = all(len(distinct) == 1 for distinct in values)
    return is_constant and 1 < len(values) == len(set().union(*values))


def profile_tables(
    sources: Sequence[ResolvedSource],
    tables: Tables,
    roles: ColumnRoles,
    bins: Bins | None,
    *,
    known_classes: ClassTable = NO_CLASSES,
) -> DataProfile:
    """Summarize the data in its chosen roles.

    Args:
        sources: The datasets, such as one file per site.
        tables: Their columns.
        roles: The columns to read.
        bins: The bins of the label, if it is continuous.
        known_classes: Those of a parent, which count even without samples.
    """
    columns = list(merge_columns(list(tables.values())))
    label_schema = questions.target_schema(tables.values(), roles) if bins else None
    return profile_sources(sources, columns, roles, bins, label_schema, known_classes=known_classes)


def explain_unused(
    profile: DataProfile, tables: Tables, left_out: Mapping[str, str]
) -> dict[str, str]:
    """Say why each unused column of ``tables`` is left out, beyond those in ``left_out``."""
    names = [name for name in profile.unused if name not in left_out]
    return {**left_out, **_explain_unused(names, merge_columns(list(tables.values())), profile)}


def _explain_unused(names: Sequence[str], columns: Columns, profile: DataProfile) -> dict[str, str]:
    reason = f"not part of the {profile.inputs.name} inputs"
    if profile.inputs.name not in ("text", "table"):
        return dict.fromkeys(names, reason)
    counts = count_values({name: columns[name] for name in names if name in columns})
    if profile.inputs.name == "text":
        if any(count.words_per_row > 1 for count in counts.values()):
            pair = option("--text", f"{profile.text},COLUMN")
            reason += (
                f"; if the label relates two texts, pass {pair}, and if they are parts of one "
                "text, join them"
            )
        reason += f"; to learn from all columns, pass {option('--text', NO_COLUMN)}"
        return dict.fromkeys(names, reason)
    reasons = {}
    for name in names:
        if name in counts:
            is_id = is_identifier(name, counts[name])
            reasons[name] = "IDs or mostly distinct strings" if is_id else _COPIES_THE_LABEL
            if is_id and (strays := describe_stray_cells([columns[name]])):
                reasons[name] = f"{strays}; if it is a quantity, correct or empty those cells"
            elif is_id and counts[name].words_per_row >= MIN_TEXT_WORDS:
                reasons[name] = "named like personal data; to learn from its words, rename it"
        else:
            reasons[name] = "nested values" if name in columns else "a saved row index"
    return reasons
