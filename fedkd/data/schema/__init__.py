"""The public data schema: each column's type, range or categories, and missing-value codes.

A schema is a Frictionless Table Schema (https://datapackage.org/standard/table-schema/) with a few
extra properties; see ``docs/tables.md``.

Start at :mod:`.model` for the classes. :mod:`.draft` proposes a schema from data, and
:mod:`.validation` applies one to a table.

Example:
    >>> schema = draft_schema([{"age": [*range(18, 90), 104, -999, -999]}])
    >>> schema["age"].bounds, schema["age"].special_values
    ((20.0, 90.0), ('-999',))
    >>> columns, findings = apply_schema(schema, {"age": ["41", ">89", "old"]})
    >>> columns["age"].tolist(), findings[0].kind
    ([41.0, 89.0, nan], 'invalid')
"""

from fedkd.data.schema.draft import draft_schema
from fedkd.data.schema.model import Column, Constraints, DataSchema, ImageSchema, RelativeTo
from fedkd.data.schema.sampling import sample_column, sparsify_rows
from fedkd.data.schema.validation import InvalidCells, apply_schema, report_findings

__all__ = [
    "Column",
    "Constraints",
    "DataSchema",
    "ImageSchema",
    "InvalidCells",
    "RelativeTo",
    "apply_schema",
    "draft_schema",
    "report_findings",
    "sample_column",
    "sparsify_rows",
]
