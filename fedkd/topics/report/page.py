"""The page about students that are topic models: their measures, and their topics side by side."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from fedkd.arrays import Float64Array
from fedkd.files import read_json, write_text
from fedkd.report.formatting import byte_text, number
from fedkd.report.leakage import leak_sentences
from fedkd.report.measures import ScoreGroup, ScoreRow, score_cell
from fedkd.report.model_cards import write_model_cards
from fedkd.report.results import SeedResult, load_results
from fedkd.report.skeleton import render_page, seeds_fact, write_page
from fedkd.report.summary import TEACHER, Summary, write_summary
from fedkd.topics.report.plots import (
    LIKENESS,
    PartyTopics,
    StudentTopics,
    draw_alignment,
    draw_coherence,
)
from fedkd.topics.report.rounds import rounds_section
from fedkd.topics.report.summary import (
    MEASURES,
    headline,
    markdown_table,
    summarise_topics,
)

MOST_COMPARED = 6


def write_topic_report(config_folder: Path) -> Path:
    """Write ``summary.json``, ``summary.md``, the students' model cards and ``report.html``.

    Raises:
        DataError: no seed has finished.
    """
    results = load_results(config_folder)
    summary = summarise_topics(results)
    write_summary(config_folder, summary)
    write_text(config_folder / "summary.md", markdown_table(summary))
    write_model_cards(results, summary)
    student = load_student_topics(results[0], summary.baseline)
    return write_page(config_folder, render_topic_report(results, summary, student))


def render_topic_report(
    results: Sequence[SeedResult], summary: Summary, student: StudentTopics
) -> str:
    """Return the page as HTML; it shows the topics of one student."""
    shown = student.parties[:MOST_COMPARED]
    return render_page(
        "pages/topics.html",
        results,
        title=summary.scenario,
        lead=(headline(summary),),
        leak=leak_sentences(results),
        facts=_facts(results, student),
        table_note=_table_note(summary),
        measures=list(MEASURES.values()),
        groups=_groups(summary),
        topics_note=_topics_note(student, shown),
        student=student.name,
        parties=[party.name for party in shown],
        topics=[_topic_row(student, int(topic), shown) for topic in student.order],
        coherence=draw_coherence(student),
        alignment=draw_alignment(student),
        rounds=rounds_section(results),
    )


def load_student_topics(result: SeedResult, student: str) -> StudentTopics:
    """Read the topics of a student, and the parties' beside them, from a seed's ``topics.json``."""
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
            PartyTopics(
                party,
                words(TEACHER + party),
                np.asarray(match["likeness"], np.float64),
                npmi(TEACHER + party),
            )
            for party, match in values["matches"][student].items()
        ),
    )


def _facts(results: Sequence[SeedResult], student: StudentTopics) -> list[tuple[str, str]]:
    first = results[0]
    counts = first.methods[student.name].get("parameters", {})
    names = {"built": "", "with_encoder": " with its encoder"}
    parameters = (f"{counts[key]:,}{name}" for key, name in names.items() if key in counts)
    return [
        seeds_fact(results),
        ("Parties", str(len(student.parties))),
        ("Public documents", f"{first.transfer_rows:,}"),
        ("Words agreed on", f"{first.words:,}"),
        ("Parameters", ", ".join(parameters)),
        ("Rounds", str(len(first.rounds) or 1)),
        ("Sent by parties", byte_text(sum(sent for sent, _ in first.traffic.values()))),
    ]


def _table_note(summary: Summary) -> str:
    if len(summary.seeds) == 1:
        spread = "One seed, so figures have no interval and differences may be chance."
    else:
        spread = (
            f"Mean ± half width of the 95 % Student-t interval over {len(summary.seeds)} seeds, "
            "not corrected for the number of comparisons."
        )
    return (
        f"{spread} The second line is the difference from {summary.baseline}, paired by seed, bold "
        "and coloured where its interval excludes zero (green is better)."
    )


def _groups(summary: Summary) -> list[ScoreGroup]:
    groups: dict[str, list[ScoreRow]] = {
        "Students": [],
        "Parties’ own models": [],
        "References": [],
    }
    for model in summary.models:
        cells = tuple(
            score_cell(measure, model.measures[key], model.paired.get(key))
            for key, measure in MEASURES.items()
        )
        group = (
            "Students"
            if model.is_method
            else "Parties’ own models"
            if model.name.startswith(TEACHER)
            else "References"
        )
        kind = "baseline" if model.name == summary.baseline else ""
        groups[group].append(ScoreRow(model.name, cells, kind))
    return [ScoreGroup(title, tuple(rows)) for title, rows in groups.items() if rows]


def _topics_note(student: StudentTopics, shown: Sequence[PartyTopics]) -> str:
    note = (
        f"Top words of every topic of {student.name} (seed {student.seed}), most coherent first, "
        "with its NPMI."
    )
    if not shown:
        return note
    few = len(shown) == len(student.parties)
    cut = "" if few else f" The first {len(shown)} of {len(student.parties)} parties."
    return (
        f"{note} Beside it each party’s topic that is most like it, words in common in bold, with "
        f"their likeness ({LIKENESS}).{cut}"
    )


def _topic_row(
    student: StudentTopics, topic: int, parties: Sequence[PartyTopics]
) -> Mapping[str, object]:
    """Return a topic's words and, for each party, the words of the topic that is most like it."""
    matches = []
    for party in parties:
        best = int(party.likeness[topic].argmax())
        words = [(word, word in student.words[topic]) for word in party.words[best]]
        likeness = number(float(party.likeness[topic, best]), 2)
        matches.append((words, f"topic {best + 1}, {likeness}"))
    return {
        "words": " ".join(student.words[topic]),
        "note": f"topic {topic + 1}, {number(float(student.npmi[topic]))}",
        "matches": matches,
    }
