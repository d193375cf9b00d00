"""Terminal tables of what each site gains, and warnings where a model serves a site badly."""

from collections.abc import Iterator, Mapping, Sequence

from fedkd._utils.files import read_json_or_none
from fedkd.app.report.site_summary import (
    LOWER_IS_BETTER,
    MODELS,
    SiteRow,
    SiteSummary,
    significant_errors,
    summarize_sites,
)
from fedkd.app.report.summary import METRIC_SPECS, REGRESSION_SPECS, RISK_SPECS
from fedkd.app.report.terminal.table import format_table, print_notes, print_table
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice
from fedkd.federation.run_lookup import seed_guarantee
from fedkd.metrics.site_scores import (
    OWN,
    PERSONALIZED,
    RESTRICTED,
    STUDENT,
    UNFAIR_TEST_SET,
    WRONG_ORDER,
    CountError,
)
from fedkd.results.formatting import (
    DASH,
    NOT_ESTIMABLE,
    format_interval,
    format_number,
    join_words,
    shorten,
)
from fedkd.results.seed_result import SeedResult

SITE_SPECS = REGRESSION_SPECS | RISK_SPECS | {"accuracy": METRIC_SPECS["accuracy"]}
SLOPE_TOLERANCE = 0.25
MAX_TERMINAL_ROWS = 10
_NAME_WIDTH = 24  # leaves the terminal table within 80 columns
_NOUNS = {STUDENT: "student", PERSONALIZED: "personalized student"}


def describe_folds(results: Sequence[SeedResult]) -> tuple[str, ...]:
    """Say that the scores are out-of-fold, or else why cross-validation would help, if it would."""
    if num_folds := results[0].num_folds:
        text = (
            f"All scores are out-of-fold: {num_folds}-fold cross-validation reran the federation "
            "and tested each sample once. The delivered student held out no test set."
        )
        if seed_guarantee(results[0].folder).unit and results[0].folder.has_secret_noise:
            text += " ε covers that student alone, not the folds or their scores."
        return (Notice(text, code="cross_validated", num_folds=num_folds),)
    if reason := (read_json_or_none(results[0].folder.manifest) or {}).get("cv_reason"):
        text = (
            f"{reason} To train and test on all samples in five more runs, pass `cv=5` to `fit` "
            "or set `data.cv = 5`."
        )
        return (Notice(text, code="cross_validation_helps"),)
    return ()


def site_warnings(results: Sequence[SeedResult]) -> list[Notice]:
    """Name the sites at which a simulation's student is miscalibrated, or loses to their model."""
    if not results:
        return []
    class_names = results[0].class_names
    sites = summarize_sites([r.sites for r in results], class_names)
    errors = _count_errors(sites, STUDENT) if sites else significant_errors(results[0].count_errors)
    losing = sites.names(sites.rival, "loses") if sites else []
    errors = {name: error for name, error in errors.items() if name not in losing}
    notices = list(_describe_counts(errors, class_names, STUDENT, sites))
    if sites and losing:
        scope = "On the site’s own classes, the" if sites.all_classes else "The"
        text = (
            f"{scope} student is clearly worse than the site’s own model at {join_words(losing)}. "
            f"{_recommend_model(losing, sites)}"
        )
        text = " ".join([text, *notices])  # One line covers all sites that need another model.
        notices = [Notice(text, code="sites_need_personalization", sites=losing)]
    misled = (sites.all_classes or sites).names(PERSONALIZED, "loses") if sites else []
    if misled := [name for name in misled if name not in losing]:
        text = (
            f"The personalized model is clearly worse than the site’s own at {join_words(misled)}. "
            "Use the site’s own model there, unless the shared student scores higher."
        )
        notices.append(Notice(text, code="personalization_loses", sites=misled))
    return notices


def _count_errors(sites: SiteSummary, model: str) -> dict[str, CountError]:
    """Return the miscalibrated sites. The classes that a site has joined for do not count."""
    errors = sites.miscalibrated(model).items()
    return {name: error for name, error in errors if error["observed"] or not sites.all_classes}


