"""The questions that ``fedkd init`` asks at a terminal."""

from collections.abc import Collection
from decimal import Decimal
from pathlib import Path

import typer

from fedkd.app.infer.settings import TransferChoice, default_num_clients, suggest_num_public
from fedkd.data.readers.cleaning import all_numeric
from fedkd.data.roles import questions
from fedkd.data.roles.choices import describe_guess, to_column
from fedkd.data.roles.data_profile import (
    ColumnRoles,
    Columns,
    DataProfile,
    infer_column_roles,
)
from fedkd.data.roles.label_column import LabelColumn
from fedkd.data.roles.options import NO_COLUMN
from fedkd.data.roles.questions import Question
from fedkd.data.types.image_paths import (
    are_paths,
)
from fedkd.errors import SEE_SIGNALS, DataError, Notice, closest
from fedkd.results.formatting import join_words


class TerminalPrompts:
    """The user's answers to the doubts of :func:`fedkd.data.roles.choices.choose_roles`."""

    def column(self, question: str, names: Collection[str], default: str | None) -> str:
        """Prompt until the answer is one of ``names``."""
        while (choice := str(typer.prompt(question, default=default))) not in names:
            match = closest(choice, names)
            hint = f"Did you mean {match!r}?" if match else f"Choose from {', '.join(names)}."
            typer.echo(f"There is no column {choice!r}. {hint}")
        return choice

    def confirm(self, question: str) -> bool:
        """Prompt for yes or no."""
        return typer.confirm(question)

    def roles(self, columns: Columns, inferred: ColumnRoles) -> ColumnRoles:
        """Prompt for the text, label and domain columns, with the inferred ones as defaults."""
        typer.echo(f"The columns are {join_words(columns)}.")
        default = NO_COLUMN if inferred.text == "" else inferred.text
        if inferred.text and are_paths(columns.get(inferred.text, ())):
            default = None
        choices = [*columns, NO_COLUMN]
        if inferred.input_type == "pair":
            default = ",".join(inferred.features)
            choices.append(default)
        text = self.column(f"Text column, or {NO_COLUMN} for a table", choices, default)
        doubt = questions.label_question(columns, inferred)
        label = self.column(doubt.text if doubt else "Label column", columns, inferred.label)
        question = f"Column that assigns samples to clients, or {NO_COLUMN}"
        domain = self.column(question, [*columns, NO_COLUMN], inferred.domain or NO_COLUMN)
        return infer_column_roles(columns, ColumnRoles(to_column(text), label, to_column(domain)))


def choose_order(
    column: LabelColumn, order: str | None, *, can_ask: bool
) -> tuple[dict[str, Decimal], list[Notice]]:
    """Return the positions of ordinal classes (given, inferred or asked for), and any warning."""
    names = column.classes
    if order is None:
        if column.positions is not None:
            return dict(column.positions), []
        if not (can_ask or column.profile.text):  # In tables, numbers are usually class codes.
            return {}, []
        question = f"Are the classes {', '.join(names)} ordered, like ratings?"
        if not can_ask:
            return {}, [describe_guess(Question(question, "--order", ("numeric", "none"), "none"))]
        order = "numeric" if typer.confirm(question) else "none"
    if order == "numeric" and all_numeric(names):
        return {name: Decimal(name) for name in names}, []
    listed = [] if order == "none" else [name.strip() for name in order.split(",")]
    if listed and sorted(listed) != sorted(names):
        message = f"$key is $value, but it must list each class once: {','.join(names)}."
        raise DataError(message, key="--order", value=order)
    return {name: Decimal(index) for index, name in enumerate(listed)}, []


def ask_num_clients(profile: DataProfile, transfer: TransferChoice) -> int:
    """Ask into how many clients one pooled file is to be divided."""
    default = default_num_clients(profile, transfer)
    return int(typer.prompt("Number of clients", default=default, type=int))


def choose_transfer(
    profile: DataProfile, given: TransferChoice, folder: Path, *, can_ask: bool
) -> TransferChoice:
    """Check the transfer set options, and ask for public data if none can be generated.

    Args:
        profile: Columns, classes and size of the data.
        given: The values of ``--public``, ``--public-samples`` and ``--backbone``.
        folder: Directory of the scenario file, to which the result's paths are relative.
        can_ask: Whether there is a terminal to prompt on.

    Raises:
        DataError: If the options conflict, or public data is needed and cannot be asked for.
    """
    has_images = profile.inputs.name == "image"
    if given.source and given.num_disclosed:
        raise DataError("$key cannot be combined with `--public`.", key="--public-samples")
    if given.backbone and not has_images:
        raise DataError("$key only applies to images.", key="--backbone", value=given.backbone)
    if given.lacks_public_data(profile):
        subject = f"Inputs of type {profile.inputs.name!r}"
        subject = "Images without a frozen backbone" if has_images else subject
        text = f"{subject} need some unlabeled public samples."
        backbone = "`--backbone facebook/dinov2-small`, " if has_images else ""
        hint = (
            f"Pass {backbone}`--public PATH`, or `--public-samples {suggest_num_public(profile)}` "
            "to treat that many of your own as public."
        )
        hint += f" {SEE_SIGNALS}" if profile.inputs.name == "array" else ""
        if not can_ask:
            raise DataError(text, key="--public", code="no_public_data", hint=hint)
        typer.echo(f"{text} {hint}")
        answer = str(typer.prompt("Path of public data, or the number to treat as public"))
        is_count = answer.isdecimal() and int(answer) > 0
        given = TransferChoice(num_disclosed=int(answer)) if is_count else TransferChoice(answer)
    return given.relative_to(folder)
