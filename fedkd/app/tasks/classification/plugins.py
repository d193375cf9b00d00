"""Check a scenario's plugin classes and custom methods before any data is loaded."""

from __future__ import annotations

from fedkd.algorithms import ALGORITHMS
from fedkd.app.scenario.config import Scenario
from fedkd.errors import ScenarioError
from fedkd.federation.privacy.mechanisms import MECHANISMS
from fedkd.federation.releases import EVALUATION, STATISTICS
from fedkd.generators import GENERATORS
from fedkd.methods import METHODS, parse_methods
from fedkd.methods.validation import check_custom_method
from fedkd.models import MODELS

_REGISTRIES = (ALGORITHMS, METHODS, MODELS, MECHANISMS, STATISTICS, GENERATORS)


def check_plugins(scenario: Scenario) -> None:
    """Raise :class:`ScenarioError` if a class is shadowed, or a method lacks what it needs."""
    for registry in _REGISTRIES:
        registry.check_plugins(scenario.plugins)
    listed = {spec.name for spec in scenario.plan.privacy.statistics}
    available = listed - {EVALUATION}  # Its total comes after the students.
    for index, method in enumerate(parse_methods(scenario.method)):
        missing = [name for name in method.requirements.statistics if name not in available]
        if missing:
            raise ScenarioError(
                f"The method {method.key!r} needs the statistics $value, which $key must release.",
                key="privacy.statistics",
                value=missing,
                hint=f"Add `{{ name = {missing[0]!r} }}`. Methods cannot read {EVALUATION!r}.",
            )
        check_custom_method(
            method,
            f"method.{index}.name",
            robust=scenario.plan.aggregation.for_method(method.aggregation).robust,
            is_summed=scenario.plan.secure_sum is not None,
        )
