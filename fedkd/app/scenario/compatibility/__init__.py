"""One registry of the settings that cannot be combined, checked before any work is done.

:mod:`.features` finds the features that a scenario uses, and says which releases each one needs.
:mod:`.rules` derives the conflicts with privacy mechanisms and secure aggregation from the
declarations of these releases, and lists the others. ``docs/compatibility.md`` is generated from
both. Checks that need data or a built model belong to a task's plan instead.
"""

from collections.abc import Sequence

from fedkd.app.scenario.compatibility import features
from fedkd.app.scenario.compatibility.base import Conflict, Feature, Rule, Settings
from fedkd.app.scenario.compatibility.rules import RULES
from fedkd.app.scenario.sections import BaseScenario
from fedkd.errors import DeployError, ScenarioError

__all__ = ["RULES", "check_conflicts", "features", "find_conflicts", "keys_ruling_out"]


def find_conflicts(
    scenario: BaseScenario, *, deployed: bool = False, rules: Sequence[Rule] = RULES
) -> list[Conflict]:
    """Return every violation of ``rules`` in the first experiment, in their order.

    Raises:
        ScenarioError: If a ``[[method]]`` table is invalid.
    """
    settings = Settings(scenario.experiments[0].model_copy(update=scenario.plan.tables), deployed)
    conflicts = {}
    for index, rule in enumerate(rules):
        for use in settings.uses(rule.feature):
            for other in settings.uses(rule.other):
                if use.overlaps(other):  # Several methods may inherit the same key.
                    conflicts[index, use.key, other.key] = Conflict(rule, use, other)
    return list(conflicts.values())


def check_conflicts(scenario: BaseScenario, *, deployed: bool = False) -> None:
    """Report all of a scenario's conflicts at once, each with its key, value, reason and remedy.

    Raises:
        DeployError: If the scenario would be valid in a simulation, but cannot be deployed.
        ScenarioError: If it has any other conflict.
    """
    conflicts = find_conflicts(scenario, deployed=deployed)
    if conflicts:
        can_simulate = all(conflict.rule.other is features.DEPLOYMENT for conflict in conflicts)
        kind = DeployError if can_simulate else ScenarioError
        raise kind.from_errors(conflict.as_error(kind, scenario) for conflict in conflicts)


def keys_ruling_out(
    feature: Feature, scenario: BaseScenario, *, deployed: bool = False
) -> list[str]:
    """Return the keys that ``feature`` would conflict with, so that a default can avoid it.

    Args:
        feature: The feature that the plan considers.
        scenario: The tables, with the plan's earlier choices.
        deployed: Whether the clients are deployed.
    """
    settings = Settings(scenario, deployed)
    rules = [rule for rule in RULES if rule.steers_defaults]
    rivals = [rule.other for rule in rules if rule.feature is feature]
    rivals += [rule.feature for rule in rules if rule.other is feature]
    return [use.key for rival in rivals for use in settings.uses(rival)]
