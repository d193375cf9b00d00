"""Detection of the column whose rows belong together, such as a patient's or a ticket's ID."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from fedkd._utils.arrays import BoolArray, Int32Array, Int64Array
from fedkd.columns.cells import chain_cells, factorize, representative_rows, to_cells
from fedkd.columns.names import IDENTIFIER, NUMBERED, matches
from fedkd.columns.people import find_people
from fedkd.columns.typical_names import NAMES
from fedkd.data.readers.cleaning import all_numeric, sort_class_names, to_label
from fedkd.data.roles.data_profile import (
    ColumnRoles,
    Columns,
    has_titles,
    is_identifier,
)
from fedkd.data.roles.options import NO_COLUMN
from fedkd.data.roles.questions import Question
from fedkd.data.roles.value_counts import (
    ValueCounts,
    count_values,
    distinct_pairs,
    encode_spellings,
)
from fedkd.data.schema.draft import MIN_TEXT_WORDS, infer_type, read_groups

_MIN_GROUPS = 10  # Fewer distinct IDs are more likely a category.
_MIN_UNNAMED_GROUPS = 20
_MIN_SHARED_CORRELATION = 0.5  # between the log frequencies of a code at one site and at the others
_MAX_COINCIDENCE = 1e-9  # probability that a column is constant for each ID by chance
_ID = re.compile(
    r"(?!\d{4}-\d\d-\d\d|\d\d?-\d\d?-\d{4}$|-)(?=.*\d)[\w-]+"
)  # "7", "P7" or "02-117", but no date
_CODE = re.compile(r"(?=.*\d)[!-~]+|[A-Z]{1,3}")  # "7", "INC-123", a UUID or initials
_MIN_CODE_FRACTION = 0.9  # A short hash may have no digit.
_MIN_REPEATED_FRACTION = 0.05  # Fewer rows could raise an accuracy by no more than that.
_NUM_COMPARED = 10  # inputs, which suffice to recognize the copies of a row
_MIN_Z_SCORE = 4


def find_group(
    columns: Columns,
    roles: ColumnRoles,
    index: Collection[str] = (),
    sites: Sequence[Columns] = (),
) -> str | Question | None:
    """Return the column that clearly identifies people with several rows, or ask about others.

    Args:
        columns: The cells of each column.
        roles: The other roles. A guess never takes an input away, unless it is named like a person.
        index: The columns that are levels of a DataFrame's index, and so identify something.
        sites: The columns of each site.
    """
    counts = count_values(columns)
    taken = {roles.text, roles.label, roles.domain}
    if roles.input_type != "table":
        taken.update(roles.features)
    repeating = [
        name
        for name, count in counts.items()
        if name not in taken and _MIN_GROUPS <= count.num_values < count.num_rows - count.num_empty
        if not has_titles(name, count)
    ]
    text = _find_free_text(counts, roles)
    named = [name for name in repeating if matches(name, NAMES["person"])]
    people = [name for name in named if _are_people(name, counts[name], sites, has_text=bool(text))]
    if len(people) == 1 and not counts[people[0]].num_empty:  # Rows without an ID would be dropped.
        return people[0]
    levels = [n for n in repeating if n in index and infer_type(n, columns[n]).kind != "date"]
    if people or levels:
        is_assumed = bool(people) or levels[0] not in roles.features
        return _group_question(people or levels, counts, roles.label, is_assumed=is_assumed)
    many = [name for name in repeating if counts[name].num_values >= _MIN_UNNAMED_GROUPS]
    if text and roles.label in counts:
        candidates = _find_threads(many, columns, counts, text, str(roles.label))
    else:
        candidates = _find_ids(many, columns, counts, str(roles.label))
    # The remaining "subjects" could be people's names as well as short subject lines.
    candidates += [
        name
        for name in named
        if name not in candidates and 2 * counts[name].num_values <= counts[name].num_rows
        if not text or _is_local(name, sites)
    ]
    if not candidates:
        return None
    name = candidates[0]
    is_spare = name not in (*roles.features, *named) or matches(name, "id")
    return _group_question(candidates, counts, roles.label, is_assumed=is_spare and not roles.text)


def find_row_people(tables: Sequence[Columns], roles: ColumnRoles) -> Int64Array:
    """Number the people of rows with a continuous label, by the group or else by their copies."""
    if roles.group:
        return factorize(read_groups(tables, roles.group))[1].astype(np.int64)
    inputs = roles.features[:_NUM_COMPARED] if roles.input_type in ("table", "pair") else ()
    names = [n for n in (roles.label, roles.text, *inputs) if n and all(n in t for t in tables)]
    label, *others = (chain_cells(t[name] for t in tables).distinct()[1] for name in names)
    return find_people([label.astype(np.float64), *others])


def describe_repeats(name: str, count: ValueCounts) -> str:
    """Say how often a column's values repeat, without quoting one."""
    return f"The column {name!r} has {count.num_values} distinct values in {count.num_rows} rows"


