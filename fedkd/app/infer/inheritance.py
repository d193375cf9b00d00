"""What ``fedkd.fit`` takes over from a parent, instead of inferring it again from the new data."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from fedkd.data.bins import Bins
from fedkd.data.roles.data_profile import ColumnRoles
from fedkd.data.schema import DataSchema
from fedkd.data.types.spec import InputSpec


@dataclass(frozen=True)
class Inheritance:
    """The inputs and classes of an earlier student.

    Attributes:
        labels: The label that it predicts for each class name.
        spec: Its input type and columns.
        schema: The columns of its table, or the format of its images.
        bins: The bins of its label, or 0 if that has classes.
    """

    labels: Mapping[str, Any] = field(default_factory=dict)
    spec: InputSpec | None = None
    schema: DataSchema = field(default_factory=DataSchema)
    bins: Bins | int | None = None

    def with_input_type(self, given: ColumnRoles, columns: Sequence[str]) -> ColumnRoles:
        """Read texts or a table as the parent did, if the sites have its ``columns``."""
        spec = self.spec
        is_open = given.text is None and not given.features and set(columns) > set(self.columns)
        if spec is None or not (is_open and self.columns):
            return given
        if spec.input_type == "table":
            return replace(given, text="")
        return replace(given, text=self.columns[0]) if spec.input_type == "text" else given

    @property
    def public_schema(self) -> DataSchema | None:
        """The schema of its table, if that was declared and so also serves under DP."""
        return self.schema if self.schema.fields and self.schema.origin == "declared" else None

    @property
    def columns(self) -> Sequence[str]:
        """The columns that it reads."""
        return self.spec.columns if self.spec else ()


NO_PARENT = Inheritance()
