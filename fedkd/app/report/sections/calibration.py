"""Report section on how the students were calibrated, with their reliability diagrams."""

from collections.abc import Mapping, Sequence

from fedkd.app.report.parts import render_template
from fedkd.app.report.summary import Summary
from fedkd.calibration.scaling import Calibration
from fedkd.metrics.calibration import calibration_curve
from fedkd.results.seed_result import PooledPredictions, SeedResult, load_predictions

MAX_PANELS = 12
_ENSEMBLE = "teachers-mean"


def calibration_section(
    results: Sequence[SeedResult], predictions: Mapping[str, PooledPredictions]
) -> str:
    """Render the section, with a reliability diagram for each of the ``predictions``."""
    students: dict[str, dict[str, None]] = {}
    for result in results:
        for key, record in result.calibration.items():
            students.setdefault(Calibration(**record).describe(), {})[key] = None
    return render_template(
        "sections/calibration.html",
        students=students,
        panels={name: calibration_curve(p.probs, p.y_true) for name, p in predictions.items()},
        num_methods=len(results[0].methods),
        max_panels=MAX_PANELS,
    )


def predictions_to_plot(
    results: Sequence[SeedResult], summary: Summary
) -> dict[str, PooledPredictions]:
    """Load the test predictions of the teacher ensemble and the first methods, by display name."""
    names = [row.name for row in summary.methods_in_order][: MAX_PANELS - 1]
    predictions = {name: load_predictions(results, name) for name in (_ENSEMBLE, *names)}
    return {
        summary.display_name(name): pooled
        for name, pooled in predictions.items()
        if pooled is not None and pooled.probs.shape[1] == len(results[0].class_names)
    }
