"""Checks of the arguments of ``fedkd.fit``, and their names in messages."""

import os
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from numbers import Number
from pathlib import Path
from typing import Any

import numpy as np

from fedkd.app.binding.python_data import TRANSFER_KEY, subtable
from fedkd.app.binding.python_inputs import copy_settings, merge_settings
from fedkd.app.binding.python_models import with_models
from fedkd.app.infer.site_roles import PASS_GROUPS
from fedkd.app.scenario.sections import as_table_list
from fedkd.columns.names import column_name
from fedkd.data.roles.data_profile import ColumnRoles
from fedkd.data.schema import DataSchema
from fedkd.errors import (
    JOIN_TEXTS,
    SEE_MULTI_LABEL,
    ArgumentError,
    ArgumentTypeError,
    DataError,
    StructuredError,
    use_arguments,
)
from fedkd.federation.privacy.allow_list import DEFAULTS, shared_entries

_ARGUMENTS = {
    "--label": "label",
    "--text": "text",
    "--group": "group",
    "--bins": "bins",
    "--share": "share",
    "data.source": "sites",
    TRANSFER_KEY: "public",
    "data.label_column": "label",
    "data.text_column": "text",
    "data.group_column": "group",
    "data.schema": "schema",
    "data.cv": "cv",
    "labels.bins": "bins",
    "run.n_jobs": "n_jobs",
    "run.parent": "parent",
    "privacy.epsilon": "epsilon",
}
_SCENARIO_KEY = re.compile(r"`(data|labels|clients|privacy|teacher|student|rounds|run)\.\w")
_ALLOW_KEY = "privacy.allow"


@contextmanager
def naming_arguments(*, has_public: bool, has_share: bool) -> Iterator[None]:
    """Let messages name the arguments in place of settings. Invalid data raise ``ValueError``."""
    names = _ARGUMENTS | ({_ALLOW_KEY: "share"} if has_share else {})
    names |= {"data.transfer": "public"} if has_public else {}
    try:
        with use_arguments(names):
            yield
    except StructuredError as error:
        for leaf in error.flatten():
            site = leaf.file.strip("`") if str(leaf.file).startswith("`") and leaf.file else None
            is_entry = has_share and str(leaf.key).startswith(f"{_ALLOW_KEY}.")
            leaf.key = "share" if is_entry else names.get(str(leaf.key), leaf.key) or site
            if leaf.file == "scenario":  # There is no such file.
                leaf.file = None
        error.key = error.key and error.flatten()[0].key
        if _SCENARIO_KEY.search(str(error)):
            error.add_hint("`fit` takes dotted keys in `overrides`.")
        if isinstance(error, DataError):
            raise ArgumentError.from_errors([error]) from None
        raise


def given_roles(
    data: Mapping[str, Any], schema: DataSchema | None, *, label: Any, text: Any, group: Any
) -> ColumnRoles:
    """Combine the arguments with the overrides of ``data``. Declared inputs imply a table."""
    if isinstance(text, list | tuple) and len(text) == 2:
        text = ",".join(map(column_name, text))  # as on the command line
    label = _column(data.get("label_column", label), "label")
    text = _column(data.get("text_column", text), "text")
    group = _column(data.get("group_column", group), "group")
    features = tuple(data.get("input_columns") or (schema.names if schema else ()))
    if features and text:
        message = "$key is $value, but the columns of a table are declared too."
        raise ArgumentError(message, key="text", value=text, hint="Texts need no `schema`.")
    is_table = features or data.get("input_type") == "table"
    return ColumnRoles("" if is_table else text, label, "", features, group=group)


def choose_group(column: str | None, given: str | None) -> str | None:
    """Return the group's role, which is the ``column`` of any ``(X, y, groups)``."""
    if column and given == "":
        message = "$key is False, but the sites are passed as (X, y, groups)."
        raise ArgumentError(message, key="group", code="conflict", hint="Pass `group=None`.")
    return column or given


def given_data(data: Mapping[str, Any], given: ColumnRoles) -> dict[str, Any]:
    """Return the ``[data]`` table as far as it is known before inference."""
    columns = {"text_column": given.text, "input_columns": given.features}
    columns |= {"label_column": given.label, "group_column": given.group}
    return {**data, **{key: value for key, value in columns.items() if value}}


def _column(name: Any, key: str) -> str | None:
    """Convert an argument to a role: "" for no column, and None if it is left to inference."""
    if name is None:
        return None
    if name is True or not np.isscalar(name):
        message = "$key must be the name of one column, but it has the type $value."
        pair = "To pass the labels themselves, make each site an (X, y) pair."
        hints = {"label": f"{pair} {SEE_MULTI_LABEL}", "text": JOIN_TEXTS, "group": PASS_GROUPS}
        raise ArgumentError(message, key=key, value=type(name).__name__, hint=hints.get(key))
    return "" if name is False else column_name(name)


