"""Detection of the column roles and the class order of a dataset."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, filterfalse, permutations
from typing import Any

import numpy as np

from fedkd.columns.cells import Cells, to_cells
from fedkd.columns.names import IDENTIFIER, matches, name_columns
from fedkd.columns.splits import parse_splits, split_headings
from fedkd.columns.typical_names import (
    DOMAINS,
    NAMES,
    TABLE_NAMES,
    choose_text_column,
    is_metadata,
    only_match,
)
from fedkd.data.bins import Bins
from fedkd.data.class_table import NO_CLASSES, ClassTable
from fedkd.data.readers.cleaning import all_numeric, to_class_name, to_target
from fedkd.data.readers.exports import RESPONSES, is_annotated
from fedkd.data.readers.sources import ResolvedSource, read_each
from fedkd.data.readers.tables import NPZ_SUFFIX, AllColumns, ColumnNames
from fedkd.data.roles.options import option
from fedkd.data.roles.value_counts import (
    ValueCounts,
    count_values,
    distinct_pairs,
    encode_spellings,
)
from fedkd.data.samples import format_truncated, record_keys
from fedkd.data.schema import DataSchema
from fedkd.data.schema.categories import merge_letter_cases
from fedkd.data.schema.cells import parse_number, parse_numbers
from fedkd.data.schema.draft import MIN_PARSED_FRACTION, MIN_TEXT_WORDS, infer_type
from fedkd.data.split.given import read_splits
from fedkd.data.types import concat_inputs
from fedkd.data.types.base import Inputs
from fedkd.data.types.spec import InputSpec
from fedkd.errors import JOIN_TEXTS, DataError

Columns = Mapping[str, Sequence[Any]]
Tables = Mapping[str, Columns]  # the columns of each file, by its name

MAX_LEVELS = 11  # a scale from 0 to 10
MAX_CLASSES = 200  # A column with more values is only the label if an option or its name says so.
MAX_NAMED_CLASSES = 1000
MAX_GUESSED_CLASSES = 30
_MAX_DOMAINS = 20
_MIN_ROW_NUMBERS = 30  # Fewer measurements, such as "fluid", can all differ by chance.
_SENTENCE_LENGTH = 6  # in words
_MIN_TITLE_WORDS = 5  # on average. People's names have up to about four, even with a title.
_MIN_SUBJECT_WORDS = 3  # on average. A study's subjects have a code, or a first and a last name.


@dataclass(frozen=True)
class ColumnRoles:
    """Names of the text, label, domain and group columns; None if unknown or absent.

    ``text`` is "" for other input types, whose columns are ``features``. Among the roles that are
    known beforehand, the ``input_type`` "text" says that a model needs texts. "array" and "image"
    say how to read an npz file.
    """

    text: str | None
    label: str | None
    domain: str | None
    features: tuple[str, ...] = ()
    input_type: str = "table"
    group: str | None = None


@dataclass(frozen=True, kw_only=True)
class DataProfile(ColumnRoles):
    """The column roles and summary statistics of a dataset.

    Attributes:
        num_samples: Number of valid training samples.
        num_records: The same, counting copies once if the inputs may need public samples.
        class_counts: Number of samples per class, in order of first occurrence.
        domain_counts: Number of samples per domain.
        columns: All column names.
        inputs: The training samples of all sources. Tables, whose columns may differ, have only
            those of the first.
        bins: The classes of a continuous target.
        label_schema: The declaration of that target, if plain numbers do not describe it.
        classes: The declared classes.
        site_labels: The distinct labels of each source, before they are looked up there.
        numberings: The classes of each source whose user knows them by their numbers, else None.
    """

    num_samples: int
    num_records: int
    label: str
    class_counts: Mapping[str, int]
    domain_counts: Mapping[str, int]
    columns: tuple[str, ...]
    inputs: Inputs
    bins: Bins | None = None
    label_schema: DataSchema | None = None
    classes: ClassTable = field(default_factory=ClassTable)
    site_labels: Sequence[tuple[str, ...]] = ()
    numberings: Sequence[Sequence[str] | None] = ()

    @property
    def unused(self) -> list[str]:
        """Names of the columns without a role."""
        used = {self.text, self.label, self.domain, self.group, *self.features}
        return [name for name in self.columns if name not in used]


def read_columns(
    source: ResolvedSource,
    split: str = "train",
    *,
    label: str | None = None,
    known: Sequence[str] = (),
) -> dict[str, Sequence[Any]]:
    """Return every column of a split by name, except an unknown one that assigns splits.

    A first line that has the ``label`` column which the user named is always taken as the header.
    A heading that differs from a ``known`` name only in its letter case gets that name.

    Raises:
        DataError: If the file is empty or has no header.
    """
    origin = source.title
    suffix = ".parquet" if source.tables else source.files[split][0].suffix.lower()
    if suffix == NPZ_SUFFIX:
        return {"label": ()}  # The reader knows the roles of the arrays.
    columns = dict(
        source.read(split, AllColumns(input_type="table", spellings=known), origin).values
    )
    if not any(len(values) for values in columns.values()):
        raise DataError("The file has no data rows.", file=origin, code="empty_file")
    if suffix != ".parquet" and label not in columns and _lacks_header(columns):
        message = f"The first line, {', '.join(columns)[:60]!r}, does not look like a header."
        hint = "Add a header line such as `text,label`. If it is one, name the label column."
        raise DataError(message, file=origin, code="missing_header", hint=hint)
    for name in split_headings(columns.keys() - {label, *known}):
        if parse_splits(name, columns[name]).any():  # It gives the splits, and has no other role.
            del columns[name]
    return columns


def read_tables(
    sources: Sequence[ResolvedSource], given: ColumnRoles
) -> dict[str, dict[str, Sequence[Any]]]:
    """Return each source's columns by its name in errors, spelled as the user or most sites do."""
    named = (
        given.label,
        given.domain,
        given.group,
        *(given.text or "").split(","),
        *given.features,
    )
    own = list(filter(None, named))
    tables = {s.title: read_columns(s, label=given.label, known=own) for s in sources}
    usual = merge_letter_cases(tables.values())
    known = dict.fromkeys([*own, *usual.values()])
    for title, table in tables.items():
        tables[title] = dict(zip(name_columns(table, known), table.values(), strict=True))
        known |= dict.fromkeys(tables[title])
    return tables


