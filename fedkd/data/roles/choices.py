"""The choice of each column's role, for ``fedkd init``, ``fit`` and ``run``.

A role is given or inferred. If the data leave a doubt, a caller with :class:`Prompts` is asked. For
any other, a guess is taken, and a warning names the option that changes it. Only what cannot be
guessed, such as the label, is an error.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Protocol

from fedkd.data.catalog.recipes import unknown_name_error
from fedkd.data.roles import groups, questions
from fedkd.data.roles.data_profile import (
    ColumnRoles,
    Columns,
    Tables,
    infer_column_roles,
    merge_columns,
)
from fedkd.data.roles.features import choose_features
from fedkd.data.roles.options import NO_COLUMN, option
from fedkd.data.roles.questions import Question
from fedkd.data.schema.units import refuse_mixed_units
from fedkd.data.types.image_paths import (
    are_image_paths,
    image_paths_error,
    refuse_guessed_paths,
)
from fedkd.data.types.vector_cells import refuse_vector_columns
from fedkd.errors import JOIN_TEXTS, DataError, Notice


class Prompts(Protocol):
    """A user who can answer questions."""

    def column(self, question: str, names: Collection[str], default: str | None) -> str:
        """Return the user's choice among ``names``."""

    def confirm(self, question: str) -> bool:
        """Return the answer to a yes-or-no question."""

    def roles(self, columns: Columns, inferred: ColumnRoles) -> ColumnRoles:
        """Return the roles as the user confirms or corrects them."""


def to_column(choice: str | None) -> str | None:
    """Convert an option to a role: "" for no column, and None if it is left to inference."""
    return "" if choice == NO_COLUMN else choice


def choose_text(tables: Tables, given: ColumnRoles, prompts: Prompts | None = None) -> str:
    """Return the text column of unlabeled data."""
    columns = merge_columns(list(tables.values()))
    text = infer_column_roles(columns, given).text
    if not given.text:
        _check_guessed_text(columns, text)
    if text:
        return text
    if prompts:
        return prompts.column("Text column", columns, None)
    if "text" not in map(str.casefold, columns):
        hint = f"If one does, name it, as in {option('--text', 'notes')}."
        message = "Topics are found in texts, but no column seems to hold any."
        raise DataError(message, key="--text", hint=hint)
    return "text"


def _check_guessed_text(columns: Columns, name: str | None) -> None:
    if name:
        refuse_guessed_paths(columns[name], name, f"pass {option('--text', name)}")


