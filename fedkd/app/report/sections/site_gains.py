"""Report section that compares each site's own model with the student on that site's test data."""

from dataclasses import dataclass

from fedkd.app.report.metrics import ScoreCell, ScoreGroup, ScoreRow
from fedkd.app.report.parts import render_template
from fedkd.app.report.site_summary import LOWER_IS_BETTER, MODELS, SiteRow, SiteSummary
from fedkd.app.report.sites_text import (
    SITE_SPECS,
    format_gain,
    format_score,
    site_findings,
    site_metrics,
)
from fedkd.metrics.site_scores import OWN, PERSONALIZED, RESTRICTED, STUDENT
from fedkd.results.formatting import DASH, NOT_ESTIMABLE, format_interval, format_number

_RATIO = "predicted_observed"
_TITLES = MODELS | {RESTRICTED: "Restricted"}
_CSS_CLASSES = {"gains": "good", "loses": "bad"}


@dataclass(frozen=True)
class Cell:
    """The text of a table cell, its CSS class, and the number of columns that it spans."""

    text: str
    kind: str = ""
    span: int = 1


def sites_section(sites: SiteSummary | None, *, has_left_models: bool) -> str:
    """Render the per-site tables, or "" if the run has no natural partition.

    With ``has_left_models``, the algorithm's models at the sites replace the personalized students.
    """
    if sites is None:
        return ""
    groups = {name: tuple(MODELS) for name in sites.columns}
    if sites.event:
        groups[_RATIO] = (STUDENT, PERSONALIZED)
    if sites.all_classes:
        groups = {"accuracy": (OWN, STUDENT, RESTRICTED, PERSONALIZED)}
    rows = [sites.mean, *sites.rows] if sites.mean.gains else list(sites.rows)
    cells = [(row, _cells(row, groups, sites)) for row in rows]
    header = [
        f"{SITE_SPECS[n].title}: {_TITLES[m]}" for n, models in groups.items() for m in models
    ]
    csv = [["Site", "Verdict", "Gain", *header, "Test samples"]]
    for row, values in cells:
        csv.append([row.name, *(cell.text for cell in values for _ in range(cell.span))])
    names = [n for n in site_metrics(sites) if any(row.score(STUDENT, n) for row in sites.rows)]
    return render_template(
        "sections/sites.html",
        sites=sites,
        has_left_models=has_left_models,
        findings=site_findings(sites),
        groups=[(SITE_SPECS[name], models) for name, models in groups.items()],
        metric=SITE_SPECS[sites.metric],
        rows=[(row.name, row not in sites.rows, values) for row, values in cells],
        csv=csv,
        all_classes=_class_rows(sites.all_classes),
        new_classes=_class_rows(sites.new_classes),
        metrics=[SITE_SPECS[name] for name in names],
        details=[_details(row, names) for row in sites.rows if row.scores],
    )


def _class_rows(sites: SiteSummary | None) -> list[list[str]]:
    """Tabulate each site's accuracies on all classes or on its new ones, after their mean."""
    if sites is None:
        return []
    rows = [sites.mean, *sites.rows] if sites.mean.gains else list(sites.rows)
    return [
        [
            row.name,
            f"{row.num_classes:.0f}" if row.num_classes else DASH,
            *(format_score(row, model, "accuracy", DASH) for model in MODELS),
            row.limitation or format_gain(row, STUDENT, "accuracy"),
            f"{row.num_samples:,.0f}",
        ]
        for row in rows
        if row.num_samples
    ]


def _cells(row: SiteRow, groups: dict[str, tuple[str, ...]], sites: SiteSummary) -> list[Cell]:
    verdict = row.verdict(sites.rival, sites.metric)
    gain = format_gain(row, sites.rival, sites.metric)
    cells = [Cell(verdict, _CSS_CLASSES.get(verdict, "")), Cell(gain)]
    if verdict == "not estimable":
        cells = [Cell(f"{NOT_ESTIMABLE}: {row.limitation}", "unknown", 2)]
    for name, models in groups.items():
        if not any(row.score(model, name) for model in models):
            cells.append(Cell(NOT_ESTIMABLE, "unknown", len(models)))
            continue
        for model in models:
            is_off = name == _RATIO and row.name in sites.miscalibrated(model)
            cells.append(Cell(format_score(row, model, name), "bad" if is_off else ""))
    return [*cells, Cell(f"{row.num_samples:,.0f}")]


def _details(row: SiteRow, names: list[str]) -> ScoreGroup:
    """Tabulate all metrics of one site, with their paired differences from its own model."""
    tag = "unchanged: too few samples"
    if row.weight is not None:
        tag = f"own model’s weight {format_number(row.weight, 2)}"
    rows = tuple(
        ScoreRow(
            title,
            tuple(_detail_cell(row, model, name) for name in names),
            "baseline" if model == OWN else "",
            {OWN: row.own_model, PERSONALIZED: tag}.get(model, ""),
        )
        for model, title in MODELS.items()
        if model in row.scores
    )
    return ScoreGroup(row.name, rows)


def _detail_cell(row: SiteRow, model: str, name: str) -> ScoreCell:
    spec = SITE_SPECS[name]
    score = row.score(model, name)
    if score is None:
        return ScoreCell(NOT_ESTIMABLE, numbers=(None,) * 4)
    value = format_interval(score, spec.decimals)
    gain = row.gain(model, name)
    if gain is None or spec.higher_is_better is None:
        return ScoreCell(value, numbers=(score.mean, score.half_width, None, None))
    change = -gain.mean if name in LOWER_IS_BETTER else gain.mean
    half_width = format_number(gain.half_width or 0.0, spec.decimals)
    return ScoreCell(
        value,
        f"{format_number(change, spec.decimals, signed=True)} ± {half_width}",
        _CSS_CLASSES.get(row.verdict(model, name), ""),
        "difference from the site’s own model",
        (score.mean, score.half_width, change, gain.half_width),
    )
