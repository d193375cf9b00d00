"""Findings of the coverage check, and their grouping into one warning per problem."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from fedkd._utils.arrays import Int64Array
from fedkd.errors import SEE_CHECK, Notice

Summary = Mapping[str, Any]
Labels = Mapping[str, Int64Array]

REFERENCE = "the transfer set"
MAX_COLUMNS = 5  # per warning
MAX_SITES = 4  # per column


@dataclass(frozen=True)
class Problem:
    """A kind of finding.

    Attributes:
        code: The code of its warning.
        title: A phrase that starts the warning, such as "Mostly missing".
        remedy: A sentence on what to do about it.
    """

    code: str
    title: str
    remedy: str


@dataclass(frozen=True)
class Finding:
    """A problem in one dataset. It describes private data, so it must never leave a client.

    Attributes:
        problem: What was found.
        site: Name of the site, file or argument.
        count: Number of affected samples.
        total: Number of samples that were examined.
        column: The affected column, if the inputs have columns.
        evidence: A few words, such as "median 5.9, elsewhere 240".
    """

    problem: Problem
    site: str
    count: int
    total: int
    column: str = ""
    evidence: str = ""


def group_findings(findings: Iterable[Finding]) -> list[Notice]:
    """Return one short warning per problem. Its ``details["findings"]`` lists every finding.

    Example:
        >>> silent = Problem("silent", "Silent recordings", "Check the microphone.")
        >>> group_findings([Finding(silent, "north", 12, 80), Finding(silent, "south", 3, 50)])
        ['Silent recordings: north (12 of 80), south (3 of 50). Check the microphone.']
    """
    groups: dict[Problem, dict[str, list[Finding]]] = {}
    for finding in findings:
        groups.setdefault(finding.problem, {}).setdefault(finding.column, []).append(finding)
    notices = []
    for problem, columns in groups.items():
        parts = [_describe_column(column, found) for column, found in columns.items()]
        text = f"{problem.title}: {_join(parts, '; ', MAX_COLUMNS, 'columns')}. {problem.remedy}"
        details = [
            {"site": f.site, "column": f.column, "count": int(f.count), "total": int(f.total)}
            for found in columns.values()
            for f in found
        ]
        # A site can be named by its path, and the evidence can quote cells.
        names = _join([repr(column) for column in columns if column], ", ", MAX_COLUMNS, "columns")
        shareable = f"{problem.title}{f': {names}' if names else ''}. {problem.remedy} {SEE_CHECK}"
        notices.append(Notice(text, code=problem.code, shareable=shareable, findings=details))
    return notices


def _describe_column(column: str, findings: Sequence[Finding]) -> str:
    """List the sites, with each piece of evidence only once."""
    parts = []
    shown = {""}
    for finding in findings:
        evidence = "" if finding.evidence in shown else f": {finding.evidence}"
        shown.add(finding.evidence)
        parts.append(f"{finding.site} ({finding.count:,} of {finding.total:,}{evidence})")
    sites = _join(parts, ", ", MAX_SITES, "sites")
    return f"{column!r} in {sites}" if column else sites


def _join(parts: Sequence[str], separator: str, limit: int, noun: str) -> str:
    if len(parts) <= limit + 1:
        return separator.join(parts)
    return f"{separator.join(parts[:limit])} and {len(parts) - limit} more {noun}"