def _group_question(
    candidates: Sequence[str],
    counts: Mapping[str, ValueCounts],
    label: str | None,
    *,
    is_assumed: bool,
) -> Question:
    """Ask for the group, with the evidence for the first candidate."""
    name = candidates[0]
    count = counts[name]
    evidence = describe_repeats(name, count)
    if label and label in counts:
        labels = counts[label]
        agreement = _compare_labels(count, labels.codes, np.arange(count.num_rows)).mean()
        evidence += (
            f", and rows with the same value have the same label in {agreement:.0%} of cases "
            f"({_chance_agreement(labels):.0%} by chance)"
        )
    text = (
        f"{evidence}. If it identifies a person, a ticket or a document, it must be the group, "
        "whose rows stay in one split, or the scores are too high. If it is a category, no group "
        f"is needed. Which column is the group, or {NO_COLUMN}?"
    )
    guess = name if is_assumed and not count.num_empty else NO_COLUMN
    return Question(text, "--group", (*candidates, NO_COLUMN), guess)


def _find_free_text(counts: Mapping[str, ValueCounts], roles: ColumnRoles) -> str | None:
    """Return the text column, or else the input with the most words if it is free text."""
    if roles.text:
        return roles.text
    words = {name: counts[name].words_per_row for name in roles.features if name in counts}
    texts = [name for name in words if words[name] >= MIN_TEXT_WORDS]
    return max(texts, key=words.__getitem__, default=None)


def _are_people(name: str, count: ValueCounts, sites: Sequence[Columns], *, has_text: bool) -> bool:
    """Return whether the values of a column that is named like a person bear that name out.

    A "subject" may also be a message's or a school's. Those of a study have codes or, in a table
    without texts, numbers as in "Rat 7" or names that no other site has.
    """
    if not matches(name, NAMES["subject"]) or _are_codes(count):
        return True
    are_numbered = all(value[-1].isdigit() for value in filter(None, count.names))
    return not has_text and (are_numbered or _is_local(name, sites))


def _are_codes(count: ValueCounts) -> bool:
    """Return whether nearly all values are spelled like codes, rather than words."""
    num_codes = sum(bool(_CODE.fullmatch(value)) for value in count.names)
    return num_codes >= _MIN_CODE_FRACTION * count.num_values


def _is_local(name: str, sites: Sequence[Columns]) -> bool:
    """Return whether there are several sites, and most of a column's values occur at only one."""
    counts = [count for site in sites for count in count_values({name: site[name]}).values()]
    num_sites = Counter(value for count in counts for value in count.names)
    return len(sites) > 1 and 2 * Counter(num_sites.values())[1] > len(num_sites)


def _find_ids(
    names: Sequence[str], columns: Columns, counts: Mapping[str, ValueCounts], label: str
) -> list[str]:
    """Return the columns that are named like IDs, or that fix the label or another column."""
    _, label_codes = encode_spellings(columns.get(label, ()))
    with_attributes = _find_ids_with_attributes(names, counts)
    return [
        name
        for name in names
        if matches(name, IDENTIFIER, NUMBERED)
        or _determines(columns[name], label_codes)
        or name in with_attributes
    ]


