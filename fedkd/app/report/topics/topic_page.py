"""HTML report with topic model metrics and a comparison of student and teacher topics."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from matplotlib.colors import LinearSegmentedColormap
from matplotlib.figure import Figure

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import read_json
from fedkd.app.report.charts.html import Mark, StripChart, StripRow
from fedkd.app.report.charts.svg import BACKGROUND_COLOR, MUTED_COLOR, TEXT_COLOR, draw_svg
from fedkd.app.report.layout import SvgFigure, describe_seeds, render_page, write_page
from fedkd.app.report.leakage import describe_leakage
from fedkd.app.report.model_cards import write_model_cards
from fedkd.app.report.sections.rounds import rounds_section
from fedkd.app.report.sections.scores import scores_section
from fedkd.app.report.summary import TEACHER_PREFIX, write_summary
from fedkd.app.report.topics.topic_summary import headline, summarize_topics
from fedkd.results.formatting import format_bytes, format_number, shorten
from fedkd.results.seed_result import SeedResult, load_results
from fedkd.topics.method import WORD_COUNT_CONTROL

MAX_NUMBERED = 16
MAX_PANELS = 12
SIMILARITY_CAPTION = "1 − Hellinger distance between the topics’ word distributions"
_COLORS = LinearSegmentedColormap.from_list("similarity", ["#eef2f6", "#8fb6dc", "#1f5c99"])
MAX_COMPARED = 6


@dataclass(frozen=True)
class ClientTopics:
    """A client's topics and their similarity to the student's topics.

    ``words`` lists each topic's top words. ``similarity`` is in [0, 1] and has shape
    (num_student_topics, num_client_topics). ``npmi`` is per topic, with NaN if undefined.
    """

    name: str
    words: tuple[tuple[str, ...], ...]
    similarity: Float64Array
    npmi: Float64Array


@dataclass(frozen=True)
class StudentTopics:
    """Top words and NPMI of a student's topics for one seed, with the clients' for comparison."""

    name: str
    seed: int
    words: tuple[tuple[str, ...], ...]
    npmi: Float64Array
    clients: tuple[ClientTopics, ...]

    @property
    def order(self) -> Int64Array:
        """Topic indices in descending order of NPMI, with NaN last."""
        return np.argsort(-np.nan_to_num(self.npmi, nan=-np.inf)).astype(np.int64)

    def titles(self) -> list[str]:
        """Return a short axis label for each topic, sorted by NPMI."""
        return [f"{shorten(', '.join(self.words[t][:3]), 34)} · {t + 1}" for t in self.order]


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


def draw_coherence(student: StudentTopics) -> StripChart:
    """Plot the NPMI of each student topic and of each client's closest topic."""

    def marks(topic: int) -> tuple[Mark, ...]:
        closest = [
            (client, client.npmi[int(client.similarity[topic].argmax())])
            for client in student.clients
        ]
        others = [(client, float(value)) for client, value in closest if np.isfinite(value)]
        npmi = float(student.npmi[topic])
        if not np.isfinite(npmi):
            return ()
        details = "".join(f"; closest topic of {c.name}: {format_number(v)}" for c, v in others)
        tooltip = format_number(npmi) + details
        return (Mark(npmi, "blue", tooltip, seeds=tuple(v for _, v in others)),)

    finite = student.npmi[np.isfinite(student.npmi)]
    titles = zip(student.titles(), map(int, student.order), strict=True)
    dots = " Light dots show each client’s closest topic." if student.clients else ""
    return StripChart(
        ("NPMI",),
        tuple(StripRow(title, (marks(topic),)) for title, topic in titles),
        f"NPMI per topic of {student.name}, seed {student.seed}. Dotted line: mean.{dots}",
        reference_lines=(float(finite.mean()) if len(finite) else None,),
    )


def draw_alignment(student: StudentTopics) -> SvgFigure:
    """Plot one heatmap per client of the similarity between student and client topics."""
    if not student.clients:
        return SvgFigure("No topic alignment is shown because the run has no client topics.")
    clients = student.clients[:MAX_PANELS]
    values = np.concatenate([client.similarity.ravel() for client in clients])
    clim = float(values.min()), float(values.max())
    panels = [
        _draw_heatmap(f"alignment-{index}", client, student.order, clim)
        for index, client in enumerate(clients)
    ]
    total = len(student.clients)
    note = f" Showing the first {MAX_PANELS} of {total} clients." if total > MAX_PANELS else ""
    return SvgFigure(
        f"Similarity between the topics of {student.name} (rows, most coherent first) and of each "
        f"client (columns): {SIMILARITY_CAPTION}. Colors range from {format_number(clim[0], 2)} "
        f"(light) to {format_number(clim[1], 2)} (dark). Columns are sorted so that matching "
        f"topics form a diagonal, and dots mark the best match in each row.{note}",
        "".join(panels),
    )


def _draw_heatmap(
    name: str, client: ClientTopics, order: Int64Array, clim: tuple[float, float]
) -> str:
    matrix = client.similarity[order]
    topics, columns = matrix.shape
    column_order = np.lexsort((-matrix.max(axis=0), matrix.argmax(axis=0)))
    cell = min(0.18, 3.0 / columns)

    def draw(figure: Figure) -> None:
        panel = figure.subplots()
        mesh = panel.pcolormesh(matrix[:, column_order], cmap=_COLORS, vmin=clim[0], vmax=clim[1])
        mesh.set(edgecolor=BACKGROUND_COLOR, linewidth=0.5 if columns <= MAX_NUMBERED else 0)
        mesh.set_rasterized(columns * topics > MAX_NUMBERED**2)
        best = matrix[:, column_order].argmax(axis=1)
        panel.scatter(
            best + 0.5,
            np.arange(topics) + 0.5,
            s=7,
            color=BACKGROUND_COLOR,
            edgecolor=TEXT_COLOR,
            lw=0.6,
        )
        panel.set(xlim=(0, columns), ylim=(topics, 0), aspect="equal")
        panel.set_title(shorten(client.name, 30))
        for axis, texts in ((panel.xaxis, column_order + 1), (panel.yaxis, order + 1)):
            step = math.ceil(len(texts) / MAX_NUMBERED)
            ticks = np.arange(0, len(texts), step)
            axis.set_ticks(ticks + 0.5, [str(text) for text in texts[::step]])
        panel.tick_params(length=0, labelsize=8, labelcolor=MUTED_COLOR)
        panel.spines[:].set_visible(False)

    size = (max(1.8, 0.5 + cell * columns), max(1.2, 0.6 + cell * topics))
    return draw_svg(name, f"Topics of {client.name}", size, draw)
