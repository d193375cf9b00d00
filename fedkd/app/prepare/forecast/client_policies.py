"""Resolve the clients' privacy policies and forecast their privacy cost before a run."""

import math
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from fedkd.app.prepare.forecast.expected_steps import Usage, simulated_admission
from fedkd.app.prepare.forecast.privacy_units import (
    client_policy,
    count_people,
    public_sizes,
    seeds_per_budget,
)
from fedkd.app.prepare.forecast.signal_to_noise import forecast_utility
from fedkd.app.prepare.forecast.synthetic_queries import forecast_split
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.consent import check_scenario_entries
from fedkd.data.split.federated_data import FederatedData
from fedkd.errors import Notice, PolicyError, Refusals
from fedkd.federation.admission import Admission
from fedkd.federation.privacy.accountant import (
    PrivacyEvent,
    compute_epsilon,
    compute_unmasked_epsilon,
)
from fedkd.federation.privacy.config import (
    PrivacyPolicy,
    get_mechanism,
    sends_only_statistics,
)
from fedkd.federation.privacy.forecast import (
    expected_vote_accuracy,
    split_event,
)
from fedkd.federation.privacy.keystream import NoiseKey
from fedkd.federation.privacy.mechanisms.base import TeacherSetup
from fedkd.federation.privacy.policy import (
    accept_policy,
    calibrate_policy,
    check_policy,
    check_teacher,
    scenario_error_paths,
)
from fedkd.federation.privacy.remaining import check_unmasked_epsilon
from fedkd.federation.privacy.secure_aggregation.terms import max_noise_shares
from fedkd.federation.releases import EVALUATION
from fedkd.federation.releases.drawn_queries import Template, no_statistics_error
from fedkd.federation.releases.steps import NORM_SLACK, ClippedSums, Sums, TeacherProbabilities
from fedkd.federation.schedule import Schedule
from fedkd.federation.step import Step
from fedkd.federation.trust import ships_with_fedkd


@dataclass(frozen=True)
class ClientPolicies:
    """Privacy policies of a simulated federation, by client name.

    Attributes:
        policies: Policies with calibrated noise. Empty if all privacy settings are defaults.
        refusals: Errors of the clients whose policy forbids the run.
        events: Privacy event of one seed, or None without a differential privacy guarantee.
    """

    policies: dict[str, PrivacyPolicy]
    refusals: dict[str, PolicyError]
    events: dict[str, PrivacyEvent | None]


