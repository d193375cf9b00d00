"""Terminal output of ``fedkd ledger``: the data each client sent and its privacy cost."""

from collections.abc import Sequence

from fedkd._utils.logs import printable
from fedkd.app.report.terminal.table import print_notes, print_table, print_text
from fedkd.federation.privacy.description import SEEDED_NOISE
from fedkd.federation.privacy.ledger import LedgerEntry
from fedkd.federation.privacy.ledger_comparison import ClientTotals, LedgerComparison

_HEADER = ("", "replies", "releases", "samples", "bytes", "mechanism", "epsilon", "delta", "unit")
_MAX_DECISIONS = 20


def print_ledger(
    comparison: LedgerComparison, *, entries: bool = False, is_nominal: bool = False
) -> None:
    """Print each client's privacy ledger totals and latest decisions, or all entries.

    ``is_nominal`` says that the noise was seeded.
    """
    decisions = comparison.decisions if entries else _latest(comparison.decisions)
    if num_hidden := len(comparison.decisions) - len(decisions):
        print_text(f"{num_hidden} earlier approvals and refusals; --entries shows them")
    for entry in decisions:
        print_text(f"{entry.get('time', '')}  {entry['client']}  {entry['description']}")
    if entries:
        for entry in comparison.entries:
            parts = [entry["client"], entry["request"], f"{entry['wire_bytes']} bytes"]
            parts.append(entry["description"])
            if entry["processing"] not in ("none", "exact", entry["mechanism"]):
                parts.append(printable(entry["processing"]))  # signed, so stored as it came
            print_text("  ".join(parts))
    print_table(_HEADER, [_row(total) for total in comparison.totals])
    if is_nominal:
        print_notes(SEEDED_NOISE)
    _print_caveats(comparison.totals)
    print_notes(*dict.fromkeys(total.trust for total in comparison.totals if total.trust))
    replies = sum(total.num_replies for total in comparison.totals)
    count = sum(total.wire_bytes for total in comparison.totals)
    verdict = "ledgers match" if len(comparison.sides) == 2 else f"{comparison.sides[0]} only"
    if len(comparison.sides) == 2 and comparison.absent:
        verdict += f" (server ledger only for {', '.join(comparison.absent)})"
    if comparison.differences:
        verdict = f"{len(comparison.differences)} DIFFERENCES"
    lost = f", {comparison.lost} lost or rejected" if comparison.lost else ""
    size = f"{count} bytes before compression"
    print_text(f"{replies} replies, {size}{lost}; {verdict}; hash chain verified")


def _latest(decisions: Sequence[LedgerEntry]) -> list[LedgerEntry]:
    """Limit refusals separately, so that a coordinator cannot push the rest out of view."""
    refusals = [entry for entry in decisions if entry["decision"]["outcome"] == "refused"]
    others = [entry for entry in decisions if entry["decision"]["outcome"] != "refused"]
    shown = [*refusals[-_MAX_DECISIONS:], *others[-_MAX_DECISIONS:]]
    return [entry for entry in decisions if entry in shown]


def _row(total: ClientTotals) -> list[str]:
    counts = (total.num_replies, total.num_releases, total.num_samples, total.wire_bytes)
    guarantee = total.guarantee
    privacy = ["none", "", ""]
    if guarantee.unit is not None:
        privacy = [f"{guarantee.epsilon:.4g}", f"{guarantee.delta:g}", guarantee.unit]
    return [total.client, *map(str, counts), total.mechanism, *privacy]


def _print_caveats(totals: Sequence[ClientTotals]) -> None:
    subject = "settings, protocol fields and metrics sent without noise"
    notes = [f"{subject}: {', '.join(total.metric_names) or 'none'}" for total in totals]
    for total in totals:
        partial = total.partial_guarantee
        if total.guarantee.unit is None and partial.epsilon:
            bound = f"epsilon {partial.epsilon:.4g} at delta {partial.delta:g} per {partial.unit}"
            notes.append(f"{total.client} has no guarantee: {bound} covers only some releases")
    print_notes(*dict.fromkeys(notes))
