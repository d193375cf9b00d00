"""The choice between accuracy and resistance to backdoors, which a job must make itself."""

from __future__ import annotations

from fedkd.algorithms.anchored import AnchoredRounds
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.errors import ScenarioError

TRADE_OFF = (
    "Without the bound, one dishonest site can plant a backdoor, which worked on over half of the "
    "test texts in our benchmark. The bound stopped it, but slows learning, which can cost "
    "accuracy with skewed sites. Simulate both to see what it costs on your data."
)


def needs_bound_choice(scenario: AnyScenario) -> bool:
    """Return whether a scenario has unmasked anchored rounds. A bound cannot apply inside a sum."""
    algorithms = (experiment.plan.algorithm for experiment in scenario.experiments)
    has_rounds = any(isinstance(a, AnchoredRounds) and a.rounds.count > 1 for a in algorithms)
    return has_rounds and not scenario.plan.privacy.secure_aggregation


def lacks_bound_choice(scenario: AnyScenario) -> bool:
    """Return whether a scenario has such rounds, and does not state ``rounds.bounded``."""
    rounds = scenario.rounds if isinstance(scenario, Scenario) else None
    return needs_bound_choice(scenario) and (rounds is None or rounds.bounded is None)


def check_bound_choice(scenario: AnyScenario) -> None:
    """Raise :class:`ScenarioError` if a job leaves ``rounds.bounded`` to the default."""
    if lacks_bound_choice(scenario):
        raise ScenarioError(
            f"A job with anchored rounds and no secure aggregation must state $key. {TRADE_OFF}",
            key="rounds.bounded",
            code="missing_key",
            hint="Set it to true or false. A simulation's default is false.",
        )
