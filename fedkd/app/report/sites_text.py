"""Sentences and terminal tables that say what each site gains, and whether its risks are right."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from fedkd.app.report.formatting import (
    DASH,
    NOT_ESTIMABLE,
    format_interval,
    format_number,
    join_words,
    shorten,
)
from fedkd.app.report.sites import CALIBRATED_RATIOS, MODELS, SiteRow, SiteSummary
from fedkd.app.report.summary import METRIC_SPECS, REGRESSION_SPECS, RISK_SPECS
from fedkd.app.report.terminal.table import print_notes, print_table
from fedkd.errors import Notice
from fedkd.metrics.sites import OWN, PERSONALIZED, STUDENT

SITE_SPECS = REGRESSION_SPECS | RISK_SPECS | {"accuracy": METRIC_SPECS["accuracy"]}
MAX_NAMES = 5
SLOPE_TOLERANCE = 0.25
MAX_TERMINAL_ROWS = 24
_NAME_WIDTH = 15  # leaves the terminal table within 80 columns
_SHORT_NAMES = {OWN: "own", STUDENT: "global", PERSONALIZED: "pers."}


def site_headline(sites: SiteSummary) -> tuple[str, ...]:
    """Say in one sentence how many sites gain, followed by any reason to doubt that gain."""
    gain = sites.mean.gain(PERSONALIZED, sites.metric)
    if gain is None:
        reasons = join_words(dict.fromkeys(row.limitation for row in sites.rows))
        text = f"What the sites gain over their own models is not estimable ({reasons})."
        return (Notice(text, code="site_gain", gain=None),)
    doubts = tuple(_describe_chance(sites))
    verdict: str = sites.mean.verdict(PERSONALIZED, sites.metric)
    if doubts and verdict == "gains":
        verdict = "doubtful"
    conclusion = {
        "gains": "Joining pays on average",
        "doubtful": "Joining lowers the error, but the model may be no better than chance",
        "loses": "Joining does not pay on average",
    }.get(verdict, "Joining brings no clear gain on average")
    count = len(sites.names(PERSONALIZED, "gains"))
    num_unknown = len(sites.names(PERSONALIZED, "not estimable"))
    outcomes = {
        "clearly better": count,
        "clearly worse": len(sites.names(PERSONALIZED, "loses")),
        "not clearly different": len(sites.names(PERSONALIZED, "unclear", "no change")),
        "unknown": num_unknown,
    }
    parts = [f"{outcome} at {number}" for outcome, number in outcomes.items() if number]
    parts[0] += f" of {len(sites.rows)} sites"
    text = f"{conclusion}: compared with training alone, the result is {join_words(parts)}."
    total = len(sites.rows) - num_unknown
    notice = Notice(
        text, code="site_gain", gain=gain.mean, count=count, total=total, verdict=verdict
    )
    return (notice, *doubts)


def describe_folds(sites: SiteSummary) -> tuple[str, ...]:
    """Say that the sites' results are cross-validated. Empty if they are not."""
    if sites.num_folds == 1:
        return ()
    text = (
        f"A site’s test set was too small, so the gains come from {sites.num_folds}-fold "
        "cross-validation of the whole federation."
    )
    return (Notice(text, code="cross_validated", num_folds=sites.num_folds),)


def site_findings(sites: SiteSummary) -> tuple[str, ...]:
    """Say what the gains do not show: who must or cannot personalize, and if risks are right."""
    findings = {
        "sites_need_personalization": (
            "Without personalization, the student is worse than the own model at {}.",
            sites.names(STUDENT, "loses"),
        ),
        "not_personalized": (
            "With too few samples, {} keep the global student.",
            [row.name for row in sites.rows if row.weight is None],
        ),
    }
    notices = [
        Notice(template.format(_list(names)), code=code, sites=names)
        for code, (template, names) in findings.items()
        if names
    ]
    return (*notices, *describe_calibration(sites))


def describe_calibration(sites: SiteSummary) -> tuple[str, ...]:
    """Say at which sites the predicted number of events is off. Empty unless binary."""
    rows = [row for row in sites.rows if row.score(STUDENT, "predicted_observed")]
    if not rows or sites.event is None:
        return ()
    off = {
        model: [row for row in rows if row.is_miscalibrated(model)]
        for model in (STUDENT, PERSONALIZED)
    }

    def ratios(model: str) -> str:
        return _list(
            [
                f"{row.name} ({format_score(row, model, 'predicted_observed')}×)"
                for row in off[model]
            ]
        )

    subject = f"rate of class “{sites.event}”"
    mean_ratio = sites.mean.score(STUDENT, "predicted_observed")
    low, high = CALIBRATED_RATIOS
    if off[PERSONALIZED]:
        text = f"Even when personalized, the predicted {subject} is off at {ratios(PERSONALIZED)}."
        if not any(row.may_rank_at_chance(PERSONALIZED) for row in off[PERSONALIZED]):
            text += " There, use the risks only for ranking."
    elif off[STUDENT]:
        text = f"Personalize before using the risks: the {subject} is off at {ratios(STUDENT)}."
    elif mean_ratio and not low <= mean_ratio.mean <= high:
        text = (
            f"The global student’s predicted {subject} may be off ({mean_ratio.mean:.2f}× the "
            "observed one), but there are too few test samples to be sure."
        )
    else:
        text = f"No site’s predicted {subject} is clearly off."
    names = {model: [row.name for row in found] for model, found in off.items()}
    notice = Notice(text, code="site_calibration", shareable=True, **names)
    return (notice, *_describe_slope(sites))


