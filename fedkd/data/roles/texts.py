"""The text column of sites whose headings differ, or whose public samples are only texts."""

from collections.abc import Callable
from dataclasses import replace
from statistics import mode

from fedkd.columns.names import name_columns
from fedkd.columns.typical_names import find_text_column, is_metadata
from fedkd.data.roles.data_profile import (
    ColumnRoles,
    Columns,
    Tables,
    infer_column_roles,
    merge_columns,
)
from fedkd.data.roles.questions import text_question


def settle_text(
    tables: Tables, given: ColumnRoles, read_public: Callable[[], Columns]
) -> tuple[Tables, ColumnRoles]:
    """Give the sites' texts one heading, and let public texts decide that the input is a text.

    Args:
        tables: The columns of each site.
        given: The roles that options set. Nothing changes for a table that they declare.
        read_public: Returns the columns of the public samples, if there are any. It is only called
            if they can matter.

    Returns:
        The columns under the names by which they are read, and the roles that are known so far.
    """
    is_other_input = given.features or given.input_type not in ("table", "text")
    if given.text == "" or is_other_input or not tables:
        return tables, given
    if given.text is None:
        given = _follow_public(merge_columns(list(tables.values())), given, read_public)
    if len(set(map(frozenset, tables.values()))) == 1:
        return tables, given
    return _align_headings(tables, given), given


def _follow_public(
    columns: Columns, given: ColumnRoles, read_public: Callable[[], Columns]
) -> ColumnRoles:
    """Require texts if the public samples have some, but too few other columns to be table rows."""
    roles = (given.label, given.domain, given.group)
    content = {n: cells for n, cells in columns.items() if n not in roles and not is_metadata(n)}
    texts = [name for name, cells in content.items() if find_text_column({name: cells})]
    if not texts or len(content) < (2 if given.label else 3):
        return given
    found = read_public()
    public = dict(zip(name_columns(found, columns), found.values(), strict=True))
    text = find_text_column(public)
    if text is None or infer_column_roles(public, ColumnRoles(None, None, "")).input_type == "pair":
        return given
    others = content.keys() - {text, infer_column_roles(columns, given).label}
    shared = others & public.keys()
    if shared and 2 * len(shared) >= len(others):
        return given
    return replace(given, input_type="text", text=text if text in texts else None)


def _align_headings(tables: Tables, given: ColumnRoles) -> Tables:
    """Rename the text of each site that lacks the usual heading, as the readers will find it."""
    if given.text:
        headings = [given.text for table in tables.values() if given.text in table]
    else:
        headings = []
        for table in tables.values():
            roles = infer_column_roles(table, given)
            if not roles.text or text_question(table, roles, given):
                return tables  # It may be a table with a column of remarks.
            headings.append(roles.text)
    if not headings or any(all(name in t for t in tables.values()) for name in headings):
        return tables
    usual = mode(headings)
    aligned = {}
    for title, table in tables.items():
        free = {n: c for n, c in table.items() if n not in (given.label, given.domain, given.group)}
        own = None if usual in table else find_text_column(free)
        aligned[title] = {usual if name == own else name: cells for name, cells in table.items()}
    return aligned
