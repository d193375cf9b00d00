"""What simulated clients would let out: their policies, calibrated, who would refuse, and why."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from fedkd.classification.communication import prediction_bytes
from fedkd.data.federation import Federation
from fedkd.errors import PolicyError, expected
from fedkd.methods import Method, needs_bias, parse_methods
from fedkd.models import is_pretrained
from fedkd.privacy.accountant import PrivacyEvent
from fedkd.privacy.forecast import (
    compute_epsilon,
    describe_noise,
    expected_vote_accuracy,
    max_queries_within_budget,
)
from fedkd.privacy.keystream import NoiseKey
from fedkd.privacy.mechanisms import get_mechanism
from fedkd.privacy.mechanisms.base import TeacherSetup
from fedkd.privacy.policy import (
    calibrate_policy,
    check_policy,
    check_requests,
    check_teacher,
    require_local_texts,
    restrict_requests,
    scenario_error_paths,
)
from fedkd.requests import RequestKind
from fedkd.scenario.config import Scenario
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.scenario.rounds import RoundsConfig


@dataclass(frozen=True)
class ClientPolicies:
    """The policies of a simulated federation.

    Attributes:
        policies: each client's by its name, with the noise calibrated; none without ``[privacy]``.
        refusals: why some clients would refuse, by name: no more than the quorum can spare.
        events: what each client spends on one seed, by name; None where nothing is guaranteed.
    """

    policies: dict[str, PrivacyPolicy]
    refusals: dict[str, PolicyError]
    events: dict[str, PrivacyEvent | None]


def build_policies(scenario: Scenario, federation: Federation) -> ClientPolicies:
    """Return each client's policy by the scenario's ``[privacy]``.

    Raises :class:`~fedkd.errors.PolicyError` for a mechanism that lacks noise and budget, and where
    more clients would refuse than the quorum can spare.
    """
    settled = ClientPolicies({}, {}, {})
    if scenario.privacy is None:
        return settled
    seeds = seeds_per_budget(scenario)
    asked = _asked_kinds(scenario, parse_methods(scenario.method))
    queries, labels = count_queries(scenario, len(federation.transfer)), len(federation.class_names)
    rounds = scenario.rounds or RoundsConfig(count=1)
    for index, client in enumerate(federation.clients):
        policy = scenario.privacy.for_client(index, client.name)
        told = partial(scenario_error_paths, scenario.privacy, index, client.name)
        with told():
            calibrated = calibrate_policy(policy, seeds * queries, labels)
        setup = TeacherSetup(
            folder=Path(os.devnull),  # no teacher is there yet
            model=scenario.teacher.for_client(index, client.name),
            class_names=federation.class_names,
            seed=0,
            noise_key=NoiseKey(0, client.name),
            epsilon=policy.epsilon,
            delta=policy.delta,
            num_trainings=rounds.num_trainings,
        )
        mechanism = get_mechanism(calibrated)
        times = rounds.count if mechanism.spends_per_release else rounds.num_trainings
        with told():
            training = mechanism.training_event(setup)
        event = mechanism.event(queries, labels)
        if training is not None:
            event = replace(training, count=training.count * rounds.num_trainings)
        try:
            with told():
                check_policy(policy, len(client.train))
                check_teacher(policy, setup.model, pretrained=is_pretrained(setup.model.model))
                check_requests(policy, asked)
                require_local_texts(policy, delivered=scenario.data.transfer.delivery == "server")
                _check_limits(policy, scenario, federation)
                first = event and event_for_first_rounds(event, 1, times)
                _check_price(policy, first, queries // times, seeds)
        except PolicyError as error:
            settled.refusals[client.name] = error
        settled.policies[client.name] = calibrated
        settled.events[client.name] = event
    _require_quorum(scenario, settled.refusals)
    return settled


def check_client_sizes(scenario: Scenario, federation: Federation) -> None:
    """Raise :class:`~fedkd.errors.PolicyError` where too many clients have too few rows."""
    if scenario.privacy is None:
        return
    refusals = {}
    for index, client in enumerate(federation.clients):
        try:
            with scenario_error_paths(scenario.privacy, index, client.name):
                check_policy(scenario.privacy.for_client(index, client.name), len(client.train))
        except PolicyError as error:
            refusals[client.name] = error
    _require_quorum(scenario, refusals)


def _require_quorum(scenario: Scenario, refusals: Mapping[str, PolicyError]) -> None:
    count = scenario.clients.count
    if count - len(refusals) < (scenario.clients.quorum or count):
        raise PolicyError.from_errors(refusals.values())


def count_queries(scenario: Scenario, num_transfer: int) -> int:
    """Return how many label distributions a client releases, bias vectors too."""
    biased = needs_bias(parse_methods(scenario.method), scenario.aggregation)
    rounds = scenario.rounds or RoundsConfig(count=1)
    return rounds.count * (rounds.num_queries(num_transfer) + biased)


def seeds_per_budget(scenario: Scenario) -> int:
    """Return how many seeds share a client's budget: all on real machines, one in a simulation."""
    return len(scenario.seeds) if scenario.run.backend == "remote" else 1


