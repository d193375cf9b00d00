"""Aggregate the per-seed results of a run into a summary of methods and baselines."""

import csv
import io
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean, mode
from typing import Any

from fedkd._utils.files import write_text
from fedkd._utils.format_version import FORMAT_VERSION, VERSION_KEY
from fedkd.app.report.epsilon import PrivacyCosts
from fedkd.app.report.metrics import Metric, MetricStats, aggregate_seeds, compare_rows
from fedkd.app.report.site_summary import SiteSummary, summarize_sites
from fedkd.data.server_config import GENERATOR_BASELINE, SERVER_MODEL
from fedkd.federation.run_lookup import has_seeded_noise
from fedkd.metrics.bootstrap import BOOTSTRAP_ERROR, PAIRED_BOOTSTRAP_ERROR
from fedkd.metrics.intervals import Interval, PairedDifference
from fedkd.metrics.scores import get_baseline_method
from fedkd.metrics.sharpness import CONTROL_PREFIX
from fedkd.metrics.site_scores import RESTRICTED, STUDENT
from fedkd.results.formatting import ONLY_STUDENT, format_model
from fedkd.results.seed_result import CLIENTS_PREFIX, SeedResult, describe_fallback
from fedkd.text import guard_formula

TEACHER_PREFIX = "teacher/"
MAX_TEACHERS = 8
METRICS_FILE = "metrics.csv"
FELL_BACK = "fell_back_to_kd"
METRIC_SPECS = {
    "accuracy": Metric("Accuracy", True, "acc", "accuracy"),
    "macro_f1": Metric("Macro-F1", True, "F1", "macro-F1"),
    "semantic_distance": Metric("Semantic distance", False, "SemD", "semantic distance"),
    "w1": Metric("W1 to truth", False, "W1", "Wasserstein distance to the true labels (W1)"),
    "nll": Metric("NLL", False, "NLL", "negative log-likelihood"),
    "ece": Metric("ECE", False, "ECE", "calibration error"),
    "accuracy_gap": Metric("Accuracy gap", False, "acc gap", "accuracy"),
    "macro_f1_gap": Metric("Macro-F1 gap", False, "F1 gap", "macro-F1"),
}
OWN_ACCURACY = "own_accuracy"
OWN_SPECS = {OWN_ACCURACY: Metric("Accuracy on own test data", True, "own acc", "own accuracy")}
RISK_SPECS = {  # A summary has those that apply to its number of classes.
    "auroc": Metric("AUROC", True, "AUROC", "AUROC"),
    "average_precision": Metric("Average precision", True, "AP", "average precision"),
    "brier": Metric("Brier score", False, "Brier", "Brier score", decimals=4),
    "balanced_accuracy": Metric("Balanced accuracy", True, "bal acc", "balanced accuracy"),
    "calibration_slope": Metric("Calibration slope", None, "slope", "calibration slope", 2),
    "predicted_observed": Metric("Predicted / observed", None, "P/O", "predicted over observed", 2),
}
DECISION_SPECS = {  # The costs need a ground cost.
    "balanced_macro_f1": Metric("Macro-F1, balanced rule", True, "bal F1", "balanced macro-F1"),
    "argmax_cost": Metric("Cost, argmax rule", False, "cost", "argmax misclassification cost"),
    "min_cost": Metric("Cost, min-cost rule", False, "min cost", "misclassification cost"),
}
REGRESSION_SPECS = {  # for a continuous target, in its unit
    "mae": Metric("MAE", False, "MAE", "MAE"),
    "rmse": Metric("RMSE", False, "RMSE", "RMSE"),
}
AGREEMENT_SPECS = {  # for runs without a test set
    "agreement": Metric("Teacher agreement", True, "agreement", "teacher agreement"),
    "kl": Metric("KL to teachers", False, "KL", "KL divergence to the teachers"),
}
AGREEMENT_CAVEAT = "Agreement is not accuracy: without test labels, shared errors go unnoticed."
CENTRALIZED_BASELINE = "centralized"
SITE_EFFECT_BASELINE = "centralized+site"
CLIENT_MODELS = "client-models"
MEAN_BASELINE = "predict-mean"
LOCAL_BASELINE = "local-only"
SHARED_BASELINES = (  # Like a student, each of them is one model for all clients.
    GENERATOR_BASELINE,
    SERVER_MODEL,
    "dp-fedavg",
    "fedavg",
    "fedprox",
    CENTRALIZED_BASELINE,
)


