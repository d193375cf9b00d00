"""The summary of a run that the terminal, ``print(result)`` and notebooks all show.

It answers four questions: did joining help, what did the clients reveal, did anything go wrong,
and where is the student? Every other score and explanation belongs in the HTML report.
"""

import math
from collections.abc import Iterator, Sequence

from fedkd.app.report.algorithm_table import build_table, format_comparison
from fedkd.app.report.federated_scores import federated_headline
from fedkd.app.report.leakage import (
    describe_allowed,
    describe_caveats,
    describe_privacy,
    describe_sent,
    describe_source,
)
from fedkd.app.report.sections.teachers import describe_rows, summarize_teachers
from fedkd.app.report.sites_text import (
    describe_folds,
    format_sites,
)
from fedkd.app.report.summary import (
    AGREEMENT_CAVEAT,
    MEAN_BASELINE,
    OWN_ACCURACY,
    SHARED_BASELINES,
    Summary,
    SummaryRow,
    compares_algorithms,
)
from fedkd.app.report.summary_text import (
    local_baseline,
    overview_metrics,
    run_verdict,
    with_directions,
)
from fedkd.app.report.terminal.table import format_field, format_table
from fedkd.app.report.topics.topic_summary import format_topics
from fedkd.app.report.verdict import BOUND_CAPTION
from fedkd.calibration.validation import VALIDATION_FRACTION
from fedkd.data.samples import format_truncated
from fedkd.results.formatting import (
    format_epsilon,
    format_interval,
    format_number,
    join_words,
)
from fedkd.results.parent_scores import ALL_SITES, EARLIER_SITES, read_parent_scores
from fedkd.results.seed_result import (
    MAJORITY_BASELINE,
    SeedResult,
    client_places,
    kept_round,
)
from fedkd.results.seed_warnings import (
    UPPER_BOUND_CODES,
    describe_shortfall,
    first_warnings,
    one_per_code,
    warning_code,
)

MAX_UPDATE_ROWS = 23  # ten sites and their total with old and new classes, and the earlier sites
MAX_PLACES = 4  # pairs of a host and a device
_ACCURACY_COLUMNS = {"accuracy": "all test data", OWN_ACCURACY: "a site’s own"}


def format_summary(results: Sequence[SeedResult], summary: Summary, warnings: Sequence[str]) -> str:
    """Summarize a run of classifiers or topic models in 80 columns.

    Args:
        results: The result of each seed.
        summary: Their metrics, aggregated over the seeds.
        warnings: All of the run's warnings. Those about missing clients or rounds open the summary,
            because they qualify every score.
    """
    shortfall = describe_shortfall({"": warnings})
    verdict = " ".join(run_verdict(summary))
    others = [text for text in warnings if text not in shortfall]
    if verdict:  # It is then the verdict.
        others = [text for text in others if warning_code(text) not in UPPER_BOUND_CODES]
    if summary.sites or local_baseline(summary):  # The result replaces its forecast.
        others = [text for text in others if warning_code(text) != "low_signal"]
    guarantee, *caveats = _describe_privacy(results, summary)
    fields = [
        ("Scores", " ".join(_describe_scores(results, summary))),
        ("Update", results[0].comparison),
        ("Rows", _describe_seen_rows(results[0])),
        ("Rounds", " or ".join(dict.fromkeys(_describe_rounds(results)))),
        ("Teachers", summarize_teachers(results[0])),
        ("Method", " ".join(_describe_methods(results, summary))),
        ("Ray", _describe_placement(results)),
        *(("Sent", text) for text in describe_sent(results)),
        ("Allowed", describe_allowed(results[0])),
        ("Privacy", guarantee),
        *((" ", text) for text in caveats),
        *(("Warning", text) for text in one_per_code(first_warnings(others))),
    ]
    tables = filter(None, (*_tables(results, summary), _format_update(results)))
    is_bound = summary.upper_bound and summary.primary_metric != "agreement"
    caption = f"{BOUND_CAPTION}\n" if is_bound else ""
    blocks = [
        "\n".join(format_field("Warning", f"Less than planned: {text}") for text in shortfall),
        format_field("Verdict", verdict),
        *(caption + block for table in tables for block in table.split("\n\n")),
        "\n".join(format_field(title, text) for title, text in fields if text),
    ]
    return "\n\n".join(filter(None, blocks))


