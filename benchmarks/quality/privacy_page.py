"""Update the privacy-utility page and its plot: ``python -m benchmarks.quality.privacy_page``."""

from __future__ import annotations

import re

import matplotlib as mpl
import pandas as pd
from matplotlib.figure import Figure

from benchmarks.evidence import REPORTS
from benchmarks.quality.full.plots import ORANGE, PURPLE, STYLE, TEAL
from benchmarks.quality.privacy import DATASETS, RESULTS

TITLES = dict(zip(DATASETS, ("Banking77", "CLINC150", "AG News", "SST-2"), strict=True))
SERIES = {
    ("distributed", "iid"): ("Prototypes, distributed noise", TEAL, "o-"),
    ("local", "iid"): ("Prototypes, local noise", "#56b4e9", "o-"),
    ("dp-sgd", "iid"): ("DP-SGD teachers, IID", ORANGE, "s-"),
    ("dp-sgd", "dirichlet"): ("DP-SGD teachers, non-IID", ORANGE, "^:"),
    ("client", "iid"): ("Client-level prototypes, IID", PURPLE, "D"),
    ("client", "dirichlet"): ("Client-level prototypes, non-IID", PURPLE, "x"),
}


def load_runs() -> pd.DataFrame:
    runs = pd.read_json(RESULTS)
    runs[["dataset", "setting", "ε", "partition", "seed"]] = runs.run.str.split("/", expand=True)
    groups = runs.astype({"ε": int}).groupby(["setting", "partition"])
    return pd.concat(groups.get_group(key).assign(Mechanism=s[0]) for key, s in SERIES.items())


def table(runs: pd.DataFrame, index: list[str], column: str, titles: dict[str, str]) -> str:
    """Tabulate the mean accuracy, with the mean ECE in parentheses."""
    rows = [[*index, *titles.values()], ["---"] * (len(index) + len(titles))]
    for key, group in runs.groupby(index, sort=False):
        means = group.groupby(column)[["accuracy", "ece"]].mean().loc[list(titles)]
        rows.append([*map(str, key), *(f"{a:.3f} ({e:.2f})" for a, e in means.to_numpy())])
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def plot(runs: pd.DataFrame) -> Figure:
    figure = Figure(figsize=(9, 3.4), layout="constrained")
    for ax, dataset in zip(figure.subplots(1, 4, sharey=True), DATASETS, strict=True):
        for label, color, style in SERIES.values():
            scores = (
                runs[(runs.dataset == dataset) & (runs.Mechanism == label)].groupby("ε").accuracy
            )
            ax.plot(scores.mean(), style, color=color, label=label, markersize=4)
            ax.vlines(scores.min().index, scores.min(), scores.max(), color=color)
        ax.set(title=TITLES[dataset], xlabel="ε", xscale="log")
        ax.set_xticks([1, 3, 8], ["1", "3", "8"])
        ax.minorticks_off()
    figure.axes[0].set_ylabel("Test accuracy")
    figure.legend(
        *ax.get_legend_handles_labels(), loc="outside lower center", ncols=3, frameon=False
    )
    return figure


def main() -> None:
    runs, page = load_runs(), REPORTS / "privacy.md"
    ablation = pd.read_json(RESULTS.with_stem("prototype_ablation"))
    conditions = {name: name.capitalize() for name in ablation.condition}
    tables = [
        table(runs, ["Mechanism", "ε"], "dataset", TITLES),
        table(ablation.assign(Variant=ablation.variant), ["Variant"], "condition", conditions),
    ]
    text = re.sub(r"(?m)(^\|.*\n)+", lambda _: tables.pop(0), page.read_text("utf-8"))
    page.write_text(text, "utf-8")
    with mpl.rc_context(STYLE):
        plot(runs).savefig(REPORTS / "privacy.svg", metadata={"Date": None})


if __name__ == "__main__":
    main()
