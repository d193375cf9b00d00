"""Render matplotlib figures as inline SVG that inherits the page's fonts and colors.

Matplotlib is imported on first use, since that takes longer than writing most reports.

Figures are never scaled, so that text stays legible. A width of ``PANEL_SIZE`` fits a phone screen.
"""

import re
import warnings
from collections.abc import Callable, Sequence
from io import StringIO
from itertools import product
from typing import TYPE_CHECKING, Any

import numpy as np

from fedkd._utils.arrays import Float64Array

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_FONT_SIZE = 8.25  # In points; equals 11 pixels.
# Candidate label positions: offset in points, horizontal alignment, vertical alignment.
_LABEL_POSITIONS = (
    ((0, 7), "center", "bottom"),
    ((0, -7), "center", "top"),
    ((7, 0), "left", "center"),
    ((-7, 0), "right", "center"),
    ((7, 7), "left", "bottom"),
    ((-7, 7), "right", "bottom"),
    ((7, -7), "left", "top"),
    ((-7, -7), "right", "top"),
    ((0, 19), "center", "bottom"),
    ((0, -19), "center", "top"),
)
TEXT_COLOR = "#1d2530"
MUTED_COLOR = "#67707d"
GRID_COLOR = "#d5dae1"
BACKGROUND_COLOR = "#fdfdfc"
BLUE = "#2f74b5"
ORANGE = "#d98324"
GREY = "#8f98a4"

PANEL_SIZE = 3.55  # inches
_TIP = "tip:"

# Colors are replaced with CSS variables so that plots follow the light or dark theme.
_THEME = {
    TEXT_COLOR: "var(--ink)",
    MUTED_COLOR: "var(--muted)",
    GRID_COLOR: "var(--rule)",
    BACKGROUND_COLOR: "var(--paper)",
    BLUE: "var(--blue)",
    ORANGE: "var(--orange)",
    GREY: "var(--grey)",
}
_STYLE: dict[str, Any] = {
    "svg.fonttype": "none",
    "svg.hashsalt": "fedkd",
    "text.parse_math": False,
    "axes.unicode_minus": True,
    "font.size": 8.75,
    "axes.titlesize": 9,
    "axes.titleweight": "bold",
    "axes.titlelocation": "left",
    "axes.labelsize": 8.5,
    "axes.labelcolor": MUTED_COLOR,
    "axes.edgecolor": GRID_COLOR,
    "axes.facecolor": "none",
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.axisbelow": True,
    "figure.facecolor": "none",
    "grid.color": GRID_COLOR,
    "grid.linewidth": 0.6,
    "legend.frameon": False,
    "legend.fontsize": 8.5,
    "text.color": TEXT_COLOR,
    "xtick.color": GRID_COLOR,
    "ytick.color": GRID_COLOR,
    "xtick.labelcolor": MUTED_COLOR,
    "ytick.labelcolor": TEXT_COLOR,
    "xtick.labelsize": 8.5,
    "ytick.labelsize": 8.5,
}


def draw_svg(
    name: str, title: str, size: tuple[float, float], draw: Callable[[Figure], None]
) -> str:
    """Render a figure as ``<svg>`` markup without changing matplotlib's global state.

    Args:
        name: Prefix for element IDs, unique within the page.
        title: Label for screen readers.
        size: Width and height in inches.
        draw: Callback that draws on the empty figure.
    """
    from matplotlib import rc_context  # noqa: PLC0415
    from matplotlib.figure import Figure  # noqa: PLC0415

    style = rc_context(_STYLE)  # type: ignore[arg-type]  # the stubs want literal keys
    with style, warnings.catch_warnings():
        # The browser renders the text, so glyphs missing from matplotlib's fonts do not matter.
        warnings.filterwarnings("ignore", message="Glyph .* missing")
        figure = Figure(figsize=size, layout="constrained")
        draw(figure)
        buffer = StringIO()
        figure.savefig(buffer, format="svg", dpi=192, transparent=True, metadata={"Date": None})
    return _inline(buffer.getvalue(), name, title, size[0])


def tooltip_id(text: str) -> str:
    """Return a matplotlib ``gid`` that :func:`draw_svg` converts to a tooltip with this text."""
    return f"{_TIP}{text}"


def _inline(svg: str, name: str, title: str, width: float) -> str:
    body = svg[svg.index("<svg") :]
    body = re.sub(r"\s*<metadata>.*?</metadata>", "", body, flags=re.DOTALL)
    head, rest = body.split(">", 1)
    rest = re.sub(rf'<g id="{_TIP}([^"]*)">', r"<g><title>\1</title>", rest)
    view = re.search(r'viewBox="[^"]*"', head)
    for pattern, text in ((' id="', f' id="{name}-'), ("url(#", f"url(#{name}-")):
        rest = rest.replace(pattern, text)
    rest = rest.replace('xlink:href="#', f'href="#{name}-').replace("xlink:href=", "href=")
    for color, variable in _THEME.items():
        rest = rest.replace(color, variable)
    label = title.replace("&", "&amp;").replace('"', "&quot;").replace("<", "&lt;")
    return (
        f'<svg {view.group() if view else ""} role="img" aria-label="{label}" '
        f'style="width:{width * 96:.0f}px">{rest}'
    )


def annotate_points(ax: Axes, positions: Float64Array, names: Sequence[str]) -> None:
    """Label the points at ``positions``, shape (num_points, 2), skipping labels that do not fit.

    Labels never overlap points or other labels, and overlap lines only as a last resort.
    """
    from matplotlib.figure import Figure  # noqa: PLC0415
    from matplotlib.transforms import Bbox  # noqa: PLC0415

    figure = ax.get_figure()
    assert isinstance(figure, Figure)
    figure.draw_without_rendering()  # Pixel positions are only valid after layout.
    dots = ax.transData.transform(positions) if len(positions) else positions
    occupied = [Bbox.from_extents(*(dot - 5), *(dot + 5)) for dot in dots]
    lines = [line.get_window_extent().padded(1) for line in ax.lines]
    frame = ax.get_window_extent()
    for index in np.argsort(positions[:, 0], kind="stable"):
        for avoided, (offset, ha, va) in product((lines, []), _LABEL_POSITIONS):
            text = ax.annotate(
                names[index],
                positions[index],
                xytext=offset,
                textcoords="offset points",
                ha=ha,
                va=va,
                size=_FONT_SIZE,
            )
            box = text.get_window_extent().padded(3)
            if (
                not box.count_overlaps([*occupied, *avoided])
                and frame.x0 <= box.x0
                and box.x1 <= frame.x1
                and box.y1 <= frame.y1
            ):
                occupied.append(box)
                break
            text.remove()
