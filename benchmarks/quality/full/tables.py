"""Generate the tables between ``<!-- results:NAME -->`` and ``<!-- end -->`` in the pages.

A cell names its number of seeds if that is below the planned three, and has a dash if it is zero.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from benchmarks.evidence import REPORTS, Record, read_results
from benchmarks.quality import mixed_teachers, site_counts
from benchmarks.quality.full import flamby
from benchmarks.quality.full.records import RESULTS, Results
from benchmarks.quality.full.runs import (
    CLINICAL,
    LOSSES,
    NATURAL,
    NON_IID,
    PRIVATE,
    SEEDS,
    SKEWED,
    SMALL,
)
from benchmarks.quality.private_tables import CURVE_ROWS, CURVE_TABLES
from benchmarks.quality.round_leakage import __main__ as round_leakage
from fedkd.app.report.summary_text import rounds_to_match
from fedkd.metrics.intervals import confidence_interval, paired_difference
from fedkd.results.formatting import DASH, format_interval, format_number

PAGE = Path(__file__).parents[3] / "docs" / "benchmark.md"
PAGES = (PAGE, REPORTS / "suite.md", REPORTS / "private_tables.md")
_MARKER = re.compile(r"(<!-- results:(\S+) -->\n).*?(<!-- end -->)", re.DOTALL)


class Row(NamedTuple):
    """One case, or the mean of several."""

    title: str
    cases: tuple[str, ...]
    metric: str = "accuracy"


class Column(NamedTuple):
    """One model of one run."""

    title: str
    run: str
    model: str = "student"

    def values(self, results: Results, row: Row) -> dict[int, float]:
        """Return the row's metric by seed."""
        return results.by_seed(row.cases, self.run, self.model, row.metric)


ALONE = Column("Each site alone", "alone")
STATISTICS = Column("Statistics alone", "rounds", "statistics")
ONE_ROUND = Column("One round", "one-round")
ROUNDS = Column("fedkd", "rounds")
CLIENT_MODELS = Column("fedkd's client models", "client-models")
POOLED_WITH_SITE = Column("Pooled, knowing the site", "pooled-with-site")
FEDAVG = Column("FedAvg", "fedavg")
POOLED = Column("Pooled", "pooled")
XGBOOST = Column("Federated XGBoost", "xgboost")
LOGISTIC = Column("Pooled logistic regression", "scikit-learn", "logistic")
BOOSTING = Column("Pooled boosted trees", "scikit-learn", "boosting")
SITE_ON_ALL = Column("A site alone", "sites", "alone")
MEAN_OF_SITES = Column("Mean of the sites' models", "sites", "mean")
SHAPE_COLUMNS = (SITE_ON_ALL, MEAN_OF_SITES, ROUNDS, POOLED)
IMAGE_COLUMNS = (SITE_ON_ALL, MEAN_OF_SITES, ROUNDS, FEDAVG, POOLED)
SITE_COUNT_COLUMNS = (SITE_ON_ALL, ROUNDS, FEDAVG, POOLED)
MAIN = (STATISTICS, ONE_ROUND, ROUNDS, FEDAVG, POOLED)
PRIVACY = (Column("No DP", "rounds"), Column("ε = 8", "epsilon-8"), Column("ε = 1", "epsilon-1"))
GROWTH_COLUMNS = (
    Column("A site alone", "alone/8"),
    Column("fedkd", "without-dp/8"),
    Column("Pooled", "pooled/8"),
    Column("fedkd, ε = 8", "votes/8"),
    Column("Curator, ε = 8", "curator/8"),
    Column("fedkd, ε = 1", "votes/1"),
    Column("Curator, ε = 1", "curator/1"),
)
METHODS = (
    Column("KNOT", "rounds"),
    Column("Cross-entropy", "cross-entropy"),
    Column("LELP", "lelp"),
)
ROWS = {
    "heart": Row("Heart, 4 hospitals (AUROC)", ("heart",), "auroc"),
    "gusto": Row("GUSTO, 16 regions (AUROC)", ("gusto",), "auroc"),
    "gusto/200": Row("GUSTO, small sites (AUROC)", ("gusto/200",), "auroc"),
    "amazon/bow": Row("Amazon reviews (AUROC)", ("amazon/bow",), "auroc"),
    "natural": Row("Six natural federations", NATURAL),
    "small": Row("Three tiny federations", SMALL),
    "tables": Row("Twelve tables", SKEWED),
    "banking77/minilm": Row("Banking77, MiniLM", ("banking77/minilm",)),
    "clinc150/minilm": Row("CLINC150, MiniLM", ("clinc150/minilm",)),
    "banking77/bow": Row("Banking77, bag of words", ("banking77/bow",)),
    "ag_news/bow": Row("AG News, bag of words", ("ag_news/bow",)),
}
SHAPE_ROWS = (
    Row("Medium: 5,000 × 6", ("medium/equal",)),
    Row("Large: 100,000 × 6", ("large/equal",)),
    Row("100 sites: 5,000 × 6", ("many/equal",)),
    Row("Wide: 600 × 617", ("wide/equal",)),
    Row("Sparse: 400 × 823", ("sparse/equal",)),
    Row("Codes: 20,000 × 8 (AUROC)", ("codes/equal",), "auroc"),
    Row("Text and numbers: 3,000 × 6 (AUROC)", ("text/equal",), "auroc"),
)
TEXT_ROWS = (
    Row("Marathi headlines: 3,225", ("marathi_news",)),
    Row("Chinese headlines: 10,000", ("chinese_titles",)),
    Row("News summaries: 8,987", ("ag_news",)),
    Row("Sentences in five ratings: 8,540", ("sst5",)),
    Row("Long reviews: 2,500", ("imdb_sample",)),
    Row("Medical abstracts: 1,970", ("medical_abstracts",)),
    Row("Comments in 28 emotions: 8,000", ("goemotions",)),
    Row("77 intents at 30 sites: 3,000", ("banking77",)),
)
IMAGE_ROWS = (
    Row("Images, public clothes", ("images/same",)),
    Row("Images, public digits", ("images/foreign",)),
    Row("Images, none public", ("images/none",)),
)
INPUT_ROWS = (
    Row("Three cohorts, 60 × 456 in all", ("cohorts/sorlie/equal",)),
    Row("Three cohorts, 120 × 500", ("cohorts/arcene/equal",)),
    Row("Three cohorts, 180 × 206", ("cohorts/isolet-180/equal",)),
    Row("Three cohorts, 150 × 20", ("cohorts/credit_g/equal",)),
    Row("Words and an encoder: Marathi at 20 sites", ("combined/marathi_news",)),
    Row("Pairs: SICK at four sites", ("sick_nli",)),
    Row("Pairs: MultiNLI's ten genres", ("multinli_genres",)),
    Row("Signals: five smartwatches", ("watch",)),
    Row("Signals: ECG at five clinics", ("ecg",)),
)
GROWTH_ROWS = tuple(
    Row(f"{num_rows:,} rows", (f"rows/{table}",))
    for num_rows, table in zip(CURVE_ROWS, CURVE_TABLES, strict=True)
)
SITE_COUNT_ROWS = tuple(
    Row(f"{title}, {num_sites} sites", (f"{dataset}/{num_sites}",))
    for dataset, title in site_counts.TITLES.items()
    for num_sites in site_counts.NUM_SITES
)