@dataclass(frozen=True)
class SummaryRow:
    """The metrics of one method or baseline over all seeds.

    Attributes:
        name: Its key in result files and DataFrames.
        is_method: False for baselines and entropy-matched controls, which are not ranked.
        metrics: Metrics on the pooled test set, including the distillation gap.
        clients: The same metrics on each client's local test set.
        paired: Paired differences from the baseline method. Empty for that method itself.
        epsilon: The privacy cost for the clients: infinite without DP, and NaN if it is unknown.
        note: What a reader must know about the model behind the name, if anything.
        is_only_student: Whether this is the student of a run that compares no methods.
        fell_back: For each seed, whether this LELP row has the student of ``kd``.
    """

    name: str
    is_method: bool
    metrics: Mapping[str, MetricStats]
    clients: Mapping[str, Mapping[str, MetricStats]]
    paired: Mapping[str, PairedDifference]
    epsilon: float
    note: str = ""
    is_only_student: bool = False
    fell_back: tuple[bool, ...] = ()

    @property
    def display_name(self) -> str:
        """What the terminal and the report call this row."""
        return ONLY_STUDENT if self.is_only_student else format_model(self.name)

    @property
    def frame_name(self) -> str:
        """What ``RunResults.metrics`` and its CSV file call this row."""
        return CLIENTS_PREFIX + self.name if self.name == LOCAL_BASELINE else self.name

    @property
    def label(self) -> str:
        """The name for display, followed by any note."""
        return format_model(self.display_name, self.note)

    @property
    def is_control(self) -> bool:
        """Whether this is a cross-entropy student sharpened to match another method's entropy."""
        return self.name.startswith(CONTROL_PREFIX)

    def mean(self, metric: str) -> float | None:
        """Return the mean of a metric over seeds, or None if it was not evaluated."""
        interval = self.metrics[metric].interval
        return None if interval is None else interval.mean


@dataclass(frozen=True)
class Summary:
    """The metrics of every classifier or topic model of a run, aggregated over seeds.

    ``baseline`` is the method that ``SummaryRow.paired`` compares with, ``titles`` describes the
    metrics, and ``primary_metric`` is the one that ranks methods. With a natural partition,
    ``sites`` compares the first student with each site's own model. ``unfair_teachers`` are the
    rows of simulated attackers. ``has_teachers`` is False if
    the only student learned from a classifier fitted to the clients' statistics. ``table_metrics``
    are the columns that the scenario asks for, if any. The first is then the primary metric.
    ``stand_in`` names what the students learned from in place of teachers, if anything.
    With ``num_folds``, all scores are out-of-fold. With ``seeded_noise``, each ε is only nominal.
    ``upper_bound`` says why all scores are only upper bounds on the quality, if they are.
    """

    scenario: str
    seeds: tuple[int, ...]
    baseline: str
    titles: Mapping[str, Metric]
    primary_metric: str
    methods: tuple[SummaryRow, ...]
    baselines: tuple[SummaryRow, ...]
    sites: SiteSummary | None = None
    unfair_teachers: frozenset[str] = frozenset()
    has_teachers: bool = True
    table_metrics: tuple[str, ...] = ()
    stand_in: str = ""
    num_folds: int | None = None
    seeded_noise: bool = False
    upper_bound: str = ""

    def row(self, name: str) -> SummaryRow | None:
        """Return the method or baseline with this name, or None."""
        return next((r for r in (*self.methods, *self.baselines) if r.name == name), None)

    def display_name(self, name: str) -> str:
        """Return what the terminal and the report call a method or baseline."""
        row = self.row(name)
        return row.display_name if row else format_model(name)

    @property
    def has_topics(self) -> bool:
        """Whether the models are topic models, and not classifiers."""
        return "npmi" in self.titles

    @property
    def models(self) -> tuple[SummaryRow, ...]:
        """Summary rows of all methods and baselines, in display order."""
        return (*self.methods_in_order, *self.baselines)

    @property
    def students(self) -> list[SummaryRow]:
        """Summary rows of the trained students, excluding temperature-sharpened baseline rows."""
        return [row for row in self.methods if row.is_method]

    @property
    def methods_in_order(self) -> tuple[SummaryRow, ...]:
        """Each method's row, followed by that of the baseline temperature-scaled to its entropy."""
        ordered: list[SummaryRow] = []
        for row in self.methods:
            if not row.is_control:
                ordered.append(row)
                ordered.extend(r for r in self.methods if r.name == CONTROL_PREFIX + row.name)
        return (*ordered, *(row for row in self.methods if row not in ordered))

    @property
    def teachers(self) -> list[SummaryRow]:
        """Summary rows of the clients' teachers."""
        return [row for row in self.baselines if row.name.startswith(TEACHER_PREFIX)]

    def select_baselines(self, max_teachers: int) -> tuple[SummaryRow, ...]:
        """Return the baseline rows to display, with only the best teacher if there are too many."""
        teachers = self.teachers
        metric = self.primary_metric
        others = [row for row in self.baselines if not row.name.startswith(TEACHER_PREFIX)]
        if len(teachers) > max_teachers:
            choose = max if self.titles[metric].higher_is_better else min
            teachers = [choose(teachers, key=lambda row: row.mean(metric) or 0.0)]
        return (*teachers, *others)


