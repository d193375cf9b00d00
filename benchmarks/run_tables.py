"""Regenerate the privacy tables of a documentation page from completed runs.

    python -m benchmarks.run_tables docs/audit.md

A comment above each table names its type (a key of ``TABLES``) and one or more run directories
under ``--runs``. The table is left unchanged if any of these is missing. For example:

    <!-- attacks audit-overfit -->
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable, Iterator, Sequence
from functools import reduce
from pathlib import Path
from statistics import fmean
from typing import Any

from fedkd._utils.files import read_json, read_json_or_none, write_text
from fedkd.experiment.results import find_config_dir
from fedkd.report.formatting import DASH, format_interval
from fedkd.report.metrics import aggregate_seeds
from fedkd.report.results import load_results
from fedkd.report.sections.audit import membership_rows
from fedkd.sweep.privacy import METRIC_TITLES, privacy_utility

LEAKS = (
    ("label distribution TV, attack", "label_inference", "tv"),
    ("label distribution TV, best constant guess", "label_inference", "constant_tv"),
    ("membership AUC, confidence", "membership", "confidence", "auc"),
    ("membership AUC, cooperative LiRA", "membership", "cooperative-lira", "auc"),
    ("membership AUC, distilled LiRA", "membership", "distilled-lira", "auc"),
)
TABLE = re.compile(r"^(<!-- (\S+) (\S.*) -->\n)\n?(?:\|.*\n)*\n?", re.MULTILINE)


def update_page(text: str, runs: Path) -> str:
    """Return the page text with each marked table regenerated from the ``runs`` directory."""

    def table(match: re.Match[str]) -> str:
        folders = [runs / name for name in match[3].split()]
        if not all(folder.is_dir() for folder in folders):
            return match[0]
        lines = TABLES[match[2]](*map(find_config_dir, folders))
        return "\n".join((match[1], *lines, "\n"))

    return TABLE.sub(table, text).rstrip() + "\n"


def privacy(run: Path) -> Iterator[str]:
    """Yield utility, epsilon and leakage for the audited privacy sweep that a run belongs to."""
    sweep = read_json(run.parent / "sweep" / "sweep.json")
    yield from _header(f"{len(sweep['seeds'])} seeds", ["Unit", *METRIC_TITLES.values()])
    for trial in sweep["trials"]:
        policy = trial["params"]["privacy"]
        parts = (*policy["mechanism"].values(), policy.get("epsilon"))
        summary = privacy_utility(load_results(run.parent / trial["config_hash"]))
        yield _line("-".join(str(part) for part in parts if part), summary.cells())
    audits = _audits(run.parent / sweep["trials"][0]["config_hash"])
    uniform = aggregate_seeds(
        [_mean_leak(audit["label_inference"], ["uniform_tv"]) for audit in audits]
    )
    measured = {"label_tv": format_interval(uniform.interval)}
    yield _line("a uniform guess", [DASH, *(measured.get(name, DASH) for name in METRIC_TITLES)])


def attacks(run: Path) -> Iterator[str]:
    """Tabulate the first seed's membership inference results, pooled over clients."""
    yield from _header("attack", ["AUC", "TPR at 1% FPR", "epsilon lower bound"])
    for client, attack, auc, rate, _, _, epsilon, _ in membership_rows(_audits(run)[0]):
        if client == "all clients":
            yield _line(attack, [auc, rate, epsilon])


def leaks(*runs: Path) -> Iterator[str]:
    """Tabulate each run's privacy audit metrics, averaged over clients and seeds."""
    yield from _header("mean over clients", [load_results(run)[0].scenario for run in runs])
    audits = [_audits(run) for run in runs]
    for title, group, *keys in LEAKS:
        results = ([_mean_leak(audit[group], keys) for audit in seeds] for seeds in audits)
        yield _line(
            title, [format_interval(aggregate_seeds(values).interval) for values in results]
        )


def _audits(run: Path) -> list[dict[str, Any]]:
    """Load the audit results of a run, skipping seeds that were not audited."""
    files = (read_json_or_none(result.folder.root / "audit.json") for result in load_results(run))
    return [audit for audit in files if audit]


def _mean_leak(group: dict[str, Any], keys: Sequence[str]) -> float | None:
    """Average the metric at the nested path ``keys`` over clients; return None if any lacks it."""
    values = [
        reduce(lambda table, key: table.get(key, {}), keys, client) for client in group.values()
    ]
    return fmean(values) if values and all(isinstance(value, float) for value in values) else None


TABLES: dict[str, Callable[..., Iterator[str]]] = {
    "privacy": privacy,
    "attacks": attacks,
    "leaks": leaks,
}


def _header(first: str, titles: Sequence[str]) -> Iterator[str]:
    yield _line(first, titles)
    yield "|---" * (len(titles) + 1) + "|"


def _line(name: str, cells: Sequence[str]) -> str:
    return f"| {name} | {' | '.join(cells)} |"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("page", type=Path)
    parser.add_argument("--runs", type=Path, default=Path("runs"), help="directory of the runs")
    arguments = parser.parse_args()
    write_text(arguments.page, update_page(arguments.page.read_text("utf-8"), arguments.runs))
