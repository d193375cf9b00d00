"""Structured errors and warnings.

>>> error = ScenarioError("$key must be positive, but it is $value.", key="epochs", value=0)
>>> error.key = "student.epochs"
>>> print(error)
`student.epochs` must be positive, but it is 0.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from difflib import get_close_matches
from typing import Any, Self

_MAX_VALUE_LENGTH = 600


class StructuredError(Exception):
    """An exception whose fields are for programs and whose ``str()`` is for people.

    Attributes:
        message: A full sentence. ``$key`` and ``$value`` are filled in when it is displayed, so a
            caller that knows the full key path only has to change ``key``.
        key: The scenario key, argument, command-line option or message field at fault.
        value: The offending value. It must be picklable, since errors cross processes.
        hint: A full sentence that says how to fix the problem.
        code: A stable identifier, for failures that ``key`` alone does not tell apart.
        suggestion: The probably intended key or value, displayed as "Did you mean ...?".
        file: The file that contains the problem, if known.
        line: The line number in that file, starting at 1, if known.
        errors: The individual errors, if this one reports several at once.
    """

    def __init__(
        self,
        message: str = "",
        *,
        key: str | None = None,
        value: Any = None,
        hint: str | None = None,
        code: str | None = None,
        suggestion: str | None = None,
        file: str | None = None,
        line: int | None = None,
        errors: Iterable[StructuredError] = (),
    ) -> None:
        if isinstance(message, _LegacyMessage):
            message, key, value, hint = message.fields
        super().__init__(message)
        self.message = message
        self.key = key
        self.value = value
        self.hint = hint
        self.code = code
        self.suggestion = suggestion
        self.file = file
        self.line = line
        self.errors = tuple(errors)

    @classmethod
    def from_errors(cls, errors: Iterable[StructuredError]) -> Self:
        """Combine errors into one of this class, without duplicates. A single one is converted."""
        unique = list({str(leaf): leaf for error in errors for leaf in error.flatten()}.values())
        if len(unique) != 1:
            return cls(errors=unique)
        converted = cls(unique[0].message)
        vars(converted).update(vars(unique[0]))
        return converted

    def flatten(self) -> list[StructuredError]:
        """Return the individual errors: those in ``errors``, or else this one."""
        return [leaf for error in self.errors for leaf in error.flatten()] or [self]

    def add_hint(self, sentence: str) -> None:
        """Append a sentence to the hint."""
        self.hint = f"{self.hint} {sentence}" if self.hint else sentence

    def __str__(self) -> str:
        message, location = self.message, self.file
        if self.line and "$key" in message:
            message = message.replace("$key", f"$key (line {self.line})", 1)
        elif self.line:
            location = f"{self.file}:{self.line}" if self.file else f"Line {self.line}"
        fields = {"$key": f"`{self.key}`", "$value": _short_repr(self.value)}
        fields["$legacy_key"] = str(self.key)
        sentences = (
            location and f"{location}:",
            re.sub(r"\$\w+", lambda match: fields.get(match[0], match[0]), message),
            *map(str, self.errors),
            self.suggestion and f"Did you mean `{self.suggestion}`?",
            self.hint,
        )
        return ("\n" if self.errors else " ").join(filter(None, sentences))

    def __repr__(self) -> str:
        return f"{type(self).__name__}({str(self)!r})"


def _short_repr(value: object) -> str:
    text, half = repr(value), _MAX_VALUE_LENGTH // 2
    return text if len(text) <= _MAX_VALUE_LENGTH else f"{text[:half]}…{text[-half:]}"


class ArgumentError(StructuredError, ValueError):
    """A library function received an invalid argument.

    This is a bug in the calling code rather than a :class:`FedkdError`: the command line shows its
    traceback, and a client never sends its message to the server.
    """


class FedkdError(StructuredError):
    """A problem that the user can fix. The command line prints it without a traceback."""


# Also a ValueError, so that pydantic collects it from validators along with its location.
class ScenarioError(FedkdError, ValueError):
    """The scenario has an unknown key, an invalid value or conflicting settings."""


class DataError(FedkdError):
    """A source, a column, a label or a partition is not as the scenario says."""


class ModelError(FedkdError):
    """A teacher, a student or an encoder cannot be built or loaded."""


class ReleaseError(FedkdError):
    """A message from the other side breaks the protocol, and is rejected with this reason."""


class PolicyError(FedkdError):
    """A client's own policy forbids what was asked; asking again changes nothing."""


