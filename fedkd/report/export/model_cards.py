"""Add data, training, evaluation and privacy sections to the students' model cards."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import tomli_w

from fedkd.errors import LedgerError
from fedkd.models.serialization import README_FILE, update_readme
from fedkd.privacy.guarantee import UNPROTECTED
from fedkd.privacy.ledger_comparison import ClientTotals, compare_ledgers
from fedkd.report.formatting import DASH, format_interval, format_number, sanitize
from fedkd.report.metrics import MetricStats
from fedkd.report.results import SeedResult
from fedkd.report.sections.client_evaluation import federated_headline
from fedkd.report.summary import AGREEMENT_CAVEAT, Summary
from fedkd.run_directory import RunDirectory

MAX_CLIENTS = 30
HUB_PREFIX = "hub:"
HUB_METRIC_TYPES = {"Accuracy": "accuracy", "Macro-F1": "f1"}  # Hugging Face Hub metric IDs.


def write_model_cards(results: Sequence[SeedResult], summary: Summary) -> None:
    """Complete the model card of every student of every seed."""
    by_method = {
        row.name: {summary.titles[name].title: value for name, value in row.metrics.items()}
        for row in summary.methods
    }
    for index, result in enumerate(results):
        if not result.folder.scenario.is_file():
            continue
        scenario = tomllib.loads(result.folder.scenario.read_text(encoding="utf-8"))
        if not (students := dict(_students(result, scenario))):
            continue
        data, privacy = data_section(scenario, result), privacy_section(result.folder)
        for key, tables in students.items():
            metrics = by_method.get(key, {})
            lead = federated_headline([result]) * (key == result.client_evaluation.get("method"))
            table = metrics_section(metrics, index, result.num_held_out)
            sections = {
                "Data": data,
                "Training": training_section(key, result, tables),
                "Evaluation": "\n\n".join([*lead, table]),
                "Privacy": privacy,
            }
            metadata = card_metadata(result, source_names(scenario), metrics, index)
            update_readme(result.folder.student(key), sections, metadata)


def data_section(scenario: Mapping[str, Any], result: SeedResult) -> str:
    """Build the model card section on data sources and sizes, without revealing any samples."""
    lines = [f"- source: {', '.join(f'`{source}`' for source in source_names(scenario))}"]
    if sizes := result.train_sizes.values():
        private = f"{sum(sizes):,} private samples" if any(sizes) else "private samples"
        lines.append(f"- {len(sizes)} clients with {private}, which stayed on the clients")
    if count := len(result.clients) - len(sizes):
        lines.append(f"- {count} pretrained teacher{'s' * (count > 1)}; training set size unknown")
    lines.append(f"- a transfer set of {result.num_transfer or 0:,} unlabeled public samples")
    return "\n".join(lines)


def source_names(scenario: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the names of a scenario's data sources, with local directories removed."""
    data = scenario["data"]
    sources = (data.get("source"), (data.get("transfer") or {}).get("source"))
    listed = [
        source for names in sources for source in (names if isinstance(names, list) else [names])
    ]
    return tuple(dict.fromkeys(_strip_directories(str(source)) for source in listed if source))


def training_section(key: str, result: SeedResult, tables: Mapping[str, Any]) -> str:
    """Describe the student's training, quoting the relevant scenario tables."""
    settings = tomli_w.dumps(_strip_directories(tables)).strip()
    return (
        f"Distilled with `{key}` in scenario `{result.scenario}`, seed {result.seed}. Method and "
        f"student settings not listed here use fedkd's defaults:\n\n```toml\n{settings}\n```"
    )


def metrics_section(metrics: Mapping[str, MetricStats], seed: int, num_held_out: int | None) -> str:
    """Tabulate the test metrics of the seed at index ``seed`` next to the mean over all seeds."""
    lines = [
        f"Results on {num_held_out:,} held-out transfer samples. {AGREEMENT_CAVEAT}"
        if num_held_out
        else "Results on the test set:",
        "",
        "| | this model | all seeds, 95 % |",
        "|---|---|---|",
    ]
    for title, stats in metrics.items():
        if stats.interval is not None:
            value = stats.values[seed]
            cell = DASH if value is None else format_number(value)
            lines.append(
                f"| {title} | {cell} | {format_interval(stats.interval, with_bootstrap=True)} |"
            )
    notes = "± is the confidence interval over seeds; the bootstrap interval is in parentheses."
    return "\n".join([*lines, "", notes])


def privacy_section(folder: RunDirectory) -> str:
    """Build the model card section on the data each client sent and its privacy guarantee."""
    try:
        totals = compare_ledgers(folder.root).totals
    except LedgerError:
        return "The privacy ledger is missing or unreadable, so no guarantee can be stated."
    lines = [
        "Clients released predictions on public samples, as recorded in the privacy ledger. "
        "ε and δ cover all releases of a client.",
        "",
        "| client | predictions | mechanism | ε | δ | privacy unit |",
        "|---|---|---|---|---|---|",
        *map(_privacy_row, totals[:MAX_CLIENTS]),
    ]
    if len(totals) > MAX_CLIENTS:
        lines.append(f"\nThe ledger lists {len(totals) - MAX_CLIENTS} more clients.")
    return "\n".join(lines)


def card_metadata(
    result: SeedResult,
    data: Sequence[str],
    stats: Mapping[str, MetricStats],
    seed: int,
) -> dict[str, Any]:
    """Build the Hugging Face Hub metadata of a model card: datasets and evaluation results.

    Args:
        data: Names of the data sources.
        stats: The student's metrics, by title.
        seed: Index of this student's seed in the per-seed values.
    """
    values = {
        HUB_METRIC_TYPES[title]: stats[title].values[seed]
        for title in HUB_METRIC_TYPES
        if title in stats
    }
    metrics = [{"type": name, "value": v} for name, v in values.items() if v is not None]
    dataset = {"name": data[0], "type": data[0].removeprefix(HUB_PREFIX)}
    index = {"name": result.scenario, "results": [{"dataset": dataset, "metrics": metrics}]}
    hosted = [spec.split(":")[1].split("@")[0] for spec in data if spec.startswith(HUB_PREFIX)]
    return ({"datasets": hosted} if hosted else {}) | ({"model-index": [index]} if metrics else {})


def _students(result: SeedResult, scenario: dict[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each saved student's name and its ``method`` and ``student`` scenario settings."""
    keys = result.hashes.get("student", {})
    model = {"student": scenario["student"]} if "student" in scenario else {}
    for key, method in zip(keys, scenario.get("method", ()), strict=False):
        if (result.folder.student(key) / README_FILE).is_file():
            yield key, {"method": [method], **model}


def _privacy_row(total: ClientTotals) -> str:
    guarantee = total.guarantee
    cells = f"none | | {UNPROTECTED}"
    if guarantee.unit is not None:
        cells = f"{guarantee.epsilon:.4g} | {guarantee.delta:g} | one {guarantee.unit}"
    name = sanitize(total.client).replace("|", "\\|")
    return f"| {name} | {total.num_samples:,} | {total.mechanism} | {cells} |"


def _strip_directories(value: Any) -> Any:
    """Recursively reduce local paths to file names, since model cards may be published."""
    if isinstance(value, Mapping):
        return {key: _strip_directories(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_strip_directories(item) for item in value]
    is_path = isinstance(value, str) and (
        value.startswith(("/", "./", "../", "~")) or "\\" in value
    )
    return Path(value).name if is_path else value
