"""Read the order and dtypes of the columns that a user's own estimator expects."""

from collections.abc import Sequence
from pathlib import Path
from typing import cast, get_args

import pyarrow as pa
import pyarrow.parquet as pq

from fedkd.app.scenario.config import Scenario
from fedkd.columns.dataframes import INDEX_COLUMNS
from fedkd.data.objects.conversion import GROUPS
from fedkd.data.readers.files import read_files
from fedkd.data.readers.sources import resolve_sources
from fedkd.data.readers.tables import NPZ_SUFFIX, AllColumns
from fedkd.models.tabular.user_rows import Dtype, Layout

_ARROW_DTYPES = {
    "float": "float32",
    "double": "float64",
    "string": "object",
    "large_string": "str",
    "dictionary": "category",
    "timestamp": "datetime64[ns]",
}


def read_layouts(scenario: Scenario) -> dict[str, Layout]:
    """Return the columns, including the label, of each source that is a table in a file."""
    if not scenario.data.has_source or scenario.data.input_type != "table":
        return {}
    sources = [source for source in resolve_sources(scenario.data.source) if source.files]
    files = {source.name: source.files["train"][0] for source in sources}
    tables = {name: file for name, file in files.items() if file.suffix.lower() != NPZ_SUFFIX}
    return {name: _read_layout(file) for name, file in tables.items()}


def _read_layout(file: Path) -> Layout:
    if file.suffix.lower() != ".parquet":
        return dict.fromkeys(read_files([file], file.name, AllColumns(input_type="table")).values)
    table = pq.read_table(file)
    num_index_columns = int((table.schema.metadata or {}).get(INDEX_COLUMNS.encode(), 0))
    names = AllColumns().find(table.column_names[num_index_columns:], file.name)
    return {name: _pandas_dtype(table[name]) for name in names}


def _pandas_dtype(column: pa.ChunkedArray) -> Dtype | None:
    name = str(column.type).partition("<")[0].partition("[")[0]
    if column.null_count and (pa.types.is_integer(column.type) or name == "bool"):
        return "float64"
    name = _ARROW_DTYPES.get(name, name)
    return cast("Dtype", name) if name in get_args(Dtype) else None


def merge_layouts(layouts: Sequence[Layout], label: str) -> Layout:
    """Return the columns of the first of the widest tables, as ``X``: without label or groups."""
    merged = {}
    for name, dtype in max(layouts, key=len).items():
        # One missing cell turns a site's integers into floats.
        has_floats = any(layout.get(name) == "float64" for layout in layouts)
        merged[name] = "float64" if has_floats and "int" in str(dtype) else dtype
    return {name: dtype for name, dtype in merged.items() if name not in (label, GROUPS)}
