"""Report section that compares an update's student with its parent."""

from collections.abc import Sequence

from fedkd.app.report.parts import render_template
from fedkd.results.formatting import DASH, format_number
from fedkd.results.parent_scores import read_parent_scores
from fedkd.results.seed_result import SeedResult


def update_section(results: Sequence[SeedResult]) -> str:
    """Render both students' accuracies on old and new classes, or "" if the run has no parent."""
    if not results[0].comparison:
        return ""
    rows = []
    for score in read_parent_scores([result.folder for result in results]):
        is_old = score.classes == "old"
        rows.append(
            [
                score.site,
                f"{score.classes} classes",
                f"{score.num_samples:,}",
                format_number(score.parent) if is_old else DASH,
                format_number(score.child),
                format_number(score.child - score.parent, signed=True) if is_old else DASH,
            ]
        )
    return render_template(
        "sections/update.html",
        comparison=results[0].comparison,
        seed=results[0].seed if len(results) > 1 else None,
        rows=rows,
    )
