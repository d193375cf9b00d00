"""Generate the API reference, ``docs/api.md``, from the public docstrings."""

import inspect
import re
from annotationlib import Format
from collections.abc import Callable, Iterator
from functools import cached_property
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Union, get_args, get_origin

from pydantic import BaseModel

import fedkd
from fedkd import aggregation, algorithms, calibration, flower, losses, metrics, testing

PAGE = Path(__file__).with_name("api.md")
INTRO = """# Python API

Import these names from `fedkd` unless their signature shows a subpackage. This page is generated
from their docstrings.
"""
MAX_LINE_LENGTH = 90
SUBPACKAGES = (losses, aggregation, calibration, metrics, flower, algorithms, testing)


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
    for package in SUBPACKAGES:
        for name in package.__all__:
            value = getattr(package, name)
            if value is algorithms.Values:  # A type alias has no docstring of its own.
                lines += [
                    f"## {name}",
                    "",
                    "The type of a mapping from names to float64 arrays.",
                    "",
                ]
                continue
            lines += [f"## {name}", "", _signature(f"{package.__name__}.{name}", value)]
            lines += ["", _docstring(value), "", *_members(value), ""]
    return re.sub(r"\n{3,}", "\n\n", "\n".join(lines)).rstrip() + "\n"


def _members(cls: type) -> Iterator[str]:
    """Yield list items for a class's public methods, their arguments and its properties."""
    for name, value in vars(cls).items():
        if name.startswith("_") or not (
            inspect.isfunction(value) or isinstance(value, property | cached_property)
        ):
            continue
        text = _docstring(value)
        parameters = ""
        if inspect.isfunction(value):
            signature = inspect.signature(value, annotation_format=Format.STRING)
            parameters = f"({', '.join(list(signature.parameters)[1:])})"
        yield f"- `{name}{parameters}`: {text}".partition("\n")[0]
        arguments = text.partition("**Args**")[2].partition("**")[0].strip()
        yield from (f"    {line}" for line in arguments.splitlines())


def _signature(name: str, function: Callable[..., object]) -> str:
    """Format a signature as a code block, with one parameter per line if it is too long."""
    if isinstance(function, type) and issubclass(function, BaseModel):
        function.model_rebuild()  # It has no signature until then, since its build is deferred.
    signature = inspect.signature(function, annotation_format=Format.STRING)
    parameters = [
        p if p.annotation is p.empty else p.replace(annotation=_type_name(p.annotation))
        for p in signature.parameters.values()
    ]
    signature = signature.replace(parameters=parameters)
    text = f"{name}{signature}".replace("'", "")
    if len(text) > MAX_LINE_LENGTH:
        lines = [f"    {parameter},\n" for parameter in signature.parameters.values()]
        kinds = [parameter.kind.name for parameter in signature.parameters.values()]
        if "KEYWORD_ONLY" in kinds:
            lines.insert(kinds.index("KEYWORD_ONLY"), "    *,\n")
        return_type = signature.return_annotation
        text = f"{name}(\n{''.join(lines)}) -> {return_type}".replace("'", "")
    return f"```\n{text}\n```"


def _type_name(annotation: object) -> str:
    """Format a type without its validators."""
    if get_origin(annotation) is Annotated:
        return _type_name(get_args(annotation)[0])
    if get_origin(annotation) in (Union, UnionType):
        return " | ".join(map(_type_name, get_args(annotation)))
    if annotation is NoneType:
        return "None"
    return inspect.formatannotation(annotation).replace("'", "")


def _docstring(value: object) -> str:
    """Convert an object's Google-style docstring to Markdown."""
    text, _, example = (inspect.getdoc(value) or "").partition("Example:\n")
    text = re.sub(r":\w+:`~?(?:[\w.]+\.)?(\w+)`", r"`\1`", text).replace("``", "`")
    text = re.sub(r"^(Args|Attributes|Returns|Raises):$", r"**\1**\n", text, flags=re.MULTILINE)
    text = re.sub(r"^    (\w+): ", r"- `\1`: ", text, flags=re.MULTILINE)
    text = re.sub(r"^ {4,}", "  ", text, flags=re.MULTILINE)
    return f"{text}```pycon\n{inspect.cleandoc(example)}\n```" if example else text
