"""Forecast the rounds of a simulation from the schedule and the clients' policies."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Self

from fedkd.app.report.terminal.dry_run import PlanItem, describe_client_sampling
from fedkd.app.scenario.config import Scenario
from fedkd.app.tasks.classification.synthetic import forecast_split
from fedkd.data.federation import Federation
from fedkd.errors import Notice
from fedkd.federation.algorithm import Member, common_steps, declined_steps
from fedkd.federation.schedule import Admission, Schedule
from fedkd.models import parse_model, parse_teacher
from fedkd.models.architecture import has_same_architecture


@dataclass(frozen=True)
class RoundsForecast:
    """A forecast of a run, given the steps that its clients accept.

    Attributes:
        has_independent_teachers: Whether independent teachers would predict.
        warnings: Why the run would do less than the scenario asks for.
        schedule: The steps that any client would be asked for.
        members: The steps that each one would take.
    """

    has_independent_teachers: bool
    warnings: tuple[Notice, ...] = ()
    schedule: Schedule = field(default_factory=Schedule)
    members: Mapping[str, Member] = field(default_factory=dict)

    @classmethod
    def of(cls, scenario: Scenario, federation: Federation) -> Self:
        """Decide as the server would."""
        plan = scenario.plan
        split = forecast_split(scenario, federation)
        if plan.shares_budget and not split.num_rounds:
            return cls(plan.has_teachers)
        schedule = plan.schedule(federation.class_names, federation.transfer.inputs).on_samples
        members = {
            client.name: _member(scenario, schedule, index, client.name, len(client.train))
            for index, client in enumerate(federation.clients)
        }
        if plan.privacy.secure_aggregation:
            members = common_steps(members)
        own = plan.methods[0].aggregation if plan.methods else None
        opening = plan.algorithm.opening(
            members, plan.aggregation.for_method(own), has_generator=plan.generator is not None
        )
        if not opening.runs:
            return cls(opening.asks_teachers, warnings=opening.notices)
        taken = schedule.named({name for member in members.values() for name in member.steps})
        notices = declined_steps(schedule, members) if plan.is_custom else opening.notices
        return cls(opening.asks_teachers, (*notices, *split.warnings()), taken, members)

    @property
    def has_votes(self) -> bool:
        """Whether private votes would share the DP budget of the statistics."""
        return self.schedule.statistics_share < 1

    def source(self, stand_in: str) -> str:
        """Name what students learn from without independent teachers: votes, or ``stand_in``."""
        return "the soft labels from the noisy votes" if self.has_votes else stand_in

    def describe(self, scenario: Scenario) -> Iterator[PlanItem]:
        """Say what these releases reveal."""
        rounds = scenario.plan.student_rounds
        if rounds and any(step.trains for step in self.schedule):
            sampling = describe_client_sampling(rounds, scenario.clients.count)
            text = f"up to {rounds.count}, with {sampling} that accept"
            yield "rounds", Notice(text, code="anchored_rounds", count=rounds.count)
        for notice in self.schedule.describe():
            yield "step", notice


def simulated_schedule(scenario: Scenario, data: Federation) -> Schedule:
    """Return the algorithm's steps for the data of one seed."""
    is_deployed = scenario.run.backend == "remote"  # The test set then stays on the server.
    return scenario.plan.schedule(
        data.class_names,
        data.transfer.inputs,
        num_augmented=data.num_augmented,
        num_test=0 if is_deployed else sum(len(client.test) for client in data.clients),
    )


def simulated_admission(scenario: Scenario, index: int, name: str) -> Admission:
    """Return the rule by which one of a scenario's clients accepts steps."""
    privacy = scenario.plan.privacy
    teacher = scenario.teacher.for_client(index, name)
    policy = privacy.for_client(index, name)
    return Admission(policy, teacher, deployed=False, secure=privacy.secure_aggregation)


def _member(scenario: Scenario, schedule: Schedule, index: int, name: str, size: int) -> Member:
    """Return the description that a simulated client would send."""
    admission = simulated_admission(scenario, index, name)
    student = parse_model(scenario.student, "student")
    is_same = has_same_architecture(parse_teacher(admission.teacher, "teacher"), student)
    has_data = size or (scenario.plan.is_custom and not scenario.data.has_source)  # if deployed
    return Member(size, list(schedule.admitted(admission).kinds) if has_data else (), is_same)