def describe_privacy_cost(
    scenario: Scenario, federation: Federation, policy: PrivacyPolicy, event: PrivacyEvent | None
) -> Iterator[str]:
    """Yield in sentences what the guarantee of a client costs, and what it leaves of its answers.

    Args:
        scenario: says how many seeds there are, and whether they share a budget.
        federation: the clients and the transfer set.
        policy: the client's, calibrated.
        event: what it spends on one seed.
    """
    if event is None:
        return
    mechanism, delta = get_mechanism(policy), policy.delta
    rows, labels = len(federation.transfer), len(federation.class_names)
    rounds = scenario.rounds or RoundsConfig(count=1)
    times = rounds.count if mechanism.spends_per_release else rounds.num_trainings
    cap = "" if policy.epsilon is None else f" of a budget of {policy.epsilon:g}"
    spent = f"epsilon {compute_epsilon(event, delta):.3g}{cap}"
    if mechanism.spends_per_release:
        single = mechanism.event(1, labels)
        assert single is not None
        yield (
            f"{describe_noise(event)}; one answer costs epsilon {compute_epsilon(single, delta):.2g}, the "
            f"{event.count:,} of a seed {spent}"
        )
        if policy.epsilon is not None:
            answers = max_queries_within_budget(
                lambda count: mechanism.event(count, labels) or single, policy.epsilon, delta
            )
            yield f"with this noise the budget ends after {answers:,} answers"
        signal = expected_vote_accuracy(mechanism, len(federation.clients), rows, labels)
        yield (
            f"where all teachers are sure of a label, their noisy mean names it on {signal:.0%} of "
            f"the rows (chance {1 / labels:.0%})"
        )
    else:
        trained = f"training in {times} rounds" if times > 1 else "training"
        noise = describe_noise(event)
        yield f"{noise}; {trained} costs {spent}, any number of answers nothing more"
    paid, most = times, policy.epsilon or math.inf
    while paid and compute_epsilon(event_for_first_rounds(event, paid, times), delta) > most:
        paid -= 1
    if paid < times:
        yield f"the budget ends after {paid} of {times} rounds"
    seeds = len(scenario.seeds)
    if seeds > 1 and seeds_per_budget(scenario) == 1:
        yield (
            f"each of the {seeds} seeds is accounted for alone; on real machines they would share "
            f"the budget, and together cost epsilon {compute_epsilon(event, delta, seeds):.3g}"
        )
    elif seeds > 1:
        together = compute_epsilon(event, delta, seeds)
        yield f"the {seeds} seeds share the budget: epsilon {together:.3g} together"


def restrict_policy(policy: PrivacyPolicy, scenario: Scenario) -> PrivacyPolicy:
    """Return the policy of a client that answers what the scenario asks for, and nothing else."""
    asked = _asked_kinds(scenario, parse_methods(scenario.method))
    optional: tuple[RequestKind, ...] = ("predict_test", "evaluate")  # for references
    if scenario.clients.evaluate_student:
        optional = (*optional, "send_student")
    if scenario.server is not None and scenario.server.pretrain_teachers:
        optional = (*optional, "send_public_data")
    return restrict_requests(policy, (*asked, *optional))


