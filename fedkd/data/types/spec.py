"""The inputs that a model or a federation expects, and conversion of Python objects to them."""

import tomllib
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.files import read_text_or_none, write_json
from fedkd._utils.logs import warn_all
from fedkd._utils.model_records import read_record
from fedkd.columns.cells import number_cells
from fedkd.columns.dataframes import index_names
from fedkd.columns.names import column_name, name_columns
from fedkd.columns.typical_names import describe_text_column, find_text_column
from fedkd.data.types import get_input_type
from fedkd.data.types.base import Inputs, Schema
from fedkd.data.types.dataset_items import Items
from fedkd.data.types.embedded import Embedded
from fedkd.data.types.python_samples import (
    as_rows,
    column_names,
    read_samples,
    read_texts,
    select_samples,
)
from fedkd.data.types.text import TextPairs, Texts
from fedkd.errors import ArgumentError, DataError

SPEC_FILE = "inputs.json"


@dataclass(frozen=True)
class InputSpec:
    """The inputs that a model or a federation expects.

    Attributes:
        input_type: The name of their type.
        columns: The columns to read them from. By default, the type chooses.
        schema: The structure that all samples share.
        literal: Whether to read what is stored instead of what it shows, such as the markup of
            HTML. Models up to fedkd 0.13 were trained that way.
    """

    input_type: str = "text"
    columns: Sequence[str] = ()
    schema: Schema = field(default_factory=dict)
    literal: bool = False

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update({"literal": True} | state)

    @classmethod
    def of(cls, inputs: Inputs, columns: Sequence[str] = ()) -> InputSpec:
        """Describe inputs that were read from ``columns``."""
        if isinstance(inputs, Embedded):  # A model that is trained on them reads real samples.
            return cls(inputs.source_type, tuple(columns), inputs.source_schema)
        return cls(inputs.name, tuple(inputs.schema.get("columns", columns)), inputs.schema)

    @classmethod
    def load(cls, folder: Path) -> InputSpec:
        """Read the specification of a saved student.

        A model without one takes texts. Within a run, they are in that run's ``data.text_column``.
        """
        if saved := read_record(folder / SPEC_FILE, cls._parse):
            return saved
        for run in folder.resolve().parents:
            is_run = (run / "federation.json").is_file()
            if text := read_text_or_none(run / "scenario.toml") if is_run else None:
                column = tomllib.loads(text).get("data", {}).get("text_column")
                return cls(columns=(column,) if column else (), literal=True)
        return cls(literal=True)

    @classmethod
    def _parse(cls, content: dict[str, Any]) -> InputSpec:
        literal = bool(content.get("literal", True))
        return cls(
            content["input_type"], list(content["columns"]), dict(content["schema"]), literal
        )

    def save(self, folder: Path) -> None:
        """Write the specification to a student's directory."""
        write_json(folder / SPEC_FILE, asdict(self))

    @property
    def schema_origin(self) -> str:
        """The ``origin`` of the data schema: "declared", "drafted" or "inferred".

        Images only record "drafted".
        """
        descriptor = self.schema.get("data_schema", {"origin": "inferred", **self.schema})
        return str(descriptor.get("origin", "declared"))

    @property
    def has_declared_types(self) -> bool:
        """Whether a table's types come from ``data.schema``, so that readers must not guess."""
        return self.schema_origin != "inferred"

    def conform(self, inputs: Inputs, origin: str) -> Inputs:
        """Convert inputs to the schema, or raise a :class:`DataError` that names ``origin``."""
        if inputs.name != self.input_type:
            message = f"{origin} has $value inputs instead of {self.input_type!r}. Check $key."
            raise DataError(message, key="data.input_type", value=inputs.name)
        if isinstance(inputs, Texts | TextPairs) and not self.literal:
            return inputs.without_html()
        return inputs.conform(self.schema, origin) if self.schema else inputs

    def read(self, data: Any, key: str) -> Inputs:
        """Convert a list, array, DataFrame or Dataset. ``key`` names the argument in errors.

        Column types and pixel ranges come from the schema, and are not inferred again from
        ``data``. A sample's prediction would otherwise depend on the other samples.
        """
        if isinstance(data, Inputs):
            return self.conform(data, key)
        kind = get_input_type(self.input_type)
        is_table = self.input_type == "table"
        data = read_samples(data, key, None if is_table else self.columns, allow_random=True)
        data = data.inputs(self.columns) if isinstance(data, Items) else data
        names = self.columns or kind.default_columns(column_names(data) or ())
        names = [_choose_text(data, names[0], key)] if kind is Texts else names
        is_text = kind in (Texts, TextPairs)
        has_objects = getattr(getattr(data, "dtype", None), "kind", None) == "O"
        data = select_samples(data, names, key, columnar=is_table and len(names) > 1)
        if is_text or not isinstance(data, dict):
            rows = as_rows(data)
            if is_text:
                rows = read_texts(rows, are_cells=has_objects or isinstance(data, dict))
            inputs = kind.from_python(rows, key).without_inferred_schema()
            if len(inputs.schema.get("columns", ())) != len(names) or not names:
                return self.conform(inputs, key)
            data = dict(zip(names, _split_columns(data), strict=True))  # by position
        if is_table and self.schema:
            from fedkd.data.types.table import TableRows  # noqa: PLC0415  # slow import

            return self.conform(TableRows.from_columns(data, key, None, infer=False), key)
        inputs = kind.from_columns(data, key, None)
        for index, reason in inputs.invalid_samples().items():
            raise ArgumentError(f"Sample $value of $key has {reason}.", key=key, value=index)
        return self.conform(inputs, key)


def _choose_text(data: Any, expected: str, key: str) -> str:
    """Return the text column of a table, with a warning if it is not the ``expected`` one."""
    headings = column_names(data) or ()
    names = name_columns(headings, [expected])
    if column_name(expected) in (*names, *index_names(data)) or len(set(headings)) < len(headings):
        return expected
    cells = {name: data[heading] for name, heading in zip(names, headings, strict=True)}
    found = find_text_column({n: c for n, c in cells.items() if isinstance(c, Iterable)})
    warn_all([describe_text_column(f"`{key}`", found, expected)] if found else [])
    return found or expected


def _split_columns(rows: Any) -> Iterable[Any]:
    """Return the columns of an array or a list of rows. Each cell keeps its type."""
    if isinstance(rows, np.ndarray) and rows.dtype.kind in "biuf":
        return map(number_cells, np.asarray(rows).T)
    return np.asarray(rows, object).T
