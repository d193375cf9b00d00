"""Errors and warnings in terms of ``fedkd.fit``'s arguments, not files, options or keys."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from fedkd.data.objects.conversion import GROUPS
from fedkd.data.roles.questions import NO_COLUMN
from fedkd.data.schema import DataSchema
from fedkd.errors import ArgumentError, DataError, Notice, StructuredError

_ARGUMENTS = {
    "--label": "label",
    "--text": "text",
    "--group": "group",
    "--bins": "bins",
    "data.source": "sites",
    "data.label_column": "label",
    "data.text_column": "text",
    "data.group_column": "group",
    "data.schema": "schema",
    "data.cv": "cv",
    "labels.bins": "bins",
    "privacy.epsilon": "epsilon",
}
_OPTION = re.compile(r"`--(label|text|group|bins) '?([^`]+?)'?`")
_SCENARIO_KEY = re.compile(r"`(data|labels|clients|privacy|teacher|student|rounds|run)\.\w")
_MAX_SHOWN_FIELDS = 50


def reword(text: str, paths: Mapping[str, str]) -> str:
    """Replace options and scenario keys with arguments, and ``paths`` with their sites' keys."""
    for path in sorted(paths, key=len, reverse=True):
        text = text.replace(path, f"`{paths[path]}`")
    for key, argument in _ARGUMENTS.items():
        text = text.replace(f"`{key}`", f"`{argument}`")
    text = text.replace(f"the column {GROUPS!r}", "the groups")
    return _OPTION.sub(_as_keyword, text)


def _as_keyword(option: re.Match[str]) -> str:
    name, value = option.groups()
    if value == NO_COLUMN:
        return f"`{name}=False`"
    return f"`{name}={value}`" if name == "bins" else f"`{name}={value!r}`"


def reword_warning(warning: str, paths: Mapping[str, str]) -> str:
    """Like :func:`reword`, but keep the code and details of a ``Notice``."""
    text = reword(warning, paths)
    return Notice(text, warning.code, **warning.details) if isinstance(warning, Notice) else text


@contextmanager
def reword_errors(paths: Mapping[str, str]) -> Iterator[None]:
    """Apply :func:`reword` to errors in a ``with`` block. Invalid data raises ``ValueError``."""
    try:
        yield
    except StructuredError as error:
        for leaf in error.flatten():
            leaf.key = _ARGUMENTS.get(str(leaf.key), leaf.key) or paths.get(str(leaf.file))
            leaf.message = reword(leaf.message, paths)
            leaf.hint = leaf.hint and reword(leaf.hint, paths)
            leaf.file = None if leaf.file in (None, "scenario") else reword(str(leaf.file), paths)
        if _SCENARIO_KEY.search(str(error)):
            error.add_hint("`fit` takes dotted keys in `overrides`.")
        if isinstance(error, DataError):
            raise ArgumentError.from_errors([error]) from None
        raise


def schema_required(draft: DataSchema) -> ArgumentError:
    """Explain why DP needs a public schema, and show a draft as Python code."""
    descriptor = draft.model_copy(update={"description": ""}).to_dict()
    fields = descriptor["fields"]
    lines = [f"    {key!r}: {value!r}," for key, value in descriptor.items() if key != "fields"]
    lines += ["    'fields': [", *(f"        {field!r}," for field in fields[:_MAX_SHOWN_FIELDS])]
    if len(fields) > _MAX_SHOWN_FIELDS:
        lines.append(f"        ...,  # This error's `value` has all {len(fields)} fields.")
    code = "\n".join(["schema = {", *lines, "    ],", "}"])
    return ArgumentError(
        "Differential privacy needs a $key with each column's range or categories. They are "
        "shared without noise, so they must not come from the data: a maximum or a rare category "
        "can reveal one person, whatever `epsilon` is.",
        key="schema",
        value=descriptor,
        code="schema_required",
        hint="This draft does come from your data. Replace its values with public knowledge, "
        f"delete its 'origin', and pass `schema=schema`.\n\n{code}",
    )
