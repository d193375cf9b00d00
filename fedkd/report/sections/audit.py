"""The results of the audit as a section of the report, and as tables in the terminal."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from fedkd.metrics.intervals import confidence_interval
from fedkd.report.charts.html import LegendEntry, Mark, StripChart, StripRow
from fedkd.report.formatting import DASH, format_interval, format_number
from fedkd.report.parts import render_template
from fedkd.report.results import SeedResult
from fedkd.report.terminal.table import print_table, print_text

Audit = Mapping[str, Any]
"""One seed's ``audit.json``, as :func:`fedkd.audit.run.audit_seed` makes it."""
MAX_SHOWN = 20
_ATTACKS = {
    "confidence": ("blue", "confidence"),
    "cooperative-lira": ("orange", "co-operative LiRA"),
    "distilled-lira": ("purple", "distilled LiRA"),
}
_GUESSES = {
    "tv": ("blue", "releases"),
    "tv_inverted": ("orange", "mechanism undone"),
    "constant_tv": ("grey", "best single guess"),
    "uniform_tv": ("grey hollow", "uniform guess"),
}


def print_audit(audit: Audit) -> None:
    """Print what the attacks on one seed found."""
    print(f"seed {audit['seed']}")
    if audit["label_inference"]:
        keys = ("tv", "tv_inverted", "uniform_tv", "constant_tv", "kl", "uniform_kl")
        rows = [
            (client, *(format_number(figures[key]) for key in keys))
            for client, figures in audit["label_inference"].items()
        ]
        print_table(("label distribution", *keys), rows, left=len(keys) + 1)
    members = membership_rows(audit)
    if members:
        head = ("membership", "attack", "AUC", "TPR at 1%", "TPR at 0.1%", "n", "eps >=", "eps <=")
        print_table(head, members, left=len(head), essential=(1, 2, 6, 7))
    for line in (*describe_attacks([audit]), *audit["notes"]):
        print_text(line)
    for line in audit["violations"]:
        print_text(f"BROKEN PROMISE  {line}")


def audit_section(results: Sequence[SeedResult]) -> str:
    """Return the page's section as HTML; nothing where no seed was audited."""
    audits = [result.audit for result in results if "label_inference" in result.audit]
    if not audits:
        return ""
    first, many = f"seed {audits[0]['seed']}", len(audits) > 1
    return render_template(
        "sections/audit.html",
        seeds=f"{len(audits)} of {len(results)} seeds" if many else first,
        notes=list(dict.fromkeys(note for audit in audits for note in audit["notes"])),
        broken=[line for audit in audits for line in audit["violations"]],
        labels=_draw_label_inference(audits),
        members=_draw_membership(audits),
        rows=membership_rows(audits[0]),
        seed=first,
        sentences=describe_attacks(audits),
    )


def membership_rows(audit: Audit) -> list[tuple[str, ...]]:
    """Return a row of cells for each client and attack of one seed, all clients together last."""
    clients = dict(audit.get("membership") or {})
    if audit.get("membership_pooled"):
        clients["all clients"] = audit["membership_pooled"]
    return [
        (
            client,
            attack,
            f"{format_number(figures['auc'])} [{format_number(figures['low'])}, {format_number(figures['high'])}]",
            _true_positives(figures, "1pct"),
            _true_positives(figures, "0.1pct"),
            str(figures["n"]),
            format_number(figures["epsilon_lower"]),
            _promised(figures),
        )
        for client, attacks in clients.items()
        for attack, figures in attacks.items()
    ]


def describe_attacks(audits: Sequence[Audit]) -> list[str]:
    """Return a sentence for each kind of identification and one a client for embeddings."""
    lines = []
    for key, text in (
        ("linked", "Nameless releases linked to the client that made an earlier one"),
        ("by_label_counts", "Nameless releases matched to clients by their label counts"),
    ):
        rates = [a["identification"][key] for a in audits if key in a.get("identification", {})]
        if rates:
            chance = audits[0]["identification"]["chance"]
            lines.append(
                f"{text}: {format_interval(confidence_interval(rates))} right; chance {chance:.3f}."
            )
    for client, figures in audits[0].get("embeddings", {}).items():
        if figures.get("n"):
            lines.append(
                f"Embeddings of {client}: the nearest row is private for "
                f"{figures['nearest_is_private']:.3f} [{figures['low']:.3f}, "
                f"{figures['high']:.3f}] of {figures['n']}; chance 0.5. Median distance "
                f"{figures['private_distance']:.3g} to private rows, "
                f"{figures['control_distance']:.3g} to as many held-out ones."
            )
    return lines


