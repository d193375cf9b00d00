"""The warnings that a run had fewer clients or rounds than planned, which are shown first."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from fedkd.app.report.seed_warnings import merge_warnings, warning_code

# Rounds that stop because the validation loss no longer falls are part of the plan.
SHORTFALL_CODES = (
    "missing_clients",
    "declined_steps",
    "step_declined",
    "rounds_declined",
    "consensus_refused",
    "no_validation",
    "too_little_validation",
    "rounds_interrupted",
    "rounds_out_of_budget",
    "round_failed",
    "missing_statistics",
    "missing_replies",
    "secagg_dropout",
)


def describe_shortfall(by_seed: Mapping[str, Iterable[str]]) -> list[str]:
    """Select those of each seed's warnings that say how it fell short, the gravest first."""
    selected = {}
    for seed, warnings in by_seed.items():
        found = (text for text in warnings if warning_code(text) in SHORTFALL_CODES)
        selected[seed] = sorted(found, key=lambda text: SHORTFALL_CODES.index(warning_code(text)))
    return merge_warnings(selected)
