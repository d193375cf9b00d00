"""Shared helpers for the accuracy benchmarks."""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fedkd._utils.files import write_text


def command_line(description: str, output: str) -> argparse.ArgumentParser:
    """Build a parser with a ``measure`` command and a reporting command named ``output``."""
    parser = argparse.ArgumentParser(description=description.splitlines()[0])
    parser.add_argument("command", choices=("measure", output))
    parser.add_argument("file", type=Path)
    parser.add_argument("--seeds", type=int, default=5)
    return parser


def read_results(file: Path) -> list[dict[str, Any]]:
    """Load existing results, if any, so that an interrupted benchmark can resume."""
    return json.loads(file.read_text("utf-8")) if file.exists() else []


def write_results(file: Path, results: Sequence[dict[str, Any]]) -> None:
    """Write the results as a JSON array with one record per line."""
    lines = ",\n".join(json.dumps(result, ensure_ascii=False) for result in results)
    write_text(file, f"[\n{lines}\n]\n")