def _find_threads(
    names: Sequence[str], columns: Columns, counts: Mapping[str, ValueCounts], text: str, label: str
) -> list[str]:
    """Return the columns that could tie texts to a ticket or a document, the likeliest first.

    Exports also have agents, categories and dates, which repeat and may be named like IDs.
    """
    labels = counts[label]
    # Copies of a text agree in every column, and stay in one split anyway.
    rows = representative_rows(counts[text].codes) if text in counts else np.arange(labels.num_rows)
    kinds = {
        name: infer_type(name, columns[name]).kind
        for name in names
        if _has_small_groups(counts[name], rows) and counts[name].num_values != labels.num_values
    }
    names = [name for name in kinds if kinds[name] != "date"]
    ids = _find_ids(names, columns, counts, label)
    codes = [name for name in names if _are_codes(counts[name])]
    leaking = [name for name in codes if _shares_labels(counts[name], labels, rows)]
    spelled = [name for name in codes if kinds[name] == "category" and _has_letters(counts[name])]

    def rank(name: str) -> tuple[bool, bool, int]:
        # What belongs to a ticket, such as its requester or duration, has no more values than it.
        return name in leaking, name in codes, counts[name].num_values

    return sorted(dict.fromkeys([*ids, *leaking, *spelled]), key=rank, reverse=True)


def _has_letters(count: ValueCounts) -> bool:
    """Return whether most values have a letter, unlike times and version numbers."""
    return 2 * sum(any(map(str.isalpha, value)) for value in count.names) > count.num_values


def _has_small_groups(count: ValueCounts, rows: Int64Array) -> bool:
    """Return whether values repeat as those of tickets do, rather than those of a category.

    There must be four times as many values as each has rows, or their rows must be consecutive.

    Args:
        count: The column.
        rows: The rows that count, shape (num_counted,).
    """
    codes = count.codes[np.sort(rows)]
    codes = codes[~count.is_empty[codes]]
    num_values = len(np.unique(codes))
    if len(codes) - num_values < _MIN_REPEATED_FRACTION * len(rows):
        return False
    are_consecutive = np.count_nonzero(np.diff(codes)) < num_values
    return bool(num_values**2 >= 4 * len(codes) or are_consecutive)


def _shares_labels(ids: ValueCounts, labels: ValueCounts, rows: Int64Array) -> bool:
    """Return whether the labels of the ``rows`` with one ID agree far more than by chance.

    Cohen's kappa must be at least a half. Neighboring values set the level of chance if they agree
    more, as they do for a quantity that predicts the label.
    """
    agrees = _compare_labels(ids, labels.codes, rows)
    in_order = labels.codes[_rows_in_order(ids)]
    chance = max(_chance_agreement(labels), np.mean(in_order[1:] == in_order[:-1]))
    standard_error = np.sqrt(chance * (1 - chance) / len(agrees))
    return bool(agrees.mean() - chance > max((1 - chance) / 2, _MIN_Z_SCORE * standard_error))


def _compare_labels(ids: ValueCounts, labels: Int32Array, rows: Int64Array) -> BoolArray:
    """Return whether each repeat of an ID has the label of its previous row, shape (num_repeats,).

    Args:
        ids: The IDs. Rows without one are ignored.
        labels: The encoded labels, shape (num_rows,).
        rows: The rows to compare, shape (num_compared,).
    """
    rows = rows[~ids.is_empty[ids.codes[rows]]]
    rows = rows[np.argsort(ids.codes[rows], kind="stable")]
    is_repeat = np.diff(ids.codes[rows]) == 0
    return np.asarray(np.diff(labels[rows])[is_repeat] == 0)


def _chance_agreement(count: ValueCounts) -> float:
    """Return the probability that two random rows have the same value."""
    return float(np.square(count.sizes / count.num_rows).sum())


def _rows_in_order(ids: ValueCounts) -> Int64Array:
    """Return one row for each ID, in the order of the IDs, shape (num_ids,)."""
    rows = dict(zip(ids.names, representative_rows(ids.codes), strict=True))
    return np.array([rows[key] for key in sort_class_names(filter(None, rows))], np.int64)