def build_policies(scenario: Scenario, federation: FederatedData) -> ClientPolicies:
    """Build and calibrate each client's policy from the ``[privacy]`` table.

    Raises:
        PolicyError: If a mechanism has neither a noise level nor a privacy budget, or if too few
            clients would participate to reach the quorum.
    """
    resolved = ClientPolicies({}, {}, {})
    schedule = scenario.plan.schedule(
        federation.class_names,
        federation.transfer.inputs,
        signal_to_noise=federation.signal_to_noise,
    )
    if scenario.plan.privacy.is_default and not _has_required_own_step(schedule):
        return resolved
    _check_evaluation_share(scenario)
    seeds = seeds_per_budget(scenario)
    queries = count_queries(scenario, schedule)
    num_classes = len(federation.class_names)
    rounds = scenario.plan.teacher_rounds
    sizes = public_sizes(scenario, federation)
    usage = Usage(scenario, federation)
    check_scenario_entries(scenario.plan.privacy, schedule.allow_entries)
    _check_masked_range(scenario, schedule, sizes)
    for index, client in enumerate(federation.clients):
        policy = client_policy(scenario, index, client.name)
        error_scope = partial(scenario_error_paths, scenario.plan.privacy, index, client.name)
        with error_scope():
            calibrated = calibrate_policy(policy, seeds * queries, num_classes, seeds)
        setup = TeacherSetup(
            folder=Path(os.devnull),  # nothing is trained or saved here
            model=scenario.plan.teacher.for_client(index, client.name),
            class_names=federation.class_names,
            seed=0,
            noise_key=NoiseKey(0, client.name),
            epsilon=policy.epsilon,
            delta=policy.delta,
            num_trainings=rounds.num_trainings * seeds,
        )
        mechanism = get_mechanism(calibrated)
        num_rounds = rounds.count if mechanism.spends_per_release else rounds.num_trainings
        with error_scope():
            training = mechanism.training_event(setup)
        event = mechanism.event(queries, num_classes)
        if shared := calibrated.shared_mechanism:
            event = shared.total_event(queries, 1, shared.scale)
        elif training is not None:
            event = replace(training, count=training.count * rounds.num_trainings)
        if event is not None and scenario.plan.privacy.secure_aggregation:
            event = replace(event, num_honest=max_noise_shares(policy, len(federation.clients)))
        size = sizes[index] or setup.model.settings.get("num_train_samples")
        try:
            with error_scope(), Refusals(PolicyError) as refusals:
                _check_client(schedule, simulated_admission(scenario, index, client.name), size)
                calibrated = accept_policy(
                    policy, calibrated, scenario.plan.privacy, deployed=False
                )
                if policy.max_queries or policy.max_bytes:
                    with refusals.collect():
                        usage.limits(index).check(policy, seeds)
                first = event and event_for_first_rounds(event, 1, num_rounds)
                _check_budget(policy, first, queries // num_rounds, seeds)
                new = split_event(policy, first) * seeds if first else []
                check_unmasked_epsilon((), new, policy)
        except PolicyError as error:
            resolved.refusals[client.name] = error
        resolved.policies[client.name] = calibrated
        resolved.events[client.name] = event
    _require_quorum(scenario, resolved.refusals)
    willing = [p for name, p in resolved.policies.items() if name not in resolved.refusals]
    if scenario.plan.privacy.generator_statistic and not any(
        p.generator_statistic for p in willing
    ):
        raise no_statistics_error(list(resolved.policies))
    return resolved


def _check_client(schedule: Schedule, admission: Admission, size: int | None) -> None:
    """Raise one ``PolicyError`` for a client's declined steps, its size and its teacher."""
    with Refusals(PolicyError) as refusals:
        with refusals.collect():
            schedule.check_required(admission)
        with refusals.collect():
            check_policy(admission.policy, size)
        check_teacher(admission.policy, admission.teacher)


def _has_required_own_step(schedule: Schedule) -> bool:
    """Return whether a client's model could rule out the run, even without any privacy settings."""
    steps = schedule.on_samples
    return any(step.required for step in steps) or 0 < len(steps) == len(schedule)


def _check_masked_range(scenario: Scenario, schedule: Schedule, sizes: Sequence[int]) -> None:
    """Refuse sums that could overflow under secure aggregation, or would be rounded too much."""
    privacy = scenario.plan.privacy
    if not privacy.secure_aggregation:
        return
    num_terms = len(sizes) if privacy.protected_unit == "client" else sum(sizes)
    # A plugin may use the slack on its norm. The built-in steps never do in a single value.
    slack = 1 if ships_with_fedkd(type(scenario.plan.algorithm)) else NORM_SLACK
    # The default algorithms go on without a sum that is too large.
    check_masked_sums((step for step in schedule if step.has_own_entry), num_terms, slack)


def check_masked_sums(steps: Iterable[Step], num_terms: int, slack: float = 1) -> None:
    """Raise ``PolicyError`` unless each step's masked sum of ``num_terms`` samples fits 32 bits."""
    for step in steps:
        sums = step.release
        if not isinstance(sums, Sums) or sums.is_modular:
            continue
        if sums.masked_precision(num_terms, step.name):
            continue
        bound = num_terms * sums.scale * sums.max_norm
        if bound * (1 if isinstance(sums, ClippedSums) else slack) >= 2**31:
            message = f"With $key, the sums of the step {step.name!r} could overflow 32 bits."
            hint = "Give them a coarser `precision`, or turn it off."
            raise PolicyError(message, key="privacy.secure_aggregation", value=True, hint=hint)


def _check_evaluation_share(scenario: Scenario) -> None:
    """Refuse to reserve privacy budget for an evaluation that never happens."""
    is_evaluated = scenario.plan.clients.evaluate_student
    if EVALUATION in scenario.plan.privacy.released_statistics and not is_evaluated:
        raise PolicyError(
            "$key lists $value, but the student is not sent to the clients.",
            key="privacy.statistics",
            value=EVALUATION,
            hint="Set `clients.evaluate_student = true`, or remove it.",
        )


def check_client_sizes(scenario: Scenario, federation: FederatedData) -> None:
    """Raise ``PolicyError`` if fewer than a quorum of clients have enough training samples."""
    refusals = {}
    sizes = public_sizes(scenario, federation)
    for index, client in enumerate(federation.clients):
        try:
            with scenario_error_paths(scenario.plan.privacy, index, client.name):
                check_policy(scenario.plan.privacy.for_client(index, client.name), sizes[index])
        except PolicyError as error:
            refusals[client.name] = error
    _require_quorum(scenario, refusals)


def _require_quorum(scenario: Scenario, refusals: Mapping[str, PolicyError]) -> None:
    count = scenario.clients.count
    # A step that one member of a secure sum declines is taken by none.
    needs_all = scenario.plan.privacy.secure_aggregation and scenario.plan.trains_in_steps
    if count - len(refusals) < (count if needs_all else scenario.clients.quorum or count):
        raise PolicyError.from_errors(refusals.values())


def count_queries(scenario: Scenario, schedule: Schedule) -> int:
    """Count the predictions that a client sends per seed, or the statistics that replace them."""
    if not scenario.plan.has_teachers:
        return scenario.plan.num_budget_parts
    predictions = (step for step in schedule if isinstance(step.release, TeacherProbabilities))
    return sum(step.num_queries for step in predictions if step.required)


def describe_privacy_cost(
    scenario: Scenario, federation: FederatedData, policy: PrivacyPolicy, event: PrivacyEvent | None
) -> Iterator[str]:
    """Describe a privacy policy's epsilon and utility loss, given one seed's DP ``event``.

    Args:
        scenario: The planned scenario, which sets the numbers of rounds and seeds.
        federation: Its data, for the numbers of clients, classes and transfer samples.
        policy: The privacy policy of one or more clients.
        event: What one seed costs such a client, or None without differential privacy.

    Yields:
        Sentences without initial capitals or periods. There are none if ``event`` is None.
    """
    if event is None:
        return
    mechanism = get_mechanism(policy)
    delta = policy.delta
    num_samples = len(federation.transfer)
    num_classes = len(federation.class_names)
    rounds = scenario.plan.teacher_rounds
    num_rounds = rounds.count if mechanism.spends_per_release else rounds.num_trainings
    cap = "" if policy.epsilon is None else f" of a budget of {policy.epsilon:g}"
    per_seed = compute_epsilon([event], delta)
    spent = f"epsilon {per_seed:.3g}{cap}"
    noise = f"noise multiplier {event.noise:.3g}"
    if shared := policy.shared_mechanism:
        share = shared.statistics_cost / event.count
        text = f"the statistics get {share:.0%} of the budget, and are part of the following cost"
        yield Notice(text, code="statistics_share", share=share)
    if sends_only_statistics(policy):
        steps = ["steps together"] if scenario.plan.trains_in_steps else []
        releases = " and ".join([*policy.released_statistics, *steps])
        if scenario.plan.shares_budget:
            releases += ", with any votes,"
        yield f"{noise}; the {releases} cost {spent}"
    elif mechanism.spends_per_release:
        count = split_event(policy, event)[-1].count
        text = f"{noise}; the {count:,} predictions of a seed cost {spent}"
        yield Notice(text, code="seed_cost", count=count, epsilon=per_seed)
        accuracy = expected_vote_accuracy(
            mechanism, len(federation.clients), num_samples, num_classes
        )
        yield (
            f"if all teachers confidently agree, their noisy mean has the same top class on "
            f"{accuracy:.0%} of the samples (chance level {1 / num_classes:.0%})"
        )
    else:
        trained = f"training in {num_rounds} rounds" if num_rounds > 1 else "training"
        yield f"{noise}; {trained} costs {spent}; predictions add no privacy cost"
    if event.num_honest:
        worst = compute_unmasked_epsilon(
            split_event(policy, event) * seeds_per_budget(scenario), delta
        )
        text = (
            f"if all other sites collude with the server, epsilon is {worst:.3g}; a deployed "
            "site accepts more than its budget only if it sets `max_unmasked_epsilon`"
        )
        yield Notice(text, code="unmasked_epsilon", epsilon=worst)
    covered = num_rounds
    budget = policy.epsilon or math.inf
    while (
        covered
        and compute_epsilon([event_for_first_rounds(event, covered, num_rounds)], delta) > budget
    ):
        covered -= 1
    if covered < num_rounds:
        yield f"the budget is exhausted after {covered} of {num_rounds} rounds"
    seeds = len(scenario.seeds)
    total = compute_epsilon([event] * seeds, delta)
    if seeds > 1 and seeds_per_budget(scenario) == 1:
        yield Notice(
            f"each of the {seeds} seeds has a separate budget; in a deployment they would share "
            f"one and cost epsilon {total:.3g} in total",
            code="separate_budgets",
            epsilon=total,
        )
    elif seeds > 1:
        text = f"the {seeds} seeds share the budget and cost epsilon {total:.3g} in total"
        yield Notice(text, code="shared_budget", epsilon=total)


def forecast_signal(
    scenario: Scenario, data: FederatedData, resolved: ClientPolicies
) -> list[Notice]:
    """Forecast the model's utility, if all clients add DP noise to statistics or gradients."""
    noises = []
    for name, event in resolved.events.items():
        mechanism = get_mechanism(resolved.policies[name])
        if event and mechanism.protection == "noisy-sums":
            noises.append(mechanism.scale)
        elif event and mechanism.protection == "dp-training":
            training = split_event(resolved.policies[name], event)[-1]
            noises.append(training.noise / math.sqrt(training.count))
    sizes = public_sizes(scenario, data)
    if len(noises) < len(sizes) or not any(sizes) or scenario.plan.trains_in_steps:
        return []
    share = forecast_split(scenario, data).statistics_share
    noise = math.hypot(*noises) / math.sqrt(len(noises))
    schema = Template.of(data.transfer.inputs).schema
    plan = scenario.plan
    counts_people = bool(count_people(scenario, data))
    num_classes = len(data.class_names)
    return [
        forecast_utility(
            plan,
            sizes,
            noise,
            num_classes,
            schema,
            statistics_share=share,
            counts_people=counts_people,
        )
    ]


def event_for_first_rounds(
    event: PrivacyEvent, num_completed: int, num_rounds: int
) -> PrivacyEvent:
    """Return the DP accounting event for the first ``num_completed`` of ``num_rounds`` rounds."""
    return replace(event, count=-(-event.count * num_completed // num_rounds))


def _check_budget(
    policy: PrivacyPolicy, event: PrivacyEvent | None, queries: int, num_seeds: int
) -> None:
    if event is None or policy.epsilon is None:
        return
    spent = compute_epsilon([event] * num_seeds, policy.delta)
    if spent > policy.epsilon:
        work = f"{queries} predictions" if get_mechanism(policy).spends_per_release else "training"
        hint = "Increase the noise, or omit it to have it calibrated to the budget."
        if num_seeds > 1:
            work += f" repeated for {num_seeds} seeds"
            hint = "Use a single seed, a larger budget or more noise."
        raise PolicyError(
            f"$key is $value, but this noise level spends epsilon {spent:.4g} on {work}.",
            key="privacy.epsilon",
            value=policy.epsilon,
            hint=hint,
        )
