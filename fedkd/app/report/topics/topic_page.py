"""The HTML report of a topic modeling run: its topics first, and then their metrics."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from fedkd.app.report.layout import describe_seeds, render_page, write_page
from fedkd.app.report.model_cards import write_model_cards
from fedkd.app.report.sections.scores import scores_section
from fedkd.app.report.summary import write_summary
from fedkd.app.report.topics.topic_summary import summarize_topics
from fedkd.results.formatting import join_words
from fedkd.results.seed_result import load_results

_NOTES = {
    "diversity": "Diversity is the share of distinct words among all top words.",
    "accuracy": "Accuracy is that of a linear classifier on the test documents’ topic proportions.",
    "nmi": "NMI compares the test documents’ largest topics with their classes.",
    "c_v": "C_V is a second measure of coherence.",
    "without teachers": "Without teachers, the student learns from the public documents alone.",
    "best site alone": "The best site alone is chosen for each metric.",
}


def write_topic_report(config_folder: Path) -> Path:
    """Write ``summary.json``, the students' model cards and ``report.html``."""
    results = load_results(config_folder)
    summary = summarize_topics(results)
    write_summary(config_folder, summary)
    write_model_cards(results, summary)
    first = results[0]
    students = {name: _list_topics(scores) for name, scores in first.methods.items()}
    has_scores = first.methods[summary.baseline]["npmi"] is not None
    sizes = {"Public documents": first.num_transfer, "Vocabulary size": first.vocab_size}
    page = render_page(
        "pages/topics.html",
        results,
        title=summary.scenario,
        lead=(_headline(students[summary.baseline]),),
        facts=[
            describe_seeds(results),
            ("Clients", str(len(first.clients))),
            *((name, f"{size:,}") for name, size in sizes.items() if size),
        ],
        seed=first.seed,
        students=students,
        scores=scores_section(summary, _NOTES) if has_scores else "",
    )
    return write_page(config_folder, page)


def _list_topics(scores: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the "number", "words", "npmi" and "size" of a student's topics, the largest first.

    Only a simulation with baselines counts documents. Otherwise, all sizes are 0.
    """
    sizes = scores.get("size_by_topic") or [0] * len(scores["topics"])
    columns = zip(scores["topics"], scores["npmi_by_topic"], sizes, strict=True)
    topics = [
        {"number": number, "words": words, "npmi": npmi, "size": size}
        for number, (words, npmi, size) in enumerate(columns, 1)
    ]
    return sorted(topics, key=lambda topic: -topic["size"])


def _headline(topics: Sequence[Mapping[str, Any]]) -> str:
    """Name the first three topics by their top words, with any shares of the documents."""
    total = sum(topic["size"] for topic in topics)
    names = join_words(
        f"“{' '.join(topic['words'][:3])}”" + (f" ({topic['size'] / total:.0%})" if total else "")
        for topic in topics[:3]
    )
    if total:
        return f"{total:,} documents fall into {len(topics)} topics. The largest are {names}."
    return f"The {len(topics)} topics include {names}."
