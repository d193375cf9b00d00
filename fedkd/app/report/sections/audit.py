"""Privacy audit results as a report section and as terminal tables."""

from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from typing import TYPE_CHECKING, Any

from fedkd.app.report.charts.html import LegendEntry, Mark, StripChart, StripRow
from fedkd.app.report.charts.svg import PANEL_SIZE, TEXT_COLOR, draw_svg
from fedkd.app.report.layout import SvgFigure
from fedkd.app.report.parts import render_template
from fedkd.app.report.terminal.table import print_notes, print_table
from fedkd.metrics.intervals import confidence_interval
from fedkd.results.formatting import DASH, format_number
from fedkd.results.seed_result import SeedResult

if TYPE_CHECKING:
    from matplotlib.figure import Figure

Audit = Mapping[str, Any]
"""The contents of one seed's ``audit.json``."""
MAX_CLIENTS = 20
_ATTACKS = {
    "confidence": ("blue", "confidence"),
    "cooperative-lira": ("orange", "cooperative LiRA"),
    "distilled-lira": ("purple", "distilled LiRA"),
    "open-set": ("grey", "open-set odds"),
}
_OTHER_STYLE = ("red", "strongest other attack")
_ESTIMATORS = {
    "tv": ("blue", "attack"),
    "constant_tv": ("grey", "best constant guess"),
    "uniform_tv": ("grey hollow", "uniform guess"),
}


def print_audit(audit: Audit) -> None:
    """Print the results of the privacy audit's inference attacks for one seed."""
    print(f"seed {audit['seed']}")
    if audit["label_inference"]:
        keys = ("tv", "uniform_tv", "constant_tv", "kl", "uniform_kl")
        rows = [
            (client, *(format_number(metrics[key]) for key in keys))
            for client, metrics in audit["label_inference"].items()
        ]
        titles = ("TV", "uniform TV", "constant TV", "KL", "uniform KL")
        print_table(("label inference", *titles), rows, left=len(keys) + 1)
        print_notes(
            "Total variation (TV) and KL divergence from the true class distribution; lower leaks "
            "more. Uniform, constant: "
            "baseline guesses that use no releases."
        )
    members = membership_rows(audit)
    if members:
        header = (
            "membership",
            "attack",
            "AUC",
            "TPR at 1%",
            "TPR at 0.1%",
            "n",
            "eps >=",
            "eps <=",
        )
        print_table(header, members, left=len(header))
    print_notes(*describe_attacks([audit]), *audit["notes"])
    print_notes(*(f"PRIVACY VIOLATION  {line}" for line in audit["violations"]))


def audit_section(results: Sequence[SeedResult]) -> str:
    """Render the audit section, or return an empty string if no seed was audited."""
    audits = [result.audit for result in results if "label_inference" in result.audit]
    if not audits:
        return ""
    first = f"seed {audits[0]['seed']}"
    many = len(audits) > 1
    return render_template(
        "sections/audit.html",
        seeds=f"{len(audits)} of {len(results)} seeds" if many else first,
        notes=list(dict.fromkeys(note for audit in audits for note in audit["notes"])),
        labels=_draw_label_inference(audits),
        members=_draw_membership(audits),
        roc=_draw_roc(audits[0]),
        rows=membership_rows(audits[0]),
        seed=first,
        sentences=describe_attacks(audits),
    )


def membership_rows(audit: Audit) -> list[tuple[str, ...]]:
    """Tabulate one seed's membership inference results per client and attack, then pooled."""
    clients = dict(audit.get("membership") or {})
    if audit.get("membership_pooled"):
        clients["all sites"] = audit["membership_pooled"]
    return [
        (
            client,
            attack,
            _format_estimate(metrics["auc"], metrics["low"], metrics["high"]),
            _format_tpr(metrics, "1pct"),
            _format_tpr(metrics, "0.1pct"),
            str(metrics["n"]),
            format_number(metrics["epsilon_lower"]),
            _format_epsilon_bound(metrics),
        )
        for client, attacks in clients.items()
        for attack, metrics in attacks.items()
    ]


def describe_attacks(audits: Sequence[Audit]) -> list[str]:
    """Summarize the embedding attacks in sentences."""
    lines = []
    for client, metrics in audits[0].get("embeddings", {}).items():
        if metrics.get("n"):
            rate = _format_estimate(metrics["nearest_is_private"], metrics["low"], metrics["high"])
            lines.append(
                f"Embeddings of {client}: the nearest neighbor is a training sample at a rate of "
                f"{rate} (n = {metrics['n']}, chance 0.5). The median distance is "
                f"{metrics['private_distance']:.3g} to training samples and "
                f"{metrics['control_distance']:.3g} to equally many non-members."
            )
    return lines


def _format_tpr(metrics: Mapping[str, Any], level: str) -> str:
    name = f"tpr_at_{level}"
    if metrics[name] is None:
        return DASH
    return _format_estimate(metrics[name], metrics[f"{name}_low"], metrics[f"{name}_high"])


def _format_estimate(value: float, low: float, high: float) -> str:
    return f"{format_number(value)} [{format_number(low)}, {format_number(high)}]"


