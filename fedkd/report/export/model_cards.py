"""What a run adds to its students' model cards: data, training, measures and privacy."""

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
from fedkd.report.summary import Summary
from fedkd.run_directory import RunDirectory

MAX_CLIENTS = 30
HUB_PREFIX = "hub:"
HUB_METRIC_TYPES = {"Accuracy": "accuracy", "Macro-F1": "f1"}  # what the hub calls them


def write_model_cards(results: Sequence[SeedResult], summary: Summary) -> None:
    """Complete the model card of every student of every seed."""
    measures = {
        row.name: {summary.titles[name].title: value for name, value in row.metrics.items()}
        for row in summary.methods
    }
    for place, result in enumerate(results):
        students = dict(_students(result))
        if not students:
            continue
        scenario = tomllib.loads(result.folder.scenario.read_text(encoding="utf-8"))
        data, privacy = data_section(scenario, result), privacy_section(result.folder)
        for key, tables in students.items():
            figures = measures.get(key, {})
            sections = {
                "Data": data,
                "Training": training_section(key, result, tables),
                "Measures": metrics_section(figures, place),
                "Privacy": privacy,
            }
            head = card_metadata(result, source_names(scenario), figures, place)
            update_readme(result.folder.student(key), sections, head)


def data_section(scenario: Mapping[str, Any], result: SeedResult) -> str:
    """Say where the data are from and how many rows there were; never what they hold."""
    rows = [client.get("num_samples") for client in result.clients.values()]
    private = f"{sum(filter(None, rows)):,} private rows" if any(rows) else "private rows"
    return (
        f"- source: {', '.join(f'`{source}`' for source in source_names(scenario))}\n"
        f"- {len(rows)} clients with {private}, which never left them\n"
        f"- {result.num_transfer or 0:,} public rows without labels, on which they were asked"
    )


def source_names(scenario: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the names of a scenario's data sources, without the folders that files lie in."""
    data = scenario["data"]
    named = (data.get("source"), (data.get("transfer") or {}).get("source"))
    listed = [
        source for names in named for source in (names if isinstance(names, list) else [names])
    ]
    return tuple(dict.fromkeys(_without_folder(str(source)) for source in listed if source))


def training_section(key: str, result: SeedResult, tables: Mapping[str, Any]) -> str:
    """Say how the student was taught, with the tables of the scenario that settled it."""
    settings = tomli_w.dumps(_without_folders(tables)).strip()
    return (
        f"Distilled by `{key}`, scenario `{result.scenario}`, seed {result.seed}. What its file "
        f"says of method and student; all else is fedkd's default:\n\n```toml\n{settings}\n```"
    )


def metrics_section(metrics: Mapping[str, MetricStats], seed: int) -> str:
    """Return a table of measures: this student's, and the interval over all seeds."""
    lines = [
        "On test rows of the same source:",
        "",
        "| | this model | all seeds, 95 % |",
        "|---|---|---|",
    ]
    for title, measured in metrics.items():
        if measured.interval is not None:
            value = measured.values[seed]
            own = DASH if value is None else format_number(value)
            lines.append(
                f"| {title} | {own} | {format_interval(measured.interval, with_bootstrap=True)} |"
            )
    notes = "± is over seeds; in parentheses, what other test rows would change."
    return "\n".join([*lines, "", notes])


def privacy_section(folder: RunDirectory) -> str:
    """Return what each client let out, and what it was guaranteed for that, by the ledger."""
    try:
        totals = compare_ledgers(folder.root).totals
    except LedgerError:
        return "There is no ledger that can be read, so nothing can be said."
    lines = [
        "What left the clients, by the ledger: answers for public rows. ε and δ hold for all "
        "that a client has let out.",
        "",
        "| client | rows answered | mechanism | ε | δ | protects |",
        "|---|---|---|---|---|---|",
        *map(_terms, totals[:MAX_CLIENTS]),
    ]
    if len(totals) > MAX_CLIENTS:
        lines.append(f"\n{len(totals) - MAX_CLIENTS} more clients stand in the ledger.")
    return "\n".join(lines)


def card_metadata(
    result: SeedResult,
    data: Sequence[str],
    stats: Mapping[str, MetricStats],
    seed: int,
) -> dict[str, Any]:
    """Return what the hub reads: data sets of its own, and the student's measures.

    Args:
        result: of the seed.
        data: names of the sources.
        stats: measures of the student by title.
        seed: which of their values is this student's.
    """
    values = {
        HUB_METRIC_TYPES[title]: stats[title].values[seed]
        for title in HUB_METRIC_TYPES
        if title in stats
    }
    metrics = [{"type": name, "value": v} for name, v in values.items() if v is not None]
    named = {"name": data[0], "type": data[0].removeprefix(HUB_PREFIX)}
    task = {"type": "text-classification"}
    index = {
        "name": result.scenario,
        "results": [{"task": task, "dataset": named, "metrics": metrics}],
    }
    hosted = [source.removeprefix(HUB_PREFIX) for source in data if source.startswith(HUB_PREFIX)]
    return ({"datasets": hosted} if hosted else {}) | ({"model-index": [index]} if metrics else {})


def _students(result: SeedResult) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name of each student that is there, and the tables of the scenario that made it."""
    if not result.folder.scenario.is_file():
        return
    scenario, prefix = tomllib.loads(result.folder.scenario.read_text(encoding="utf-8")), "student "
    keys = [name.removeprefix(prefix) for name in result.fingerprints if name.startswith(prefix)]
    model = {"student": scenario["student"]} if "student" in scenario else {}
    for key, method in zip(keys, scenario.get("method", ()), strict=False):
        if (result.folder.student(key) / README_FILE).is_file():
            yield key, {"method": [method], **model}


def _terms(total: ClientTotals) -> str:
    guarantee = total.guarantee
    promise = f"none | | {UNPROTECTED}"
    if guarantee.unit is not None:
        promise = f"{guarantee.epsilon:.4g} | {guarantee.delta:g} | one {guarantee.unit}"
    name = sanitize(total.client).replace("|", "\\|")
    return f"| {name} | {total.num_samples:,} | {total.mechanism} | {promise} |"


def _without_folders(value: Any) -> Any:
    """Return settings without the folders of this machine."""
    if isinstance(value, Mapping):
        return {key: _without_folders(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_without_folders(item) for item in value]
    return _without_folder(value) if isinstance(value, str) else value


def _without_folder(text: str) -> str:
    is_path = text.startswith(("/", "./", "../", "~")) or "\\" in text
    return Path(text).name if is_path else text