def merge_columns(files: Sequence[Columns]) -> dict[str, Sequence[Any]]:
    """Return each column of any file, with its cells in the file that has the most rows.

    The files are not concatenated, since each may number its rows from 1.
    """
    by_size = sorted(files, key=lambda columns: -max(map(len, columns.values())))
    widest = max(files, key=len)
    names = dict.fromkeys(chain(widest, *files))
    return {name: next(file[name] for file in by_size if name in file) for name in names}


def _lacks_header(columns: Columns) -> bool:
    """Guess that the header is really data if a column name recurs as a value of its column."""
    typical = *NAMES["text"], *TABLE_NAMES["label"][:2]
    if "0,1,2,3" in ",".join(columns) or any(matches(name, *typical) for name in columns):
        return False
    if not any(_repeats_name(name, cells) for name, cells in columns.items()):
        return False
    # A word above numbers is a header.
    named = count_values({n: cells for n, cells in columns.items() if parse_number(n) is None})
    return not any(c.num_values and all_numeric(filter(None, c.names)) for c in named.values())


def _repeats_name(name: str, cells: Sequence[Any]) -> bool:
    """Return whether a column's name is one of its classes."""
    value = to_class_name(name)
    if isinstance(cells, Cells) and not cells.has_substring(value):
        return False
    counts = count_values({name: cells}).values()
    return any(len(count) <= MAX_CLASSES and count[value] > 1 for count in counts)


def infer_column_roles(columns: Columns, known: ColumnRoles) -> ColumnRoles:
    """Guess the text, label and domain columns that ``known`` leaves unset, where clear.

    ``known.domain == ""`` means that there is no domain column, and likewise for the text.
    """
    counts = count_values(columns)
    if pair := _find_pair(counts, known):
        others = {name: cells for name, cells in columns.items() if name != pair[1]}
        roles = infer_column_roles(others, replace(known, text=pair[0]))
        return replace(roles, text="", features=pair, input_type="pair")
    if not known.text:
        table = _infer_table_roles(counts, columns, known)
        is_npz = not any(map(len, columns.values()))
        if is_npz and known.input_type in ("array", "image"):
            return replace(table, input_type=known.input_type)
        images = tuple(name for name, cells in columns.items() if _has_images(cells))
        if images:
            return replace(table, features=images[:1], input_type="image")
        if known.text == "" or not _has_text(counts, table, is_wanted=known.input_type == "text"):
            return table
    taken = {known.text, known.label, known.domain}
    text = known.text or _find_text({n: c for n, c in counts.items() if n not in taken})
    candidates = {name: count for name, count in counts.items() if name not in (*taken, text)}
    label = known.label or _find_label(candidates, columns)
    candidates.pop(str(label), None)
    domain = _find_domain(candidates) if known.domain is None else known.domain or None
    return ColumnRoles(text, label, domain)


