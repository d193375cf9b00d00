"""The schema's typed representation, and its Frictionless Table Schema JSON."""

import json
import math
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    ValidationError,
    ValidationInfo,
    field_validator,
    model_validator,
)
from pydantic.alias_generators import to_camel

from fedkd._utils.nesting import parse_json
from fedkd.data.catalog.recipes import bundled_schema
from fedkd.data.schema.cells import parse_date, parse_number, split_items
from fedkd.errors import DataError, closest
from fedkd.text import find_words

Kind = Literal["number", "date", "category", "text"]
Bound = int | float | str
Value = bool | int | float | str
MAX_INTEGER_CODES = 8  # More distinct integers are a quantity, unless the name says otherwise.
MAX_CATEGORIES = 1000  # per column
MAX_WORDS = 2000  # per column of free text. The queries of a round could not teach many more.
# Each distinct cell is compared with these, so one record could otherwise cause any amount of work.
MAX_SPELLINGS = 100  # of missing values, of special values, of true and of false
MAX_FORMAT_LENGTH = 100
Spellings = Annotated[tuple[str, ...], Field(max_length=MAX_SPELLINGS)]
_HINT = "See docs/tables.md for the supported properties."


class _Descriptor(BaseModel):
    """A JSON object with camel case keys. Unknown keys are refused, since they may be typos."""

    model_config = ConfigDict(
        extra="forbid",
        frozen=True,
        alias_generator=to_camel,
        populate_by_name=True,
        allow_inf_nan=False,
        defer_build=True,
    )
    annotations: ClassVar[tuple[str, ...]] = ()  # standard properties without an effect on inputs

    @model_validator(mode="before")
    @classmethod
    def _simplify(cls, values: Any) -> Any:
        """Skip annotations and namespaced properties, and unwrap ``{"value", "label"}`` items."""
        if not isinstance(values, Mapping):
            return values
        kept = {k: v for k, v in values.items() if k not in cls.annotations and ":" not in k}
        for key in kept.keys() & {"categories", "missingValues"}:
            if isinstance(kept[key], list):
                items = [v.get("value") if isinstance(v, dict) else v for v in kept[key]]
                kept[key] = list(map(str, items)) if key == "missingValues" else items
        return kept


class Constraints(_Descriptor):
    """The valid values of a column.

    Attributes:
        required: Whether missing values are invalid.
        minimum: Smallest valid number or date.
        maximum: Largest valid number or date.
        enum: All valid values. It makes a column categorical, even one of integers.
    """

    annotations = ("unique",)

    required: bool = False
    minimum: Bound | None = None
    maximum: Bound | None = None
    enum: Annotated[tuple[Value, ...], Field(min_length=1)] | None = None


class RelativeTo(_Descriptor):
    """Another column that models subtract from this one, and the range of that difference.

    Attributes:
        field: The other column's name.
        minimum: Smallest valid difference. Those of dates are in days.
        maximum: Largest valid difference.
        skewed: Whether most differences are near the minimum.
        typical_range: The range of about 90% of the differences.
    """

    field: str
    minimum: int | float | None = None
    maximum: int | float | None = None
    skewed: bool = False
    typical_range: tuple[int | float, int | float] | None = None

    @model_validator(mode="after")
    def _check_ranges(self) -> Self:
        for low, high in filter(None, ((self.minimum, self.maximum), self.typical_range)):
            if low is not None and high is not None and low > high:
                raise ValueError("the minimum exceeds the maximum")
        return self


