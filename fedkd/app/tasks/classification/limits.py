"""Count what a run asks of a client, as its ledger will, and compare that with its limits."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cached_property

from fedkd.app.scenario.config import Scenario
from fedkd.app.tasks.classification.communication import (
    distinct_follow_ups,
    follow_up_bytes,
    instance_weight_bytes,
    prediction_bytes,
    step_bytes,
)
from fedkd.app.tasks.classification.privacy_units import client_policy
from fedkd.app.tasks.classification.schedule import RoundsForecast
from fedkd.app.tasks.classification.synthetic import statistic_bytes
from fedkd.data.federation import Federation
from fedkd.errors import Notice, PolicyError
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.releases import EVALUATION
from fedkd.federation.releases.steps import StepRelease, Sums
from fedkd.federation.schedule import Schedule
from fedkd.methods import needs_bias, parse_methods
from fedkd.metrics.additive import sum_shapes
from fedkd.models import parse_teacher

# Upper bounds on what accompanies the arrays, which `tests/runtime/test_limits.py` checks.
_RECEIPT_BYTES = 1024  # per reply: its privacy cost, and the receipts and metrics before it
_HANDSHAKE_BYTES = 1024  # per secure sum and peer: keys, shares and signatures


@dataclass(frozen=True)
class Usage:
    """The most that one seed of a scenario counts toward a client's limits."""

    scenario: Scenario
    federation: Federation

    def check(self, policy: PrivacyPolicy, index: int, num_seeds: int) -> None:
        """Raise ``PolicyError`` unless a client's limits cover the seeds that share them."""
        for key, limit, count in (
            ("privacy.max_queries", policy.max_queries, self.num_queries),
            ("privacy.max_bytes", policy.max_bytes, self.num_bytes),
        ):
            if limit is None:
                continue
            required = num_seeds * count(policy, index)
            if limit < required:
                raise PolicyError(
                    f"$key is $value, but the run requires {required}.",
                    key=key,
                    value=limit,
                    hint="Raise the limit, or lower `data.transfer.max_samples` or the rounds.",
                )

    def describe(self, num_seeds: int) -> Notice:
        """Name the lowest limits with which every client passes :meth:`check`."""
        clients = [
            (client_policy(self.scenario, index, client.name), index)
            for index, client in enumerate(self.federation.clients)
        ]
        queries = num_seeds * max(self.num_queries(*client) for client in clients)
        size = num_seeds * max(self.num_bytes(*client) for client in clients)
        text = f"a client needs at most max_queries = {queries} and max_bytes = {size}"
        return Notice(text, code="limits", max_queries=queries, max_bytes=size)

    def num_queries(self, policy: PrivacyPolicy, index: int) -> int:
        """Count the samples that the client at ``index`` answers for. A sum counts as one."""
        return sum(self._release_sizes(policy, index))

    def num_bytes(self, policy: PrivacyPolicy, index: int) -> int:
        """Bound the size of all replies of the client at ``index``, before compression."""
        scenario = self.scenario
        num_classes = len(self.federation.class_names)
        total = self.statistic_bytes + self._teacher_bytes(policy, index)
        total += sum(step_bytes(scenario, r, num_classes) for r in self._releases(policy, index))
        for size in self._release_sizes(policy, index):
            total += _RECEIPT_BYTES * max(1, math.ceil(size / scenario.run.chunk_size))
            if scenario.plan.privacy.secure_aggregation:
                total += _HANDSHAKE_BYTES * len(self.federation.clients)
        return total

    @cached_property
    def forecast(self) -> RoundsForecast:
        """The steps that the clients would take."""
        return RoundsForecast.of(self.scenario, self.federation)

    @cached_property
    def statistic_bytes(self) -> int:
        """The size of a client's statistics."""
        return statistic_bytes(self.scenario, self.federation)  # It reads every text.

    @property
    def _is_deployed(self) -> bool:
        """If so, the clients' sizes and consent are unknown, and anything may be asked."""
        return self.scenario.run.backend == "remote"

    def _schedule(self, index: int) -> Schedule:
        data = self.federation
        if self._is_deployed:
            return self.scenario.plan.schedule(data.class_names, data.transfer.inputs).on_samples
        member = self.forecast.members.get(data.clients[index].name)
        return self.forecast.schedule.named(member.steps if member else ())

    def _releases(self, policy: PrivacyPolicy, index: int) -> list[StepRelease | None]:
        """List what follows the statistics and any independent teachers."""
        num_classes = len(self.federation.class_names)
        releases = [step.release for step in self._schedule(index)]
        if _adds_evaluation(self.scenario, policy):
            releases.append(Sums(sum_shapes(num_classes), max_norm=1))
        return releases

    def _predicted_sizes(self, policy: PrivacyPolicy, index: int) -> list[int]:
        """List the sets that an independent teacher predicts in each of its rounds."""
        plan = self.scenario.plan
        if not (
            plan.has_teachers and (self._is_deployed or self.forecast.has_independent_teachers)
        ):
            return []
        sizes = [plan.rounds.num_queries(len(self.federation.transfer))]
        # Only baselines need the test set, but it comes before whatever else the run asks for.
        has_more = plan.rounds.count > 1 or distinct_follow_ups(self.scenario)
        is_asked = plan.requests.baselines or plan.privacy.secure_aggregation
        is_served = "predict_test" in policy.effective_requests and not self._is_deployed
        if is_asked and is_served and (has_more or self._releases(policy, index)):
            sizes.append(sum(len(client.test) for client in self.federation.clients))
        return sizes

    def _release_sizes(self, policy: PrivacyPolicy, index: int) -> list[int]:
        """List the number of queries of every release."""
        first = _first_sizes(self.scenario, policy, self._predicted_sizes(policy, index))
        later = [len(release.rows) if release else 0 for release in self._releases(policy, index)]
        return first + later

    def _teacher_bytes(self, policy: PrivacyPolicy, index: int) -> int:
        scenario = self.scenario
        plan = scenario.plan
        masked = plan.privacy.secure_aggregation
        shape = len(self.federation.class_names), scenario.run.chunk_size
        total = 0
        for size in self._predicted_sizes(policy, index):
            total += prediction_bytes(plan.release, size, *shape, masked=masked)
            if not masked and plan.instance_weights and policy.permits_instance_weights:
                total += instance_weight_bytes(size, *shape)
        if total:
            spec = plan.teacher.for_client(index, self.federation.clients[index].name)
            dim = parse_teacher(spec, "teacher").feature_dim
            total += follow_up_bytes(scenario, self.federation, dim)
        return plan.rounds.count * total