def _find_pair(counts: Mapping[str, ValueCounts], known: ColumnRoles) -> tuple[str, ...]:
    """Return the columns of a text pair, if given as "first,second" or typically named."""
    if known.text is not None:
        is_pair = known.text not in counts and known.text.count(",") == 1
        return tuple(known.text.split(",")) if is_pair else ()
    texts = [name for name, count in counts.items() if count.words_per_row > 1]
    return next((p for p in permutations(texts, 2) if matches(" ".join(p), *NAMES["pair"])), ())


def _infer_table_roles(
    counts: Mapping[str, ValueCounts], columns: Columns, known: ColumnRoles
) -> ColumnRoles:
    """Guess the roles in a table. Identifiers and recoded labels are not features."""
    sites = {
        n: c for n, c in counts.items() if matches(n, TABLE_NAMES["domain"]) and n != known.label
    }
    domain = _find_domain(sites) if known.domain is None else known.domain or None
    names = [n for n in counts if n != domain and not is_identifier(n, counts[n])]
    few = [name for name in names if has_few_values(counts[name])]
    suggestions = _find_suggestions(counts, columns)
    # In a table, a plain "Prediction" usually names the outcome that is to be predicted.
    own = [name for name in names if name not in suggestions or matches(name, "predictions?")]
    rankings = [[n for n in own if matches(n, typical)] for typical in TABLE_NAMES["label"]]
    rankings[2:] = ([n for n in found if n in few] for found in rankings[2:])  # y may be a position
    rankings.insert(0, [name for name in own if is_annotated(columns[name])])
    rankings += [[n] for n in own[-1:] + own[:1] if n in few and not is_metadata(n)]
    label = known.label or only_match(*rankings, [name for name in few if name in own])
    labels = columns.get(str(label), ())
    num_labels, label_codes = encode_spellings(labels)
    # Names that never repeat match any precise measurement one to one, and have no order to test.
    never_repeats = num_labels == len(labels)
    is_unverifiable = never_repeats and not infer_type(str(label), labels).is_numeric

    def is_label(name: str) -> bool:
        if name == label or is_unverifiable or not 1 < num_labels == len(counts[name]):
            return name == label
        rows = distinct_pairs(label_codes, encode_spellings(columns[name])[1])
        is_one_to_one = len(rows) == num_labels
        if is_one_to_one and len(rows) > len(labels) / 2:
            # So are any two precise measurements.
            return _is_monotonic(to_cells(labels)[rows], to_cells(columns[name])[rows])
        return is_one_to_one

    return ColumnRoles("", label, domain, tuple(filterfalse(is_label, names)))


def _is_monotonic(first: Cells, second: Cells) -> bool:
    """Return whether any numbers in one column only rise or only fall with those in another."""
    numbers = np.column_stack([parse_numbers(first), parse_numbers(second)])
    numbers = numbers[np.isfinite(numbers).all(axis=1)]
    steps = np.diff(numbers[numbers[:, 0].argsort(), 1])
    return not ((steps > 0).any() and (steps < 0).any())


def has_few_values(count: ValueCounts) -> bool:
    """Return whether a column's distinct values are few enough to be classes."""
    return 2 <= count.num_values <= min(MAX_GUESSED_CLASSES, count.num_rows / 2)


def _has_images(cells: Sequence[Any]) -> bool:
    """Return whether a column has the storage of ``datasets.Image``, which is read as a list."""
    first = () if isinstance(cells, Cells) else cells[:20]
    return any(isinstance(cell, dict) and "bytes" in cell for cell in first)


def has_titles(name: str, count: ValueCounts) -> bool:
    """Return whether "names" or "subjects" are phrases, as those of products and emails are."""
    if matches(name, NAMES["subject"]):
        return count.words_per_row * count.num_rows >= _MIN_SUBJECT_WORDS * count.num_values > 0
    names_things = matches(name, "(.* )?name") and not matches(name, NAMES["person"])
    return names_things and count.words_per_row >= _MIN_TITLE_WORDS