def _describe_chance(sites: SiteSummary) -> Iterator[str]:
    """Warn if the AUROC is within chance, since even a constant beats an overfitted own model."""
    auroc = sites.mean.score(PERSONALIZED, "auroc")
    if sites.event and auroc and sites.mean.may_rank_at_chance(PERSONALIZED):
        text = (
            "The personalized student does not clearly rank better than chance (AUROC "
            f"{format_interval(auroc)}), so any gain may only come from predicting the base rate."
        )
        yield Notice(text, code="site_chance_level", auroc=auroc.mean)


def _describe_slope(sites: SiteSummary) -> Iterator[str]:
    """Warn if the personalized risks have the right mean, but are too extreme or too moderate."""
    if sites.mean.may_rank_at_chance(PERSONALIZED):
        return  # Without signal, the slope is about 0 however little the risks vary.
    slope = sites.mean.score(PERSONALIZED, "calibration_slope")
    if slope and abs(slope.mean - 1) > max(slope.half_width or 0.0, SLOPE_TOLERANCE):
        fault = "extreme" if slope.mean < 1 else "moderate"
        value = format_number(slope.mean, 2)
        text = (
            f"The personalized risks are too {fault} (calibration slope {value}). Run "
            "`fedkd calibrate` on labeled data before personalizing, or use them only for ranking."
        )
        yield Notice(text, code="site_slope", slope=slope.mean)


def site_metrics(sites: SiteSummary) -> list[str]:
    """Return the keys of ``SITE_SPECS`` that apply to the kind of target."""
    return [name for name in SITE_SPECS if (name in REGRESSION_SPECS) == sites.is_continuous]


def format_score(row: SiteRow, model: str, metric: str, missing: str = NOT_ESTIMABLE) -> str:
    """Format a model's metric at a site, without its interval.

    Args:
        row: The site's results.
        model: The site's own model, the student or the personalized student.
        metric: A key of ``SITE_SPECS``.
        missing: The text to return if the metric cannot be estimated there.
    """
    score = row.score(model, metric)
    return missing if score is None else format_number(score.mean, SITE_SPECS[metric].decimals)


def format_gain(row: SiteRow, model: str, metric: str) -> str:
    """Format a model's improvement over the site's own model, with its interval."""
    gain = row.gain(model, metric)
    if gain is None:
        return NOT_ESTIMABLE
    return format_interval(gain, SITE_SPECS[metric].decimals, signed=True)


def print_sites(sites: SiteSummary) -> None:
    """Print one line per site, or the mean and the sites that gain least if there are many."""
    metric = sites.metric
    rows = list(sites.rows)
    if len(rows) > MAX_TERMINAL_ROWS:
        gains = {row.name: row.gain(PERSONALIZED, metric) for row in rows}
        order = {name: gain.mean if gain else float("inf") for name, gain in gains.items()}
        rows = sorted(rows, key=lambda row: order[row.name])[:MAX_TERMINAL_ROWS]
    if sites.mean.gains:
        rows.append(sites.mean)
    keys = [(model, name) for name in sites.columns for model in MODELS]
    titles = [SITE_SPECS[name].short_name if model == OWN else "" for model, name in keys]
    lines = [["site", *(_SHORT_NAMES[model] for model, _ in keys), "of personalized"]]
    for row in rows:
        scores = (format_score(row, model, name, DASH) for model, name in keys)
        gain = row.limitation or format_gain(row, PERSONALIZED, metric)
        lines.append([shorten(row.name, _NAME_WIDTH), *scores, gain])
    print_table(["", *titles, f"{SITE_SPECS[metric].short_name} gain"], lines)
    if len(sites.rows) > MAX_TERMINAL_ROWS:
        print_notes(f"These {MAX_TERMINAL_ROWS} sites gain least. The report has the others.")
    print_notes(*describe_folds(sites), *site_findings(sites), "")


def print_site(sites: SiteSummary) -> None:
    """Print all metrics of a single site for its operator, and the verdict."""
    (row,) = sites.rows
    names = [name for name in site_metrics(sites) if sites.event or row.score(STUDENT, name)]
    if row.scores:
        lines = [[SITE_SPECS[n].title, *(format_score(row, m, n) for m in MODELS)] for n in names]
        print_table([f"{row.num_samples:,.0f} test samples", *MODELS.values()], lines)
        print_notes("")
    metric = sites.metric
    noun = SITE_SPECS[metric].noun
    if row.limitation:
        print_notes(f"The gain of {row.name} is not estimable ({row.limitation}).")
        return
    conclusion = {
        "gains": "gains by joining",
        "unclear": "may gain or lose by joining, since its test set is too small to tell",
        "loses": "does better alone",
    }.get(row.verdict(PERSONALIZED, metric), "gains nothing by joining")
    text = (
        f"{row.name} {conclusion}. Against its own model, the gain in {noun} is "
        f"{format_gain(row, PERSONALIZED, metric)} for the personalized student and "
        f"{format_gain(row, STUDENT, metric)} for the global one (95% intervals)."
    )
    print_notes(text, *_describe_chance(sites), *describe_calibration(sites))


def _list(names: Sequence[str]) -> str:
    if len(names) > MAX_NAMES + 1:
        names = [*names[:MAX_NAMES], f"{len(names) - MAX_NAMES} more"]
    return join_words(names)
