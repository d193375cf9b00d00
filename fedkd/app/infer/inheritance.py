"""What ``fedkd.fit`` takes over from a parent, instead of inferring it again from the new data."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from fedkd.data.bins import Bins
from fedkd.data.class_table import NO_CLASSES, ClassTable
from fedkd.data.readers.cleaning import all_numeric
from fedkd.data.roles.data_profile import ColumnRoles
from fedkd.data.schema import DataSchema
from fedkd.data.types.spec import InputSpec


@dataclass(frozen=True)
class Inheritance:
    """The inputs and classes of an earlier student.

    Attributes:
        classes: Its classes, with the label that it predicts for each.
        spec: Its input type and columns.
        schema: The columns of its table, or the format of its images.
        bins: The bins of its label, or 0 if that has classes.
        label_column: The name of its label.
        group_column: The column that named its people, if any.
        geometry: The keys of its ``[labels]`` table that place the classes.
    """

    classes: ClassTable = NO_CLASSES
    spec: InputSpec | None = None
    schema: DataSchema = field(default_factory=DataSchema)
    bins: Bins | int | None = None
    label_column: str | None = None
    group_column: str | None = None
    geometry: Mapping[str, Any] = field(default_factory=dict)

    def complete_roles(self, given: ColumnRoles, columns: Sequence[str]) -> ColumnRoles:
        """Give the parent's roles to those ``columns`` of the sites that the call leaves open."""
        if given.label is None and self.label_column in columns:
            given = replace(given, label=self.label_column)
        if given.group is None and self.group_column in columns:
            given = replace(given, group=self.group_column)
        spec = self.spec
        is_open = given.text is None and not given.features and set(columns) > set(self.columns)
        if spec is None or not (is_open and self.columns):
            return given
        if spec.input_type == "pair":
            return replace(given, text=",".join(self.columns))
        if spec.input_type == "table":
            return replace(given, text="")
        return replace(given, text=self.columns[0]) if spec.input_type == "text" else given

    def places(self, class_names: Sequence[str]) -> bool:
        """Return whether the parent's geometry has a position for each of an update's classes."""
        positions = self.geometry.get("values") or self.geometry.get("coordinates")
        if positions is None and self.geometry.get("geometry") == "ordinal":
            return all_numeric(class_names)
        return self.spec is not None and (positions is None or set(class_names) <= set(positions))

    @property
    def columns(self) -> Sequence[str]:
        """The columns that it reads."""
        return self.spec.columns if self.spec else ()


NO_PARENT = Inheritance()