def _format_epsilon_bound(metrics: Mapping[str, Any]) -> str:
    if "epsilon_upper" not in metrics:
        return ""
    return "none" if metrics["epsilon_upper"] is None else format_number(metrics["epsilon_upper"])


def _draw_label_inference(audits: Sequence[Audit]) -> StripChart:
    """Chart the error of the label inference attacks and baselines for each client."""
    seeds = [audit["label_inference"] for audit in audits if audit["label_inference"]]

    def marks(client: str) -> tuple[Mark, ...]:
        values = {key: [s[client][key] for s in seeds if client in s] for key in _ESTIMATORS}
        return tuple(
            _mark(per_seed, *_ESTIMATORS[key], bounds=confidence_interval(per_seed).bounds)
            for key, per_seed in values.items()
        )

    rows = tuple(StripRow(client, (marks(client),)) for client in _clients(seeds))
    return StripChart(
        ("Total variation distance from the true class distribution",),
        rows,
        "The attacker estimates a site’s class distribution as its mean prediction on the "
        "transfer set. A smaller distance means more leakage. The gray baselines use no releases, "
        "so only an attack that beats both indicates leakage.",
        legend=_legend(_ESTIMATORS, rows),
    )


def _draw_membership(audits: Sequence[Audit]) -> StripChart:
    """Chart the membership inference AUC per client and attack, with the first seed's interval."""
    seeds = [audit["membership"] for audit in audits if audit.get("membership")]

    def marks(client: str) -> Iterator[Mark]:
        for attack, style in _ATTACKS.items():
            if runs := [seed[client][attack] for seed in seeds if attack in seed.get(client, {})]:
                yield _mark([run["auc"] for run in runs], *style, (runs[0]["low"], runs[0]["high"]))
        others = [_strongest_other(seed.get(client, {})) for seed in seeds]
        if runs := [metrics for other in others for metrics in other.values()]:
            bounds = runs[0]["low"], runs[0]["high"]
            yield _mark([run["auc"] for run in runs], *_OTHER_STYLE, bounds)

    cells = {client: tuple(marks(client)) for client in _clients(seeds)}
    rows = tuple(StripRow(client, (cell,)) for client, cell in cells.items() if cell)
    return StripChart(
        ("AUC",),
        rows,
        "AUC is the probability that the attack ranks a training sample above a non-member of the "
        "same class; the dashed line is chance.",
        reference_lines=(0.5,),
        legend=_legend({**_ATTACKS, "other": _OTHER_STYLE}, rows),
    )


def _strongest_other(attacks: Mapping[str, Any]) -> dict[str, Any]:
    """Return the best attack without a style of its own, if any. The table lists all of them."""
    others = sorted(attacks.keys() - _ATTACKS.keys(), key=lambda name: (attacks[name]["auc"], name))
    return {name: attacks[name] for name in others[-1:]}


def _draw_roc(audit: Audit) -> SvgFigure | None:
    """Plot the pooled attacks' ROC curves on logarithmic axes (Carlini et al., S&P 2022)."""
    pooled = audit.get("membership_pooled") or {}
    shown = {name: pooled[name] for name in _ATTACKS if name in pooled} | _strongest_other(pooled)
    curves = {name: metrics["roc"] for name, metrics in shown.items()}
    if not curves:
        return None

    def draw(figure: Figure) -> None:
        ax = figure.subplots()
        limits = (min(0.1, *(fpr[0] for fpr, _ in curves.values())), 1)
        for name, (fpr, tpr) in curves.items():
            color, label = _ATTACKS.get(name, (_OTHER_STYLE[0], name))
            ax.loglog(fpr, tpr, color=f"tab:{color}", label=label)
        ax.plot(limits, limits, ls="--", lw=1, color=TEXT_COLOR, label="chance")
        ax.set(xlabel="false positive rate", ylabel="true positive rate", xlim=limits, ylim=limits)
        ax.xaxis.set_major_formatter("{x:g}")
        ax.yaxis.set_major_formatter("{x:g}")
        ax.minorticks_off()
        ax.legend(loc="lower right")

    title = f"ROC curves, pooled over sites (seed {audit['seed']})"
    return SvgFigure(f"{title}.", draw_svg("roc", title, (PANEL_SIZE, 3.2), draw))


def _legend(
    styles: Mapping[str, tuple[str, str]], rows: Sequence[StripRow]
) -> tuple[LegendEntry, ...]:
    """Return legend entries for the styles that appear in the chart."""
    shown = {mark.css_class for row in rows for marks in row.cells for mark in marks}
    return tuple(LegendEntry(style, text) for style, text in styles.values() if style in shown)


def _clients(seeds: Sequence[Mapping[str, Any]]) -> list[str]:
    return list(dict.fromkeys(client for seed in seeds for client in seed))[:MAX_CLIENTS]


def _mark(
    values: Sequence[float], css_class: str, text: str, bounds: tuple[float, float] | None
) -> Mark:
    mean = fmean(values)
    tooltip = f"{text} {_format_estimate(mean, *bounds) if bounds else format_number(mean)}"
    return Mark(mean, css_class, tooltip, bounds, tuple(values) if len(values) > 1 else ())
