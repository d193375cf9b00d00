"""Application of one schema, declared or inferred, to the tables of all data sources."""

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import chain

from fedkd.data.catalog.recipes import unknown_name_error
from fedkd.data.config import DataConfig
from fedkd.data.readers.sources import Source
from fedkd.data.readers.tables import ColumnNames, Table
from fedkd.data.samples import format_truncated
from fedkd.data.schema import DataSchema, report_findings
from fedkd.data.schema.misreading import refuse_swapped_dates
from fedkd.data.schema.notations import unify_notations
from fedkd.data.schema.readings import describe_readings
from fedkd.data.schema.units import refuse_mixed_units
from fedkd.data.schema.validation import REPAIR_CODES, find_drift, summarize_repeats
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.table import TableRows, infer_schema, to_data_schema
from fedkd.errors import DataError, Notice


def lenient_columns(columns: ColumnNames, spec: InputSpec | None = None) -> ColumnNames:
    """Let the reader leave absent columns and declared types to :func:`conform_sources`."""
    if columns.input_type != "table":
        return columns
    infer_types = columns.infer_types and not (spec and spec.has_declared_types)
    return replace(columns, inputs_required=False, infer_types=infer_types)


def conform_sources(
    sources: Sequence[Source],
    data: DataConfig,
    spec: InputSpec | None = None,
    *,
    test_split: str = "test",
    uses_dp: bool = False,
) -> list[Source]:
    """Give the table rows of all sources the same columns and types. Other inputs are unchanged.

    Args:
        sources: The sources as read.
        data: The ``[data]`` settings, which may name a schema.
        spec: Inputs to match. By default, those of ``data.schema``, or else the columns of all
            training files with inferred types.
        test_split: The split that is only scored, and therefore not repaired.
        uses_dp: Whether no row may affect how another one is read.

    Returns:
        The sources. The first has the warnings about all columns that are not read literally.

    Raises:
        DataError: If a file lacks most columns, or has invalid cells that may not be repaired.
    """
    schema = _choose_schema(sources, data, spec)
    if schema is None:
        return list(sources)
    results: list[Source] = []
    errors = []
    ignored: set[str] = set()  # One warning per column suffices, however many files have it.
    notices: dict[str, list[Notice]] = defaultdict(list)  # by split, since their outcomes differ
    for source in sources:
        tables = dict(source.tables)
        warnings = list(source.warnings)
        for split, table in source.tables.items():
            if not isinstance(table.inputs, TableRows):
                continue  # reported as the wrong input type
            try:
                check_shared_columns(table.inputs, schema, table.origin)
                rows, found = validate_cells(
                    table.inputs,
                    schema,
                    table.origin,
                    repair=data.repairs_cells,
                    is_test=split == test_split,
                    row_numbers=table.row_numbers,
                    infer_notation=not uses_dp,
                )
                if split != test_split and any(notice.code in REPAIR_CODES for notice in found):
                    # Some of these rows may yet be held out, or be in a fold that is tested.
                    unrepaired, _ = table.inputs.apply(schema, infer_notation=not uses_dp)
                    rows = replace(rows, unrepaired=unrepaired)
                extra = {n.details["column"]: n for n in found if n.code == "schema_extra"}
                repeated = {extra[name] for name in ignored.intersection(extra)}
                notices[split] += (notice for notice in found if notice not in repeated)
                ignored.update(extra)
                warnings += _find_renamed_columns(table, schema)
                tables[split] = replace(table, inputs=rows)
            except DataError as error:
                errors.append(error)
        if spec is None and not results:
            warnings += describe_inferred_types(schema, _training_tables(sources))
        results.append(replace(source, tables=tables, warnings=tuple(warnings)))
    if errors:
        raise DataError.from_errors(errors)
    first, *others = results
    summaries = chain.from_iterable(map(summarize_repeats, notices.values()))
    return [replace(first, warnings=(*first.warnings, *summaries)), *others]


def validate_cells(
    rows: TableRows,
    schema: DataSchema,
    origin: str,
    *,
    repair: bool,
    is_test: bool,
    row_numbers: Sequence[int] = (),
    infer_notation: bool = False,
) -> tuple[TableRows, list[Notice]]:
    """Read a file's rows with a schema. Simulations and deployed clients both use this.

    Test rows are never repaired, because ``predict`` does not repair either, and a score must be
    that of ``predict``. No privacy guarantee depends on it: a test row's contribution to a release
    is bounded whatever the student predicts.

    Args:
        rows: The rows as read.
        schema: Their columns.
        origin: The file's name, for messages.
        repair: Whether cells that violate the schema are accepted, and repaired for training.
        is_test: Whether the rows are only scored. They may then have other categories than a
            drafted schema even without ``repair``, since it says nothing about later data.
        row_numbers: Each row's number in the file, if known, to locate a bad cell.
        infer_notation: Whether the file may show its own separators, and its order of day and
            month. Not under DP.

    Returns:
        The parsed rows, and a warning for each column that is not read literally.

    Raises:
        DataError: If a cell violates the schema, and that is not accepted.
    """
    if infer_notation:
        refuse_swapped_dates(schema, rows.raw_cells or {}, origin)
    rows, findings = rows.apply(
        schema, repair=repair and not is_test, infer_notation=infer_notation
    )
    if is_test and schema.is_drafted:
        findings += find_drift(schema, rows.cells())
    keeps_values = is_test and (repair or schema.is_drafted)
    return rows, report_findings(
        findings, origin, repaired=repair, row_numbers=row_numbers, keeps_values=keeps_values
    )


