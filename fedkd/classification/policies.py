"""What simulated parties would let out: their policies, calibrated, who would refuse, and why."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from fedkd.classification.traffic import answer_bytes
from fedkd.data.federation import Federation
from fedkd.errors import PolicyError, expected
from fedkd.methods import Method, needs_bias, parse_methods
from fedkd.models import is_finished
from fedkd.privacy.accountant import Event
from fedkd.privacy.forecast import describe_noise, expected_signal, most_answers, price
from fedkd.privacy.keystream import NoiseKey
from fedkd.privacy.mechanisms import mechanism_of
from fedkd.privacy.mechanisms.base import TeacherSetup
from fedkd.privacy.policy import (
    as_in_scenario,
    calibrate_policy,
    check_policy,
    check_requests,
    check_teacher,
    narrow_requests,
    require_own_texts,
)
from fedkd.requests import RequestKind
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.scenario.rounds import Rounds
from fedkd.scenario.tables import Scenario


@dataclass(frozen=True)
class PartyPolicies:
    """The policies of a simulated federation.

    Attributes:
        policies: each party's by its name, with the noise calibrated; none without ``[privacy]``.
        refusals: why some parties would refuse, by name: no more than the quorum can spare.
        events: what each party spends on one seed, by name; None where nothing is guaranteed.
    """

    policies: dict[str, PrivacyPolicy]
    refusals: dict[str, PolicyError]
    events: dict[str, Event | None]


def policies_of(scenario: Scenario, federation: Federation) -> PartyPolicies:
    """Return each party's policy by the scenario's ``[privacy]``.

    Raises :class:`~fedkd.errors.PolicyError` for a mechanism that lacks noise and budget, and where
    more parties would refuse than the quorum can spare.
    """
    settled = PartyPolicies({}, {}, {})
    if scenario.privacy is None:
        return settled
    seeds = seeds_of_a_budget(scenario)
    asked = _asked_kinds(scenario, parse_methods(scenario.method))
    queries, labels = queries_of(scenario, len(federation.transfer)), len(federation.labels)
    rounds = scenario.rounds or Rounds(count=1)
    for index, party in enumerate(federation.parties):
        policy = scenario.privacy.for_party(index, party.name)
        told = partial(as_in_scenario, scenario.privacy, index, party.name)
        with told():
            calibrated = calibrate_policy(policy, seeds * queries, labels)
        setup = TeacherSetup(
            folder=Path(os.devnull),  # no teacher is there yet
            model=scenario.teacher.for_party(index, party.name),
            labels=federation.labels,
            seed=0,
            noise=NoiseKey(0, party.name),
            epsilon=policy.epsilon,
            delta=policy.delta,
            trainings=rounds.trainings,
        )
        mechanism = mechanism_of(calibrated)
        times = rounds.count if mechanism.per_release else rounds.trainings
        with told():
            training = mechanism.training_event(setup)
        event = mechanism.event(queries, labels)
        if training is not None:
            event = replace(training, count=training.count * rounds.trainings)
        try:
            with told():
                check_policy(policy, len(party.train))
                check_teacher(policy, setup.model, finished=is_finished(setup.model.model))
                check_requests(policy, asked)
                require_own_texts(policy, delivered=scenario.data.transfer.delivery == "server")
                _check_limits(policy, scenario, federation)
                first = event and first_rounds(event, 1, times)
                _check_price(policy, first, queries // times, seeds)
        except PolicyError as error:
            settled.refusals[party.name] = error
        settled.policies[party.name] = calibrated
        settled.events[party.name] = event
    _require_quorum(scenario, settled.refusals)
    return settled


def check_party_sizes(scenario: Scenario, federation: Federation) -> None:
    """Raise :class:`~fedkd.errors.PolicyError` where too many parties have too few rows."""
    if scenario.privacy is None:
        return
    refusals = {}
    for index, party in enumerate(federation.parties):
        try:
            with as_in_scenario(scenario.privacy, index, party.name):
                check_policy(scenario.privacy.for_party(index, party.name), len(party.train))
        except PolicyError as error:
            refusals[party.name] = error
    _require_quorum(scenario, refusals)


def _require_quorum(scenario: Scenario, refusals: Mapping[str, PolicyError]) -> None:
    count = scenario.parties.count
    if count - len(refusals) < (scenario.parties.quorum or count):
        raise PolicyError.from_errors(refusals.values())


def queries_of(scenario: Scenario, transfer_rows: int) -> int:
    """Return how many label distributions a party releases, bias vectors too."""
    biased = needs_bias(parse_methods(scenario.method), scenario.targets)
    rounds = scenario.rounds or Rounds(count=1)
    return rounds.count * (rounds.asked_rows(transfer_rows) + biased)


def seeds_of_a_budget(scenario: Scenario) -> int:
    """Return how many seeds share a party's budget: all on real machines, one in a simulation."""
    return len(scenario.seeds) if scenario.run.backend == "remote" else 1


