"""The results of the audit as a section of the report, and as tables in the terminal."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from fedkd.metrics.intervals import interval
from fedkd.report.charts import Legend, Mark, StripChart, StripRow
from fedkd.report.formatting import DASH, interval_text, number
from fedkd.report.parts import render_template
from fedkd.report.results import SeedResult
from fedkd.report.table import print_table, print_text

Audit = Mapping[str, Any]
"""One seed's ``audit.json``, as :func:`fedkd.audit.run.audit_seed` makes it."""
MOST_SHOWN = 20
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
            (party, *(number(figures[key]) for key in keys))
            for party, figures in audit["label_inference"].items()
        ]
        print_table(("label distribution", *keys), rows, left=len(keys) + 1)
    members = membership_rows(audit)
    if members:
        head = ("membership", "attack", "AUC", "TPR at 1%", "TPR at 0.1%", "n", "eps >=", "eps <=")
        print_table(head, members, left=len(head), essential=(1, 2, 6, 7))
    for line in (*sentences([audit]), *audit["notes"]):
        print_text(line)
    for line in audit["broken_promises"]:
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
        broken=[line for audit in audits for line in audit["broken_promises"]],
        labels=_draw_label_inference(audits),
        members=_draw_membership(audits),
        rows=membership_rows(audits[0]),
        seed=first,
        sentences=sentences(audits),
    )


def membership_rows(audit: Audit) -> list[tuple[str, ...]]:
    """Return a row of cells for each party and attack of one seed, all parties together last."""
    parties = dict(audit.get("membership") or {})
    if audit.get("membership_pooled"):
        parties["all parties"] = audit["membership_pooled"]
    return [
        (
            party,
            attack,
            f"{number(figures['auc'])} [{number(figures['low'])}, {number(figures['high'])}]",
            _true_positives(figures, "1pct"),
            _true_positives(figures, "0.1pct"),
            str(figures["n"]),
            number(figures["epsilon_lower"]),
            _promised(figures),
        )
        for party, attacks in parties.items()
        for attack, figures in attacks.items()
    ]


def sentences(audits: Sequence[Audit]) -> list[str]:
    """Return a sentence for each kind of identification and one a party for embeddings."""
    lines = []
    for key, text in (
        ("linked", "Nameless releases linked to the party that made an earlier one"),
        ("by_label_counts", "Nameless releases matched to parties by their label counts"),
    ):
        rates = [a["identification"][key] for a in audits if key in a.get("identification", {})]
        if rates:
            chance = audits[0]["identification"]["chance"]
            lines.append(f"{text}: {interval_text(interval(rates))} right; chance {chance:.3f}.")
    for party, figures in audits[0].get("embeddings", {}).items():
        if figures.get("n"):
            lines.append(
                f"Embeddings of {party}: the nearest row is private for "
                f"{figures['nearest_is_private']:.3f} [{figures['low']:.3f}, "
                f"{figures['high']:.3f}] of {figures['n']}; chance 0.5. Median distance "
                f"{figures['private_distance']:.3g} to private rows, "
                f"{figures['control_distance']:.3g} to as many held-out ones."
            )
    return lines


def _true_positives(figures: Mapping[str, Any], level: str) -> str:
    name = f"tpr_at_{level}"
    if figures[name] is None:
        return DASH
    low, high = number(figures[f"{name}_low"]), number(figures[f"{name}_high"])
    return f"{number(figures[name])} [{low}, {high}]"


def _promised(figures: Mapping[str, Any]) -> str:
    if "epsilon_upper" not in figures:
        return ""
    return "none" if figures["epsilon_upper"] is None else number(figures["epsilon_upper"])


def _draw_label_inference(audits: Sequence[Audit]) -> StripChart:
    """Return each party's total variation: releases, mechanism undone, and both blind guesses."""
    seeds = [audit["label_inference"] for audit in audits if audit["label_inference"]]

    def marks(party: str) -> tuple[Mark, ...]:
        values = {key: [own[party][key] for own in seeds if party in own] for key in _GUESSES}
        if values["tv_inverted"] == values["tv"]:
            del values["tv_inverted"]
        return tuple(
            _mark(own, *_GUESSES[key], ends=interval(own).bounds) for key, own in values.items()
        )

    rows = tuple(StripRow(party, (marks(party),)) for party in _parties(seeds))
    return StripChart(
        ("Total variation to the true label distribution",),
        rows,
        "How far the server’s guess at a party’s label distribution is from the truth; the guess "
        "is the mean released probability over the transfer set. Further left gives more away. "
        "Grey: what a uniform guess and the best single guess for all parties reach without any "
        "release; only what lies left of both was leaked.",
        legend=_legend(_GUESSES, rows),
    )


def _draw_membership(audits: Sequence[Audit]) -> StripChart:
    """Return each party's AUC under each attack, with the first seed's interval."""
    seeds = [audit["membership"] for audit in audits if audit.get("membership")]

    def marks(party: str) -> tuple[Mark, ...]:
        found = {
            attack: [own[party][attack] for own in seeds if attack in own.get(party, {})]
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

    rows = tuple(StripRow(party, (marks(party),)) for party in _parties(seeds))
    return StripChart(
        ("AUC",),
        rows,
        "Chance that the attack ranks a private row above a held-out row of the same label. The "
        "dotted line is chance. The teachers were asked about these rows after the run, through "
        "the same mechanism as a release; the answers never crossed the wire.",
        lines=(0.5,),
        legend=_legend(_ATTACKS, rows),
    )


def _legend(looks: Mapping[str, tuple[str, str]], rows: Sequence[StripRow]) -> tuple[Legend, ...]:
    """Return what the looks mean that are to be seen."""
    shown = {mark.look for row in rows for marks in row.cells for mark in marks}
    return tuple(Legend(look, text) for look, text in looks.values() if look in shown)


def _parties(seeds: Sequence[Mapping[str, Any]]) -> list[str]:
    return list(dict.fromkeys(party for seed in seeds for party in seed))[:MOST_SHOWN]


def _mark(values: Sequence[float], look: str, text: str, ends: tuple[float, float] | None) -> Mark:
    mean = fmean(values)
    told = f"{text} {number(mean)}"
    if ends:
        told += f" [{number(ends[0])}, {number(ends[1])}]"
    return Mark(mean, look, told, ends, tuple(values) if len(values) > 1 else ())