def similar_columns(name: str, names: Iterable[str]) -> list[str]:
    """Return the other names that differ only in case, spaces, hyphens, dots or underscores.

    Example:
        >>> similar_columns("heart_rate", ["heart_rate", "Heart Rate", "rate"])
        ['Heart Rate']
    """

    def fold(text: str) -> str:
        return re.sub(r"[\s_.-]+", "", text).casefold()

    return [other for other in names if other != name and fold(other) == fold(name)]


def _find_renamed_columns(table: Table, schema: DataSchema) -> list[Notice]:
    """Warn about the absent columns that a file seems to have under another header."""
    notices = []
    present = set(table.columns)
    for name in schema.names:
        if name not in present and (twins := similar_columns(name, table.columns)):
            text = f"{table.origin} has {twins[0]!r} instead of {name!r}. If they are the same "
            text += "column, use one header in all files, or models cannot match them."
            notices.append(Notice(text, code="similar_column", column=name, file=table.origin))
    return notices


def check_shared_columns(rows: TableRows, schema: DataSchema, origin: str) -> None:
    """Raise :class:`DataError` if rows lack most columns, which suggests the wrong file."""
    present = set(rows.columns)
    absent = [name for name in schema.names if name not in present]
    if 2 * len(absent) > len(schema.fields):
        raise DataError(
            f"{origin} lacks {len(absent)} of the {len(schema.fields)} input columns: "
            f"{format_truncated(absent)}.",
            key="data.input_columns",
            value=absent[0],
            hint="Check its header, or list the shared columns in `data.input_columns`.",
        )


def describe_inferred_types(schema: DataSchema, tables: Sequence[TableRows]) -> list[Notice]:
    """Say which undeclared columns are ambiguous, or were taken for dates, amounts or free text."""
    if schema.origin != "inferred":
        return []
    notices = describe_readings(schema, unify_notations([rows.raw_cells or {} for rows in tables]))
    for column in schema.fields:
        if column.kind == "date":
            reading = "dates" if "%" not in column.format else f"dates like {column.format}"
        elif column.delimiter:
            reading = f"sets of items between {column.delimiter[0]!r}"
        elif column.kind == "text":
            reading = "free text"
        elif column.group_char:
            reading = f"numbers with {column.group_char!r} between thousands"
        elif column.fraction:
            reading = "fractions, so 53% is 0.53"
        elif column.unit:
            reading = f"numbers in {column.unit}"
        else:
            continue
        text = f"The column {column.name!r} is read as {reading}. "
        text += "To change that, declare it in a schema."
        notices.append(Notice(text, code="inferred_type", column=column.name))
    return notices


def _training_tables(sources: Sequence[Source]) -> list[TableRows]:
    inputs = (source.tables["train"].inputs for source in sources)
    return [rows for rows in inputs if isinstance(rows, TableRows)]


def _choose_schema(
    sources: Sequence[Source], data: DataConfig, spec: InputSpec | None
) -> DataSchema | None:
    if spec is not None:
        return to_data_schema(spec.schema) if spec.input_type == "table" else None
    declared = DataSchema.read(data.schema_) if data.schema_ else None
    tables = _training_tables(sources)
    if not tables and declared and declared.fields:
        message = "$key declares columns, but the data is not read as a table."
        hint = "Set `data.input_type = 'table'`."
        raise DataError(message, key="data.schema", value=data.schema_, hint=hint)
    if not tables:
        return None
    if declared is None:
        inferred = infer_schema(tables)
        refuse_mixed_units([rows.raw_cells or {} for rows in tables], set(inferred.names))
        present = set(inferred.names)
        for name in data.input_columns:
            if name not in present:
                table = sources[0].tables["train"]
                where = f"column in {table.origin}"
                raise unknown_name_error(where, "data.input_columns", name, table.columns)
        return inferred.select(data.input_columns or inferred.names)
    return select_input_columns(declared, data)


def select_input_columns(declared: DataSchema, data: DataConfig) -> DataSchema:
    """Return the part of a schema that models read, or raise :class:`DataError` if it is empty."""
    roles = {data.label_column, data.domain_column, data.group_column}
    names = data.input_columns or [name for name in declared.names if name not in roles]
    if not names:
        message = "$key is $value, which declares no input column."
        raise DataError(message, key="data.schema", value=data.schema_, hint="Add its `fields`.")
    return declared.select(names)