def _tables(results: Sequence[SeedResult], summary: Summary) -> Iterator[str]:
    """Yield any topics, the scores of the models, and any scores by site."""
    if summary.has_topics:
        yield format_topics(results[0])
    elif compares_algorithms(results) or not results[0].has_student:
        yield format_comparison({"": build_table(results)})
        if summary.primary_metric == "accuracy" and not (summary.table_metrics or summary.sites):
            return  # That table already has the accuracies.
    yield _format_scores(summary)
    if summary.sites:
        yield format_sites(summary.sites)


def _format_update(results: Sequence[SeedResult]) -> str:
    """Tabulate the accuracy of any parent beside the student's, on all sites and on each."""
    scores = read_parent_scores([result.folder for result in results])
    rows = [
        [
            f"{score.site}, {score.classes} classes",
            f"{score.num_samples:,}",
            format_number(score.parent) if score.classes == "old" else "",
            format_number(score.child),
        ]
        for score in scores
        if score.site in (ALL_SITES, EARLIER_SITES) or len(scores) <= MAX_UPDATE_ROWS
    ]
    return format_table(["accuracy", "samples", "parent", "child"], rows) if rows else ""


def _format_scores(summary: Summary) -> str:
    """Tabulate the main metrics without empty rows or columns. Return "" if nothing was scored."""
    title, columns = _columns(summary)
    rows = [
        [
            label,
            *(
                format_interval(row.metrics[n].interval, summary.titles[n].decimals)
                for n in columns
            ),
            format_epsilon(row.epsilon),
        ]
        for label, row in _rows(summary).items()
        if any(row.metrics[name].interval for name in columns)
    ]
    header = [title, *with_directions(summary, columns).values(), "ε"]
    return format_table(header, rows) if rows else ""


def _columns(summary: Summary) -> tuple[str, dict[str, str]]:
    """Return the title of the table, and the heading of each column by the name of its metric."""
    columns = overview_metrics(summary)
    if summary.table_metrics or summary.has_topics or "accuracy" not in columns:
        return "all sites" if summary.sites else "", columns
    if "auroc" in summary.titles:  # If one class is rare, accuracy alone says little.
        return "", {"accuracy": "accuracy", OWN_ACCURACY: "on own data", "auroc": "AUROC"}
    return "accuracy", _ACCURACY_COLUMNS


def _rows(summary: Summary) -> dict[str, SummaryRow]:
    """Select the students and the baselines that put them in context, by their labels."""
    if summary.has_topics:
        return {row.label: row for row in summary.models}
    methods: Sequence[SummaryRow] = summary.students
    references = [*SHARED_BASELINES, MEAN_BASELINE]
    alone = local_baseline(summary)
    if summary.table_metrics:
        methods = summary.methods_in_order  # with the entropy-matched controls
        references = ["teachers-mean", "student-transfer-labels", *references]
    elif summary.primary_metric == "agreement":
        references = [MAJORITY_BASELINE]
        alone = None  # The teachers are what the student is scored against.
    elif summary.sites:
        alone = None  # The table of sites scores each one's own model where it would be used.
    rows = filter(None, (alone, *methods, *map(summary.row, references)))
    return {row.label: row for row in rows}


