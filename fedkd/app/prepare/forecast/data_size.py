"""Refuse data that cannot fit in this machine's memory, before it is read, drawn or trained on.

The sizes are lower bounds or rough estimates, so a job that passes can still run out of memory.
"""

from collections.abc import Iterator
from contextlib import suppress

from fedkd._utils.resource_limits import MEMORY_VARIABLE, memory_limit
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.data.readers.sources import resolve_sources
from fedkd.data.readers.tables import NPZ_SUFFIX, SUFFIXES
from fedkd.data.split.federated_data import FederatedData
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.errors import FedkdError, ScenarioError
from fedkd.results.formatting import format_bytes

MIN_SAMPLE_BYTES = 128  # for a sample's hash, label, indices and soft labels, without its content
# Fitted to the peaks of the large tables in benchmarks/speed/large_fit.py.
LIBRARY_BYTES = 600_000_000
CELL_BYTES = 44  # with the copies that exist at the same time
FEATURE_BYTES = 4
_LOADED_SUFFIXES = frozenset(SUFFIXES) - {NPZ_SUFFIX}


def check_data_size(scenario: AnyScenario) -> None:
    """Raise :class:`ScenarioError` if the data files or the generated samples exceed the memory."""
    data = scenario.plan.data
    if scenario.data.has_source and data.input_type != "image":
        num_bytes = sum(_file_sizes(scenario))
        _check_fits(num_bytes, "data.source", data.source, "Use fewer rows or columns.")
    if isinstance(scenario, Scenario):
        sampling = scenario.plan.sampling
        counts = {
            "data.transfer.max_samples": sampling.num_samples if sampling else 0,
            "data.transfer.num_augmented": data.transfer.num_augmented or 0,
        }
        for key, count in counts.items():
            _check_fits(MIN_SAMPLE_BYTES * count, key, count, "Lower it.")


def check_table_size(scenario: Scenario, federation: FederatedData) -> None:
    """Raise :class:`ScenarioError` if a table's rows and queries would exceed the memory.

    A small file can be too wide, since each query has a cell for every column and word, and a
    feature for every category.
    """
    transfer = federation.transfer.inputs
    if not isinstance(transfer, TableRows):
        return
    columns = to_data_schema(transfer.schema).fields
    num_words = sum(len(column.vocabulary or ()) for column in columns)
    num_features = len(columns) + num_words + sum(len(column.levels or ()) for column in columns)
    num_rows = sum(len(client.train) + len(client.test) for client in federation.clients)
    sampling = scenario.plan.sampling
    num_queries = sampling.num_samples if sampling else len(transfer)
    row_bytes = num_rows * CELL_BYTES * len(columns)
    query_bytes = num_queries * (
        CELL_BYTES * (len(columns) + num_words) + FEATURE_BYTES * num_features
    )
    num_bytes = LIBRARY_BYTES + row_bytes + query_bytes
    need = (
        f"The table in $key has {num_rows:,} rows and {len(columns):,} columns. With "
        f"{num_queries:,} queries, a run needs about"
    )
    fewer = "data.max_samples" if row_bytes > query_bytes else "data.transfer.max_samples"
    remedy = f"Lower `{fewer}`, or list fewer columns in `data.input_columns`."
    _check_fits(num_bytes, "data.source", num_bytes, remedy, need)


def _check_fits(
    num_bytes: int,
    key: str,
    value: object,
    remedy: str,
    need: str = "$key is $value, which needs at least",
) -> None:
    """Refuse a size beyond the memory. ``need`` starts the message, and the size follows it."""
    limit = memory_limit()
    if num_bytes > limit:
        raise ScenarioError(
            f"{need} {format_bytes(num_bytes)} of memory, but this machine allows "
            f"{format_bytes(limit)}.",
            key=key,
            value=value,
            code="insufficient_memory",
            hint=f"{remedy} To try anyway, set {MEMORY_VARIABLE} to more.",
        )


def _file_sizes(scenario: AnyScenario) -> Iterator[int]:
    with suppress(FedkdError, OSError):  # The reader explains these.
        for source in resolve_sources(scenario.data.source):
            for file in source.input_files(("train", "test")).values():
                if file.suffix.lower() in _LOADED_SUFFIXES:
                    yield file.stat().st_size
