"""Conversion of table rows to feature vectors, with scikit-learn and as an ONNX graph."""

import math
import re
from typing import Any, Self

import numpy as np
from pydantic import BaseModel, ValidationError

from fedkd._utils.arrays import AnyArray, Float32Array, Float64Array, sorted_quantiles
from fedkd._utils.imports import import_optional
from fedkd.columns.cells import Coded, row_blocks
from fedkd.columns.tagged import has_tag
from fedkd.data.schema import Column, DataSchema
from fedkd.data.schema.categories import CategoryMatcher
from fedkd.data.schema.differences import from_differences, reference_indices, to_differences
from fedkd.data.schema.draft import (
    frequent_words,
    integer_codes,
    max_categories,
)
from fedkd.data.schema.model import MAX_INTEGER_CODES
from fedkd.data.schema.validation import read_number, stand_ins
from fedkd.data.types.array import Arrays
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.errors import ModelError
from fedkd.models.featurized import isolates_samples
from fedkd.models.tabular.wide_features import TableFeatures
from fedkd.models.tabular.word_graph import WORD_GRAPH, WORD_OPSETS, word_parameters

MAX_Z_SCORE = 1e6  # keeps extreme values finite in float32
MAX_DENSE_INDICATORS = 64  # So few are expanded at once, for faster batches.
# So is a table of this size, except at a client with DP. There, a job could choose a width at which
# one record crosses the limit, and so changes the time of every step.
SMALL_TABLE_FLOATS = 2**21
MIN_WORD_COUNT = 3  # in distinct public texts
TOKENIZER_VERSION = 2  # Increase it whenever `find_words` splits some text differently.
_BLOCK_VALUES = 2**18  # Larger temporary arrays leave the processor's cache.
_MIN_SCALING_ROWS = 100  # to overrule a declared range
_MIN_TYPICAL_SHARE = 1 / 3  # of a declared range. A smaller one says little about the scale.
# Widths in standard deviations of a normal distribution.
_INTERQUARTILE_WIDTH = 1.3489795
_TYPICAL_WIDTH = 3.29  # from the 5th to the 95th percentile
_RANGE_WIDTH = 4.0
_SKEWED_RANGE_WIDTH = 20.0  # Most values then fall where arcsinh is nearly linear.
_NO_STRING = r"[^\s\S]"  # for a category that differs from another only in surrounding spaces

# These names must differ from those of PyTorch operators, such as "mean", in the merged graph.
_NUMERIC_GRAPH = """
    references = Gather<axis = 1>(numbers, reference_columns)
    subtracted = Where(is_relative, references, no_reference)  values = Sub(numbers, subtracted)
    lacks_reference = Gather<axis = 1>(lacks_value, reference_columns)
    is_missing = Or(lacks_value, lacks_reference)
    centered = Sub(values, center)  scaled = Mul(centered, scale)
    clipped = Clip(scaled, low, high)
    z = Cast<to = 1>(clipped)  squashed = Asinh(z)
    imputed = Where(is_missing, zero, squashed)  flags = Cast<to = 1>(is_missing)
    indicators = Gather<axis = 1>(flags, incomplete)
    coded = Gather<axis = 1>(values, code_columns)  is_code = Equal(coded, code_values)
    code_flags = Cast<to = 1>(is_code)
    candidates = Gather<axis = 1>(numbers, special_columns)
    is_special = Equal(candidates, special_values)  special_flags = Cast<to = 1>(is_special)
    numbers_features = Concat<axis = 1>(imputed, indicators, code_flags, special_flags)"""


