"""The table schema that a client accepted, and validation of its own rows against it.

An operator accepts a schema by pinning it in ``client.toml``, or by approving a job that has it.
"""

import json
import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from fedkd._utils.files import read_json_or_none, write_json
from fedkd.cache.keys import digest
from fedkd.columns.cells import Coded
from fedkd.data.readers.conforming import check_shared_columns, validate_cells
from fedkd.data.schema import Column, DataSchema
from fedkd.data.schema.cells import parse_number
from fedkd.data.schema.validation import summarize_repeats
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.errors import Notice, PolicyError
from fedkd.federation.client_settings import ClientDataConfig, ClientSettings
from fedkd.federation.protocol.job import Job

ACCEPTED_FILE = "accepted-schema.json"
MAX_NUMERIC_CATEGORIES = 20


def job_schema(job: Job) -> DataSchema | None:
    """Return the schema of a job's tables, or None if it has other inputs."""
    transfer = next((public.transfer for public in job.public.values()), None)
    return to_data_schema(transfer.schema) if isinstance(transfer, TableRows) else None


def check_schema(schema: DataSchema, data: ClientDataConfig, state: Path) -> None:
    """Raise :class:`PolicyError` if a job contradicts the pinned schema or an accepted type."""
    if data.schema_:
        pinned = DataSchema.read(data.schema_)
        pinned = pinned.select(set(pinned.names) & set(schema.names))  # as the job's inputs are
        readings = {column.name: _reading(pinned, column) for column in pinned.fields}
        for column in schema.fields:
            if readings.get(column.name) != _reading(schema, column):
                message = "The job does not declare the column $value as $key in client.toml does."
                hint = "Agree on one schema file with the coordinator."
                raise PolicyError(message, key="data.schema", value=column.name, hint=hint)
        return
    kinds = _read_accepted(state)["kinds"]
    for column in schema.fields:
        if (kind := kinds.get(column.name, column.kind)) != column.kind:
            raise PolicyError(
                f"The job reads the column $value as a {column.kind}, but this client accepted "
                f"it as a {kind}.",
                value=column.name,
                code="changed_column_type",
                hint="To accept the change, pin the new schema as `data.schema` in client.toml.",
            )


def check_categories(rows: TableRows, schema: DataSchema) -> None:
    """Raise :class:`PolicyError` if a job reads a private column of measurements as strings.

    A model memorizes one-hot measurements. Use this only without DP: the outcome reveals whether a
    column has many distinct numbers.
    """
    for column in schema.fields:
        if column.is_numeric or column.name not in rows.columns:
            continue
        cells = {str(cell).strip() for cell in Coded.of(rows.unparsed(column.name)).values}
        numbers = {n for n in map(parse_number, cells) if n is not None and math.isfinite(n)}
        if len(numbers) > max(MAX_NUMERIC_CATEGORIES, len(cells) / 2):
            raise PolicyError(
                f"The job reads the column $value as a {column.kind}, but this client has more "
                f"than {MAX_NUMERIC_CATEGORIES} different numbers in it.",
                value=column.name,
                code="numbers_as_categories",
                hint="If they are codes, pin the schema as `data.schema` in client.toml.",
            )


def check_routine_schema(schema: DataSchema, state: Path) -> None:
    """Let the standing policy consider the first schema it sees, and those approved since.

    Without DP, whether a job is approved shows whether the data satisfies its schema. A coordinator
    who could try many schemas would learn each column's extremes and categories.

    Raises:
        PolicyError: If the schema needs the operator's approval.
    """
    accepted = _read_accepted(state)
    if not accepted["digests"]:
        write_json(state / ACCEPTED_FILE, accepted | {"digests": [digest(schema.to_dict())]})
    elif digest(schema.to_dict()) not in accepted["digests"]:
        message = "The job has a new schema, which needs explicit approval once."
        raise PolicyError(message, code="new_schema")


def accept_schema(schema: DataSchema, state: Path) -> None:
    """Record an approved job's schema and column types. Hold the client's lock."""
    accepted = _read_accepted(state)
    digests = sorted({*accepted["digests"], digest(schema.to_dict())})
    kinds = accepted["kinds"] | {column.name: column.kind for column in schema.fields}
    write_json(state / ACCEPTED_FILE, {"digests": digests, "kinds": kinds})


def drop_bad_rows(settings: ClientSettings) -> ClientSettings:
    """Return settings with which malformed and unlabeled rows are dropped, not refused."""
    data = settings.data.model_copy(update={"on_bad_rows": "drop"})
    return settings.model_copy(update={"data": data})


def validate_rows(
    rows: TableRows,
    schema: DataSchema,
    origin: str,
    *,
    uses_dp: bool,
    repair: bool,
    is_test: bool,
    row_numbers: Sequence[int] = (),
) -> tuple[TableRows, list[Notice]]:
    """Read a client's rows with the accepted schema, and return warnings for its operator.

    Args:
        rows: The rows of a private file, read without type inference.
        schema: The job's schema.
        origin: The file's name in ``client.toml``.
        uses_dp: Whether a refusal must not depend on the rows, since the coordinator sees it.
        repair: Whether to repair invalid cells even without DP.
        is_test: Whether this is the test file, which is read as in ``predict``.
        row_numbers: Each row's number in the file, if known, to locate a bad cell.

    Raises:
        DataError: Without DP, if the file lacks most columns or has cells that need a repair.
    """
    if not uses_dp:
        check_shared_columns(rows, schema, origin)
    rows, notices = validate_cells(
        rows,
        schema,
        origin,
        repair=repair or uses_dp,
        is_test=is_test,
        row_numbers=row_numbers,
        infer_notation=not uses_dp,
    )
    return rows, summarize_repeats(notices)


def schema_terms(schema: DataSchema) -> Iterator[tuple[str, str]]:
    """Yield the name and JSON of each column and other property, for a review of their changes."""
    descriptor = schema.to_dict()
    for field in descriptor.pop("fields"):
        name = field.pop("name")
        yield f"schema column {name!r}", json.dumps(field, ensure_ascii=False)
    for key, value in descriptor.items():
        yield f"schema {key}", json.dumps(value, ensure_ascii=False)


def _reading(schema: DataSchema, column: Column) -> object:
    """Return all that affects how a column is read."""
    rules = column.model_dump(exclude={"title", "description", "missing_values"})
    return rules, schema.missing_codes(column)


def _read_accepted(state: Path) -> dict[str, Any]:
    return read_json_or_none(state / ACCEPTED_FILE) or {"digests": [], "kinds": {}}