def forecast(
    scenario: Scenario, federation: Federation, policy: PrivacyPolicy, event: Event | None
) -> Iterator[str]:
    """Yield in sentences what the guarantee of a party costs, and what it leaves of its answers.

    Args:
        scenario: says how many seeds there are, and whether they share a budget.
        federation: the parties and the transfer set.
        policy: the party's, calibrated.
        event: what it spends on one seed.
    """
    if event is None:
        return
    mechanism, delta = mechanism_of(policy), policy.delta
    rows, labels = len(federation.transfer), len(federation.labels)
    rounds = scenario.rounds or Rounds(count=1)
    times = rounds.count if mechanism.per_release else rounds.trainings
    cap = "" if policy.epsilon is None else f" of a budget of {policy.epsilon:g}"
    spent = f"epsilon {price(event, delta):.3g}{cap}"
    if mechanism.per_release:
        single = mechanism.event(1, labels)
        assert single is not None
        yield (
            f"{describe_noise(event)}; one answer costs epsilon {price(single, delta):.2g}, the "
            f"{event.count:,} of a seed {spent}"
        )
        if policy.epsilon is not None:
            answers = most_answers(
                lambda count: mechanism.event(count, labels) or single, policy.epsilon, delta
            )
            yield f"with this noise the budget ends after {answers:,} answers"
        signal = expected_signal(mechanism, len(federation.parties), rows, labels)
        yield (
            f"where all teachers are sure of a label, their noisy mean names it on {signal:.0%} of "
            f"the rows (chance {1 / labels:.0%})"
        )
    else:
        trained = f"training in {times} rounds" if times > 1 else "training"
        noise = describe_noise(event)
        yield f"{noise}; {trained} costs {spent}, any number of answers nothing more"
    paid, most = times, policy.epsilon or math.inf
    while paid and price(first_rounds(event, paid, times), delta) > most:
        paid -= 1
    if paid < times:
        yield f"the budget ends after {paid} of {times} rounds"
    seeds = len(scenario.seeds)
    if seeds > 1 and seeds_of_a_budget(scenario) == 1:
        yield (
            f"each of the {seeds} seeds is accounted for alone; on real machines they would share "
            f"the budget, and together cost epsilon {price(event, delta, seeds):.3g}"
        )
    elif seeds > 1:
        together = price(event, delta, seeds)
        yield f"the {seeds} seeds share the budget: epsilon {together:.3g} together"


def narrow_policy(policy: PrivacyPolicy, scenario: Scenario) -> PrivacyPolicy:
    """Return the policy of a party that answers what the scenario asks for, and nothing else."""
    asked = _asked_kinds(scenario, parse_methods(scenario.method))
    optional: tuple[RequestKind, ...] = ("measure", "evaluate")  # for references
    if scenario.parties.measure_student:
        optional = (*optional, "student")
    if scenario.server is not None and scenario.server.pretrain_teachers:
        optional = (*optional, "receive")
    return narrow_requests(policy, (*asked, *optional))


