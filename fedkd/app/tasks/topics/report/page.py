"""HTML report with topic model metrics and a comparison of student and teacher topics."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_json
from fedkd.app.report.export.model_cards import write_model_cards
from fedkd.app.report.formatting import format_bytes
from fedkd.app.report.layout import describe_seeds, render_page, write_page
from fedkd.app.report.results import SeedResult, load_results
from fedkd.app.report.sections.leakage import describe_leakage
from fedkd.app.report.sections.rounds import rounds_section
from fedkd.app.report.sections.scores import scores_section
from fedkd.app.report.summary import TEACHER_PREFIX, write_summary
from fedkd.app.tasks.topics.report.plots import (
    ClientTopics,
    StudentTopics,
    draw_alignment,
    draw_coherence,
)
from fedkd.app.tasks.topics.report.summary import (
    headline,
    summarize_topics,
)
from fedkd.topics.method import WORD_COUNT_CONTROL

MAX_COMPARED = 6


def write_topic_report(config_folder: Path) -> Path:
    """Write ``summary.json``, the students' model cards and ``report.html``."""
    results = load_results(config_folder)
    summary = summarize_topics(results)
    write_summary(config_folder, summary)
    write_model_cards(results, summary)
    student = load_student_topics(results[0], summary.baseline)
    has_control = WORD_COUNT_CONTROL in results[0].baselines
    page = render_page(
        "pages/topics.html",
        results,
        title=summary.scenario,
        lead=headline(summary),
        leakage=describe_leakage(results),
        facts=_overview(results, student),
        scores=scores_section(summary),
        student=student,
        control=load_student_topics(results[0], WORD_COUNT_CONTROL) if has_control else None,
        clients=student.clients[:MAX_COMPARED],
        coherence=draw_coherence(student),
        alignment=draw_alignment(student),
        rounds=rounds_section(results, ("npmi", "perplexity")),
    )
    return write_page(config_folder, page)


def load_student_topics(result: SeedResult, student: str) -> StudentTopics:
    """Load a student's or control's topics, and any clients', from a seed's ``topics.json``."""
    values = read_json(result.folder.root / "topics.json")

    def words(model: str) -> tuple[tuple[str, ...], ...]:
        return tuple(tuple(topic) for topic in values["topics"][model])

    def npmi(model: str) -> Float64Array:
        return np.array([np.nan if v is None else v for v in values["npmi"][model]], np.float64)

    return StudentTopics(
        student,
        result.seed,
        words(student),
        npmi(student),
        tuple(
            ClientTopics(
                client,
                words(TEACHER_PREFIX + client),
                np.asarray(match["similarity"], np.float64),
                npmi(TEACHER_PREFIX + client),
            )
            for client, match in values["matches"].get(student, {}).items()
        ),
    )


def _overview(results: Sequence[SeedResult], student: StudentTopics) -> list[tuple[str, str]]:
    first = results[0]
    counts = first.methods[student.name].get("parameters", {})
    names = {"built": "", "with_encoder": " with its encoder"}
    if counts.get("with_encoder") == counts.get("built"):
        del names["with_encoder"]
    parameters = (f"{counts[key]:,}{name}" for key, name in names.items() if key in counts)
    return [
        describe_seeds(results),
        ("Clients", str(len(student.clients))),
        ("Public documents", f"{first.num_transfer:,}"),
        ("Vocabulary size", f"{first.vocab_size:,}"),
        ("Parameters", ", ".join(parameters)),
        ("Rounds", str(len(first.rounds) or 1)),
        ("Sent by clients", format_bytes(sum(sent for sent, _ in first.traffic.values()))),
    ]