def _describe_scores(results: Sequence[SeedResult], summary: Summary) -> Iterator[str]:
    """Say what the scores were measured on, and how uncertain they are."""
    if summary.primary_metric == "agreement":
        yield from federated_headline(results)
        reference = summary.stand_in or "the teachers"
        yield f"The table compares with {reference} on held-out samples. {AGREEMENT_CAVEAT}"
    specs = [summary.titles[name] for name in _columns(summary)[1]]
    if lower := [spec.noun for spec in specs if spec.higher_is_better is False]:
        yield f"Lower is better (↓) for {join_words(lower)}."
    if len(results) > 1:
        yield f"Mean ± standard deviation over {len(results)} seeds."
    score = summary.students[0].metrics[summary.primary_metric].interval
    if score and score.bootstrap_error and not (summary.sites or summary.upper_bound):
        noun = summary.titles[summary.primary_metric].noun
        yield f"The margin of error (95%) in {noun} is ± {format_number(score.bootstrap_error)}."
    yield from filter(None, [results[0].unfair_samples])
    yield from describe_folds(results)


def _describe_seen_rows(result: SeedResult) -> str:
    """Give the share of the clients' rows that the student learned from, if their sizes are known.

    Each client draws its validation rows in secret, so their share is only known on average.
    """
    sizes = result.train_sizes
    num_train = sum(sizes.values())
    if not (num_train and result.has_student):
        return ""
    # The folds have tested on training rows, and the final run holds nothing out.
    tested = () if result.num_folds else sizes
    total = num_train + sum(result.clients[name].get("num_test", 0) for name in tested)
    used = sum(sizes.get(name, 0) for name in result.contributors) / total
    is_validated = result.has_validated_rounds and not result.is_refit
    validation = used * VALIDATION_FRACTION if is_validated else 0.0
    shares = {"testing": 1 - num_train / total, "validation": validation}
    held_out = [f"{share:.0%} for {purpose}" for purpose, share in shares.items() if share]
    text = f"The student learned from {used - validation:.0%} of the sites’ {total:,} rows."
    return f"{text} Held out: {join_words(held_out)}." if held_out else text


def _describe_rounds(results: Sequence[SeedResult]) -> Iterator[str]:
    """Yield each seed's number of rounds, and the one that validation kept, if there are rounds."""
    if results[0].is_one_of_several:
        return  # Each row has its own, which the report lists.
    for result in results:
        if result.has_validated_rounds:
            kept = result.first_round + kept_round(result.rounds)
            yield f"{result.num_rounds} (kept round {kept})"
        elif result.num_rounds > 1:
            yield str(result.num_rounds)


def _describe_methods(results: Sequence[SeedResult], summary: Summary) -> Iterator[str]:
    """Say what the students learned from, and that a method's name tells only a part."""
    yield from describe_source(results[0])
    named = {row.name for row in summary.students if not row.is_only_student}
    if named & describe_rows(results).keys():
        yield "The report lists how each student’s teachers were weighted and corrected."


def _describe_placement(results: Sequence[SeedResult]) -> str:
    """Say where Ray ran the clients, or return "" for another backend."""
    places = [
        f"{format_truncated(clients)} on {host}, {device}"
        for (host, device), clients in client_places(results).items()
    ]
    more = [f"and {len(places) - MAX_PLACES} more"] if len(places) > MAX_PLACES else []
    return "; ".join(places[:MAX_PLACES] + more)


def _describe_privacy(results: Sequence[SeedResult], summary: Summary) -> Iterator[str]:
    """State the guarantee, and whatever it does not cover."""
    student = summary.students[0]
    if math.isinf(student.epsilon):
        yield "No guarantee: what was sent can reveal as much as a model update."
    else:
        yield describe_privacy(results)
    has_guarantee = math.isfinite(student.epsilon) and not summary.seeded_noise
    if has_guarantee and not results[0].folder.deployment.is_file():
        yield "ε does not cover these scores and warnings, which have no noise."
    if math.isfinite(student.epsilon) and summary.sites:
        yield "A site’s own and personalized models have no guarantee, and must stay there."
    yield from describe_caveats(results)