def _asked_kinds(scenario: Scenario, methods: Sequence[Method]) -> dict[RequestKind, str]:
    """Return the requests without whose answer no student comes about, and what asks for them."""
    kinds: dict[RequestKind, str] = {"describe": "every scenario", "train": "every scenario"}
    if scenario.data.transfer.delivery == "server":
        kinds["receive"] = "data.transfer.delivery = 'server'"
    if scenario.privacy is not None and scenario.privacy.secure_sum:
        secure: tuple[RequestKind, ...] = ("keys", "shares", "masked", "unmask")
        return kinds | dict.fromkeys(secure, "privacy.secure_sum")
    kinds["answer"] = "every scenario"
    if scenario.rounds is not None and scenario.rounds.count > 1:
        kinds["digest"] = "[rounds]"
    if needs_bias(methods, scenario.targets):
        kinds["bias"] = "weights = 'bias' or prior = 'bias'"
    if scenario.needs_density_ratios:
        kinds["domain"] = "[targets]"
    for method in methods:
        if method.planned_follow_ups:
            kinds |= {"agree": repr(method.key), "further": repr(method.key)}
    return kinds


def _check_limits(policy: PrivacyPolicy, scenario: Scenario, federation: Federation) -> None:
    """Refuse limits below what the student needs: the transfer set, follow-ups and statistics.

    On real machines they hold for all seeds together.
    """
    seeds, transfer_rows = seeds_of_a_budget(scenario), len(federation.transfer)
    methods = parse_methods(scenario.method)
    questions = {(kind, split, m.weights) for m in methods for kind, split in m.planned_follow_ups}
    masked = scenario.privacy is not None and scenario.privacy.secure_sum
    block_rows = scenario.run.block_rows
    labels = len(federation.labels)
    rounds = scenario.rounds or Rounds(count=1)
    asked = rounds.asked_rows(transfer_rows)
    size = rounds.count * answer_bytes(scenario.release, asked, labels, block_rows, masked=masked)
    rows = rounds.count * asked * (1 + len(questions)) + (
        0 if masked else _vector_rows(scenario, federation)
    )
    for key, limit, least in (
        ("privacy.most_rows", policy.most_rows, seeds * rows),
        ("privacy.most_bytes", policy.most_bytes, seeds * size),
    ):
        if limit is not None and limit < least:
            relation = f"be at least {least}, which answers for the transfer set take"
            remedy = "a larger one, or fewer data.transfer.rows"
            raise PolicyError(expected(key, limit, relation, remedy))


def _vector_rows(scenario: Scenario, federation: Federation) -> int:
    """Return for how many rows bias vector and density ratios count."""
    test_rows = sum(len(party.test) for party in federation.parties)
    biased = needs_bias(parse_methods(scenario.method), scenario.targets)
    rounds = 1 if scenario.rounds is None else scenario.rounds.count
    rows = rounds * scenario.release.bias_inputs if biased else 0
    return rows + (len(federation.transfer) + test_rows if scenario.needs_density_ratios else 0)


def first_rounds(event: Event, number: int, rounds: int) -> Event:
    """Return what the first ``number`` rounds spend of an event that all of them share."""
    return replace(event, count=-(-event.count * number // rounds))


def _check_price(policy: PrivacyPolicy, event: Event | None, queries: int, seeds: int) -> None:
    """Refuse noise that spends more than the budget."""
    if event is None or policy.epsilon is None:
        return
    spent = price(event, policy.delta, seeds)
    if spent > policy.epsilon:
        work = f"{queries} answers" if mechanism_of(policy).per_release else "training"
        relation = f"be at least {spent:.4g}, which this noise spends on {work}"
        remedy = "more noise, or leaving it out, which calibrates it"
        if seeds > 1:
            relation += f" for each of {seeds} seeds, which share the budget"
            remedy = "one seed, a larger budget, or more noise under mechanism"
        raise PolicyError(expected("privacy.epsilon", policy.epsilon, relation, remedy))
