"""What a run adds to its students' model cards: data, training, measures and privacy."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import tomli_w

from fedkd.errors import LedgerError
from fedkd.models.model_card import README, complete_readme
from fedkd.privacy.guarantee import NOBODY
from fedkd.privacy.ledger_comparison import PartyTotals, compare_ledgers
from fedkd.report.formatting import DASH, interval_text, number, printable
from fedkd.report.measures import Measured
from fedkd.report.results import SeedResult
from fedkd.report.summary import Summary
from fedkd.run_folder import RunFolder

MOST_PARTIES = 30
HUB = "hub:"
METRICS = {"Accuracy": "accuracy", "Macro-F1": "f1"}  # what the hub calls them


def write_model_cards(results: Sequence[SeedResult], summary: Summary) -> None:
    """Complete the model card of every student of every seed."""
    measures = {
        row.name: {summary.titles[name].title: value for name, value in row.measures.items()}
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
                "Measures": measures_section(figures, place),
                "Privacy": privacy,
            }
            head = card_head(result, sources(scenario), figures, place)
            complete_readme(result.folder.student(key), sections, head)


def data_section(scenario: Mapping[str, Any], result: SeedResult) -> str:
    """Say where the data are from and how many rows there were; never what they hold."""
    rows = [party.get("rows") for party in result.parties.values()]
    private = f"{sum(filter(None, rows)):,} private rows" if any(rows) else "private rows"
    return (
        f"- source: {', '.join(f'`{source}`' for source in sources(scenario))}\n"
        f"- {len(rows)} parties with {private}, which never left them\n"
        f"- {result.transfer_rows or 0:,} public rows without labels, on which they were asked"
    )


def sources(scenario: Mapping[str, Any]) -> tuple[str, ...]:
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


def measures_section(figures: Mapping[str, Measured], seed: int) -> str:
    """Return a table of measures: this student's, and the interval over all seeds."""
    lines = [
        "On test rows of the same source:",
        "",
        "| | this model | all seeds, 95 % |",
        "|---|---|---|",
    ]
    for title, measured in figures.items():
        if measured.interval is not None:
            value = measured.values[seed]
            own = DASH if value is None else number(value)
            lines.append(f"| {title} | {own} | {interval_text(measured.interval, rows=True)} |")
    notes = "± is over seeds; in parentheses, what other test rows would change."
    return "\n".join([*lines, "", notes])


def privacy_section(folder: RunFolder) -> str:
    """Return what each party let out, and what it was guaranteed for that, by the ledger."""
    try:
        totals = compare_ledgers(folder.root).totals
    except LedgerError:
        return "There is no ledger that can be read, so nothing can be said."
    lines = [
        "What left the parties, by the ledger: answers for public rows. ε and δ hold for all "
        "that a party has let out.",
        "",
        "| party | rows answered | mechanism | ε | δ | protects |",
        "|---|---|---|---|---|---|",
        *map(_terms, totals[:MOST_PARTIES]),
    ]
    if len(totals) > MOST_PARTIES:
        lines.append(f"\n{len(totals) - MOST_PARTIES} more parties stand in the ledger.")
    return "\n".join(lines)


def card_head(
    result: SeedResult,
    data: Sequence[str],
    figures: Mapping[str, Measured],
    seed: int,
) -> dict[str, Any]:
    """Return what the hub reads: data sets of its own, and the student's measures.

    Args:
        result: of the seed.
        data: names of the sources.
        figures: measures of the student by title.
        seed: which of their values is this student's.
    """
    values = {METRICS[title]: figures[title].values[seed] for title in METRICS if title in figures}
    metrics = [{"type": name, "value": v} for name, v in values.items() if v is not None]
    named = {"name": data[0], "type": data[0].removeprefix(HUB)}
    task = {"type": "text-classification"}
    index = {
        "name": result.scenario,
        "results": [{"task": task, "dataset": named, "metrics": metrics}],
    }
    hosted = [source.removeprefix(HUB) for source in data if source.startswith(HUB)]
    return ({"datasets": hosted} if hosted else {}) | ({"model-index": [index]} if metrics else {})


def _students(result: SeedResult) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the name of each student that is there, and the tables of the scenario that made it."""
    if not result.folder.scenario.is_file():
        return
    scenario, prefix = tomllib.loads(result.folder.scenario.read_text(encoding="utf-8")), "student "
    keys = [name.removeprefix(prefix) for name in result.fingerprints if name.startswith(prefix)]
    model = {"student": scenario["student"]} if "student" in scenario else {}
    for key, method in zip(keys, scenario.get("method", ()), strict=False):
        if (result.folder.student(key) / README).is_file():
            yield key, {"method": [method], **model}


def _terms(total: PartyTotals) -> str:
    guarantee = total.guarantee
    promise = f"none | | {NOBODY}"
    if guarantee.unit is not None:
        promise = f"{guarantee.epsilon:.4g} | {guarantee.delta:g} | one {guarantee.unit}"
    name = printable(total.party).replace("|", "\\|")
    return f"| {name} | {total.rows:,} | {total.mechanism} | {promise} |"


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