def format_mean(values: Mapping[int, float]) -> str:
    """Format the mean of values by seed."""
    return _with_seeds(format_number(fmean(values.values())), len(values)) if values else DASH


def format_mean_and_interval(values: Mapping[int, float]) -> str:
    """Format the mean of values by seed, with its 95% interval."""
    if not values:
        return DASH
    interval = replace(confidence_interval(list(values.values())), std=None)
    return _with_seeds(format_interval(interval), len(values))


def format_difference(values: Mapping[int, float], baseline: Mapping[int, float]) -> str:
    """Format the paired difference on the common seeds, in bold if its interval excludes zero."""
    seeds = sorted(values.keys() & baseline.keys())
    if not seeds:
        return DASH
    difference = paired_difference([values[s] for s in seeds], [baseline[s] for s in seeds])
    text = format_interval(replace(difference.interval, std=None), 3, signed=True)
    return _with_seeds(f"**{text}**" if difference.excludes_zero else text, len(seeds))


def fedavg_cost(fedavg: Record, accuracy: float) -> Record:
    """Return FedAvg's rounds and bytes until it first has ``accuracy``, or else its final one."""
    curve = fedavg["accuracy_by_round"]
    needed = rounds_to_match(curve, accuracy)
    return {name: fedavg[name] * needed / len(curve) for name in ("num_rounds", "up", "down")}


def site_gains(results: Results, case: str, run: str = CLIENT_MODELS.run) -> list[float]:
    """Return by how much a run's model lowers each site's log loss, as a mean over seeds."""
    alone = results.of(case, ALONE.run)
    joined = results.of(case, run)
    pairs = [(alone[seed]["sites"], joined[seed]["sites"]) for seed in alone if seed in joined]
    sites = pairs[0][0] if pairs else ()
    return [fmean(own[site] - client[site] for own, client in pairs) for site in sites]