class Column(_Descriptor):
    """One field of a Table Schema. The attributes from ``unit`` on are fedkd's extensions.

    Attributes:
        name: The column's header.
        type: The type of its cells.
        format: For dates, a ``strptime`` pattern, or "any" if each file has its own. ISO 8601 is
            always accepted.
        title: A readable name.
        description: What the column means.
        constraints: Its range or categories.
        categories: Table Schema 2's alternative to ``constraints.enum``.
        categories_ordered: If False, numbers are categories even without a list of them. So are
            strings such as "NA" in a column of the type "string".
        missing_values: Cells that mean "missing", instead of those of the whole schema.
        bare_number: False if numbers have a symbol or unit around them, as in "$5" or "5%".
        decimal_char: The decimal separator.
        group_char: The thousands separator.
        true_values: Spellings of true in a boolean column.
        false_values: Spellings of false.
        unit: The unit of measurement. If set, no other unit may accompany a number.
        fraction: Whether a percentage such as "53%" means 0.53, which a workbook stores for it.
        skewed: Whether most values are near the minimum, as with incomes.
        typical_range: The range of about 90% of the values, if the valid range is much wider.
        frequent_values: The known categories of a column in which other values are valid too.
        special_values: Cells among numbers or dates that are no measurement, such as "99999" or
            "Refused". They count as missing, but each has an indicator of its own.
        free_text: Whether the cells are sentences rather than categories.
        delimiter: The characters that separate items, if each cell is a set such as "I10;E11.9".
        vocabulary: The lowercase words or items that models look for in free text or sets.
        relative_to: A nearly equal column. Models then read the difference instead of the value.
    """

    annotations = ("example", "rdfType")

    name: str
    type: Literal["string", "number", "integer", "year", "boolean", "date", "datetime"] = "string"
    format: Annotated[str, Field(max_length=MAX_FORMAT_LENGTH)] = "default"
    title: str = ""
    description: str = ""
    constraints: Constraints = Field(default_factory=Constraints)
    categories: Annotated[tuple[Value, ...], Field(min_length=1)] | None = None
    categories_ordered: bool | None = None
    missing_values: Spellings | None = None
    bare_number: bool = True
    decimal_char: Literal[".", ","] = "."
    group_char: Literal["", ",", ".", " ", "'"] = ""
    true_values: Spellings = ()
    false_values: Spellings = ()
    unit: str = ""
    fraction: bool = False
    skewed: bool = False
    typical_range: tuple[Bound, Bound] | None = None
    frequent_values: tuple[Value, ...] | None = None
    special_values: Spellings = ()
    free_text: bool = False
    delimiter: str = Field("", pattern=r"^[;,|]{0,3}$")
    vocabulary: tuple[str, ...] | None = None
    relative_to: RelativeTo | None = None

    @property
    def feature_name(self) -> str:
        """The name of what models read, such as "age" or "discharged - admitted"."""
        return f"{self.name} - {self.relative_to.field}" if self.relative_to else self.name

    @property
    def is_whole(self) -> bool:
        """Whether the type only has whole numbers or days."""
        return self.type in ("integer", "year", "boolean", "date")

    @property
    def kind(self) -> Kind:
        """The column's feature type. Booleans are numbers, and sets are texts of their items."""
        if self.free_text or self.delimiter:
            return "text"
        if self.type in ("date", "datetime"):
            return "date"
        has_categories = self.levels is not None or self.categories_ordered is False
        is_coded = has_categories and self.type != "boolean"
        return "category" if self.type == "string" or is_coded else "number"

    @property
    def is_numeric(self) -> bool:
        """Whether parsed cells are floats rather than strings."""
        return self.kind in ("number", "date")

    @property
    def levels(self) -> tuple[str, ...] | None:
        """The declared categories as strings, or None if there is no list."""
        values = self.constraints.enum or self.categories or self.frequent_values
        return None if values is None else tuple(dict.fromkeys(map(str, values)))

    @property
    def is_closed(self) -> bool:
        """Whether values outside :attr:`levels` are invalid."""
        return bool(self.constraints.enum or self.categories)

    @property
    def bounds(self) -> tuple[float, float]:
        """The valid range as floats, infinite where it is not declared."""
        if self.type == "boolean":
            return 0.0, 1.0
        low, high = self.constraints.minimum, self.constraints.maximum
        return (
            -math.inf if low is None else self._to_float(low),
            math.inf if high is None else self._to_float(high),
        )

    @property
    def typical_bounds(self) -> tuple[float, float] | None:
        """:attr:`typical_range` as floats."""
        if self.typical_range is None:
            return None
        return self._to_float(self.typical_range[0]), self._to_float(self.typical_range[1])

    def split(self, cell: str) -> list[str]:
        """Return the lowercase words of a text, or the items of a set."""
        return _split(cell, self.delimiter)

    def _to_float(self, bound: Bound) -> float:
        text = str(bound)
        value = parse_date(text, self.format) if self.kind == "date" else parse_number(text)
        if value is None or not math.isfinite(value):
            raise ValueError(f"the bound {bound!r} is not a valid {self.type}")
        return value

    @field_validator("vocabulary")
    @classmethod
    def _normalize_vocabulary(
        cls, entries: tuple[str, ...] | None, info: ValidationInfo
    ) -> tuple[str, ...] | None:
        """Spell each entry as the tokenizer does, and refuse one that it could never find."""
        if entries is None:
            return None
        vocabulary = []
        for entry in entries:
            words = _split(entry, info.data.get("delimiter", ""))
            if len(words) != 1:
                raise ValueError(f"{entry!r} is not one word, so replace it with {words}")
            vocabulary += words
        return tuple(vocabulary)

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        if self.kind == "text" and self.type != "string":
            raise ValueError("freeText and delimiter need the type 'string'")
        if self.special_values and not self.is_numeric:
            raise ValueError("specialValues needs numbers or dates; list them as categories")
        if len({value.lower() for value in self.special_values} - {""}) < len(self.special_values):
            raise ValueError("specialValues must be distinct, and not empty")
        words = Counter(self.vocabulary or ())
        if repeated := [word for word, count in words.items() if count > 1]:
            raise ValueError(f"the vocabulary lists {repeated[0]!r} more than once")
        if self.fraction and self.unit:
            raise ValueError("a fraction has no unit")
        if self.decimal_char == self.group_char:
            raise ValueError("decimalChar and groupChar must differ")
        if self.kind == "date" and self.format not in ("default", "any") and "%" not in self.format:
            raise ValueError("the format of a date must be a pattern such as '%d/%m/%Y'")
        if self.type == "string" and self.bounds != (-math.inf, math.inf):
            raise ValueError("a range needs a numeric or date type")
        for low, high in filter(None, (self.bounds, self.typical_bounds)):
            if low > high:
                raise ValueError("the minimum exceeds the maximum")
        return self