def is_identifier(name: str, count: ValueCounts) -> bool:
    """Return whether a column numbers the rows, or has too many distinct strings to learn from."""
    has_many_values = count.num_values > min(100, count.num_rows / 2)
    is_named = has_many_values and matches(name, IDENTIFIER, NAMES["person"])
    is_named = is_named and not has_titles(name, count)
    numbers = count.numbers
    if len(numbers) < MIN_PARSED_FRACTION * count.num_values:
        is_distinct = count.num_values > (count.num_rows - count.num_empty) / 2
        # Dates, amounts and free text are mostly distinct too.
        return is_named or (is_distinct and infer_type(name, count.values).kind == "category")
    is_unique = MAX_LEVELS < len(numbers) == count.num_rows
    if is_unique and len(numbers) >= _MIN_ROW_NUMBERS:
        is_named = is_named or matches(name, TABLE_NAMES["row_number"])
    is_counter = is_unique and (np.diff(np.sort(numbers)) == 1).all()
    return bool(is_counter or (is_named and np.array_equal(numbers, numbers.round())))


def _has_text(counts: Mapping[str, ValueCounts], table: ColumnRoles, *, is_wanted: bool) -> bool:
    """Guess whether some column's words say more than the table's features, or than a category.

    The latter is enough if a text ``is_wanted``.
    """
    features = [name for name in table.features if counts[name].words_per_row < MIN_TEXT_WORDS]
    num_features = 1 if is_wanted else max(1, sum(not is_metadata(name) for name in features))
    for name in counts.keys() - {table.label, table.domain}:
        words = counts[name].words_per_row * (3 if matches(name, *NAMES["text"]) else 1)
        if words and (name == "text" or len(features) < 2):
            return True
        if words > min(num_features, _SENTENCE_LENGTH) and not matches(name, IDENTIFIER):
            return True
    return False


def profile_sources(
    sources: Sequence[ResolvedSource],
    columns: Sequence[str],
    roles: ColumnRoles,
    bins: Bins | None = None,
    label_schema: DataSchema | None = None,
    *,
    known_classes: ClassTable = NO_CLASSES,
) -> DataProfile:
    """Read the training splits as a run would, and summarize them.

    Args:
        sources: The datasets, such as one file per site.
        columns: The names of all their columns.
        roles: The columns to read.
        bins: The bins of the label, if it is continuous.
        label_schema: The notation and missing-value codes of a continuous label.
        known_classes: Those of a parent, which count even without samples.

    Raises:
        DataError: If a column is missing or undetected, or there are too few or too many classes.
    """
    origin = sources[0].title if len(sources) == 1 else f"the {len(sources)} files"
    options = {"--text": roles.text, "--label": roles.label}
    if roles.text is None or roles.label is None:
        flags = [flag for flag in ("--text", "--label") if options[flag] is None]
        message = f"Cannot tell which columns of {origin} to use: {', '.join(columns)}."
        hint = f"Pass `{' COLUMN '.join(flags)} COLUMN`."
        hint += f" {JOIN_TEXTS}" if roles.text is None else ""
        hint += " To distill a pretrained model on unlabeled texts, see docs/models.md."
        raise DataError(message, key=flags[0], code="undetected_column", hint=hint)
    names = ColumnNames(roles.text, roles.label, roles.domain, on_bad_rows="drop")
    names = replace(names, group=roles.group, bins=bins.edges if bins else None)
    names = replace(names, label_schema=label_schema)
    is_table = bool(roles.features) and roles.input_type == "table"
    # A run reads the cells with the drafted schema, and keeps a row even if one is unreadable.
    names = replace(names, infer_types=not is_table)
    if roles.features:
        names = replace(names, input_type=roles.input_type, inputs=roles.features)
        names = replace(names, inputs_required=not is_table or len(sources) == 1)
    elif roles.input_type != "table":
        names = replace(names, input_type=roles.input_type)
    loaded = read_each(sources, lambda source: read_splits(source, names, ("train",)))
    tables = [source.tables["train"] for source in loaded]
    classes = known_classes.with_sources(source.class_names for source in loaded)
    counts = [Counter(table.label or ()) for table in tables]
    spellings = classes.spellings(counts)
    labels = Counter[str]()
    for label, count in chain(*(own.items() for own in counts)):
        labels[spellings.get(label, label)] += count
    labels.update(dict.fromkeys(classes.inherited, 0))
    check_num_classes(
        roles.label, labels, [n for n in columns if n not in (roles.text, roles.label)]
    )
    inputs = tables[0].inputs
    if is_table:  # Unlike `columns`, the tables know about a saved pandas index.
        columns = list(dict.fromkeys(chain(columns, *(table.columns for table in tables))))
    else:
        spec = InputSpec.of(inputs)
        inputs = concat_inputs(spec.conform(table.inputs, table.origin) for table in tables)
    records = (record_keys(table.inputs) for table in tables)
    counts_copies = not (roles.text or roles.group or is_table)
    num_samples = sum(len(table.inputs) for table in tables)
    return DataProfile(
        **vars(roles),
        num_samples=num_samples,
        num_records=len(set(chain(*records))) if counts_copies else num_samples,
        class_counts=labels,
        classes=classes,
        site_labels=[tuple(own) for own in counts],
        numberings=[source.class_names if source.has_numbers else None for source in loaded],
        domain_counts={} if roles.domain is None else Counter(d for t in tables for d in t.domain),
        columns=tuple(columns),
        inputs=inputs,
        bins=bins,
        label_schema=label_schema,
    )


