"""The HTML report of a topic modeling run: its topics first, and then their metrics."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fedkd.app.report.charts.html import Mark, StripChart, StripRow
from fedkd.app.report.layout import describe_seeds, render_page, write_page
from fedkd.app.report.leakage import describe_leakage
from fedkd.app.report.model_cards import write_model_cards
from fedkd.app.report.sections.scores import scores_section
from fedkd.app.report.summary import Summary, write_summary
from fedkd.app.report.topics.topic_summary import summarize_topics
from fedkd.results.formatting import format_bytes, format_interval, format_number, shorten
from fedkd.results.seed_result import load_results, mean_bytes_sent


def write_topic_report(config_folder: Path) -> Path:
    """Write ``summary.json``, the students' model cards and ``report.html``."""
    results = load_results(config_folder)
    summary = summarize_topics(results)
    write_summary(config_folder, summary)
    write_model_cards(results, summary)
    first = results[0]
    page = render_page(
        "pages/topics.html",
        results,
        title=summary.scenario,
        lead=(_headline(summary),),
        leakage=describe_leakage(results),
        facts=[
            describe_seeds(results),
            ("Clients", str(len(first.clients))),
            ("Public documents", f"{first.num_transfer:,}"),
            ("Vocabulary size", f"{first.vocab_size:,}"),
            ("Sent by clients", format_bytes(mean_bytes_sent(results))),
        ],
        seed=first.seed,
        students=first.methods,
        scores=scores_section(summary),
        coherence=draw_coherence(first.methods[summary.baseline], summary.baseline),
    )
    return write_page(config_folder, page)


def _headline(summary: Summary) -> str:
    """Compare the first student's coherence with that of the controls."""
    student = summary.row(summary.baseline)
    if student is None or student.mean("npmi") is None:
        return "The server has no documents on which to score the topics."
    rows = (row for row in (student, *summary.baselines) if row.mean("npmi") is not None)
    values = [f"{format_interval(row.metrics['npmi'].interval)} ({row.name})" for row in rows]
    return f"The topics’ coherence, as NPMI, is {', '.join(values)}."


def draw_coherence(scores: Mapping[str, Any], name: str) -> StripChart:
    """Plot the NPMI of each topic of the student with this ``name``, the most coherent first."""
    topics = enumerate(zip(scores["topics"], scores["npmi_by_topic"], strict=True), 1)
    scored = [(npmi, number, words) for number, (words, npmi) in topics if npmi is not None]
    rows = tuple(
        StripRow(
            f"{shorten(', '.join(words[:3]), 34)} · {number}",
            ((Mark(npmi, "blue", format_number(npmi)),),),
        )
        for npmi, number, words in sorted(scored, reverse=True)
    )
    caption = f"NPMI per topic of {name}. Dotted line: mean."
    return StripChart(("NPMI",), rows, caption, reference_lines=(scores["npmi"],))