class ImageSchema(_Descriptor):
    """The images that all clients agree to provide.

    Attributes:
        size: Height and width in pixels.
        channels: 1 for grayscale or 3 for color.
        pixel_range: The stored values of black and white, such as (0, 4095) for 12-bit images.
        origin: "drafted" if these values come from private images. Set by :class:`DataSchema`.
    """

    size: tuple[Annotated[int, Field(ge=1)], Annotated[int, Field(ge=1)]] | None = None
    channels: Literal[1, 3] | None = None
    pixel_range: tuple[float, float] | None = None
    origin: Literal["drafted"] | None = None

    @model_validator(mode="after")
    def _check_range(self) -> Self:
        if self.pixel_range and self.pixel_range[0] >= self.pixel_range[1]:
            raise ValueError("pixelRange must be increasing")
        return self


class DataSchema(_Descriptor):
    """A public description of the data, which every client can check its own files against.

    Attributes:
        title: A readable name.
        description: What the data is.
        origin: "declared" if it was written without looking at private data, "drafted" if it was
            computed from private files, so that differential privacy does not cover it, or
            "inferred" for the bare column types of a run without a schema.
        fields: The columns of a table.
        missing_values: Cells that mean "missing", besides markers such as "NA" and "?".
        image: The format of images.

    Example:
        >>> schema = DataSchema.from_dict({"fields": [{"name": "age", "type": "integer"}]})
        >>> schema.names, schema["age"].kind
        (('age',), 'number')
    """

    annotations = ("$schema", "name", "primaryKey", "foreignKeys", "uniqueKeys", "fieldsMatch")

    title: str = ""
    description: str = ""
    origin: Literal["declared", "drafted", "inferred"] = "declared"
    fields: tuple[Column, ...] = ()
    missing_values: Spellings = ("",)
    image: ImageSchema | None = None

    @model_validator(mode="after")
    def _check_names(self) -> Self:
        if repeated := [name for name, count in Counter(self.names).items() if count > 1]:
            raise ValueError(f"the field {repeated[0]!r} occurs more than once")
        return self

    @model_validator(mode="after")
    def _check_references(self) -> Self:
        columns = {column.name: column for column in self.fields}
        for column in self.fields:
            if column.relative_to:
                _check_reference(column, column.relative_to.field, columns)
        return self

    @property
    def model_columns(self) -> tuple[Column, ...]:
        """The fields, in which a relative one has the type and range of its difference."""
        columns = {column.name: column for column in self.fields}
        return tuple(_difference(column, columns) for column in self.fields)

    @property
    def names(self) -> tuple[str, ...]:
        """The column names, in order."""
        return tuple(column.name for column in self.fields)

    @property
    def is_drafted(self) -> bool:
        """Whether the schema derives from private files."""
        return self.origin == "drafted"

    @property
    def image_format(self) -> ImageSchema | None:
        """The format of images with its origin, which jobs and saved students then keep."""
        if self.image and self.is_drafted:
            return self.image.model_copy(update={"origin": "drafted"})
        return self.image

    def __getitem__(self, name: str) -> Column:
        return {column.name: column for column in self.fields}[name]

    def missing_codes(self, column: Column) -> set[str]:
        """Return the cells besides "" that are missing in a column, with its special values."""
        own = column.missing_values
        return {*(self.missing_values if own is None else own), *column.special_values} - {""}

    def select(self, names: Iterable[str]) -> Self:
        """Keep the given columns, in that order, or raise ``DataError`` for an undeclared one.

        A column whose reference is not among them is no longer relative.
        """
        columns = {column.name: column for column in self.fields}
        names = list(names)
        for name in names:
            if name not in columns:
                raise DataError(
                    "The input column $value is not a field of $key.",
                    key="data.schema",
                    value=name,
                    suggestion=closest(name, columns),
                    hint="Declare it, or remove it from `data.input_columns`.",
                )
        selected = {name: columns[name] for name in names}
        for name, column in selected.items():
            if column.relative_to and column.relative_to.field not in selected:
                selected[name] = column.model_copy(update={"relative_to": None})
        return self.model_copy(update={"fields": tuple(selected[name] for name in names)})

    def to_dict(self) -> dict[str, Any]:
        """Return the Table Schema descriptor, without default values."""
        values = self.model_dump(mode="json", by_alias=True, exclude_defaults=True)
        pairs = zip(self.fields, values.pop("fields", ()), strict=True)
        return values | {"fields": [{"name": c.name, "type": c.type} | rest for c, rest in pairs]}

    @classmethod
    def from_dict(cls, descriptor: Any, file: str | None = None) -> Self:
        """Validate a descriptor, or raise a ``DataError`` that names ``file`` and the property."""
        try:
            return cls.model_validate(descriptor)
        except ValidationError as error:
            first = error.errors()[0]
            path = list(first["loc"])
            if path[:1] == ["fields"] and path[1:] and isinstance(descriptor["fields"], list):
                field = descriptor["fields"][int(path[1])]
                path[:2] = [field.get("name", path[1]) if isinstance(field, dict) else path[1]]
            reason = first["msg"].removeprefix("Value error, ")
            reason = "unsupported property" if first["type"] == "extra_forbidden" else reason
            message = f"$key is invalid at $value: {reason}."
            where = ".".join(map(str, path)) or "the top level"
            raise DataError(
                message, key="data.schema", value=where, file=file, hint=_HINT
            ) from error

    @classmethod
    def read(cls, path: str | Path) -> Self:
        """Read a JSON file, or the schema of a named dataset such as "heart_disease".

        Raises:
            DataError: If the file is missing or invalid.
        """
        file = bundled_schema(str(path)) or Path(path).expanduser()
        try:
            descriptor = parse_json(file.read_bytes())
        except (OSError, ValueError) as error:
            message = f"$key is $value, which is not a readable JSON file ({error})."
            raise DataError(message, key="data.schema", value=str(path), hint=_HINT) from error
        return cls.from_dict(descriptor, str(path))

    def write(self, path: str | Path) -> None:
        """Write a JSON file with one line per column, which is easy to review."""
        values = self.to_dict()
        fields = ",\n".join(f"    {_to_json(field)}" for field in values.pop("fields"))
        lines = [f"  {_to_json(key)}: {_to_json(value)}," for key, value in values.items()]
        text = "\n".join(["{", *lines, '  "fields": [', fields, "  ]", "}\n"])
        Path(path).write_text(text, encoding="utf-8")