def read_schema(schema: Any) -> DataSchema | None:
    """Return the schema that a dict, a file or a ``DataSchema`` declares."""
    if schema is None or isinstance(schema, DataSchema):
        return schema
    if isinstance(schema, str | Path):
        return DataSchema.read(schema)
    if not (isinstance(schema, Mapping) and (schema.get("fields") or schema.get("image"))):
        hint = "To see a draft, pass `epsilon` without `schema`."
        raise ArgumentError("$key must be a dict with a list of 'fields'.", key="schema", hint=hint)
    return DataSchema.from_dict(schema)


def privacy_arguments(epsilon: Any, group: Any, *, has_parent: bool) -> dict[str, Any]:
    """Return the keys that ``epsilon`` stands for. False ends a parent's DP."""
    if epsilon is False:
        return {"privacy.mechanism": "none"} if has_parent else {}
    keys = {} if epsilon is None else {"privacy.epsilon": epsilon}
    return keys | ({"privacy.unit": "record"} if group is False and has_parent else {})


def with_sharing(overrides: Any, public: Any, share: Any) -> Any:
    """Add the keys that ``public`` and ``share`` stand for to the ``overrides`` of ``fit``.

    Raises:
        ValueError: If the overrides set those keys too, or let a client send more than ``share``.
    """
    if (public is None and share is None) or not isinstance(overrides, Mapping | None):
        return overrides
    overrides = copy_settings(overrides or {})
    changes = merge_settings({}, overrides)
    if public is not None:
        if "source" in subtable(subtable(changes, "data"), "transfer"):
            message = "$key is given, but `overrides` has public samples too."
            raise ArgumentError(message, key="public", code="conflict", hint="Keep one of them.")
        if isinstance(public, Number | np.bool_):
            message = "$key must be a file or unlabeled samples, but it is $value."
            hint = "Pass them in the form of a site's inputs, such as a DataFrame or texts."
            raise ArgumentTypeError(message, key="public", value=public, hint=hint)
        is_path = isinstance(public, os.PathLike)
        overrides[TRANSFER_KEY] = os.fspath(public) if is_path else public
    if share is not None:
        entries = shared_entries(share, "share")
        _check_allow_lists(subtable(changes, "privacy"), entries)
        overrides[_ALLOW_KEY] = list(entries)  # last, so that no override removes it
    return overrides


def _check_allow_lists(privacy: Mapping[str, Any], entries: Collection[str]) -> None:
    """Refuse a second shared list, and a client's own list that goes beyond ``entries``."""
    tables = [table for table in as_table_list(privacy.get("override")) if isinstance(table, dict)]
    own = (str(name) for table in tables for name in as_table_list(table.get("allow")))
    beyond = [name for name in own if name not in (*entries, DEFAULTS) and name[:1] != "-"]
    if "allow" in privacy or beyond:
        raise ArgumentError(
            f"$key stands for `privacy.allow = {list(entries)}`, but `overrides` allows $value.",
            key="share",
            value=privacy.get("allow", beyond),
            code="conflict",
            hint="Omit `share` to list the entries yourself.",
        )


def with_encoder(overrides: Any, student: Any, **arguments: object) -> Any:
    """Add the encoder that ``student`` names to the ``overrides`` of ``fit``.

    Raises:
        ValueError: If it names none, or if one of the other ``arguments``, which only apply to
            classifiers, is given.
    """
    hints = {
        "epsilon": "Topic models do not support differential privacy.",
        "teachers": "Configure neural teachers in `overrides`, under 'topics.teacher'.",
    }
    for key, value in arguments.items():
        if value is not None:
            message = "$key only applies to classifiers, but `topics` is given."
            raise ArgumentError(message, key=key, hint=hints.get(key, "Remove it."))
    return with_models(overrides, **{"topics.encoder": encoder_name(student)})


def encoder_name(student: Any) -> str | None:
    """Return the sentence encoder that the argument ``student`` names, or None for TF-IDF.

    Example:
        >>> encoder_name({"model": "encoder", "name": "intfloat/e5-small-v2"}), encoder_name("bow")
        ('intfloat/e5-small-v2', None)
    """
    if student in (None, "bow", {"model": "bow"}):
        return None
    is_table = isinstance(student, Mapping) and student.keys() == {"model", "name"}
    name = student["name"] if is_table and student["model"] == "encoder" else student
    if not isinstance(name, str | Path) or name == "encoder":
        raise ArgumentError(
            "With `topics`, $key must name a sentence encoder, but it is $value.",
            key="student",
            value=repr(student),
            hint="Pass `{'model': 'encoder', 'name': DIRECTORY_OR_HUB_ID}`, or only that name.",
        )
    return str(name)
