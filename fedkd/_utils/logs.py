"""Logging setup for processes that fedkd owns. Importing the library configures no output."""

import inspect
import logging
import re
import traceback
import warnings
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from fedkd.errors import UNPRINTABLE, FedkdWarning, Notice, is_note

# In a source checkout, the two Flower apps are top-level packages.
_PACKAGES = ("fedkd", "clients", "server")
# Finds the start of an HTML tag, the middle of a Markdown link, and a Rich link or closing tag.
_MARKUP = re.compile(r"<(?=[A-Za-z/!?])|\](?=\()|\[(?=/|@|link\b)")
_collected: ContextVar[list[Any] | None] = ContextVar("collected_warnings", default=None)
_shown: ContextVar[list[str] | None] = ContextVar("shown_warnings", default=None)


def configure_logging(level: int = logging.INFO, time_format: str = "%H:%M:%S") -> None:
    """Write fedkd's log records of at least ``level`` to standard error."""
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s", time_format))
    for logger in map(logging.getLogger, _PACKAGES):
        logger.handlers = [handler]
        logger.setLevel(level)
        logger.propagate = False  # some dependencies add a root handler when they are imported


def is_printable(text: str) -> bool:
    r"""Return whether a name or path can be shown on one line.

    Unlike ``str.isprintable``, this accepts the spaces and joiners that languages need.

    Example:
        >>> is_printable("St\xa0Mary"), is_printable("C:\new")
        (True, False)
    """
    return not UNPRINTABLE.search(text)


def is_plain_text(text: str) -> bool:
    """Return whether a peer's text is one line without terminal escapes, tags or links."""
    return is_printable(text) and not _MARKUP.search(text)


def printable(text: str, max_length: int = 1000) -> str:
    r"""Reduce a peer's text to one short line without terminal escapes, tags or links.

    Example:
        >>> printable("<b>Run\n[this](url)")
        '< b>Run [this] (url)'
    """
    inert = _MARKUP.sub(r"\g<0> ", text[:max_length])
    return UNPRINTABLE.sub(" ", inert[:max_length])


@contextmanager
def collect_warnings(notices: list[Any]) -> Iterator[None]:
    """Make :func:`warn_all` append to ``notices`` in a ``with`` block, for a command to print."""
    with _collected.set(notices):
        yield


class _Recorder(logging.Handler):
    """Keeps the logged warnings for :func:`record_warnings`, and changes nothing that is shown."""

    def emit(self, record: logging.LogRecord) -> None:
        if (shown := _shown.get()) is not None:
            shown.append(Notice(record.getMessage()))
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger and logger.handlers in ([], [self]):
            logger = logger.parent if logger.propagate else None
        if logger is None and logging.lastResort:  # Python only uses it if there is no handler.
            logging.lastResort.handle(record)


_RECORDER = _Recorder(logging.WARNING)


@contextmanager
def record_warnings() -> Iterator[None]:
    """Keep the warnings that fedkd issues or logs in a block, for :func:`recorded_warnings`."""
    loggers = [log for log in map(logging.getLogger, _PACKAGES) if _RECORDER not in log.handlers]
    for logger in loggers:
        logger.addHandler(_RECORDER)
    try:
        with _shown.set([]):
            yield
    finally:
        for logger in loggers:
            logger.removeHandler(_RECORDER)


def recorded_warnings() -> list[str]:
    """Return the distinct warnings so far in the innermost :func:`record_warnings` block."""
    return list(dict.fromkeys(_shown.get() or ()))


def warn_all(notices: Iterable[str]) -> None:
    """Issue each notice as a ``FedkdWarning`` that points to the line that called fedkd.

    Notes are only logged.
    """
    if (collected := _collected.get()) is not None:
        collected += notices
        return
    stacklevel = 1
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if not frame.f_globals.get("__name__", "").startswith(("fedkd.", "contextlib")):
            break
        stacklevel += 1
    for notice in notices:
        if is_note(notice):
            logging.getLogger(__name__).info("%s", notice)
            continue
        if (shown := _shown.get()) is not None:
            shown.append(notice)
        warnings.warn(FedkdWarning(notice), stacklevel=stacklevel)
