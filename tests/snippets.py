"""Extraction of code examples from docstrings, so that tests can execute them."""

from textwrap import dedent
from types import ModuleType


def code_blocks(module: ModuleType) -> list[str]:
    """Return the dedented literal blocks (introduced by ``::``) of a module's docstring."""
    _, *parts = str(module.__doc__).split("::\n")
    indented = (part.rstrip().splitlines() for part in parts)
    return [
        dedent("\n".join(line for line in lines if not line or line.startswith("    ")))
        for lines in indented
    ]