def _true_positives(metrics: Mapping[str, Any], level: str) -> str:
    name = f"tpr_at_{level}"
    if metrics[name] is None:
        return DASH
    low, high = format_number(metrics[f"{name}_low"]), format_number(metrics[f"{name}_high"])
    return f"{format_number(metrics[name])} [{low}, {high}]"


def _promised(metrics: Mapping[str, Any]) -> str:
    if "epsilon_upper" not in metrics:
        return ""
    return "none" if metrics["epsilon_upper"] is None else format_number(metrics["epsilon_upper"])


def _draw_label_inference(audits: Sequence[Audit]) -> StripChart:
    """Return each client's total variation: releases, mechanism undone, and both blind guesses."""
    seeds = [audit["label_inference"] for audit in audits if audit["label_inference"]]

    def marks(client: str) -> tuple[Mark, ...]:
        values = {key: [own[client][key] for own in seeds if client in own] for key in _GUESSES}
        if values["tv_inverted"] == values["tv"]:
            del values["tv_inverted"]
        return tuple(
            _mark(own, *_GUESSES[key], ends=confidence_interval(own).bounds)
            for key, own in values.items()
        )

    rows = tuple(StripRow(client, (marks(client),)) for client in _clients(seeds))
    return StripChart(
        ("Total variation to the true label distribution",),
        rows,
        "How far the server’s guess at a client’s label distribution is from the truth; the guess "
        "is the mean released probability over the transfer set. Further left gives more away. "
        "Grey: what a uniform guess and the best single guess for all clients reach without any "
        "release; only what lies left of both was leaked.",
        legend=_legend(_GUESSES, rows),
    )


def _draw_membership(audits: Sequence[Audit]) -> StripChart:
    """Return each client's AUC under each attack, with the first seed's interval."""
    seeds = [audit["membership"] for audit in audits if audit.get("membership")]

    def marks(client: str) -> tuple[Mark, ...]:
        found = {
            attack: [own[client][attack] for own in seeds if attack in own.get(client, {})]
            for attack in _ATTACKS
        }
        return tuple(
            _mark(
                [figures["auc"] for figures in own],
                *_ATTACKS[attack],
                ends=(own[0]["low"], own[0]["high"]),
            )
            for attack, own in found.items()
            if own
        )

    rows = tuple(StripRow(client, (marks(client),)) for client in _clients(seeds))
    return StripChart(
        ("AUC",),
        rows,
        "Chance that the attack ranks a private row above a held-out row of the same label. The "
        "dotted line is chance. The teachers were asked about these rows after the run, through "
        "the same mechanism as a release; the answers never crossed the wire.",
        reference_lines=(0.5,),
        legend=_legend(_ATTACKS, rows),
    )


def _legend(
    looks: Mapping[str, tuple[str, str]], rows: Sequence[StripRow]
) -> tuple[LegendEntry, ...]:
    """Return what the looks mean that are to be seen."""
    shown = {mark.css_class for row in rows for marks in row.cells for mark in marks}
    return tuple(LegendEntry(look, text) for look, text in looks.values() if look in shown)


def _clients(seeds: Sequence[Mapping[str, Any]]) -> list[str]:
    return list(dict.fromkeys(client for seed in seeds for client in seed))[:MAX_SHOWN]


def _mark(
    values: Sequence[float], css_class: str, text: str, ends: tuple[float, float] | None
) -> Mark:
    mean = fmean(values)
    told = f"{text} {format_number(mean)}"
    if ends:
        told += f" [{format_number(ends[0])}, {format_number(ends[1])}]"
    return Mark(mean, css_class, told, ends, tuple(values) if len(values) > 1 else ())
