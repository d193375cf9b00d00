"""The roles of the columns of sites that were passed from Python, where nobody can be asked."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from fedkd.columns.cells import categorical_cells
from fedkd.columns.names import column_name
from fedkd.data.objects.pandas_metadata import find_string_codes
from fedkd.data.objects.sites import SiteData, read_site, to_tables
from fedkd.data.readers.sources import read_all_columns, resolve_sources
from fedkd.data.roles import questions
from fedkd.data.roles.choices import choose_roles
from fedkd.data.roles.data_profile import (
    ColumnRoles,
    Columns,
    Tables,
    merge_columns,
    read_tables,
)
from fedkd.data.roles.features import MIXES_DATES, NAMES_THE_SITE
from fedkd.data.roles.groups import describe_repeats
from fedkd.data.roles.options import NO_COLUMN, option
from fedkd.data.roles.value_counts import ValueCounts, count_values
from fedkd.data.samples import format_truncated
from fedkd.errors import JOIN_TEXTS, ArgumentError, Notice, StructuredError

PASS_GROUPS = (
    "Pass each site as `(X, y, groups)` with one ID per sample, or as a DataFrame or a Dataset of "
    "dicts with a column that `group` names."
)


def read_site_tables(
    sites: Sequence[SiteData], given: ColumnRoles
) -> tuple[Tables, dict[str, str]]:
    """Return the training columns of each site, by its name in errors.

    Numbers that a DataFrame stores as strings become categories. The second result has an example
    from each such column.
    """
    named = [site for site in sites if site.unnamed_shape is None]
    found = find_string_codes([frame for site in named for frame in site.frames.values()])
    codes = {column_name(name): cell for name, cell in found.items()}
    tables = read_tables([site.source for site in sites], given)
    for site, columns in zip(sites, tables.values(), strict=True):
        for name in codes.keys() & columns.keys() if site.frames else ():
            columns[name] = categorical_cells(columns[name], ordered=False)
    return tables, codes


def read_public_columns(public: Any) -> Columns:
    """Return the columns of an unvalidated ``data.transfer.source``, or none if it is unset."""
    with suppress(StructuredError):  # The run reports it, under the name that the user gave.
        if isinstance(public, str):
            (source,) = resolve_sources(public)
            is_built_in = not (source.files or public.startswith("hub:"))
            return {} if is_built_in else read_all_columns(source)
        if public is not None:
            (site,) = to_tables([read_site(public, "public", "public")], {})
            # An array's columns are matched with the sites' by position.
            return {} if site.tensor_type or site.unnamed_shape else read_all_columns(site.source)
    return {}


def choose_site_roles(
    sites: Sequence[SiteData], tables: Tables, given: ColumnRoles
) -> tuple[ColumnRoles, dict[str, str], list[Notice]]:
    """Return the roles, why some columns are not inputs (by name), and warnings about guesses."""
    columns = list(merge_columns(list(tables.values())))
    unnamed_shape = sites[0].unnamed_shape
    is_unnamed = unnamed_shape is not None or sites[0].tensor_type is not None
    lacks_group = given.group and any(given.group not in table for table in tables.values())
    if is_unnamed and (given.text or lacks_group):
        key = "text" if given.text else "group"
        hint = "Omit it, or pass DataFrames." if given.text else PASS_GROUPS
        message = "$key is $value, but X has no such column."
        raise ArgumentError(message, key=key, value=given.text or given.group, hint=hint)
    if is_unnamed:
        cells = merge_columns(list(tables.values()))[str(given.label)]
        notices = questions.check_label_lists(str(given.label), cells, is_chosen=True)
        group = given.group or None
        if unnamed_shape is None:  # An array or an image is one cell.
            is_chosen = given.input_type in ("array", "image")
            kind = given.input_type if is_chosen else str(sites[0].tensor_type)
            return ColumnRoles("", given.label, None, (columns[0],), kind, group), {}, notices
        if unnamed_shape == ():
            return ColumnRoles("text", given.label, None, group=group), {}, notices
        # `predict` finds an array's columns by position, so all of them stay.
        roles = ColumnRoles("", given.label, None, tuple(columns[: unnamed_shape[0]]), group=group)
        if unnamed_shape == (2,) and _are_text_pairs(tables, roles.features, given):
            roles = replace(roles, input_type="pair")
        return roles, {}, notices
    index = [name for name in columns if any(name in site.index for site in sites)]
    roles, left_out, notices = choose_roles(tables, given, index=index)
    for key, name in (("label", roles.label), ("text", roles.text)):
        if name is None:
            shared = [column for column in columns if all(column in t for t in tables.values())]
            message = f"Cannot tell which column is the {key}. All sites have $value."
            hint = f"Name it with `{key}=`." + (f" {JOIN_TEXTS}" if key == "text" else "")
            raise ArgumentError(message, key=key, value=shared, code="undetected_column", hint=hint)
    has_rows = any(len(table[str(roles.label)]) for table in tables.values())  # unlike npz files
    if has_rows and not (roles.text or roles.features or given.features):
        found = "; ".join(f"{key} has {format_truncated(list(t))}" for key, t in tables.items())
        message = f"$key share no input column, other than IDs and copies of the label: {found}."
        hint = "Use the same column names at all sites. For texts, name their column with `text=`."
        raise ArgumentError(message, key="sites", code="no_input_columns", hint=hint)
    unused_levels = (name for name in index if name not in (roles.label, roles.text, roles.group))
    left_out |= dict.fromkeys(unused_levels, "in the index; `reset_index` makes it a column")
    return roles, left_out, notices


def _are_text_pairs(tables: Tables, names: Sequence[str], given: ColumnRoles) -> bool:
    """Guess whether two unnamed columns are texts, rather than a table's numbers or categories."""
    if given.text is not None:
        return False
    columns = merge_columns(list(tables.values()))
    counts = count_values({name: columns[name] for name in names})
    words = [count.words_per_row for count in counts.values()]
    return min(words) > 0 and (given.input_type == "text" or max(words) > 1)


def _describe_group(name: str, tables: Tables) -> Notice:
    count = ValueCounts(merge_columns(list(tables.values()))[name])
    text = (
        f"{describe_repeats(name, count)}, which look like IDs, so it is the group: rows with the "
        "same ID stay in one split, and share a privacy budget. If it is a category, pass "
        f"{option('--group', NO_COLUMN)}."
    )
    return Notice(text, "inferred_group")


def describe_choices(
    given: ColumnRoles,
    roles: ColumnRoles,
    left_out: Mapping[str, str],
    tables: Tables,
) -> list[Notice]:
    """Return the warnings about what was inferred or left out, for a user who was not asked."""
    notices = []
    if given.group is None and roles.group:
        notices.append(_describe_group(roles.group, tables))
    for reason in dict.fromkeys(left_out.values()):
        if reason == NAMES_THE_SITE:  # Nothing is lost: each client's model has its intercepts.
            continue
        names = [repr(name) for name in left_out if left_out[name] == reason]
        # The user can repair the dates, so that is a warning instead of a note.
        code = "mixed_date_formats" if reason.startswith(MIXES_DATES) else "unused_columns"
        notices.append(Notice(f"Left out {format_truncated(names)}: {reason}.", code))
    return notices