def _gaining_sites(results: Results) -> str:
    def cell(cases: Sequence[str], run: str) -> str:
        gains = [gain for case in cases for gain in site_gains(results, case, run)]
        if not gains:
            return DASH
        return f"{sum(gain > 0 for gain in gains)} of {len(gains)} ({min(gains):+.3f})"

    columns = (CLIENT_MODELS, POOLED_WITH_SITE)
    groups = {f"`{case}`": [case] for case in NATURAL} | {"All": list(NATURAL)}
    lines = [[title, *(cell(cases, c.run) for c in columns)] for title, cases in groups.items()]
    return _table(["Sites that gain (smallest gain)", *(c.title for c in columns)], lines)


def _with_seeds(text: str, num_seeds: int) -> str:
    if num_seeds >= len(SEEDS):
        return text
    return f"{text} ({num_seeds} {'seed' if num_seeds == 1 else 'seeds'})"


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    first, *others = (f"| {' | '.join(cells)} |" for cells in (header, *rows))
    return "\n".join([first, "|---" * len(header) + "|", *others])


def _rows(names: Iterable[str]) -> list[Row]:
    return [ROWS.get(name, Row(f"`{name}`", (name,))) for name in names]


def _scores(
    rows: Iterable[Row],
    columns: Sequence[Column],
    results: Results,
    format_cell: Callable[[Mapping[int, float]], str] = format_mean,
) -> str:
    lines = [[row.title, *(format_cell(c.values(results, row)) for c in columns)] for row in rows]
    return _table(["", *(column.title for column in columns)], lines)


def _scores_and_log_losses(rows: Iterable[Row], columns: Sequence[Column], results: Results) -> str:
    def cell(row: Row, column: Column) -> str:
        scores = (column.values(results, each) for each in (row, row._replace(metric="nll")))
        return " / ".join(map(format_mean, scores))

    lines = [[row.title, *(cell(row, column) for column in columns)] for row in rows]
    return _table(["", *(column.title for column in columns)], lines)


def _losses(results: Results) -> str:
    lines = [
        [
            row.title,
            *(format_number(c.values(results, row).get(SEEDS[0], math.nan)) for c in METHODS),
        ]
        for row in _rows(LOSSES)
    ]
    return _table(["One seed", *(column.title for column in METHODS)], lines)


def _other_inputs(results: Results) -> str:
    """Tabulate the student between the best of the sites' own models and of all other controls."""
    alone = (SITE_ON_ALL, Column("", "alone-linear"), Column("", "alone-forest"))
    controls = (POOLED, MEAN_OF_SITES, Column("The encoder alone", "encoder"))
    controls += tuple(Column("Pooled", f"pooled-{model}") for model in ("linear", "forest"))

    def best(row: Row, columns: Sequence[Column]) -> Column:
        return max(columns, key=lambda c: fmean(c.values(results, row).values() or [0]))

    lines = []
    for row in INPUT_ROWS:
        control = best(row, controls)
        cells = (format_mean(c.values(results, row)) for c in (best(row, alone), ROUNDS, control))
        lines.append([row.title, *cells, control.title])
    return _table(
        ["Accuracy", SITE_ON_ALL.title, ROUNDS.title, "Strongest control", "Which"], lines
    )


def _differences(results: Results) -> str:
    controls = (STATISTICS, FEDAVG, POOLED)
    lines = []
    for row in _rows([*ROWS, *NATURAL, *SMALL, *SKEWED]):
        ours = ROUNDS.values(results, row)
        lines.append(
            [row.title, *(format_difference(ours, c.values(results, row)) for c in controls)]
        )
    return _table(["fedkd minus", *(column.title for column in controls)], lines)


def _traffic(results: Results) -> str:
    """Tabulate the rows scored by accuracy, the only metric that FedAvg records by round."""

    def cell(records: Sequence[Record]) -> str:
        if not records:
            return DASH
        up, down = (fmean(record[name] for record in records) / 1e6 for name in ("up", "down"))
        return f"{up:.1f} / {down:.1f} ({fmean(record['num_rounds'] for record in records):.0f})"

    lines = []
    for row in (row for row in ROWS.values() if row.metric == "accuracy"):
        one, ours, theirs = (
            {(case, seed): r for case in row.cases for seed, r in results.of(case, c.run).items()}
            for c in (ONE_ROUND, ROUNDS, FEDAVG)
        )
        paired = sorted(ours.keys() & theirs.keys())
        needed = [fedavg_cost(theirs[key], ours[key]["student"]["accuracy"]) for key in paired]
        lines.append([row.title, cell([*one.values()]), cell([*ours.values()]), cell(needed)])
    return _table(["MB up / down (rounds)", ONE_ROUND.title, ROUNDS.title, FEDAVG.title], lines)


def _flamby(results: Results) -> str:
    row = Row("", ("flamby",))
    columns = (STATISTICS, ROUNDS, FEDAVG, POOLED)
    ours = [[column.title, format_mean(column.values(results, row))] for column in columns]
    published = [[f"Published: {name}", f"{score:.3f}"] for name, score in flamby.PUBLISHED.items()]
    return _table(["", "Accuracy"], ours + published)


