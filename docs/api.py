"""Generate the API reference, ``docs/api.md``, from the public docstrings."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import fedkd
from fedkd.losses import knot_loss
from fedkd.topics import merge_topics

PAGE = Path(__file__).with_name("api.md")
INTRO = """# Python API

Import these functions and classes from `fedkd`, except for the standalone functions
`fedkd.losses.knot_loss` and `fedkd.topics.merge_topics`. This page is generated from their
docstrings.
"""
MAX_LINE_LENGTH = 90
STANDALONE = {"fedkd.losses": knot_loss, "fedkd.topics": merge_topics}


def render() -> str:
    """Return the page as Markdown."""
    values = {name: getattr(fedkd, name) for name in fedkd.__all__ if name != "__version__"}
    functions = {name: value for name, value in values.items() if inspect.isfunction(value)}
    classes = {name: value for name, value in values.items() if name not in functions}
    lines = [INTRO]
    for name, function in functions.items():
        lines += [
            f"## {name}",
            "",
            _signature(f"fedkd.{name}", function),
            "",
            _docstring(function),
            "",
        ]
    for name, cls in classes.items():
        lines += [f"## {name}", "", _docstring(cls), "", *_members(cls), ""]
    for package, function in STANDALONE.items():
        name = function.__name__
        lines += [f"## {name}", "", _signature(f"{package}.{name}", function)]
        lines += ["", _docstring(function), ""]
    return re.sub(r"\n{3,}", "\n\n", "\n".join(lines)).rstrip() + "\n"


def _members(cls: type) -> Iterator[str]:
    """Yield list items for a class's public methods, their arguments and its properties."""
    for name, value in vars(cls).items():
        if name.startswith("_") or not (inspect.isfunction(value) or isinstance(value, property)):
            continue
        text = _docstring(value)
        parameters = ""
        if inspect.isfunction(value):
            parameters = f"({', '.join(list(inspect.signature(value).parameters)[1:])})"
        yield f"- `{name}{parameters}`: {text}".partition("\n")[0]
        arguments = text.partition("**Args**")[2].partition("**")[0].strip()
        yield from (f"    {line}" for line in arguments.splitlines())


def _signature(name: str, function: Callable[..., object]) -> str:
    """Format a signature as a code block, with one parameter per line if it is too long."""
    signature = inspect.signature(function)
    text = f"{name}{signature}".replace("'", "")
    if len(text) > MAX_LINE_LENGTH:
        lines = [f"    {parameter},\n" for parameter in signature.parameters.values()]
        kinds = [parameter.kind.name for parameter in signature.parameters.values()]
        if "KEYWORD_ONLY" in kinds:
            lines.insert(kinds.index("KEYWORD_ONLY"), "    *,\n")
        return_type = signature.return_annotation
        text = f"{name}(\n{''.join(lines)}) -> {return_type}".replace("'", "")
    return f"```\n{text}\n```"


def _docstring(value: object) -> str:
    """Convert an object's Google-style docstring to Markdown."""
    text = inspect.getdoc(value) or ""
    text = re.sub(r":\w+:`~?(?:[\w.]+\.)?(\w+)`", r"`\1`", text).replace("``", "`")
    text = re.sub(r"^(Args|Attributes|Returns|Raises):$", r"**\1**\n", text, flags=re.MULTILINE)
    text = re.sub(r"^    (\w+): ", r"- `\1`: ", text, flags=re.MULTILINE)
    return re.sub(r"^ {4,}", "  ", text, flags=re.MULTILINE)