def compares_algorithms(results: Sequence[SeedResult]) -> bool:
    """Return whether a run's main result is the table of algorithms, and not its students."""
    first = results[0]
    if first.num_held_out:  # Nothing has an accuracy.
        return False
    has_client_models = any(name.startswith(CLIENTS_PREFIX) for name in first.other_models)
    return has_client_models or len(first.listed_algorithms) > 1 or not first.has_student


def summarize(results: Sequence[SeedResult]) -> Summary:
    """Summarize a classification run.

    The baseline is "cross-entropy", or else the first method. Methods are ranked by accuracy,
    by MAE for a continuous target, or by agreement without a test set.
    """
    baseline = get_baseline_method([name for result in results for name in result.methods])
    if results[0].num_held_out:
        specs = AGREEMENT_SPECS
        if stand_in := results[0].stand_in:
            specs = {
                "agreement": Metric("Agreement", True, "agreement", f"agreement with {stand_in}"),
                "kl": Metric("KL divergence", False, "KL", f"KL divergence to {stand_in}"),
            }
        return summarize_metrics(results, specs, baseline, "agreement")
    if any("mae" in scores for scores in results[0].methods.values()):
        return summarize_metrics(results, REGRESSION_SPECS | METRIC_SPECS, baseline, "mae")
    students = [scores for result in results for scores in result.methods.values()]
    risk = {
        name: metric
        for name, metric in (RISK_SPECS | DECISION_SPECS).items()
        if any(scores.get(name) is not None for scores in students)
    }
    return summarize_metrics(results, METRIC_SPECS | risk | OWN_SPECS, baseline, "accuracy")


def summarize_metrics(
    results: Sequence[SeedResult], titles: Mapping[str, Metric], baseline: str, primary: str
) -> Summary:
    """Aggregate the metrics in ``titles`` over seeds, and compare every model with ``baseline``.

    Args:
        results: Results of each seed of one configuration; at least one.
        titles: The metrics to aggregate, by their key in the results.
        baseline: Name of the method from which the paired differences are taken.
        primary: Key of the metric that ranks the methods, unless the scenario lists its own.
    """
    methods = _group_by_name([_with_own_accuracy(result.methods) for result in results])
    scored = [replace(r, baselines=_with_own_accuracy(r.other_models)) for r in results]
    baselines = _group_by_name(align_teachers(scored))
    baseline_metrics = _aggregate(methods.get(baseline) or [{}] * len(results), titles)
    requested = (name for name in results[0].table_metrics if name in titles)
    table_metrics = tuple(name for name in requested if baseline_metrics[name].interval)
    costs = PrivacyCosts(results)
    has_one_student = len(methods) == 1 and not ("npmi" in titles or compares_algorithms(results))

    def row(name: str, seeds: Sequence[Mapping[str, Any]]) -> SummaryRow:
        metrics = _aggregate(seeds, titles)
        errors = {metric: _mean_error(seeds, PAIRED_BOOTSTRAP_ERROR, metric) for metric in titles}
        clients = _group_by_name([scores.get("clients") or {} for scores in seeds])
        return SummaryRow(
            name=name,
            is_method=name in methods and not name.startswith(CONTROL_PREFIX),
            metrics=metrics,
            clients={client: _aggregate(scores, titles) for client, scores in clients.items()},
            paired={} if name == baseline else compare_rows(metrics, baseline_metrics, errors),
            epsilon=costs.epsilon(name),
            note=describe_model(results, name),
            is_only_student=has_one_student and name in methods,
            fell_back=tuple(name in result.experiment(name).fallbacks for result in results),
        )

    return Summary(
        scenario=results[0].scenario,
        seeds=tuple(result.seed for result in results),
        baseline=baseline,
        titles=titles,
        primary_metric=table_metrics[0] if table_metrics else primary,
        methods=tuple(row(name, seeds) for name, seeds in methods.items()),
        baselines=tuple(row(name, seeds) for name, seeds in baselines.items()),
        sites=summarize_sites([result.sites for result in results], results[0].class_names),
        unfair_teachers=frozenset(
            TEACHER_PREFIX + name
            for result in results
            for name, client in result.clients.items()
            if client.get("adversary")
        ),
        has_teachers=results[0].has_teachers,
        stand_in=results[0].stand_in,
        table_metrics=table_metrics,
        num_folds=results[0].num_folds,
        seeded_noise=any(has_seeded_noise(result.folder) for result in results),
        upper_bound=next(filter(None, (result.upper_bound for result in results)), ""),
    )


