"""Drawings of a student's topics: how coherent each is, and how they match those of the clients."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from matplotlib.colors import LinearSegmentedColormap
from matplotlib.figure import Figure

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.report.charts.html import Mark, StripChart, StripRow
from fedkd.report.charts.svg import BACKGROUND_COLOR, MUTED_COLOR, TEXT_COLOR, draw_svg
from fedkd.report.formatting import format_number, shorten
from fedkd.report.layout import SvgFigure

MAX_NUMBERED, MAX_PANELS = 16, 12
SIMILARITY_CAPTION = "1 − Hellinger distance between the words of the documents that use two topics"
_COLORS = LinearSegmentedColormap.from_list("similarity", ["#eef2f6", "#8fb6dc", "#1f5c99"])


@dataclass(frozen=True)
class ClientTopics:
    """A client's topics beside the student's.

    ``words`` hold each topic's top words, best first; ``similarity`` (student topics, client topics)
    lies in [0, 1], 1 for the same topic; ``npmi`` (client topics,) is NaN where it is not known.
    """

    name: str
    words: tuple[tuple[str, ...], ...]
    similarity: Float64Array
    npmi: Float64Array


@dataclass(frozen=True)
class StudentTopics:
    """The topics of one student on one seed, as :class:`ClientTopics`, and those of the clients."""

    name: str
    seed: int
    words: tuple[tuple[str, ...], ...]
    npmi: Float64Array
    clients: tuple[ClientTopics, ...]

    @property
    def order(self) -> Int64Array:
        """The topics' numbers, most coherent first; topics without a value last."""
        return np.argsort(-np.nan_to_num(self.npmi, nan=-np.inf)).astype(np.int64)

    def titles(self) -> list[str]:
        """Return a short name for each topic in this order."""
        return [f"{shorten(', '.join(self.words[t][:3]), 34)} · {t + 1}" for t in self.order]


def draw_coherence(student: StudentTopics) -> StripChart:
    """Return each topic's NPMI, with that of the clients' most alike topics."""

    def marks(topic: int) -> tuple[Mark, ...]:
        closest = [
            (client, client.npmi[int(client.similarity[topic].argmax())])
            for client in student.clients
        ]
        others = [(client, float(value)) for client, value in closest if np.isfinite(value)]
        own = float(student.npmi[topic])
        if not np.isfinite(own):
            return ()
        told = "".join(f"; most like it at {p.name} {format_number(value)}" for p, value in others)
        return (
            Mark(own, "blue", f"{format_number(own)}{told}", seeds=tuple(v for _, v in others)),
        )

    known = student.npmi[np.isfinite(student.npmi)]
    titles = zip(student.titles(), map(int, student.order), strict=True)
    dots = " Pale dots: the clients’ most alike topics." if student.clients else ""
    return StripChart(
        ("NPMI",),
        tuple(StripRow(title, (marks(topic),)) for title, topic in titles),
        f"NPMI of every topic of {student.name}, seed {student.seed}; the dotted line is their "
        f"mean.{dots}",
        reference_lines=(float(known.mean()) if len(known) else None,),
    )


def draw_alignment(student: StudentTopics) -> SvgFigure:
    """Draw how alike the student's topics and each client's are, one panel a client.

    A client's topics are put in the order in which they best follow the student's, so that a good
    alignment shows as a diagonal.
    """
    if not student.clients:
        return SvgFigure("The alignment is left out: the run has no clients’ topics to show.")
    clients = student.clients[:MAX_PANELS]
    every = np.concatenate([client.similarity.ravel() for client in clients])
    ends = float(every.min()), float(every.max())
    numbers = [int(topic) + 1 for topic in student.order]
    panels = [
        _draw_likeness(f"alignment-{place}", client, student.order, numbers, ends)
        for place, client in enumerate(clients)
    ]
    few = len(clients) == len(student.clients)
    cut = "" if few else f" The first {MAX_PANELS} of {len(student.clients)} clients."
    return SvgFigure(
        f"How alike the topics of {student.name} (down, most coherent first) and of each client "
        f"(across) are: {SIMILARITY_CAPTION}. The palest is {format_number(ends[0], 2)}, the darkest "
        f"{format_number(ends[1], 2)}. Clients’ topics are ordered by the topic that they are most like, "
        "so that topics which correspond lie on a diagonal; "
        f"dots mark the best match of each row.{cut}",
        "".join(panels),
    )


def _draw_likeness(
    name: str,
    client: ClientTopics,
    order: Int64Array,
    numbers: Sequence[int],
    ends: tuple[float, float],
) -> str:
    """Return a client's likeness (student topics, client topics), colored between both ends."""
    likeness = client.similarity[order]
    topics, columns = likeness.shape
    across = np.lexsort((-likeness.max(axis=0), likeness.argmax(axis=0)))
    cell = min(0.18, 3.0 / columns)

    def draw(figure: Figure) -> None:
        panel = figure.subplots()
        mesh = panel.pcolormesh(likeness[:, across], cmap=_COLORS, vmin=ends[0], vmax=ends[1])
        mesh.set(edgecolor=BACKGROUND_COLOR, linewidth=0.5 if columns <= MAX_NUMBERED else 0)
        mesh.set_rasterized(columns * topics > MAX_NUMBERED**2)
        best = likeness[:, across].argmax(axis=1)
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
        for axis, texts in ((panel.xaxis, across + 1), (panel.yaxis, np.asarray(numbers))):
            step = math.ceil(len(texts) / MAX_NUMBERED)
            shown = np.arange(0, len(texts), step)
            axis.set_ticks(shown + 0.5, [str(text) for text in texts[::step]])
        panel.tick_params(length=0, labelsize=8, labelcolor=MUTED_COLOR)
        panel.spines[:].set_visible(False)

    size = (max(1.8, 0.5 + cell * columns), max(1.2, 0.6 + cell * topics))
    return draw_svg(name, f"Topics of {client.name}", size, draw)