def check_num_classes(label: str, counts: Counter[str], others: Sequence[str]) -> None:
    """Refuse a label with too few or too many values, or whose many values are not classes.

    Args:
        label: Name of the label column.
        counts: The number of rows with each of its values.
        others: The columns that could be the label instead.

    Raises:
        DataError: If the values cannot be classes. Its hint says what to do instead.
    """
    if 2 <= len(counts) <= MAX_CLASSES:
        return
    column = infer_type(label, list(counts))
    numbers = to_target(list(counts), DataSchema(fields=(column,)))
    is_quantity = column.unit or 2 * np.count_nonzero(numbers % 1 > 0) > len(counts)
    problem = f"must have 2 to {MAX_NAMED_CLASSES:,} classes, not {len(counts):,}"
    found = f"has {len(counts):,} distinct values in {counts.total():,} rows"
    rename = "If they are classes, rename the column to 'class'."
    if len(counts) < 2:
        remedy = ""
    elif 2 * len(counts) > counts.total():
        problem = f"{found}, like IDs or measurements"
        remedy = "Classes need two rows each on average."
    elif len(counts) > MAX_NAMED_CLASSES:
        remedy = "Merge or drop the rarest ones."
    elif matches(label, NAMES["person"]):
        problem = f"{found}, which seem to be people's IDs"
        remedy = rename
    elif (is_quantity or column.kind == "date") and not matches(label, NAMES["nominal"]):
        problem = f"{found}, which seem to be measurements or dates"
        remedy = rename
    else:
        return
    if remedy and column.kind == "number":
        remedy += f" To predict a quantity, pass {option('--bins', '10')}."
    if others:
        remedy += f" Choose another column with `--label`: {format_truncated(others)}."
    message = f"Label column $value {problem}."
    raise DataError(message, key="--label", value=label, hint=remedy.strip() or None)


def _find_text(candidates: Mapping[str, ValueCounts]) -> str | None:
    """Guess the text column among the mostly non-empty ones."""
    filled = {name: c for name, c in candidates.items() if 2 * c.num_empty < c.num_rows}
    return choose_text_column({name: count.words_per_row for name, count in filled.items()})


def _find_label(candidates: Mapping[str, ValueCounts], columns: Columns) -> str | None:
    """Guess the label column: by name, or else as the only categorical column.

    If annotators have answered some columns, it is one of those. It is never a model's suggestion.
    """
    sizes = {name: count.num_values for name, count in candidates.items()}
    if sizes.get("label") == 1 and "answer" in candidates and candidates["answer"]["reject"]:
        return "answer"  # Prodigy's binary annotation of a single label
    usable = [name for name, size in sizes.items() if size <= MAX_CLASSES or name == "label"]
    answered = [name for name in candidates if is_annotated(columns[name])]
    suggestions = _find_suggestions(candidates, columns)
    usable = answered or [name for name in usable if name not in suggestions]
    questions = {name: name.removesuffix(RESPONSES) for name in usable}
    named = [[n for n in usable if matches(questions[n], typical)] for typical in NAMES["label"]]
    categorical = [name for name in usable if 2 <= sizes[name] <= candidates[name].num_rows / 2]
    return only_match(*named, [name for name in categorical if not is_metadata(name)], answered)


def _find_suggestions(counts: Mapping[str, ValueCounts], columns: Columns) -> set[str]:
    """Return the columns with a model's outputs and, beside those, any score between 0 and 1."""
    found = {name for name in columns if matches(name, NAMES["suggestion"], NAMES["export"])}
    scores = [name for name in counts if found and matches(name, "(.* )?score")]
    return found | {n for n in scores if (abs(counts[n].numbers - 0.5) <= 0.5).all()}


def _find_domain(candidates: Mapping[str, ValueCounts]) -> str | None:
    """Guess the domain column: one with a typical name, few distinct values and none missing."""
    usable = [n for n, c in candidates.items() if not c.num_empty and 2 <= len(c) <= _MAX_DOMAINS]
    return next((name for typical in DOMAINS for name in usable if matches(name, typical)), None)
