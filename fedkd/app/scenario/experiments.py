"""Divide a scenario's methods into experiments, so that no student depends on another method.

Each method gets the plan of the scenario that lists it alone. Methods share a run only if these
plans agree, and the clients' replies cannot depend on any method.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import TypeVar

from fedkd.algorithms.one_shot import OneShot
from fedkd.app.scenario.plan import resolve_plan
from fedkd.app.scenario.tables import BaseScenario, ClassificationTables
from fedkd.errors import FedkdError
from fedkd.federation.plan import Plan
from fedkd.methods import parse_methods
from fedkd.methods.spec import MethodSpec

TablesT = TypeVar("TablesT", bound=ClassificationTables)
_METHOD_INDEX = re.compile(r"(?<=\bmethod\.)\d+")


def split_experiments(scenario: TablesT) -> tuple[TablesT, ...]:
    """Return a scenario for each group of methods that can share a run, the first method's first.

    The result is empty if one run serves all of them.

    Raises:
        ScenarioError: If a method is invalid or has no possible plan.
    """
    if len(scenario.method) < 2:
        return ()
    parse_methods(scenario.method)  # Names must be unique across the experiments.
    groups: list[tuple[object, list[MethodSpec]]] = []
    for method in scenario.method:
        alone = with_methods(scenario, [method])
        with renumber_methods(scenario, alone):
            releases = _releases(resolve_plan(alone))
        peers = next((group for other, group in groups if other == releases), None)
        if peers is None:
            groups.append((releases, [method]))
        else:
            peers.append(method)
    if len(groups) == 1:
        return ()
    return tuple(with_methods(scenario, methods) for _, methods in groups)


def with_methods(scenario: TablesT, methods: Sequence[MethodSpec]) -> TablesT:
    """Keep some of a scenario's methods. Clients are only asked to evaluate its first student."""
    clients = scenario.clients
    if clients.evaluate_student and methods[0] != scenario.method[0]:
        clients = clients.model_copy(update={"evaluate_student": False})
    return scenario.model_copy(update={"method": tuple(methods), "clients": clients})


def _releases(plan: Plan) -> object:
    """Return a value that is equal for two methods' plans if one run can serve both."""
    (method,) = plan.methods
    algorithm = plan.algorithm
    # Without teachers, a first student of the method answers its own follow-up queries.
    answers_itself = method.requirements.follow_ups and not plan.has_teachers
    if algorithm.depends_on_method or answers_itself:
        return method.key
    if isinstance(algorithm, OneShot) and algorithm.teachers:
        # Follow-up queries come last, and only the method that asked reads their replies.
        teachers = replace(algorithm.teachers, follow_ups=())
        algorithm = algorithm.model_copy(update={"teachers": teachers})
    return algorithm, plan.privacy, plan.aggregation, plan.instance_weights, plan.secure_sum


@contextmanager
def renumber_methods(scenario: BaseScenario, experiment: BaseScenario) -> Iterator[None]:
    """Make errors about an experiment name each method by its position in the whole scenario."""
    positions = {str(i): str(scenario.method.index(m)) for i, m in enumerate(experiment.method)}

    def renumber(text: str) -> str:
        return _METHOD_INDEX.sub(lambda match: positions.get(match[0], match[0]), text)

    try:
        yield
    except FedkdError as error:
        for leaf in error.flatten():
            leaf.message = renumber(leaf.message)
            leaf.key = leaf.key and renumber(leaf.key)
            leaf.hint = leaf.hint and renumber(leaf.hint)
        raise