def describe_model(results: Sequence[SeedResult], name: str) -> str:
    """Say what validation chose for a row: a table's pooled model, a fallback, or else ""."""
    chosen = [result.baselines.get(CENTRALIZED_BASELINE, {}).get("model") for result in results]
    model: str | None = mode(chosen)
    if model is None or name not in (CENTRALIZED_BASELINE, SITE_EFFECT_BASELINE):
        return describe_fallback(results, name)
    count = chosen.count(model)
    return model if count == len(chosen) else f"{model} in {count} of {len(chosen)} seeds"


def _with_own_accuracy(rows: Mapping[str, Mapping[str, Any]]) -> dict[str, Mapping[str, Any]]:
    """Add a teacher's accuracy at its own client, and a shared model's mean over all clients."""
    completed: dict[str, Mapping[str, Any]] = {}
    for name, row in rows.items():
        is_shared = not name.startswith(TEACHER_PREFIX)
        values = [
            scores["accuracy"]
            for client, scores in (row.get("clients") or {}).items()
            if scores.get("accuracy") is not None and (is_shared or name == TEACHER_PREFIX + client)
        ]
        completed[name] = {OWN_ACCURACY: fmean(values), **row} if values else row
    return completed


def align_teachers(results: Sequence[SeedResult]) -> list[Mapping[str, Mapping[str, Any]]]:
    """Return each seed's baselines, with one teacher name per client across all seeds.

    A domain partition names clients after their domains, which it can group differently in each
    seed. Such clients are matched in name order and reported as ``teacher/a+b or a+c``.
    """
    stable = set.intersection(*(set(result.clients) for result in results))
    varying = [sorted(set(result.clients) - stable) for result in results]
    merged = [" or ".join(sorted(set(names))) for names in zip(*varying, strict=False)]
    aligned: list[Mapping[str, Mapping[str, Any]]] = []
    for result, names in zip(results, varying, strict=True):
        renamed = {
            TEACHER_PREFIX + old: TEACHER_PREFIX + new
            for old, new in zip(names, merged, strict=False)
        }
        aligned.append({renamed.get(name, name): row for name, row in result.baselines.items()})
    return aligned


def write_summary(config_folder: Path, summary: Summary, **sections: object) -> None:
    """Write ``summary.json``, with any further top-level ``sections``, and ``metrics.csv``."""
    content = summary_to_dict(summary) | sections
    text = json.dumps(content, indent=2, ensure_ascii=False, allow_nan=False)
    write_text(config_folder / "summary.json", f"{text}\n")
    write_text(config_folder / METRICS_FILE, summary_to_csv(summary))


def summary_to_csv(summary: Summary) -> str:
    """Tabulate every model's note, its means and, with several seeds, their standard deviations."""
    names = [n for n in summary.titles if any(row.metrics[n].interval for row in summary.models)]
    suffixes = {"mean": "", "std": "_std"} if len(summary.seeds) > 1 else {"mean": ""}
    columns = [(name, statistic) for name in names for statistic in suffixes]
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(["model", "note", *(name + suffixes[s] for name, s in columns), "epsilon"])
    for row in summary.models:
        values = (getattr(row.metrics[name].interval, s, None) for name, s in columns)
        note = "; ".join(filter(None, (row.note, summary.upper_bound and "upper bound")))
        writer.writerow([guard_formula(row.frame_name), note, *values, row.epsilon])
    return text.getvalue()


