"""Report section for tables: feature importance, and a simple student's coefficients or tree."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedkd.app.report.charts.html import BarChart, Segment
from fedkd.app.report.formatting import MINUS
from fedkd.app.report.parts import render_template
from fedkd.app.report.results import SeedResult
from fedkd.data.schema.common_values import hide_rare_values
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.table import TableRows
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.errors import FedkdError
from fedkd.models.runtime import unwrap
from fedkd.models.tabular.estimator import EstimatorStudent
from fedkd.models.tabular.inspection import column_importance

MAX_COLUMNS = 200  # Wider tables are usually pixels or embeddings, and would take too long.
MAX_ROWS = 500
MAX_BARS = 15
MAX_COEFFICIENT_COLUMNS = 10
TREE_DEPTH = 4


def features_section(result: SeedResult, method: str) -> str:
    """Render the section for one seed's student, or return "" unless it reads a table.

    Only the saved student and the transfer set are used, never a client's rows.
    """
    folder = result.folder.student(method)
    spec = InputSpec.load(folder)
    if spec.input_type != "table" or not 1 < len(spec.schema.get("columns", ())) <= MAX_COLUMNS:
        return ""
    try:
        student = replace(TrainedClassifier.load(folder), reference=None)
    except FedkdError:  # such as a plugin's model, if `fedkd report` runs without the plugin
        return ""
    transfer = result.folder.public_inputs("transfer")
    assert isinstance(transfer, TableRows)
    manifest = result.folder.read_manifest()
    num_original = len(transfer) - manifest.num_augmented
    rows = transfer.select(np.random.default_rng(0).permutation(num_original)[:MAX_ROWS])
    importance = column_importance(student.output_probabilities, rows)
    caption = (
        f"Mean change in the probabilities of {method} (seed {result.seed}) when a column is "
        f"shuffled, in percentage points, on {len(rows):,} "
        f"{'synthetic' if result.is_synthetic else 'public'} transfer samples. It shows what the "
        "student relies on, not causes."
    )
    if len(importance) > MAX_BARS:
        caption += f" Showing {MAX_BARS} of {len(importance)} columns."
    bars = [(name, (Segment(value),), f"{100 * value:.1f}") for name, value in importance.items()]
    _rename_rare_features(student, manifest.common_values)
    return render_template(
        "sections/features.html",
        importance=BarChart(tuple(bars[:MAX_BARS]), caption),
        **_describe_estimator(student),
    )


def _rename_rare_features(student: TrainedClassifier, common: Mapping[str, Sequence[str]]) -> None:
    """Hide rare categories and words in an estimator's encoder. It then cannot read rows."""
    model = unwrap(student.model)
    if isinstance(model, EstimatorStudent):
        for by_column in (model.encoder.categories, model.encoder.words):
            for name, values in by_column.items():
                by_column[name] = hide_rare_values(values, common.get(name, ()))


def _describe_estimator(student: TrainedClassifier) -> dict[str, Any]:
    """Return the template's values for a logistic regression or a decision tree."""
    estimator = getattr(student, "estimator_", None)
    if hasattr(estimator, "tree_"):
        return {"tree": student.format_tree(TREE_DEPTH)}
    if not hasattr(estimator, "coef_") or len(student.class_names) > MAX_COEFFICIENT_COLUMNS:
        return {}
    table = student.coefficients()
    reference = student.class_names[student.reference_class]
    others = [name for name in student.class_names if name != reference]
    return {
        "reference_class": reference,
        "header": ["", *(f"Log-odds of {name}" for name in others)],
        "coefficients": [
            (name, *(f"{value:.4g}".replace("-", MINUS) for value in values))
            for name, values in zip(table.index, table.to_numpy(), strict=True)
            if values.any()
        ],
    }