def _asked_kinds(scenario: Scenario, methods: Sequence[Method]) -> dict[RequestKind, str]:
    """Return the requests without whose answer no student comes about, and what asks for them."""
    kinds: dict[RequestKind, str] = {"describe": "every scenario", "train": "every scenario"}
    if scenario.data.transfer.delivery == "server":
        kinds["send_public_data"] = "data.transfer.delivery = 'server'"
    if scenario.privacy is not None and scenario.privacy.secure_aggregation:
        secure: tuple[RequestKind, ...] = (
            "secagg_keys",
            "secagg_shares",
            "secagg_masked",
            "secagg_unmask",
        )
        return kinds | dict.fromkeys(secure, "privacy.secure_aggregation")
    kinds["predict_transfer"] = "every scenario"
    if scenario.rounds is not None and scenario.rounds.count > 1:
        kinds["codistill"] = "[rounds]"
    if needs_bias(methods, scenario.aggregation):
        kinds["bias"] = "weights = 'bias' or prior_correction = 'bias'"
    if scenario.needs_density_ratios:
        kinds["density_ratio"] = "[aggregation]"
    for method in methods:
        if method.planned_follow_ups:
            kinds |= {"send_consensus": repr(method.key), "follow_up": repr(method.key)}
    return kinds


def _check_limits(policy: PrivacyPolicy, scenario: Scenario, federation: Federation) -> None:
    """Refuse limits below what the student needs: the transfer set, follow-ups and statistics.

    On real machines they hold for all seeds together.
    """
    seeds, transfer_rows = seeds_per_budget(scenario), len(federation.transfer)
    methods = parse_methods(scenario.method)
    questions = {(kind, split, m.weights) for m in methods for kind, split in m.planned_follow_ups}
    masked = scenario.privacy is not None and scenario.privacy.secure_aggregation
    chunk_size = scenario.run.chunk_size
    labels = len(federation.class_names)
    rounds = scenario.rounds or RoundsConfig(count=1)
    asked = rounds.num_queries(transfer_rows)
    size = rounds.count * prediction_bytes(
        scenario.release, asked, labels, chunk_size, masked=masked
    )
    rows = rounds.count * asked * (1 + len(questions)) + (
        0 if masked else _vector_rows(scenario, federation)
    )
    for key, limit, least in (
        ("privacy.max_queries", policy.max_queries, seeds * rows),
        ("privacy.max_bytes", policy.max_bytes, seeds * size),
    ):
        if limit is not None and limit < least:
            relation = f"be at least {least}, which answers for the transfer set take"
            remedy = "a larger one, or fewer data.transfer.max_samples"
            raise PolicyError(expected(key, limit, relation, remedy))


def _vector_rows(scenario: Scenario, federation: Federation) -> int:
    """Return for how many rows bias vector and density ratios count."""
    test_rows = sum(len(client.test) for client in federation.clients)
    biased = needs_bias(parse_methods(scenario.method), scenario.aggregation)
    rounds = 1 if scenario.rounds is None else scenario.rounds.count
    rows = rounds * scenario.release.num_bias_inputs if biased else 0
    return rows + (len(federation.transfer) + test_rows if scenario.needs_density_ratios else 0)


def event_for_first_rounds(
    event: PrivacyEvent, num_completed: int, num_rounds: int
) -> PrivacyEvent:
    """Return what the first ``num_completed`` rounds spend of an event that all of them share."""
    return replace(event, count=-(-event.count * num_completed // num_rounds))


def _check_price(
    policy: PrivacyPolicy, event: PrivacyEvent | None, queries: int, num_seeds: int
) -> None:
    """Refuse noise that spends more than the budget."""
    if event is None or policy.epsilon is None:
        return
    spent = compute_epsilon(event, policy.delta, num_seeds)
    if spent > policy.epsilon:
        work = f"{queries} answers" if get_mechanism(policy).spends_per_release else "training"
        relation = f"be at least {spent:.4g}, which this noise spends on {work}"
        remedy = "more noise, or leaving it out, which calibrates it"
        if num_seeds > 1:
            relation += f" for each of {num_seeds} seeds, which share the budget"
            remedy = "one seed, a larger budget, or more noise under mechanism"
        raise PolicyError(expected("privacy.epsilon", policy.epsilon, relation, remedy))