def choose_roles(
    tables: Tables,
    given: ColumnRoles,
    prompts: Prompts | None = None,
    *,
    confirm: bool = False,
    index: Collection[str] = (),
) -> tuple[ColumnRoles, dict[str, str], list[Notice]]:
    """Decide which columns are the inputs, the label, the domain and the group.

    Args:
        tables: The columns of each file. The label is guessed among those that all files have.
        given: The roles that options set.
        prompts: Whom to ask, if anyone.
        confirm: Whether to prompt even for the roles that seem clear.
        index: The columns that are levels of a DataFrame's index, which are not guessed as inputs.

    Returns:
        The roles, why some usable columns are not inputs (by name), and warnings about guesses.

    Raises:
        DataError: If a question cannot be asked, a column is missing or the target is unsupported.
    """
    columns = merge_columns(list(tables.values()))
    questions.refuse_several_targets(columns, given.label or "")
    _check_columns(tables, columns, given)
    everywhere = {n: cells for n, cells in columns.items() if all(n in t for t in tables.values())}
    hidden = set(index) - {given.label, given.text}
    columns = {name: cells for name, cells in columns.items() if name not in hidden}
    shared = {name: cells for name, cells in everywhere.items() if name not in hidden}
    notices: list[Notice] = []
    roles = infer_column_roles(shared, given)
    if not roles.text and given.label is None:
        questions.refuse_survival(shared, roles.label)
    text_question = questions.text_question(shared, roles, given)
    if prompts and (confirm or None in (roles.text, roles.label)):
        if text_question:
            roles = infer_column_roles(shared, replace(given, text=""))
        roles = prompts.roles(shared, roles)
    else:
        if text_question:
            answer = _ask(text_question, [*shared, NO_COLUMN], notices, prompts)
            given = replace(given, text=to_column(answer))
            roles = infer_column_roles(shared, given)
        if given.label is None and (question := questions.label_question(shared, roles)):
            label = _ask(question, shared, notices, prompts)
            roles = infer_column_roles(shared, replace(given, label=label))
        if not given.text:
            _check_guessed_text(columns, roles.text)
    if roles.text and are_image_paths(columns.get(roles.text, ())):
        raise image_paths_error(roles.text)
    if roles.text is None or roles.label is None:
        return roles, {}, notices  # `profile_sources` asks for them.
    _refuse_vectors(columns, roles, given.features)
    labels = columns.get(roles.label, ())
    notices += questions.check_label_lists(roles.label, labels, is_chosen=bool(given.label))
    is_table = bool(roles.features) and roles.input_type == "table"
    sites = list(tables.values())
    found = groups.find_shared_codes(sites) if is_table else []
    codes = [name for name in found if name in columns and name not in (roles.label, roles.domain)]
    declared = replace(roles, features=given.features or (*roles.features, *codes))
    group: str | Question | None = given.group
    if group is None:
        group = groups.find_group(everywhere, declared, index, sites)
    if isinstance(group, Question):
        group = to_column(_ask(group, [*shared, NO_COLUMN], notices, prompts))
    roles = replace(roles, group=group or None)
    if roles.text or not is_table:
        return roles, {}, notices
    roles, left_out = choose_features(tables, columns, roles, codes)
    inputs = given.features or roles.features
    # Cells with several units are mostly distinct strings, which are no inputs either.
    refuse_mixed_units(sites, {*(given.features or columns.keys() - left_out), str(roles.label)})
    notices += questions.check_survival(columns, str(roles.label), inputs)
    return roles, left_out, notices


def _refuse_vectors(columns: Columns, roles: ColumnRoles, declared: Sequence[str]) -> None:
    """Refuse vectors as the text or in a table, before they can pass for IDs and be left out."""
    if roles.input_type == "table":  # which is also the value beside a text
        names = [roles.text] if roles.text else declared or columns
        refuse_vector_columns({n: columns.get(n, ()) for n in names if n != roles.label})


def _check_columns(tables: Tables, columns: Columns, given: ColumnRoles) -> None:
    """Check that every file has the columns that options name."""
    is_pair = given.text not in columns and (given.text or "").count(",") == 1
    texts = str(given.text).split(",") if is_pair else [given.text]
    parts = (given.text or "").split(",")
    if given.text not in columns and len(parts) > 2 and set(parts) <= set(columns):
        message = "$key must name one column, or the two of a text pair, but it is $value."
        raise DataError(message, key="--text", value=given.text, hint=JOIN_TEXTS)
    named = [("--label", given.label), ("--domain", given.domain), ("--group", given.group)]
    for flag, name in [*(("--text", text) for text in texts), *named]:
        for file, table in tables.items():
            is_array = not any(map(len, table.values()))  # Its reader checks the names.
            if name and name not in table and not (is_array and flag == "--group"):
                raise unknown_name_error(f"column in {file}", flag, name, table)


def _ask(
    question: Question, names: Collection[str], notices: list[Notice], prompts: Prompts | None
) -> str:
    """Prompt for one of ``names``, or else take the guess and add a warning to ``notices``."""
    if prompts:
        return prompts.column(question.text, names, question.choices[0])
    if question.guess is not None:
        notices.append(describe_guess(question))
        return question.guess
    raise DataError(
        question.text,
        key=question.option,
        value=list(question.choices),
        code="ambiguous_column",
        hint=f"Pass {option(question.option, *question.choices)}.",
    )


def describe_guess(question: Question) -> Notice:
    """Return the warning for a question that nobody could be asked."""
    others = [choice for choice in question.choices if choice != question.guess]
    text = (
        f"{question.text} Assumed {option(question.option, str(question.guess))}. "
        f"To change that, pass {option(question.option, *others)}."
    )
    return Notice(text, code="guessed_role", option=question.option, guess=question.guess)