def find_shared_codes(tables: Sequence[Columns]) -> list[str]:
    """Return the columns that are named like IDs, but hold codes that the sites have in common.

    A person's rows are at one site. A product's or a manager's are at many, and those with many
    rows at one site have many at the others. Sites that each number their own people from 1 share
    values too, but not their frequencies.

    Args:
        tables: The columns of each site. A column that is named like a person is never a code.
    """
    if len(tables) < 2:
        return []
    largest, *others = sorted(tables, key=lambda table: -max(map(len, table.values())))
    codes = []
    for name, count in count_values(largest).items():
        if matches(name, NAMES["person"], "id") or not is_identifier(name, count):
            continue
        if count.num_values == count.num_rows:  # Nothing repeats.
            continue
        elsewhere: Counter[str] = Counter()
        for table in others:
            for other in count_values({name: table.get(name, ())}).values():
                elsewhere.update(dict(zip(other.names, other.sizes.tolist(), strict=True)))
        sizes = np.array([count.sizes, [elsewhere[value] for value in count.names]])
        shared = sizes[:, (sizes[1] > 0) & ~count.is_empty]
        is_common = 2 * shared[0].sum() > count.num_rows and shared.shape[1] >= _MIN_UNNAMED_GROUPS
        varies = is_common and np.ptp(shared, axis=1).all()
        if varies and np.corrcoef(np.log(shared))[0, 1] > _MIN_SHARED_CORRELATION:
            codes.append(name)
    return codes


def _determines(ids: Sequence[Any], label_codes: Int32Array) -> bool:
    """Return whether strings that mostly repeat have one label each, as a person's ID would."""
    num_ids, codes = encode_spellings(ids)
    if 2 * num_ids > len(ids) or len(distinct_pairs(codes, label_codes)) != num_ids:
        return False
    return not all_numeric(set(map(str, to_cells(ids).coded.values)) - {""})


def _find_ids_with_attributes(names: Iterable[str], counts: Mapping[str, ValueCounts]) -> set[str]:
    """Return the columns that look like IDs, each with a fixed value elsewhere, such as a sex.

    A column that follows ranges of the values, as an age group follows the age, is no evidence.
    """
    candidates = {name: counts[name] for name in names if _are_repeated_ids(counts[name])}
    if not candidates:
        return set()
    codes = np.column_stack([count.codes for count in counts.values()])
    num_distinct = np.array([len(count) for count in counts.values()])
    chances = np.array(list(map(_chance_agreement, counts.values())))
    found = set()
    for name, ids in candidates.items():
        num_repeats = ids.num_rows - ids.num_empty - ids.num_values
        is_evidence = chances <= _MAX_COINCIDENCE ** (1 / num_repeats)
        # Only a column with fewer values can change often enough, which excludes the IDs' own.
        is_evidence &= 2 * num_distinct < ids.num_values
        fixed = _fixed_columns(ids, codes, np.flatnonzero(is_evidence))
        if not len(fixed):
            continue
        are_copies = len(_fixed_columns(ids, codes, np.arange(len(counts)))) == len(counts)
        if are_copies and 2 * ids.num_values > ids.num_rows:  # So is any precise measurement.
            continue
        in_order = _rows_in_order(ids)
        num_changes = np.count_nonzero(np.diff(codes[np.ix_(in_order, fixed)], axis=0), axis=0)
        expected = (1 - chances[fixed]) * (ids.num_values - 1)  # if the IDs are arbitrary
        if (num_changes > np.maximum(expected / 2, 2 * num_distinct[fixed])).any():
            found.add(name)
    return found


def _are_repeated_ids(count: ValueCounts) -> bool:
    """Return whether all values are spelled like IDs, and enough rows repeat one to matter."""
    if (
        count.num_rows - count.num_empty - count.num_values
        < _MIN_REPEATED_FRACTION * count.num_rows
    ):
        return False
    return all(map(_ID.fullmatch, filter(None, map(to_label, count.values))))


def _fixed_columns(ids: ValueCounts, codes: Int32Array, columns: Int64Array) -> Int64Array:
    """Return those of the ``columns`` that have a single value for each ID.

    Args:
        ids: The IDs. Rows without one are ignored.
        codes: The table's encoded values, shape (num_rows, num_columns).
        columns: Indices into its columns, shape (num_candidates,).
    """
    peers = representative_rows(ids.codes)[ids.codes]
    rows = np.flatnonzero(~ids.is_empty[ids.codes])
    start = 0
    # A few rows rule out nearly all columns, so the blocks start small and double in size.
    while len(columns) and start < len(rows):
        block = rows[start : 2 * start + 1, None]
        columns = columns[(codes[block, columns] == codes[peers[block], columns]).all(axis=0)]
        start += len(block)
    return columns
