"""Assertions on the fields of errors, refusals and warnings, independent of their wording."""

from collections.abc import Iterable, Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel, ValidationError

from fedkd._utils.config_errors import translate_errors
from fedkd.errors import StructuredError


@contextmanager
def raises(error_type: type[Exception], **fields: Any) -> Iterator[pytest.ExceptionInfo]:
    """Like ``pytest.raises``, but compare fields, as :func:`assert_error` does."""
    with pytest.raises(error_type) as caught:
        yield caught
    assert_error(caught.value, **fields)


def assert_error(error: Any, *, mentions: str | Iterable[str] = (), **fields: Any) -> None:
    """Assert that an error, or one of the errors grouped in it, has the given fields.

    Args:
        error: A structured error, or a pydantic ``ValidationError``.
        mentions: Data that the message must contain, such as a file name. Not for wording.
        fields: Expected attributes, such as ``key``, ``value``, ``code`` or ``suggestion``.
    """
    if isinstance(error, ValidationError):
        error = translate_errors(error.errors(), BaseModel)
    assert isinstance(error, StructuredError), f"not a structured error: {error!r}"
    found = [{name: getattr(e, name) for name in fields} for e in error.flatten()]
    assert fields in found, f"expected {fields}, found {found} in: {error}"
    for text in [mentions] if isinstance(mentions, str) else mentions:
        assert text in str(error), f"{text!r} is missing from: {error}"


def run_cli(*arguments: str | Path, cwd: Path = Path()) -> None:
    """Run a CLI command in this process and let its error propagate, for use with ``raises``."""
    from fedkd.app.cli.app import app

    with chdir(cwd):
        app([str(argument) for argument in arguments], standalone_mode=False)


def assert_refused(content: Any, error_type: type[Exception], **fields: str | None) -> None:
    """Assert that a client's reply is a refusal with this error type, ``key`` and ``code``."""
    from fedkd.federation.protocol.messages import read_refusal

    refusal = read_refusal(content)
    assert refusal is not None, "the client did not refuse"
    fields = {"error": error_type.__name__, **fields}
    assert {name: getattr(refusal, name) for name in fields} == fields, refusal


def codes(warnings: Iterable[str]) -> list[str | None]:
    """Return the code of each warning, or None for a plain string."""
    return [getattr(warning, "code", None) for warning in warnings]


def events(run: Any, **fields: Any) -> list[dict[str, Any]]:
    """Return the records in a run's ``events.jsonl`` that have the given fields."""
    return [event for event in run.records("events") if fields.items() <= event.items()]
