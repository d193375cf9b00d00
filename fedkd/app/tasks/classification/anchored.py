"""Forecast which clients of a simulation would validate students and train anchored teachers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Self

import numpy as np

from fedkd.app.report.terminal.dry_run import PlanItem, describe_client_sampling
from fedkd.app.scenario.config import Scenario
from fedkd.app.tasks.classification.communication import prediction_bytes, release_bytes
from fedkd.app.tasks.classification.synthetic import forecast_split
from fedkd.data.federation import Federation
from fedkd.errors import Notice
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.description import ANCHORED_DISCLOSURE
from fedkd.federation.privacy.policy import accepts_anchored_rounds, accepts_validation
from fedkd.federation.releases import VALIDATION
from fedkd.federation.releases.statistic import Query
from fedkd.federation.releases.validation import StudentValidation
from fedkd.models import parse_model, parse_teacher
from fedkd.models.training.anchored import has_same_architecture
from fedkd.pipeline.rounds import Roster, check_roster, check_shared_labels, choose_first_round
from fedkd.pipeline.settings import query_range
from fedkd.transport.ground_cost import LabelSpace


@dataclass(frozen=True)
class RoundsForecast:
    """What a run would do once its clients have said what they accept.

    Attributes:
        has_independent_teachers: Whether independent teachers would answer.
        num_anchored: The largest number of anchored rounds.
        num_validations: The largest number of students that the clients would validate.
        warnings: Why that is less than the scenario asks for.
    """

    has_independent_teachers: bool
    num_anchored: int = 0
    num_validations: int = 0
    warnings: tuple[Notice, ...] = ()

    @classmethod
    def of(
        cls,
        scenario: Scenario,
        federation: Federation,
        policies: Mapping[str, PrivacyPolicy],
        spaces: Mapping[str, LabelSpace],
    ) -> Self:
        """Decide as the server would.

        Args:
            scenario: The run.
            federation: Its clients.
            policies: Their policies by name, unless they have the default.
            spaces: The classes and ground cost for each geometry.
        """
        plan = scenario.plan
        if plan.anchored is None:
            split = forecast_split(scenario, federation)
            shared = check_shared_labels(plan.methods) if split.num_rounds else ()
            warnings = (*split.warnings(), *shared)
            return cls(plan.has_teachers, split.num_rounds, 0, warnings)
        sizes = {}
        roles = {}
        for index, client in enumerate(federation.clients):
            policy = policies.get(client.name, PrivacyPolicy())
            sizes[client.name] = len(client.train)
            role = _role(scenario, index, client.name, policy)
            roles[client.name] = role if len(client.train) else None
        roster = Roster.of(sizes, roles, secure=plan.privacy.secure_aggregation)
        wanted = plan.pipeline(spaces, None, scenario.seeds[0])
        chosen = choose_first_round(wanted, roster, has_generator=plan.generator is not None)
        warnings = tuple(check_roster(roster, wanted))
        if chosen.rounds is None:
            return cls(chosen.has_teachers, warnings=warnings)
        warnings += tuple(check_shared_labels(plan.methods))
        num_first = (plan.generator is not None) + chosen.has_teachers
        count = chosen.rounds.count
        return cls(chosen.has_teachers, count, num_first + count, warnings)

    def upload_bytes(self, scenario: Scenario, num_samples: int, classes: int) -> dict[str, int]:
        """Return the most that a client uploads in rounds and validation, under descriptions.

        Args:
            scenario: The run.
            num_samples: The size of its transfer set.
            classes: The number of classes.
        """
        masked = scenario.plan.privacy.secure_aggregation
        chunk_size = scenario.run.chunk_size
        sizes = (len(query_range(index + 1, num_samples)) for index in range(self.num_anchored))
        shapes = StudentValidation().shapes(Query(classes, ()))
        dtype = np.uint32 if masked else np.int64
        validation = release_bytes({name: np.zeros(shape, dtype) for name, shape in shapes.items()})
        counts = {
            f"for up to {self.num_anchored} anchored rounds": sum(
                prediction_bytes(scenario.release, size, classes, chunk_size, masked=masked)
                for size in sizes
            ),
            "for validation": self.num_validations * validation,
        }
        return {purpose: count for purpose, count in counts.items() if count}

    def source(self, stand_in: str) -> str:
        """Name what students learn from without independent teachers: others, or ``stand_in``."""
        return "anchored teachers with DP" if self.num_anchored else stand_in

    def describe(self, scenario: Scenario) -> Iterator[PlanItem]:
        """Say what these releases reveal."""
        rounds = scenario.plan.anchored
        if rounds and self.num_anchored:
            sampling = describe_client_sampling(rounds, scenario.clients.count)
            text = f"up to {rounds.count}, with {sampling} that accept. {ANCHORED_DISCLOSURE}"
            yield "rounds", Notice(text, code="anchored_rounds", count=rounds.count)
        if self.num_validations:
            content = StudentValidation.describe_content(uses_dp=False)
            yield "statistic", Notice(f"{VALIDATION}: {content}", code="release", kind=VALIDATION)


def _role(scenario: Scenario, index: int, name: str, policy: PrivacyPolicy) -> str | None:
    """Return a client's answer for :meth:`Roster.of`."""
    rounds = scenario.plan.anchored
    assert rounds is not None
    teacher = scenario.teacher.for_client(index, name)
    if rounds.count == 1 or not accepts_anchored_rounds(policy, teacher, deployed=False):
        return "validation" if accepts_validation(policy, deployed=False) else None
    student = parse_model(scenario.student, "student")
    is_same = has_same_architecture(parse_teacher(teacher, "teacher"), student)
    return "student" if is_same else "correction"
