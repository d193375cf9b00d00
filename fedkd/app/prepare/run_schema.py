"""A run's data schema: what a simulation drafts, and what it warns about."""

from collections.abc import Iterator, Mapping
from dataclasses import replace

from fedkd._utils.arrays import AnyArray
from fedkd.app.prepare.public_values import may_draft
from fedkd.app.scenario.config import Scenario
from fedkd.columns.cells import Coded, number_cells
from fedkd.columns.people import MIN_COUNT
from fedkd.data.samples import Samples, format_truncated
from fedkd.data.schema import DataSchema, report_findings
from fedkd.data.schema.differences import find_nearly_equal
from fedkd.data.schema.draft import are_codes, complete_schema, has_domain, integer_codes
from fedkd.data.schema.extension import extend_draft
from fedkd.data.schema.model import MAX_CATEGORIES
from fedkd.data.schema.validation import parse_columns
from fedkd.data.split.federated_data import FederatedData
from fedkd.data.types import concat_inputs
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.errors import DataError, Notice

MAX_PROFILED_ROWS = 10_000


def draft_missing_domains(
    federation: FederatedData, scenario: Scenario, earlier: DataSchema | None = None
) -> FederatedData:
    """Draft what a generator needs and a table's schema lacks, as ``fedkd init`` would.

    Only a simulation whose privacy settings allow it may take that from the private data.
    The draft also covers the ``earlier`` schema of a parent.
    """
    rows = _training_rows(federation)
    if rows is None or not (may_draft(scenario) and scenario.plan.has_client_data):
        return federation
    given = to_data_schema(rows.schema)
    undeclared = [column.name for column in given.model_columns if not has_domain(column)]
    if not undeclared:
        return federation
    groups: list[str] = []
    if scenario.data.group_column:
        for samples in _training_sets(federation):
            # The server's file needs no IDs, and then has one row per person.
            groups += samples.group or [f"server row {row}" for row in range(len(samples))]
    minimum = scenario.plan.privacy.min_document_frequency
    schema = complete_schema(given, rows.arrays(), groups, minimum)
    if earlier is not None:
        schema = extend_draft(schema, earlier, undeclared)
    if not all(map(has_domain, schema.model_columns)):
        raise DataError(
            f"The table has fewer than {MIN_COUNT} people, whose values drafted ranges would show.",
            key="data.schema",
            code="too_few_people",
            hint="Declare each column's `minimum` and `maximum` in `data.schema`.",
        )
    text = (
        f"The ranges and categories of {format_truncated(undeclared)} were drafted from the "
        "private data. A deployment or DP needs them in `data.schema`."
    )
    notices = [Notice(text, code="drafted_ranges", shareable=True, columns=undeclared)]
    notices += _describe_decisions(given, schema)
    categories = [c.name for c in schema.select(undeclared).fields if c.kind == "category"]
    findings = parse_columns(schema.select(categories), rows.cells())[1]
    left_out = [finding for finding in findings if finding.kind == "other_category"]
    notices += report_findings(left_out, "the sites' training data", repaired=False)
    federation = federation.with_drafted_schema(schema)
    return replace(federation, warnings=(*federation.warnings, *notices))


def _describe_decisions(given: DataSchema, drafted: DataSchema) -> Iterator[Notice]:
    """Say which columns the draft turned into categories or differences."""
    for before, column in zip(given.fields, drafted.fields, strict=True):
        if column.kind != before.kind:
            reading = "category codes"
        elif column.relative_to and not before.relative_to:
            reading = f"its difference from the nearly equal {column.relative_to.field!r}"
        else:
            continue
        text = f"The column {column.name!r} is read as {reading}. To change that, declare it in a "
        yield Notice(f"{text}schema.", code="inferred_type", shareable=True, column=column.name)


def check_columns(federation: FederatedData, scenario: Scenario) -> Iterator[Notice]:
    """Warn about the columns of a table that models would read better with another schema."""
    transfer = federation.transfer.inputs
    if not isinstance(transfer, TableRows):
        return
    schema = to_data_schema(transfer.schema)
    for column in schema.fields if scenario.plan.sampling else ():
        if (count := len(column.levels or ())) > MAX_CATEGORIES:
            text = (
                f"The column {column.name!r} has {count:,} categories, but synthetic rows have "
                f"only the first {MAX_CATEGORIES:,}. List the most frequent ones first, or merge "
                "them into broader ones."
            )
            yield Notice(text, code="too_many_categories", shareable=True, column=column.name)
    rows = _training_rows(federation)
    if rows is None:
        return
    arrays = rows.arrays()
    if not (scenario.data.input_columns or scenario.data.schema_):
        yield from _check_identifiers(schema, arrays)
    for name, reference in find_nearly_equal(schema, arrays).items():
        text = (
            f"The columns {name!r} and {reference!r} are nearly equal, so models cannot resolve "
            f"their difference. If it matters, declare {name!r} with `relativeTo` in "
            "`data.schema`, as `fedkd init` does."
        )
        yield Notice(
            text, code="nearly_equal_columns", shareable=True, column=name, reference=reference
        )
    # With public rows nothing is drafted, and models only get indicators of a few integers.
    for name in rows.numeric if schema.origin == "inferred" else ():
        if are_codes(name, arrays[name]) and not integer_codes(arrays[name]):
            text = (
                f"The column {name!r} is read as a quantity. If its numbers are codes, list them "
                "as its `enum` in `data.schema`, as `fedkd init` does."
            )
            yield Notice(text, code="codes_as_numbers", shareable=True, column=name)


def _check_identifiers(schema: DataSchema, arrays: Mapping[str, AnyArray]) -> Iterator[Notice]:
    """Name the columns that ``fedkd init`` would not have made inputs."""
    from fedkd.data.roles import data_profile, value_counts  # noqa: PLC0415  # import pyarrow

    names = []
    for column in schema.fields:
        if column.kind not in ("number", "category"):
            continue
        values = arrays[column.name][:MAX_PROFILED_ROWS]
        cells = number_cells(values) if column.is_numeric else Coded.of_strings(values)
        if data_profile.is_identifier(column.name, value_counts.ValueCounts(cells)):
            names.append(column.name)
    if names:
        text = (
            f"These inputs look like IDs, from which a model learns nothing general: "
            f"{format_truncated(names)}. List the other columns in `data.input_columns`."
        )
        yield Notice(text, code="identifier_columns", shareable=True, columns=names)


def _training_sets(federation: FederatedData) -> list[Samples]:
    """Return the labeled samples that each client, and any server, learns from."""
    own = [federation.server.samples] if federation.server else []
    return [*(client.train for client in federation.clients), *own]


def _training_rows(federation: FederatedData) -> TableRows | None:
    """Return all parties' training rows, or None if a simulation has no such tables."""
    if not isinstance(federation.transfer.inputs, TableRows):
        return None
    rows = concat_inputs(samples.inputs for samples in _training_sets(federation))
    return rows if isinstance(rows, TableRows) else None
