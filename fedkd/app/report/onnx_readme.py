"""Usage instructions for a student exported to ONNX."""

from __future__ import annotations

from fedkd._utils.files import write_text
from fedkd.app.report.parts import render_template
from fedkd.models.base import CLASS_NAMES_KEY
from fedkd.models.onnx_export import OPSET, ExportResult


def write_onnx_readme(export: ExportResult) -> None:
    """Write a Markdown file with a runnable example next to the exported graph."""
    text = render_template(
        "onnx_readme.md.jinja",
        export=export,
        opset=OPSET,
        metadata_key=CLASS_NAMES_KEY,
    )
    write_text(export.file.with_suffix(".md"), text)