class TableEncoder(BaseModel, frozen=True):
    """Robust scaling, imputation, one-hot encoding and bags of words, saved as JSON.

    Z-scores pass through arcsinh, so that outliers and nearly constant columns do not dominate.

    Attributes:
        columns: All column names.
        center: The value of each numeric column that becomes 0, and stands in for missing ones.
        scale: Its inverse spread, or 0 if nothing is known about it.
        incomplete: Indices of the numeric columns that get a missing value indicator.
        codes: Pairs of a numeric column's index and a value that gets an indicator. A few
            distinct integers may be a quantity or categories, so they count as both.
        special: Pairs of a numeric column's index and one of its special values, which get an
            indicator besides the one for missing values.
        categories: The known values of each column of strings. Others are encoded as zeros.
        words: The words whose presence is a feature, for each column of free text or sets.
        data_schema: The descriptor of the schema that rows are read with, if there is one.
        tokenizer_version: The tokenizer that found ``words``. The first did not record itself.

    Example:
        >>> age = {"name": "age", "type": "integer", "constraints": {"minimum": 0, "maximum": 90}}
        >>> encoder = TableEncoder.from_schema(DataSchema.from_dict({"fields": [age]}))
        >>> encoder.transform({"age": [45, None]}).tolist()
        [[0.0, 0.0], [0.0, 1.0]]
    """

    columns: list[str]
    center: list[float]
    scale: list[float]
    incomplete: list[int]
    codes: list[tuple[int, float]]
    special: list[tuple[int, str]] = []
    categories: dict[str, list[str]]
    words: dict[str, list[str]]
    data_schema: dict[str, Any] | None
    tokenizer_version: int = 1

    def __setstate__(self, state: dict[Any, Any]) -> None:
        state["__dict__"].setdefault("special", [])  # 0.12 pickled none.
        super().__setstate__(state)

    @classmethod
    def from_schema(cls, schema: DataSchema) -> Self:
        """Build the encoder without any rows. Columns need a range, categories or a vocabulary."""
        arrays = {c.name: np.empty(0, float if c.is_numeric else object) for c in schema.fields}
        return cls.fit(TableRows.from_arrays(arrays, schema))

    @classmethod
    def fit(cls, rows: TableRows | Arrays) -> Self:
        """Use what the rows' schema declares, and their statistics only for what it leaves open.

        The rows must be public, since every model saves the result.
        """
        rows = rows.to_table() if isinstance(rows, Arrays) else rows
        schema = rows.data_schema or to_data_schema(rows.schema)
        columns = {column.name: column for column in schema.model_columns}
        numbers = to_differences(rows.numbers, schema)
        state: dict[str, Any] = {"center": [], "scale": [], "incomplete": [], "codes": []}
        state["special"] = []
        for index, (name, values) in enumerate(zip(rows.numeric, numbers.T, strict=True)):
            column = columns[name]
            declared_scaling = _declared_scaling(column)
            if declared_scaling is None or _is_concentrated(column, values):
                center, spread = _robust_scaling(values)
            else:
                center, spread = declared_scaling
            state["center"].append(center)
            state["scale"].append(1 / spread if spread > 1e-300 else 0.0)
            if schema.origin == "inferred":
                can_be_missing = bool(column.missing_values) or not np.isfinite(values).all()
                state["codes"] += [(index, code) for code in integer_codes(values)]
            else:
                can_be_missing = not column.constraints.required
                state["codes"] += [(index, code) for code in _declared_codes(column)]
            state["incomplete"] += [index] if can_be_missing or column.special_values else []
            state["special"] += [(index, value) for value in column.special_values]
        categories = {}
        words = {}
        for name, cells in zip(rows.categorical, rows.strings, strict=True):
            categories[name] = _known_values(columns[name], cells.coded)
            if columns[name].kind == "text":
                declared = columns[name].vocabulary
                texts = cells.coded.values
                if declared is None:
                    declared = tuple(frequent_words(texts, MIN_WORD_COUNT, column=columns[name]))
                words[name] = list(declared)
        state |= {"categories": categories, "words": words, "tokenizer_version": TOKENIZER_VERSION}
        return cls(columns=list(rows.columns), data_schema=rows.schema.get("data_schema"), **state)

    @classmethod
    def load(cls, values: Any) -> Self:
        """Restore the encoder from a saved model's metadata, or raise :class:`ModelError`."""
        try:
            encoder = cls.model_validate(values)
        except ValidationError as error:
            message = "The model's preprocessing is damaged or from another version of fedkd."
            raise ModelError(message, code="bad_preprocessing", hint="Train it again.") from error
        # No vocabulary is safe: the first tokenizer also found "pain" in "chest_pain".
        text_columns = [name for name, words in encoder.words.items() if words]
        if text_columns and encoder.tokenizer_version != TOKENIZER_VERSION:
            raise ModelError(
                "The model is from a version of fedkd that split the free text in $value into "
                "other words, so its predictions could change.",
                value=text_columns,
                code="other_tokenizer",
                hint="Train it again, or load it with the version that saved it.",
            )
        return encoder

    @property
    def dim(self) -> int:
        """Number of output features."""
        num_numeric = len(self.center) + self._num_flags
        return num_numeric + sum(map(len, self.categories.values())) + self.num_words

    @property
    def _num_flags(self) -> int:
        return len(self.incomplete) + len(self.codes) + len(self.special)

    @property
    def _text_columns(self) -> dict[str, Column]:
        """The columns that have words or items, by name."""
        fields = to_data_schema(self.spec.schema).fields if self.num_words else ()
        return {column.name: column for column in fields if self.words.get(column.name)}

    @property
    def stand_ins(self) -> list[dict[str, float]]:
        """For each numeric column, the number that stands for each special value in ONNX."""
        fields = to_data_schema(self.spec.schema).fields
        return [stand_ins(column) for column in fields if column.is_numeric]

    @property
    def num_words(self) -> int:
        """Number of the last output features, which indicate the words of free text."""
        return sum(map(len, self.words.values()))

    @property
    def spec(self) -> InputSpec:
        """The columns that :meth:`transform` reads."""
        schema: dict[str, Any] = {"columns": self.columns, "categorical": list(self.categories)}
        if self.data_schema:
            schema["data_schema"] = self.data_schema
        return InputSpec("table", self.columns, schema)

    def read(self, samples: Any) -> TableRows:
        """Parse table rows, a DataFrame or an array as rows with the encoder's columns."""
        samples = samples.to_table() if isinstance(samples, Arrays) else samples
        rows = self.spec.read(samples, "inputs")
        assert isinstance(rows, TableRows)
        return rows

    def transform(self, samples: Any, *, squash: bool = True) -> Float32Array:
        """Encode table rows, a DataFrame or an array as features, shape (num_samples, dim).

        Without ``squash``, z-scores skip arcsinh and so stay linear in the original values.
        """
        return self.encode(samples, squash=squash)[:]

    def encode(self, samples: Any, *, squash: bool = True) -> Float32Array | TableFeatures:
        """Like :meth:`transform`, but expand many indicators only in the rows that are indexed."""
        rows = self.read(samples)
        if not len(rows):
            return np.empty((0, self.dim), np.float32)
        scores = np.empty(rows.numbers.shape, np.float32)
        flags = np.empty((len(rows), self._num_flags), bool)
        numbers = to_differences(rows.numbers, rows.data_schema)
        for block in row_blocks(len(rows), 1 + _BLOCK_VALUES // max(len(self.center), 1)):
            scores[block], flags[block] = self._encode_numbers(numbers[block], squash=squash)
        start = len(self.center) + flags.shape[1]
        active = np.empty((len(rows), len(self.categories)), np.int32)
        words = []
        texts = self._text_columns
        for index, (name, known) in enumerate(self.categories.items()):
            cells = rows.strings[index].coded
            active[:, index] = _feature_indices(cells, known, start)
            start += len(known)
            if name in texts:
                words.append(_bag_of_words(cells, self.words[name], texts[name]))
        features = TableFeatures(scores, flags, active, tuple(words), self.dim)
        is_narrow = self.dim - len(self.center) <= MAX_DENSE_INDICATORS
        is_small = len(rows) * self.dim <= SMALL_TABLE_FLOATS and not isolates_samples()
        return features[:] if is_narrow or is_small else features

    def _encode_numbers(self, numbers: Float64Array, *, squash: bool) -> tuple[AnyArray, AnyArray]:
        """Return the z-scores, and the indicators of missing values, codes and special values."""
        with np.errstate(over="ignore", invalid="ignore"):
            z = ((numbers - self.center) * self.scale).clip(-MAX_Z_SCORE, MAX_Z_SCORE)
        is_missing = np.isnan(z)
        z[is_missing] = 0
        is_code = numbers[:, [index for index, _ in self.codes]] == [code for _, code in self.codes]
        is_special = [has_tag(numbers[:, [index]], value) for index, value in self.special]
        flags = np.hstack([is_missing[:, self.incomplete], is_code, *is_special])
        return np.arcsinh(z) if squash else z, flags

    def probe_rows(self, count: int = 64) -> TableRows:
        """Return random raw cells, some missing, unseen or respelled, to verify an export."""
        rng = np.random.default_rng(0)
        std = [1 / (scale or 1) for scale in self.scale]
        numbers = rng.normal(self.center, std, (count, len(std)))
        numbers[rng.random(numbers.shape) < 0.1] = np.nan
        for row, (index, code) in enumerate(self.codes):
            numbers[row % count, index] = code
        cells = []
        delimiters = {name: column.delimiter for name, column in self._text_columns.items()}
        for name, known in self.categories.items():
            texts = [f"See {word}, x{word}." for word in self.words.get(name, ())]
            if delimiter := delimiters.get(name):
                texts = [f"x{item}{delimiter[-1]} {item}" for item in self.words[name]]
            respelled = [f"0{value}" if value.isdecimal() else f" {value} " for value in known]
            respelled += [value.upper() for value in known if value.isascii()]
            cells.append(rng.choice([*known, *respelled, *texts, "", "NA", "unseen"], count))
        strings = tuple(Coded.of_strings(column.tolist()) for column in cells)
        schema = DataSchema.from_dict(self.data_schema) if self.data_schema else None
        numbers = from_differences(numbers, schema)
        for row, (index, number) in enumerate(self._special_numbers(), 1):
            numbers[-row % count, index] = number
        return TableRows(tuple(self.columns), tuple(self.categories), numbers, strings, schema)

    def _special_numbers(self) -> list[tuple[int, float]]:
        numbers = self.stand_ins
        return [(index, numbers[index][value]) for index, value in self.special]

    def to_onnx(self) -> Any:
        """Express :meth:`transform` as an ONNX model of ``numbers`` and ``categories``."""
        onnx = import_optional("onnx")
        inputs = {}
        body = ""
        constants: dict[str, Any] = {}
        if self.center:
            inputs["numbers"] = f"double[rows, {len(self.center)}]"
            body, constants = self._missing_graph()
            body += _NUMERIC_GRAPH
            constants |= {"center": self.center, "scale": self.scale, "zero": np.float32(0)}
            references = reference_indices(to_data_schema(self.spec.schema))
            constants |= {"reference_columns": references, "no_reference": 0.0}
            constants["is_relative"] = references != np.arange(len(references))
            constants |= {"low": -MAX_Z_SCORE, "high": MAX_Z_SCORE}
            constants["incomplete"] = np.array(self.incomplete, np.int64)
            constants["code_columns"] = np.array([index for index, _ in self.codes], np.int64)
            constants["code_values"] = np.array([code for _, code in self.codes], np.float64)
            special = self._special_numbers()
            constants["special_columns"] = np.array([index for index, _ in special], np.int64)
            constants["special_values"] = np.array([number for _, number in special], np.float64)
        if self.categories:
            inputs["categories"] = f"string[rows, {len(self.categories)}]"
            body += self._category_graph()
        outputs = [f"{name}_features" for name in inputs]
        opsets = '"" : 20'
        attributes: dict[str, dict[str, Any]] = {}
        texts = self._text_columns
        if free := {name: self.words[name] for name in texts if not texts[name].delimiter}:
            word_constants, attributes = word_parameters(free, list(self.categories))
            constants |= word_constants
            body += WORD_GRAPH
            opsets += WORD_OPSETS
        start = 0
        for index, name in enumerate(self.categories):
            if name in free:
                constants[f"own_words_{index}"] = start + np.arange(len(free[name]))
                start += len(free[name])
                body += f" words_{index} = Gather<axis = 1>(words_features, own_words_{index})"
            elif name in texts:
                patterns = [_item_pattern(item, texts[name].delimiter) for item in self.words[name]]
                body += _match_nodes(f"words_{index}", [(index, pattern) for pattern in patterns])
            outputs += [f"words_{index}"] if name in texts else []
        model = onnx.parser.parse_model(f"""<ir_version: 10, opset_import: [{opsets}]>
            table ({", ".join(f"{kind} {name}" for name, kind in inputs.items())})
            => (float[rows, {self.dim}] vectors) {{ {body}
            vectors = Concat<axis = 1>({", ".join(outputs)}) }}""")
        for node in model.graph.node:  # set here, to avoid escaping them for the parser
            for name, value in attributes.get(node.output[0], {}).items():
                node.attribute.append(onnx.helper.make_attribute(name, value))
        for name, value in constants.items():
            model.graph.initializer.append(onnx.numpy_helper.from_array(np.asarray(value), name))
        return model

    def _category_graph(self) -> str:
        """Return ONNX nodes that one-hot encode the raw strings in ``categories``."""
        schema = to_data_schema(self.spec.schema)
        nodes = []
        matches = []
        for index, (name, known) in enumerate(self.categories.items()):
            nodes.append(f"position_{index} = Constant<value_ints = [{index}]>()")
            nodes.append(f"cells_{index} = Gather<axis = 1>(categories, position_{index})")
            patterns = CategoryMatcher(known, schema.missing_codes(schema[name])).patterns()
            matches += [(index, patterns.get(value, _NO_STRING)) for value in known]
        return " ".join(["", *nodes, _match_nodes("categories_features", matches)])

    def _missing_graph(self) -> tuple[str, dict[str, Any]]:
        """Return ONNX nodes and constants that find NaN, infinity and missing-value codes."""
        schema = to_data_schema(self.spec.schema)
        codes = []
        for column in (column for column in schema.fields if column.is_numeric):
            numbers = (read_number(column, code) for code in schema.missing_codes(column))
            codes.append([n for n in (*numbers, *stand_ins(column).values()) if n is not None])
        body = "is_nan = IsNaN(numbers) is_inf = IsInf(numbers) missing_0 = Or(is_nan, is_inf)"
        constants = {}
        for i in range(max(map(len, codes))):
            constants[f"codes_{i}"] = [own[i] if i < len(own) else math.nan for own in codes]
            body += f" is_code_{i} = Equal(numbers, codes_{i})"
            body += f" missing_{i + 1} = Or(missing_{i}, is_code_{i})"
        return f"{body} lacks_value = Identity(missing_{len(constants)})", constants


def _match_nodes(output: str, patterns: list[tuple[int, str]]) -> str:
    """Return ONNX nodes with a feature for each pair of a string column's index and a pattern."""
    nodes = []
    for position, (index, pattern) in enumerate(patterns):
        quoted = pattern.replace("\\", "\\\\").replace('"', '\\"')
        nodes.append(f'{output}_{position} = RegexFullMatch<pattern = "{quoted}">(cells_{index})')
    matches = ", ".join(f"{output}_{position}" for position in range(len(patterns)))
    nodes.append(f"{output}_matches = Concat<axis = 1>({matches})")
    return " ".join(["", *nodes, f"{output} = Cast<to = 1>({output}_matches)"])


def _item_pattern(item: str, delimiter: str) -> str:
    """Return an RE2 expression for the sets that have an item."""
    return rf"(?is)(.*[{delimiter}])?[\s\pZ]*{re.escape(item)}[\s\pZ]*([{delimiter}].*)?"


def _declared_scaling(column: Column) -> tuple[float, float] | None:
    """Return a center and a spread from a column's declared range, if it has a finite one."""
    low, high = column.typical_bounds or column.bounds
    span = high - low
    if not math.isfinite(span):
        return None
    if column.typical_range:
        return low + span / (4 if column.skewed else 2), span / _TYPICAL_WIDTH
    if column.skewed:
        return low + span / _SKEWED_RANGE_WIDTH, span / _SKEWED_RANGE_WIDTH
    is_binary = span == 1 and column.type in ("integer", "boolean")
    return low + span / 2, span / (2 if is_binary else _RANGE_WIDTH)


def _is_concentrated(column: Column, values: Float64Array) -> bool:
    """Return whether nearly all values lie in a small part of the range, and nothing says so."""
    values = values[np.isfinite(values)]
    if column.typical_range or len(values) < _MIN_SCALING_ROWS:
        return False
    low, high = column.bounds
    width = np.ptp(sorted_quantiles(np.sort(values), [0.05, 0.95])) or np.ptp(values)
    return bool(0 < width < _MIN_TYPICAL_SHARE * (high - low))


def _robust_scaling(values: Float64Array) -> tuple[float, float]:
    """Return the median and the spread of the quartiles, or of all values if those are equal."""
    values = values[np.isfinite(values)]
    if not len(values):
        return 0.0, 0.0
    low, median, high = np.quantile(values, [0.25, 0.5, 0.75]).tolist()
    if high > low:
        return median, (high - low) / _INTERQUARTILE_WIDTH
    return median, float((values - median).std())


def _declared_codes(column: Column) -> list[float]:
    """Return all values of an integer column whose range has three to eight, and else nothing.

    A skewed amount gets zero. None at all often differs in kind from a little, and on the column's
    scale the two are nearly equal.
    """
    low, high = column.bounds
    if column.skewed and low == 0:
        return [0.0]
    if column.type != "integer" or not 2 <= high - low < MAX_INTEGER_CODES:
        return []
    return list(map(float, range(math.ceil(low), math.floor(high) + 1)))


def _known_values(column: Column, cells: Coded) -> list[str]:
    """Return the declared categories and "" for missing, or else the most frequent cells."""
    if column.kind == "text" or column.levels is not None:
        return list(dict.fromkeys([*(column.levels or ()), ""]))
    counts = cells.counter()
    ranked = sorted(counts, key=lambda value: (-counts[value], value))
    return ranked[: max_categories(len(cells))] or [""]


def _feature_indices(cells: Coded, known: list[str], start: int) -> AnyArray:
    """Return each category's feature, from ``start``, or -1 if unknown, shape (num_samples,)."""
    indices = {value: index for index, value in enumerate(known, start)}
    matcher = CategoryMatcher(known)
    return cells.apply(lambda value: indices.get(matcher.match(value) or "", -1), np.int32)


def _bag_of_words(texts: Coded, words: list[str], column: Column) -> Any:
    """Return the texts' binary bag of words, as a sparse matrix (num_samples, len(words))."""
    from sklearn.feature_extraction.text import CountVectorizer  # noqa: PLC0415  # slow import

    bag = CountVectorizer(vocabulary=words, analyzer=column.split, binary=True, dtype=np.int8)
    return bag.transform(texts.values)[texts.codes]