def _recommend_model(names: Sequence[str], sites: SiteSummary | None) -> str:
    """Say whether the own or the personalized model scored better at some sites, with both scores.

    The scores themselves decide. On a small test set, even a large loss is not significant.
    """
    untested = "Personalization may help there, but it was not compared with training alone."
    if sites is None:
        return untested
    metric = sites.metric
    sign = -1 if metric in LOWER_IS_BETTER else 1
    winners: dict[str, list[str]] = {OWN: [], PERSONALIZED: []}
    for row in sites.rows:
        scores = {model: sign * s.mean for model in winners if (s := row.score(model, metric))}
        is_fair = row.limitation not in (UNFAIR_TEST_SET, WRONG_ORDER)
        if row.name in names and is_fair and len(scores) == len(winners):
            # Scores that are displayed as equal are a tie, which goes to the own model.
            decimals = SITE_SPECS[metric].decimals
            best, other = sorted(scores, key=lambda model: -round(scores[model], decimals))
            both = f"{format_score(row, best, metric)} against {format_score(row, other, metric)}"
            winners[best].append(f"{row.name} ({SITE_SPECS[metric].noun} {both})")
    advice = {
        OWN: "Keep the site’s own model, which the personalized one does not beat,",
        PERSONALIZED: "Prefer the personalized model to the site’s own",
    }
    sentences = [
        f"{advice[model]} at {format_truncated(found)}."
        for model, found in winners.items()
        if found
    ]
    return " ".join(sentences) or untested


def site_findings(sites: SiteSummary) -> tuple[str, ...]:
    """Say what the verdict and the warnings leave out, such as what personalization would do."""
    notices = []
    compared = sites.all_classes or sites
    if compared.mean.gains:
        verdicts = _count_verdicts(compared, PERSONALIZED)
        scope = "all classes" if sites.all_classes else "their own test data"
        text = f"On {scope}, the sites’ personalized models are {verdicts}."
        notices.append(Notice(text, code="personalized_gain"))
    names = [row.name for row in sites.rows if row.weight is None]
    if names:
        text = (
            f"With too few training samples or coarse labels, the student that was tested at "
            f"{format_truncated(names)} is not personalized."
        )
        notices.append(Notice(text, code="not_personalized", sites=names))
    return tuple(notices)


def describe_miscalibration(sites: SiteSummary) -> Iterator[str]:
    """Warn of the faults in calibration that personalizing the student does not repair."""
    yield from _describe_slope(sites, STUDENT)
    yield from _describe_counts(_count_errors(sites, PERSONALIZED), sites.class_names, PERSONALIZED)


def _count_verdicts(sites: SiteSummary, model: str) -> str:
    outcomes = {
        "clearly better": sites.names(model, "gains"),
        "clearly worse": sites.names(model, "loses"),
        "not clearly different": sites.names(model, "unclear", "no change"),
        "unknown": sites.names(model, "not estimable"),
    }
    parts = [f"{outcome} at {len(names)}" for outcome, names in outcomes.items() if names]
    parts[0] += f" of {len(sites.rows)} sites"
    return join_words(parts)


def _describe_counts(
    errors: Mapping[str, CountError],
    class_names: Sequence[str],
    model: str,
    sites: SiteSummary | None = None,
) -> Iterator[Notice]:
    """Name all sites at which a model is miscalibrated, with the figures of the first."""
    if not errors:
        return
    site, error = next(iter(errors.items()))
    remedy = "Do not rely on its probabilities there."
    if model == STUDENT:
        remedy = _recommend_model(list(errors), sites)
    text = (
        f"The {_NOUNS[model]} is miscalibrated at {join_words(errors)}. At {site}, it predicts "
        f"{error['expected']:.1%} for class “{class_names[error['label']]}”, where "
        f"{error['observed']:.1%} is observed. {remedy}"
    )
    yield Notice(text, code="site_calibration", model=model, sites=list(errors))


def describe_chance(sites: SiteSummary, model: str) -> Iterator[str]:
    """Warn if the AUROC is within chance, since even a constant beats an overfitted own model."""
    auroc = sites.mean.score(model, "auroc")
    if sites.event and auroc and sites.mean.may_rank_at_chance(model):
        text = (
            f"The {_NOUNS[model]} does not clearly rank better than chance (AUROC "
            f"{format_interval(auroc)}), so any gain may only come from predicting the base rate."
        )
        yield Notice(text, code="site_chance_level", auroc=auroc.mean)


