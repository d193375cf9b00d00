"""Usage instructions for a student exported to ONNX."""

from __future__ import annotations

from fedkd.files import write_text
from fedkd.models.base import LABEL_NAMES
from fedkd.models.onnx_export import OPSET, Export
from fedkd.report.parts import render_template


def write_onnx_readme(export: Export) -> None:
    """Write a Markdown file with a runnable example next to the exported graph."""
    text = render_template(
        "onnx_readme.md.jinja", export=export, opset=OPSET, metadata_key=LABEL_NAMES
    )
    write_text(export.file.with_suffix(".md"), text)