class BudgetError(PolicyError):
    """The client's privacy budget does not allow another release."""


class LedgerError(FedkdError):
    """A ledger was tampered with, or the two sides' ledgers differ."""


class QuorumError(FedkdError):
    """Too few clients gave a usable reply for the round to go on."""


class EngineError(FedkdError):
    """What distributes the work cannot be started or reached, or fell over."""


class DeployError(FedkdError):
    """A machine, a key, a certificate or a process of a deployment is not as it should be."""


class AuditError(FedkdError):
    """An attack on a finished run shows more than an accountant promised."""


class Notice(str):
    """The text of a warning, with a stable ``code`` and JSON-serializable ``details``.

    >>> Notice("Dropped 3 duplicate samples.", code="duplicate_samples", count=3).details
    {'count': 3}
    """

    code: str
    details: dict[str, Any]

    def __new__(cls, text: str, code: str = "", **details: Any) -> Self:
        """Attach the code and the details to the text."""
        notice = super().__new__(cls, text)
        notice.code, notice.details = code, details
        return notice


@contextmanager
def key_called(short: str, whole: str) -> Iterator[None]:
    """Replace the key prefix ``short`` with ``whole`` in errors raised inside the block.

    For example, a model reports ``model.name``, and only its caller knows it as ``student.name``.
    """
    try:
        yield
    except FedkdError as error:
        for leaf in error.flatten():
            if leaf.key and f"{leaf.key}.".startswith(f"{short}."):
                leaf.key = whole + leaf.key.removeprefix(short)
        raise


@contextmanager
def told_with_seed(seed: int) -> Iterator[None]:
    """Name the seed in errors raised inside the block, since other seeds may succeed."""
    try:
        yield
    except FedkdError as error:
        error.add_hint(f"This happens with seed {seed}.")
        raise


def closest(name: str, names: Iterable[str]) -> str | None:
    """Return the name most like another one, or that it begins; None where none is alike."""
    alike = {other.lower(): other for other in names}
    close = get_close_matches(name.lower(), alike, n=1, cutoff=0.65)
    close += [other for other in alike if name and other.startswith(name.lower())]
    return alike[close[0]] if close else None


# Temporary support for call sites that still use the "Expected ... Try ..." template. Once they
# are converted, delete everything below and the lines that mention "legacy" in the callers.


class _LegacyMessage(str):
    """A rendered message that also carries the template, key, value and hint."""

    fields: tuple[str, str, object, str | None]


def expected(name: str, value: object, relation: str, hint: str) -> str:
    """Return ``Expected name=value to relation. Try remedy.`` with its fields attached."""
    template, hint_ = f"Expected $legacy_key=$value to {relation}.", f"Try {hint.rstrip('.')}."
    message = _LegacyMessage(StructuredError(template, key=name, value=value, hint=hint_))
    message.fields = (template, name, value, hint_)
    return message


def rejected(name: str, value: object, relation: str) -> ReleaseError:
    """Return the error ``Expected name=value to relation.`` for a protocol violation."""
    return ReleaseError(f"Expected $legacy_key=$value to {relation}.", key=name, value=value)


def one_of(name: str, names: Iterable[str]) -> str:
    """Return the remedy for an unknown name: the closest valid name, then all of them."""
    names = tuple(names)
    close = closest(name, names)
    listed = ", ".join(names) or "none"
    return f"{close!r}, or one of {listed}" if close else f"one of {listed}"


def upgrade_legacy_error(error: object) -> object:
    """Convert ``ValueError(expected(...))`` to a structured error; return others unchanged."""
    message = next(iter(getattr(error, "args", ())), None)
    return ArgumentError(message) if isinstance(message, _LegacyMessage) else error
