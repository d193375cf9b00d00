"""What left the clients and what it cost, in the terminal."""

from __future__ import annotations

from collections.abc import Sequence

from fedkd.privacy.ledger_comparison import ClientTotals, LedgerComparison
from fedkd.report.formatting import DASH
from fedkd.report.terminal.table import is_terminal, print_table, print_text

_HEADER = ("", "replies", "releases", "rows", "bytes", "mechanism", "epsilon", "delta", "per")


def print_ledger(comparison: LedgerComparison, *, entries: bool = False) -> None:
    """Print totals per client, and every entry where asked: a table on a terminal, else lines."""
    if entries:
        for entry in comparison.entries:
            made = entry["processing"] not in ("none", "exact", entry["mechanism"])
            parts = [entry["client"], entry["request"], f"{entry['wire_bytes']} bytes"]
            print_text(
                "  ".join([*parts, entry["description"], *([entry["processing"]] if made else [])])
            )
    if is_terminal():
        print_table(_HEADER, [_row(total) for total in comparison.totals])
        _print_notes(comparison.totals)
    else:
        for total in comparison.totals:
            print_text("  ".join(_cells(total)))
    replies = sum(total.num_replies for total in comparison.totals)
    count = sum(total.wire_bytes for total in comparison.totals)
    verdict = "both sides agree" if len(comparison.sides) == 2 else f"{comparison.sides[0]} only"
    if len(comparison.sides) == 2 and comparison.absent:
        verdict += f", but for {', '.join(comparison.absent)}: server only"
    if comparison.differences:
        verdict = f"{len(comparison.differences)} DIFFERENCES"
    lost = f", {comparison.lost} lost or rejected on the way" if comparison.lost else ""
    print_text(f"{replies} replies, {count} bytes in all{lost}; {verdict}; chains whole")


def _row(total: ClientTotals) -> list[str]:
    counts = (total.num_replies, total.num_releases, total.num_samples, total.wire_bytes)
    guarantee = total.guarantee
    promise = ["none", "", ""]
    if guarantee.unit is not None:
        promise = [f"{guarantee.epsilon:.4g}", f"{guarantee.delta:g}", guarantee.unit]
    return [total.client, *map(str, counts), total.mechanism, *promise]


def _print_notes(totals: Sequence[ClientTotals]) -> None:
    """Print what the table has no room for, once for all clients that share it."""
    for text in dict.fromkeys(
        (
            *(f"sent exactly: {', '.join(total.metric_names) or DASH}" for total in totals),
            *(
                _epsilon(t)
                for t in totals
                if t.guarantee.unit is None and t.partial_guarantee.epsilon_rdp
            ),
        )
    ):
        print_text(text)


def _cells(total: ClientTotals) -> list[str]:
    return [
        total.client,
        f"{total.num_replies} replies",
        f"{total.num_releases} releases",
        f"{total.num_samples} rows",
        f"{total.wire_bytes} bytes",
        f"mechanism {total.mechanism}",
        _epsilon(total),
        f"exact figures: {', '.join(total.metric_names) or 'none'}",
    ]


def _epsilon(total: ClientTotals) -> str:
    guarantee, partial = total.guarantee, total.partial_guarantee
    if guarantee.unit is not None:
        pld = "" if guarantee.epsilon_pld is None else f", {guarantee.epsilon_pld:.4g} (PLD)"
        bound = f"epsilon {guarantee.epsilon_rdp:.4g} (RDP){pld}"
        return f"{bound} at delta {guarantee.delta:g} per {guarantee.unit}"
    if not partial.epsilon_rdp:
        return "no guarantee"
    bound = f"epsilon {partial.epsilon_rdp:.4g} at delta {partial.delta:g} per {partial.unit}"
    return f"no guarantee: {bound} covers a part alone"