def _split(cell: str, delimiter: str) -> list[str]:
    return split_items(cell, delimiter) if delimiter else find_words(cell)


def _check_reference(column: Column, name: str, columns: Mapping[str, Column]) -> None:
    """Raise ``ValueError`` unless the column called ``name`` can be subtracted from ``column``."""
    claim = f"{column.name!r} is relative to {name!r}"
    reference = columns.get(name)
    if reference is None:
        raise ValueError(f"{claim}, which is not a field")
    if reference.relative_to:  # This also rules out cycles.
        raise ValueError(f"{claim}, which must not have `relativeTo` itself")
    are_quantities = column.is_numeric and "boolean" not in (column.type, reference.type)
    if not are_quantities or column.kind != reference.kind:
        raise ValueError(f"{claim}, so both must be numbers or both must be dates")
    if column.unit and reference.unit and column.unit != reference.unit:
        raise ValueError(f"{claim}, which has another unit")


def _difference(column: Column, columns: Mapping[str, Column]) -> Column:
    relative = column.relative_to
    if relative is None:
        return column
    return Column(
        name=column.name,
        type="integer" if column.is_whole and columns[relative.field].is_whole else "number",
        constraints=Constraints(
            required=column.constraints.required and columns[relative.field].constraints.required,
            minimum=relative.minimum,
            maximum=relative.maximum,
        ),
        skewed=relative.skewed,
        typical_range=relative.typical_range,
        special_values=column.special_values,
        relative_to=relative,
    )


def _to_json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
