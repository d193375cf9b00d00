"""The warnings that follow from a run's scores, for the terminal, the result and the report."""

import math
from collections.abc import Iterator, Sequence
from statistics import fmean

from fedkd.app.report.sites_text import describe_chance, describe_miscalibration, site_warnings
from fedkd.app.report.summary import Summary
from fedkd.app.report.summary_text import local_baseline
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice
from fedkd.federation.privacy.allow_list import DEFAULTS, is_allowed
from fedkd.metrics.site_scores import PERSONALIZED, STUDENT
from fedkd.results.formatting import format_number
from fedkd.results.seed_result import SeedResult
from fedkd.results.seed_warnings import noise_remedy, warning_code, with_codes
from fedkd.results.stored_settings import read_scenario_values

ECE_WARNING_THRESHOLD = 0.1


def result_warnings(results: Sequence[SeedResult], summary: Summary) -> list[str]:
    """Return the warnings about the first student and the sites, the gravest first."""
    first = results[0]
    if not summary.students:
        return list(describe_outliers(results))
    stored = [text for r in results for text in with_codes(r.warnings, r.warning_codes)]
    losses = describe_loss_to_alone(
        summary,
        [*stored, *first.folder.input_warnings()],
        is_masked=first.is_masked,
        is_update=first.folder.parent_student.is_dir(),
    )
    return [
        *losses,
        *site_warnings(results),
        *(describe_chance(summary.sites, STUDENT) if summary.sites else ()),
        *describe_outliers(results),
        *_describe_calibration(summary, first),
    ]


def describe_loss_to_alone(
    summary: Summary,
    warnings: Sequence[str] = (),
    *,
    is_masked: bool = False,
    is_update: bool = False,
) -> tuple[str, ...]:
    """Return a warning with the likeliest remedy if the student clearly loses to the sites alone.

    Natural sites are compared on their own test data, unless their classes differ. Those, and
    simulated clients, are compared on all test data.

    Args:
        summary: The run's metrics.
        warnings: Its other warnings, which can point to the cause.
        is_masked: Whether it had secure aggregation.
        is_update: Whether it had a parent.
    """
    if summary.has_topics or not summary.students or not _loses_to_alone(summary):
        return ()
    sites = summary.sites
    if "different_numbering" in map(warning_code, warnings):
        cause = "labels"
        remedy = "The sites' different numbering of the classes is the likeliest cause."
    elif math.isfinite(summary.students[0].epsilon):
        cause = "noise"
        remedy = f"The noise is the likeliest cause. {noise_remedy(is_masked=is_masked)}"
    elif is_update:
        cause = "parent"
        remedy = (
            "It also serves its parent's data, which this test set may lack. Judge it by its "
            "comparison with the parent."
        )
    elif "trees_fit_better" in map(warning_code, warnings):
        cause = "model"
        remedy = "Its type of model is the likeliest cause, so try boosted trees, as advised below."
    elif sites and (sites.all_classes or sites).mean.verdict(PERSONALIZED, sites.metric) != "loses":
        cause = "different_sites"
        remedy = (
            "The sites probably differ too much for one model. Use their personalized models, in "
            "`result.client_models`."
        )
    else:
        cause = "queries"
        remedy = (
            "The queries probably carry too little of what the teachers know. Add real, unlabeled "
            "samples in `data.transfer.source`, or raise `algorithm.rounds`."
        )
    text = f"The student is clearly worse than the models that the sites train alone. {remedy}"
    return (Notice(text, code="loses_to_alone", cause=cause),)


def _loses_to_alone(summary: Summary) -> bool:
    if summary.upper_bound:
        return False
    if summary.sites:
        sites = summary.sites.all_classes or summary.sites
        return sites.mean.verdict(STUDENT, sites.metric) == "loses"
    alone = local_baseline(summary)
    # If one class is rare, all models have the same accuracy.
    for metric in summary.titles.keys() & {"accuracy", "auroc"}:
        score = summary.students[0].metrics[metric].interval
        rival = alone.mean(metric) if alone else None
        if score and rival and rival - score.mean > (score.bootstrap_error or math.inf):
            return True
    return False


def describe_outliers(results: Sequence[SeedResult]) -> tuple[str, ...]:
    """Return a warning that names the clients flagged as outliers in any seed, if there are any."""
    flagged: dict[str, list[float]] = {}
    for result in results:
        for name, client in result.clients.items():
            if client.get("outlier"):
                flagged.setdefault(name, []).append(client.get("influence", 0.0))
    if not flagged:
        return ()
    names = []
    for name, influences in flagged.items():
        notes = []
        if len(influences) < len(results):
            notes.append(f"in {len(influences)} of {len(results)} seeds")
        if any(influences):
            notes.append(f"influence on the mean prediction {format_number(fmean(influences))}")
        names.append(f"{name} ({'; '.join(notes)})" if notes else name)
    text = (
        f"The predictions of {format_truncated(names)} disagree with the other sites’. "
        "The usual causes are few samples or events, other classes, or another population, unit "
        "or coding. If none applies, check these sites for a fault or for poisoned data."
    )
    return (Notice(text, code="outlier_clients", clients=list(flagged)),)


def _describe_calibration(summary: Summary, result: SeedResult) -> Iterator[str]:
    """Warn if the probabilities of the first student, or of its personalized models, are off."""
    stats = summary.students[0].metrics.get("ece")
    ece = stats.interval if stats else None
    # Small test sets inflate the ECE by chance. The bootstrap misses that if a handful of samples
    # are all correct, so allow at least the 95% margin of an accuracy.
    num_test = sum(client.get("num_test", 0) for client in result.clients.values())
    margin = num_test**-0.5 if num_test and not result.num_folds else 0.0
    if ece and ece.mean - max(ece.bootstrap_error or 0.0, margin) >= ECE_WARNING_THRESHOLD:
        privacy = read_scenario_values(result.folder.scenario).get("privacy", {})
        has_consent = is_allowed(privacy.get("allow", [DEFAULTS]), "validation", deployed=False)
        could_validate = not (has_consent or math.isfinite(summary.students[0].epsilon))
        remedy = 'pass `share="validation"` or ' if could_validate else ""
        text = (
            f"The shared student is miscalibrated (ECE {ece.mean:.3f}). Each site’s personalized "
            f"model is calibrated on that site’s labels. For the shared one, {remedy}run "
            "`fedkd calibrate` on labeled data."
        )
        yield Notice(text, code="miscalibrated", ece=ece.mean)
    if summary.sites:
        yield from describe_miscalibration(summary.sites)
