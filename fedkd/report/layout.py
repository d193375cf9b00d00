"""The skeleton of every report page: one HTML file that needs nothing but itself.

A template in ``templates/pages/`` supplies the content; its ``<h2>`` headings form the navigation.
"""

from __future__ import annotations

import re
from base64 import b64encode
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any
from urllib.parse import quote

from fedkd._utils.files import read_json_or_none, read_text_or_none, write_text
from fedkd.report.formatting import join_words
from fedkd.report.parts import render_template
from fedkd.report.results import SeedResult

_MAX_SEEDS = 6  # that are named
_TO_A_FILE = re.compile(r'<a href="(?![#/]|[a-z]+:)')


@dataclass(frozen=True)
class SvgFigure:
    """Inline SVG with its caption; without ``svg`` the caption says what is missing.

    Several ``<svg>`` one after another are panels, which stand side by side where there is room.
    """

    caption: str
    svg: str | None = None


def write_page(config_folder: Path, page: str) -> Path:
    """Write ``report.html`` in a configuration's folder, and a copy in the scenario's above it.

    Links to other files, which are relative to the configuration's folder, lead to them from both.
    """
    above = _TO_A_FILE.sub(lambda link: f"{link.group()}{quote(config_folder.name)}/", page)
    write_text(config_folder.parent / "report.html", above)
    write_text(config_folder / "report.html", page)
    return config_folder / "report.html"


def render_page(
    template: str,
    results: Sequence[SeedResult],
    *,
    title: str,
    lead: Sequence[str],
    leakage: Sequence[str] = (),
    facts: Sequence[tuple[str, str]] = (),
    kind: str = "",
    **values: Any,
) -> str:
    """Return a whole page: head, warnings, content, and how the results came about.

    Args:
        template: path of the content template, relative to ``templates/``.
        results: the seeds that the page is about; their warnings, scenario and versions are shown.
        title: the page's heading.
        lead: what to read first: the result, and after it what limits it.
        leakage: what the clients gave away for it.
        facts: names and values below the lead.
        kind: what kind of report this is, above the title.
        values: what the content's template names.
    """
    folders = [result.folder for result in results]
    texts = (read_text_or_none(folder.scenario) for folder in folders)
    environments = (read_json_or_none(folder.root / "environment.json") for folder in folders)
    script = render_template("report.js")
    body, sections = _number_sections(render_template(template, **values))
    return render_template(
        "base.html",
        warnings=_warnings(results),
        script=script,
        script_hash=b64encode(sha256(script.encode()).digest()).decode(),
        sections=sections,
        title=title or "fedkd run",
        lead=lead,
        leak=leakage,
        facts=facts,
        kind=kind,
        content=body,
        seeds=len(results),
        scenario=next(filter(None, texts), None),
        environment=_flat(next(filter(None, environments), None)),
        fingerprints=[(r.seed, *pair) for r in results for pair in r.fingerprints.items()],
    )


def describe_seeds(results: Sequence[SeedResult]) -> tuple[str, str]:
    """Return which seeds there are as one of a page's facts; of many their number."""
    if len(results) > _MAX_SEEDS:
        return "Seeds", str(len(results))
    return "Seeds" if len(results) > 1 else "Seed", join_words(r.seed for r in results)


def _number_sections(html: str) -> tuple[str, list[tuple[str, str]]]:
    """Give the sections of a page their ids; return them with their headings beside the page."""
    sections: list[tuple[str, str]] = []

    def heading(match: re.Match[str]) -> str:
        sections.append((f"section-{len(sections) + 1}", match.group(1)))
        return f'<h2 id="{sections[-1][0]}">{match.group(1)}</h2>'

    return re.sub(r"<h2>([^<]+)</h2>", heading, html), sections


def _warnings(results: Sequence[SeedResult]) -> list[str]:
    """Return every warning once, with its seeds where others do not have it."""
    seeds: dict[str, list[int]] = {}
    for result in results:
        for warning in dict.fromkeys(result.warnings):
            seeds.setdefault(warning, []).append(result.seed)
    return [
        warning
        if len(numbers) == len(results)
        else f"{warning} (seed{'s' if len(numbers) > 1 else ''} {join_words(numbers)})"
        for warning, numbers in seeds.items()
    ]


def _flat(values: Any, prefix: str = "") -> list[tuple[str, str]]:
    """Return nested tables as lines of name and value."""
    lines: list[tuple[str, str]] = []
    for key, value in (values if isinstance(values, dict) else {}).items():
        if isinstance(value, dict):
            lines.extend(_flat(value, f"{prefix}{key} "))
        else:
            text = ", ".join(map(str, value)) if isinstance(value, list) else str(value)
            lines.append((f"{prefix}{key}", text))
    return lines