def _describe_slope(sites: SiteSummary, model: str) -> Iterator[str]:
    """Warn if a model's risks are too extreme or too moderate."""
    if sites.mean.may_rank_at_chance(model):
        return  # Without signal, the slope is about 0 however little the risks vary.
    slope = sites.mean.score(model, "calibration_slope")
    if slope and abs(slope.mean - 1) > max(slope.half_width or 0.0, SLOPE_TOLERANCE):
        fault = "extreme" if slope.mean < 1 else "moderate"
        value = format_number(slope.mean, 2)
        text = (
            f"The {_NOUNS[model]}’s risks are too {fault} (the sites’ calibration slopes average "
            f"{value}). Run `fedkd calibrate` on labeled data before personalizing, or use them "
            "only for ranking."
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


def format_sites(sites: SiteSummary) -> str:
    """Tabulate the deciding metric by site. If classes differ, that is on all of them."""
    if not (sites.all_classes and sites.new_classes):
        return _format_rows(sites, SITE_SPECS[sites.metric].heading)
    models = {
        OWN: "alone",
        STUDENT: "student",
        RESTRICTED: "restricted",
        PERSONALIZED: "personalized",
    }
    lines = []
    for title, part in (("new classes", sites.new_classes), ("own classes", sites)):
        shown = models.keys() - {RESTRICTED} if part is not sites else models.keys()
        scores = (
            format_score(part.mean, m, "accuracy", DASH) if m in shown else DASH for m in models
        )
        lines.append([title, *scores])
    tables = [
        _format_rows(sites.all_classes, "accuracy on all classes"),
        format_table(["mean accuracy on a site’s", *models.values()], lines),
    ]
    return "\n\n".join(filter(None, tables))


def _format_rows(sites: SiteSummary, title: str) -> str:
    """Of many sites, show those that gain least."""
    metric = sites.metric
    rows = list(sites.rows)
    note = ""
    if len(rows) > MAX_TERMINAL_ROWS:
        note = f"\nThese {MAX_TERMINAL_ROWS} of {len(rows)} sites gain least. The report has all."
        rows = sorted(rows, key=lambda row: _observed_gain(row, metric))[:MAX_TERMINAL_ROWS]
    if sites.mean.gains:
        rows.append(sites.mean)
    lines = []
    for row in rows:
        scores = (format_score(row, model, metric, DASH) for model in MODELS)
        gain = row.limitation or format_gain(row, STUDENT, metric)
        lines.append([shorten(row.name, _NAME_WIDTH), *scores, gain])
    header = [title, "alone", "student", "personalized", "student’s gain (95%)"]
    return format_table(header, lines) + note


def _observed_gain(row: SiteRow, metric: str) -> float:
    """Return the student's gain even without an interval, and infinity if a score is missing."""
    own, student = (row.score(model, metric) for model in (OWN, STUDENT))
    if own is None or student is None:
        return float("inf")
    return (student.mean - own.mean) * (-1 if metric in LOWER_IS_BETTER else 1)


def print_site(sites: SiteSummary) -> None:
    """Print all metrics of a single site for its operator, and any doubts about them."""
    (row,) = sites.rows
    names = [name for name in site_metrics(sites) if sites.event or row.score(STUDENT, name)]
    if row.scores:
        lines = [[SITE_SPECS[n].title, *(format_score(row, m, n) for m in MODELS)] for n in names]
        print_table([f"{row.num_samples:,.0f} test samples", *MODELS.values()], lines)
        print_notes("")
    for model in _NOUNS:
        print_notes(*_describe_counts(_count_errors(sites, model), sites.class_names, model))
    if not row.limitation:
        gain = format_gain(row, PERSONALIZED, sites.metric)
        noun = SITE_SPECS[sites.metric].noun
        print_notes(f"The personalized model’s gain in {noun} is {gain} (95% interval).")
        print_notes(*describe_chance(sites, PERSONALIZED), *_describe_slope(sites, PERSONALIZED))
