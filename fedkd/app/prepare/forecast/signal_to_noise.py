"""Forecast from public facts whether a privacy budget leaves enough signal for a useful model."""

import json
import math
from collections.abc import Iterator, Sequence

from fedkd.app.scenario.generators import SUGGESTED_ENCODER, input_type
from fedkd.data.schema.model import DataSchema
from fedkd.errors import Notice
from fedkd.federation.plan import Plan
from fedkd.federation.privacy.budget_split import share_noise
from fedkd.federation.privacy.secure_aggregation.terms import plan_tolerance
from fedkd.generators import PublicFacts
from fedkd.generators.prototypes import ClassSumKind, client_norm

# Unless it is declared, the rarest class has this part of an even share: 10% of two classes.
ASSUMED_RARITY = 0.2
# Limits on the mean class size, relative to the size that the whole budget requires. Below the
# first, our benchmarks kept at most about a third of their accuracy above chance.
NEAR_CHANCE = 1 / 3
LARGE_LOSS = 2 / 3
LOW_DROPOUT = 0.1
_VERDICTS = {
    "near_chance": "Under this DP noise, expect a student near chance.",
    "large_loss": "Under this DP noise, expect a large loss of accuracy.",
    "some_loss": "Under this DP noise, expect some loss of accuracy, most of all in rare classes.",
}


def forecast_utility(
    plan: Plan,
    sizes: Sequence[int],
    noise: float,
    num_classes: int,
    schema: DataSchema | None,
    *,
    statistics_share: float = 1.0,
    counts_people: bool = False,
) -> Notice:
    """Compare the rarest class with the size that the noise requires of a class.

    Args:
        plan: A plan with DP. Without a generator, DP-SGD is forecast like class sums, which its
            gradients are at first.
        sizes: Declared training set size of each client.
        noise: Noise multiplier of one client's whole budget, or of all its DP-SGD steps together.
        num_classes: Number of classes.
        schema: The input columns of a table.
        statistics_share: The fraction of the budget that the statistics keep beside any votes.
        counts_people: Whether ``sizes`` are numbers of people.

    Returns:
        A notice with the code "signal" if the model is likely to be useful, or else "low_signal".
        Its details are the ``required`` class size and that of the ``rarest`` class. A low
        signal also has a ``grade`` ("near_chance", "large_loss" or "some_loss"), and ``remedies``,
        a list of settings by dotted key with the best first.
    """
    total = sum(sizes)
    privacy = plan.privacy
    is_shared = privacy.secure_aggregation and plan.generator is not None
    num_honest = plan_tolerance(privacy, len(sizes)).num_honest if is_shared else 1
    noise *= math.sqrt(len(sizes) / num_honest)
    if privacy.protected_unit == "client":
        noise *= client_norm(total / len(sizes), num_classes)
    kind = plan.generator or ClassSumKind
    ratio = (
        total / num_classes / kind.min_class_size(PublicFacts(num_classes, total, noise, schema))
    )
    # A table's statistics divide each row's sensitivity among the columns, but its votes do not.
    # They can thus learn where the statistics are at chance.
    best_ratio = ratio
    if statistics_share < 1:
        best_ratio = max(ratio, total / num_classes / (kind.samples_per_noise * noise))
    # Votes on queries cannot recover a class that the statistics have lost. Linear votes can.
    is_linear = plan.has_linear_votes and statistics_share < 1
    noise = share_noise(noise, 1 if is_linear else statistics_share)
    required = math.ceil(kind.min_class_size(PublicFacts(num_classes, total, noise, schema)))

    declared = plan.labels.min_frequency
    frequency = min(declared or ASSUMED_RARITY / num_classes, 1 / num_classes)
    rarest = frequency * total
    source = "as declared" if declared else "an assumption; set `labels.min_frequency` if known"
    units = "people" if counts_people else "samples"
    reason = (
        f"At this noise, a class needs about {required:,} {units} to keep three quarters of its "
        f"signal, if the classes differ by a typical amount. We take the rarest to have "
        f"{rarest:,.0f} of {total:,} ({100 * frequency:.2g}%, {source})."
    )
    if rarest >= required:
        text = f"The budget is likely to give a useful model. {reason}"
        return Notice(text, code="signal", required=required, rarest=rarest)
    grade = "some_loss"
    if ratio < LARGE_LOSS:
        grade = "near_chance" if best_ratio < NEAR_CHANCE else "large_loss"
    sentences = [_VERDICTS[grade]]
    if is_linear and grade != "some_loss":
        sentences.append(
            "Descriptive class names can lift it far above that, without private data."
        )
    remedies = list(_remedies(plan, len(sizes)))
    for number, (settings, effect) in enumerate(remedies, 1):
        lines = ", ".join(f"`{key} = {json.dumps(value)}`" for key, value in settings.items())
        marker = f"({number}) " if len(remedies) > 1 else ""
        sentences.append(f"{marker}Set {lines}. {effect}")
    more = "clients" if privacy.protected_unit == "client" else units
    merge = ", merge classes" if num_classes > 2 else ""
    sentences += [f"It always helps to raise `privacy.epsilon`{merge} or add {more}.", reason]
    return Notice(
        " ".join(sentences),
        code="low_signal",
        shareable=True,
        required=required,
        rarest=rarest,
        grade=grade,
        remedies=[settings for settings, _ in remedies],
    )


def _remedies(plan: Plan, num_clients: int) -> Iterator[tuple[dict[str, object], str]]:
    """Yield the settings that a plan lacks, the best first, each with its effect and its price."""
    privacy = plan.privacy
    is_text = input_type(plan.data, plan.student) == "text"
    reader = plan.student if plan.sampling else plan.teacher
    if is_text and reader.model == "bow":
        tables = ("teacher", "student") if plan.sampling else ("teacher",)
        yield (
            {
                f"{table}.{key}": value
                for table in tables
                for key, value in SUGGESTED_ENCODER.items()
            },
            "A frozen encoder tolerates far more noise, but every client must download and run "
            "it, and this one reads English.",
        )
    can_share = not (plan.has_teachers or dict(plan.algorithm).get("bounded"))
    num_honest = plan_tolerance(privacy, num_clients).num_honest
    if can_share and not privacy.secure_aggregation and 1 < num_honest < num_clients:
        yield (
            {"privacy.secure_aggregation": True},
            f"Sharing the noise divides it by {math.sqrt(num_honest):.1f}, but ε then relies on "
            "the other clients not colluding with the server.",
        )
    if is_text and plan.sampling:
        yield (
            {"data.transfer.source": "public.csv"},
            "Hundreds of unlabeled texts from your domain help, but they get no protection, and "
            "do harm unless they cover all classes.",
        )
    # A deployment must still be able to lose one client.
    dropout = max(LOW_DROPOUT, math.ceil(100 / num_clients) / 100)
    stricter = plan_tolerance(privacy.model_copy(update={"max_dropout": dropout}), num_clients)
    if can_share and stricter.num_honest > num_honest:
        yield (
            {"privacy.max_dropout": dropout},
            "Secure aggregation then needs less noise, but fails if more than "
            f"{num_clients - stricter.min_survivors} of the {num_clients} clients drop out.",
        )
