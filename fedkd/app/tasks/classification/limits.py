"""Forecast the steps that each client of a classification scenario takes, and their sizes."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from functools import cached_property

from fedkd.app.scenario.config import Scenario
from fedkd.app.tasks.classification.communication import Uploads
from fedkd.app.tasks.classification.schedule import (
    RoundsForecast,
    simulated_admission,
    simulated_schedule,
)
from fedkd.app.tasks.classification.synthetic import statistic_bytes
from fedkd.app.tasks.limits import Limits
from fedkd.data.federation import Federation
from fedkd.federation.schedule import Schedule
from fedkd.federation.statistic_steps import full_schedule
from fedkd.models import parse_teacher


@dataclass(frozen=True)
class Usage:
    """The most that one seed of a scenario asks of each client, by its index."""

    scenario: Scenario
    federation: Federation

    @cached_property
    def forecast(self) -> RoundsForecast:
        """The algorithm's steps that the clients would take."""
        return RoundsForecast.of(self.scenario, self.federation)

    def limits(self, index: int, *, with_baselines: bool = False) -> Limits:
        """Return a client's limits. They may cut off final steps that only baselines need."""
        schedule, uploads = self._clients[index]
        steps = list(schedule)
        if not (with_baselines or any(step.round for step in steps)):
            while steps and steps[-1].on_teacher and not steps[-1].required:
                steps.pop()
        return Limits.of(Schedule(tuple(steps)), self.scenario.plan, uploads.step_bytes)

    def upload_bytes(self, index: int) -> Counter[str]:
        """Return the size of a client's arrays over all rounds, by the name of their step."""
        schedule, uploads = self._clients[index]
        counts: Counter[str] = Counter()
        for step in schedule:
            counts[step.name] += uploads.step_bytes(step)
        return +counts

    @cached_property
    def _clients(self) -> list[tuple[Schedule, Uploads]]:
        plan = self.scenario.plan
        data = self.federation
        algorithm = simulated_schedule(self.scenario, data)
        statistics = statistic_bytes(self.scenario, data)  # It reads every text.
        clients = []
        for index, client in enumerate(data.clients):
            admission = simulated_admission(self.scenario, index, client.name)
            policy = admission.policy
            asked = self._asked(algorithm, client.name)
            schedule = full_schedule(asked, policy, evaluates_student=plan.clients.evaluate_student)
            dim = parse_teacher(admission.teacher, "teacher").feature_dim
            uploads = Uploads(plan, policy, len(data.class_names), dim, statistics)
            clients.append((schedule.admitted(admission), uploads))
        return clients

    def _asked(self, schedule: Schedule, client: str) -> Schedule:
        """Return those of the algorithm's steps that a client would be asked for."""
        if self.scenario.run.backend == "remote":  # The clients' sizes and consent are unknown.
            return schedule
        member = self.forecast.members.get(client)
        names = set(member.steps if member else ())
        if self.forecast.has_independent_teachers:
            names |= {step.name for step in schedule if step.on_teacher}
        return schedule.named(names)