def _leakage(_: Results) -> str:
    measured = round_leakage.rows(read_results(round_leakage.RESULTS))
    attacks = {"honest": "Honest server", "crafted": "Hostile server"}
    lines = []
    for setting in round_leakage.SETTINGS:
        runs = [measured[data, setting, max(round_leakage.ROUNDS)] for data in round_leakage.TITLES]
        cells = (" / ".join(f"{run[name]:.2f}" for run in runs if name in run) for name in attacks)
        title = setting.replace("epsilon=", "ε = ").replace("per client", "no protection")
        lines.append([title, *(cell or "not run" for cell in cells)])
    return _table([" / ".join(round_leakage.TITLES.values()), *attacks.values()], lines)


def _backdoors(_: Results) -> str:
    stored = read_results(RESULTS.with_name("adversaries.json"))
    datasets = {"ag_news": "AG News", "banking77": "Banking77"}

    def success(attack: str, defense: str, dataset: str) -> str:
        case = {"attack": attack, "defense": defense, "dataset": dataset}
        runs = [record for record in stored if case.items() <= record.items()]
        return _with_seeds(f"{fmean(run['success'] for run in runs):.2f}", len(runs))

    rounds = ("default rounds", "bounded rounds")
    attacks = {
        "backdoor": ("Forged replies", (*rounds, "one round")),
        "poisoned file": ("Poisoned file", (*rounds, "pooled logistic regression")),
    }
    lines = [
        [f"{title}, {defense}", *(success(attack, defense, name) for name in datasets)]
        for attack, (title, defenses) in attacks.items()
        for defense in defenses
    ]
    return _table(["Backdoor success", *datasets.values()], lines)


def _speed(_: Results) -> str:
    ratios: dict[str, dict[str, str]] = {}
    for record in read_results(RESULTS.with_name("peers.json")):
        ratios.setdefault(record["tool"], {})[record["job"]] = f"{record['ratio']:.2f}"
    lines = [[tool, *by_job.values()] for tool, by_job in ratios.items()]
    return _table(["CPU time ÷ Flower's", *ratios["Flower"]], lines)


_NATURAL_LOSSES = [
    *(Row(f"`{name}`", (name,), "nll") for name in NATURAL),
    Row("Mean", NATURAL, "nll"),
]
_DETAILS = (Column("0.11.0", "0.11.0"), *MAIN, LOGISTIC, BOOSTING)
_OTHER_MODELS = (ROUNDS, ALONE, XGBOOST, LOGISTIC, BOOSTING)
TABLES: dict[str, Callable[[Results], str]] = {
    "main": partial(_scores, ROWS.values(), MAIN),
    "growth": partial(_scores_and_log_losses, GROWTH_ROWS, GROWTH_COLUMNS),
    "shapes": partial(_scores_and_log_losses, SHAPE_ROWS, SHAPE_COLUMNS),
    "texts": partial(_scores_and_log_losses, TEXT_ROWS, SHAPE_COLUMNS),
    "site-counts": partial(_scores_and_log_losses, SITE_COUNT_ROWS, SITE_COUNT_COLUMNS),
    "images": partial(_scores_and_log_losses, IMAGE_ROWS, IMAGE_COLUMNS),
    "other-models": partial(
        _scores, _rows([*CLINICAL, "amazon/bow", "natural", "small", "tables"]), _OTHER_MODELS
    ),
    "natural": partial(
        _scores,
        _NATURAL_LOSSES,
        (ALONE, STATISTICS, ROUNDS, CLIENT_MODELS, FEDAVG, POOLED, POOLED_WITH_SITE),
    ),
    "gaining-sites": _gaining_sites,
    "mixed-teachers": lambda _: mixed_teachers.format_table(
        read_results(RESULTS.with_name("mixed_teachers.json"))
    ),
    "privacy": partial(_scores, _rows(PRIVATE), PRIVACY, format_cell=format_mean_and_interval),
    "other-inputs": _other_inputs,
    "losses": _losses,
    "differences": _differences,
    "traffic": _traffic,
    "flamby": _flamby,
    "leakage": _leakage,
    "backdoors": _backdoors,
    "speed": _speed,
    **{
        metric: partial(_scores, [Row(name, (name,), metric) for name in NON_IID + SMALL], _DETAILS)
        for metric in ("accuracy", "nll", "ece")
    },
}


def render(page: Path, results: Results) -> str:
    """Return the text of one of ``PAGES`` with all its tables updated."""
    text = page.read_text("utf-8")
    return _MARKER.sub(lambda match: f"{match[1]}\n{TABLES[match[2]](results)}\n\n{match[3]}", text)
