"""Report section with the metrics of every model, for classifiers and topic models."""

from collections.abc import Iterable, Mapping

from fedkd.app.report.metrics import Metric, ScoreGroup, ScoreRow, bootstrap_error_cell, score_cell
from fedkd.app.report.parts import render_template
from fedkd.app.report.summary import MAX_TEACHERS, Summary, SummaryRow
from fedkd.metrics.scores import GAP_METRICS
from fedkd.results.formatting import format_epsilon, format_model, select_notes

_MEANINGS = {  # of rows, by their name up to any slash
    "teacher": "one site’s teacher",
    "teachers-mean": "the mean of the teachers’ probabilities",
    "teachers-geometric-mean": "the geometric mean of the teachers’ probabilities",
    "student-transfer-labels": "the student’s model, trained on the transfer set’s true labels",
    "student-server-labels": "the student’s model, trained on the server’s labeled samples",
    "generator-classifier": "a classifier fitted to the sites’ statistics",
    "server-model": "the model that the server trained on its own samples",
    "local-only": "the mean score of the models that the sites train without the others",
    "client-models": "the mean score of the sites’ personalized models",
    "clients": "the mean score of the models that an algorithm left at the sites",
    "centralized+site": "the model of the pooled data, with an intercept for each site",
    "majority-class": "a constant prediction of the predicted classes’ frequencies",
    "predict-mean": "a constant prediction of the mean",
}


def scores_section(summary: Summary, notes: Mapping[str, str] | None = None) -> str:
    """Render the table of all metrics, with any ``notes`` on its metrics and rows, by name."""
    names = [*_columns(summary), *(row.name for row in summary.models)]
    return render_template(
        "sections/scores.html",
        summary=summary,
        metrics=list(_columns(summary).values()),
        groups=_groups(summary),
        teachers=_teachers(summary),
        notes=[select_notes(notes or {}, names), *_explain_rows(summary)],
    )


def _explain_rows(summary: Summary) -> list[str]:
    """Say what each kind of baseline in the table is."""
    sentences = {}
    for row in summary.baselines:
        kind, slash, _ = row.name.partition("/")
        if kind in _MEANINGS:
            name = f"{kind}/…" if slash else format_model(kind)
            sentences[kind] = f"“{name}” is {_MEANINGS[kind]}."
    return list(sentences.values())


def measured_metrics(summary: Summary, names: Iterable[str]) -> list[str]:
    """Return the metrics for which some model has a value, so that no column is empty."""
    shown = (name for name in names if name in summary.titles)
    return [name for name in shown if any(row.metrics[name].interval for row in summary.models)]


def _columns(summary: Summary) -> dict[str, Metric]:
    names = measured_metrics(summary, [name for name in summary.titles if name not in GAP_METRICS])
    return {name: summary.titles[name] for name in names}


def _groups(summary: Summary) -> list[ScoreGroup]:
    groups = {
        "Methods": summary.methods_in_order,
        "Baselines": summary.select_baselines(MAX_TEACHERS),
    }
    shown = [
        ScoreGroup(title, tuple(_score_row(row, summary) for row in rows))
        for title, rows in groups.items()
        if rows
    ]
    all_rows = [row for rows in groups.values() for row in rows]
    errors = tuple(
        bootstrap_error_cell(
            metric,
            [row.metrics[m] for row in all_rows],
            [row.paired[m] for row in all_rows if m in row.paired],
        )
        for m, metric in _columns(summary).items()
    )
    if any(cell.value for cell in errors):
        samples = "held-out" if "agreement" in summary.titles else "test-set"
        name = "of a score" + (", of a difference" if any(c.difference for c in errors) else "")
        title = f"Largest {samples} margin of error (95%)"
        shown.append(ScoreGroup(title, (ScoreRow(name, errors, "note"),)))
    return shown


def _teachers(summary: Summary) -> ScoreGroup | None:
    """Build a separate table of teacher metrics if the main table cannot fit all teachers."""
    teachers = summary.teachers
    if len(teachers) <= MAX_TEACHERS:
        return None
    return ScoreGroup("Teachers", tuple(_score_row(row, summary) for row in teachers))


def _score_row(row: SummaryRow, summary: Summary) -> ScoreRow:
    cells = tuple(
        score_cell(summary.titles[m], row.metrics[m], row.paired.get(m)) for m in _columns(summary)
    )
    epsilon = format_epsilon(row.epsilon)
    if row.is_control:
        return ScoreRow(row.name, cells, "control", "CE^γ control", epsilon)
    if row.name == summary.baseline:
        tag = row.name if row.is_only_student else "reference"
        return ScoreRow(row.display_name, cells, "baseline", row.note or tag, epsilon)
    return ScoreRow(row.display_name, cells, tag=row.note, epsilon=epsilon)