def summary_to_dict(summary: Summary) -> dict[str, Any]:
    """Convert a summary to the JSON-serializable contents of ``summary.json``.

    ``methods`` and ``baselines`` map each model to {metric: {mean, std, interval, values}}, with
    the same per client under ``clients``. ``paired`` has the differences from the baseline method
    as {mean, std, interval, seeds, lower, higher}. Missing metrics and single-seed intervals are
    None. A LELP row that fell back has a ``note``, and ``fell_back_to_kd`` for each seed.
    With a natural partition, ``sites`` has each site's scores and gains by model and metric.
    """
    stats: dict[str, Any] = {}
    paired: dict[str, Any] = {}
    for group, rows in (("methods", summary.methods), ("baselines", summary.baselines)):
        stats[group] = {}
        paired[group] = {}
        for row in rows:
            clients = {client: metrics_to_dict(m) for client, m in row.clients.items()}
            stats[group][row.name] = metrics_to_dict(row.metrics) | {"clients": clients}
            if any(row.fell_back):
                stats[group][row.name] |= {"note": row.note, FELL_BACK: list(row.fell_back)}
            if row.name != summary.baseline:
                paired[group][row.name] = {m: _difference_to_dict(d) for m, d in row.paired.items()}
    return {
        VERSION_KEY: FORMAT_VERSION,
        "scenario": summary.scenario,
        "seeds": list(summary.seeds),
        **({"num_folds": summary.num_folds} if summary.num_folds else {}),
        **({"seeded_noise": True} if summary.seeded_noise else {}),
        **({"upper_bound": summary.upper_bound} if summary.upper_bound else {}),
        **stats,
        "paired": {"baseline": summary.baseline, **paired},
    } | ({"sites": _sites_to_dict(summary.sites)} if summary.sites else {})


def _sites_to_dict(sites: SiteSummary) -> dict[str, Any]:
    def convert(table: Mapping[str, Mapping[str, Interval]]) -> dict[str, Any]:
        return {
            model: {name: interval_to_dict(value) for name, value in values.items()}
            for model, values in table.items()
            if model != RESTRICTED or sites.all_classes
        }

    content = {
        row.name: {
            "scores": convert(row.scores),
            "gains": convert(row.gains),
            "verdict": row.verdict(STUDENT, sites.metric),
        }
        for row in sites.rows
    }
    for key, part in (("all_classes", sites.all_classes), ("new_classes", sites.new_classes)):
        for name, row in _sites_to_dict(part).items() if part else ():
            content[name][key] = row
    return content


def _group_by_name(
    seeds: Sequence[Mapping[str, Mapping[str, Any]]],
) -> dict[str, list[Mapping[str, Any]]]:
    """Regroup per-seed scores by name, with an empty entry for each seed that lacks the name."""
    names = dict.fromkeys(name for rows in seeds for name in rows)
    return {name: [rows.get(name) or {} for rows in seeds] for name in names}


def _aggregate(seeds: Sequence[Mapping[str, Any]], names: Iterable[str]) -> dict[str, MetricStats]:
    return {
        name: aggregate_seeds(
            [s.get(name) for s in seeds], _mean_error(seeds, BOOTSTRAP_ERROR, name)
        )
        for name in names
    }


def _mean_error(seeds: Sequence[Mapping[str, Any]], kind: str, metric: str) -> float | None:
    errors = [seed[kind][metric] for seed in seeds if metric in seed.get(kind, {})]
    return fmean(errors) if errors else None


def metrics_to_dict(metrics: Mapping[str, MetricStats]) -> dict[str, Any]:
    """Serialize each metric's mean, interval and values, or None if it was not measured."""
    content: dict[str, Any] = {}
    for name, stats in metrics.items():
        if stats.interval is None:
            content[name] = None
        else:
            content[name] = {**interval_to_dict(stats.interval), "values": list(stats.values)}
    return content


def _difference_to_dict(difference: PairedDifference) -> dict[str, Any]:
    return {
        **interval_to_dict(difference.interval),
        "seeds": difference.interval.num_seeds,
        "lower": difference.num_lower,
        "higher": difference.num_higher,
    }


def interval_to_dict(interval: Interval) -> dict[str, Any]:
    """Serialize a mean with its 95% bounds, which are None for a single seed, and any spread."""
    bounds = interval.bounds
    content = {"mean": interval.mean, "interval": None if bounds is None else list(bounds)}
    optional = {"std": interval.std, "bootstrap_error": interval.bootstrap_error}
    return content | {name: value for name, value in optional.items() if value is not None}
