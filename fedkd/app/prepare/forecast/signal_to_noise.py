"""Forecast from public facts whether a privacy budget leaves enough signal for a useful model."""

from __future__ import annotations

import math
from collections.abc import Sequence

from fedkd.data.schema.model import DataSchema
from fedkd.errors import Notice
from fedkd.federation.plan import Plan
from fedkd.federation.privacy.secure_aggregation.terms import plan_tolerance
from fedkd.generators import PublicFacts
from fedkd.generators.prototypes import ClassSumKind, client_norm

# Unless it is declared, the rarest class has this part of an even share: 10% of two classes.
ASSUMED_RARITY = 0.2


def forecast_utility(
    plan: Plan,
    sizes: Sequence[int],
    noise: float,
    num_classes: int,
    schema: DataSchema | None,
    *,
    counts_people: bool = False,
) -> Notice:
    """Compare the rarest class with the size that the noise requires of a class.

    Args:
        plan: A plan with DP. Without a generator, DP-SGD is forecast like class sums, which its
            gradients are at first.
        sizes: Declared training set size of each client.
        noise: Noise multiplier of one client's statistics, or of all its DP-SGD steps together.
        num_classes: Number of classes.
        schema: The input columns of a table.
        counts_people: Whether ``sizes`` are numbers of people.

    Returns:
        A notice with the code "signal" if the model is likely to be useful, or else "low_signal".
        Its details are the ``required`` class size and that of the ``rarest`` class.
    """
    total = sum(sizes)
    privacy = plan.privacy
    is_shared = privacy.secure_aggregation and plan.generator is not None
    num_honest = plan_tolerance(privacy, len(sizes)).num_honest if is_shared else 1
    noise *= math.sqrt(len(sizes) / num_honest)
    if privacy.protected_unit == "client":
        noise *= client_norm(total / len(sizes), num_classes)
    facts = PublicFacts(num_classes, total, noise, schema)
    required = math.ceil((plan.generator or ClassSumKind).min_class_size(facts))

    declared = plan.labels.min_frequency
    frequency = min(declared or ASSUMED_RARITY / num_classes, 1 / num_classes)
    rarest = frequency * total
    source = "as declared" if declared else "an assumption; set `labels.min_frequency` if known"
    units = "people" if counts_people else "samples"
    reason = (
        f"At this noise, a class needs about {required:,} {units} to keep three quarters of its "
        f"signal, if the classes differ as much as in our benchmarks. The rarest has {rarest:,.0f} "
        f"of {total:,} ({100 * frequency:.2g}%, {source})."
    )
    if rarest >= required:
        text = f"The budget is likely to give a useful model. {reason}"
        return Notice(text, code="signal", required=required, rarest=rarest)
    verdict = "DP noise is likely to drown rare classes."
    if not declared:
        verdict = f"DP noise is likely to drown any class rarer than {100 * required / total:.2g}%."
    if total / num_classes < required:
        verdict = "DP noise is likely to drown most classes."
    remedies = ["Raise `privacy.epsilon`"]
    if not is_shared:
        remedies.append("share the statistics' noise (`privacy.secure_aggregation`)")
    if num_classes > 2:
        remedies.append("merge classes")
    more = "clients" if privacy.protected_unit == "client" else units
    text = f"{verdict} {reason} {', '.join(remedies)} or add {more}."
    return Notice(text, code="low_signal", shareable=True, required=required, rarest=rarest)