def count_job_queries(
    scenario: Scenario, policy: PrivacyPolicy, schedule: Schedule, num_transfer: int
) -> int:
    """Return :meth:`Usage.num_queries` for a deployed client, which knows nothing of its peers.

    Args:
        scenario: The job. Any peer can bring about a round of independent teachers.
        policy: The client's policy for it.
        schedule: The steps that the client takes.
        num_transfer: The size of the transfer set.
    """
    plan = scenario.plan
    predicted = [plan.rounds.num_queries(num_transfer)] if plan.has_teachers else []
    first = _first_sizes(scenario, policy, predicted)
    return sum(first) + schedule.on_samples.num_queries + _adds_evaluation(scenario, policy)


def _first_sizes(scenario: Scenario, policy: PrivacyPolicy, predicted: list[int]) -> list[int]:
    """List the queries of each statistic, and of an independent teacher that predicts such sets."""
    plan = scenario.plan
    per_round = predicted + predicted[:1] * len(distinct_follow_ups(scenario))
    if predicted and needs_bias(parse_methods(plan.method)) and not plan.privacy.secure_aggregation:
        per_round.append(plan.release.num_bias_inputs)
    return [1] * len(policy.released_statistics) + plan.rounds.count * per_round


def _adds_evaluation(scenario: Scenario, policy: PrivacyPolicy) -> bool:
    """Return whether the student's evaluation comes on top of the policy's statistics."""
    implied = policy.served_statistics.keys() - policy.released_statistics.keys()
    return bool(scenario.plan.clients.evaluate_student) and EVALUATION in implied
