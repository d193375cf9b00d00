"""What a run gives away, in the sentences at the top of its page: what is proved, what is found."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from fedkd.privacy.guarantee import Guarantee, weakest_guarantee
from fedkd.privacy.ledger import LEDGER_FILE
from fedkd.report.formatting import format_bytes, format_number
from fedkd.report.results import SeedResult, mean_bytes_sent, seed_guarantee


def describe_leakage(results: Sequence[SeedResult]) -> tuple[str, ...]:
    """Say how much left the clients, what is guaranteed for it, and what attacks found in it."""
    sent = mean_bytes_sent(results)
    if not sent:
        return describe_audit(results)
    guarantee = run_guarantee(results)
    if not all((result.folder.root / LEDGER_FILE).is_file() for result in results):
        proved = "and no ledger tells what is guaranteed for that"
    elif guarantee.unit is None:
        proved = "and nothing is guaranteed for what that tells"
    else:
        proved = (
            f"with ε = {guarantee.epsilon:.3g} at δ = {guarantee.delta:g} guaranteed for each "
            f"{guarantee.unit}"
        )
    return (f"{format_bytes(sent)} left the clients, {proved}.", *describe_audit(results))


def run_guarantee(results: Sequence[SeedResult]) -> Guarantee:
    """Return what holds for every client in every seed, by the ledgers."""
    return weakest_guarantee(seed_guarantee(result.folder) for result in results)


def describe_audit(results: Sequence[SeedResult]) -> tuple[str, ...]:
    """Say what the strongest attacks reached; nothing where no seed was audited."""
    found = [result.audit for result in results if result.audit]
    best = max((_membership(audit) for audit in found), default=None, key=lambda pair: pair[0])
    sentences = []
    if best is not None and best[0] > 0:
        auc, attack = best
        sentences.append(
            f"Shown a private row and another of the same label, the strongest attack ({attack}) "
            f"names the private one in {100 * auc:.0f} of 100 cases; guessing reaches 50."
        )
    guesses = [own for audit in found for own in (audit.get("label_inference") or {}).values()]
    if guesses:
        near = fmean(own["tv"] for own in guesses)
        blind = fmean(min(own["uniform_tv"], own["constant_tv"]) for own in guesses)
        verdict = "closer than" if near < blind else "no closer than"
        sentences.append(
            f"A client’s label distribution can be guessed to within {format_number(near, 2)} (total "
            f"variation), {verdict} without its answers ({format_number(blind, 2)})."
        )
    return tuple(sentences)


def _membership(audit: Mapping[str, Any]) -> tuple[float, str]:
    """Return the largest AUC of an attack over the rows of all clients, and the attack."""
    pooled = audit.get("membership_pooled") or {}
    return max(((figures["auc"], attack) for attack, figures in pooled.items()), default=(0.0, ""))
