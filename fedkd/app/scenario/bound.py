"""The choice between accuracy and resistance to backdoors, which a job must make itself."""

from fedkd.app.scenario.compatibility import features, keys_ruling_out
from fedkd.app.scenario.config import AnyScenario
from fedkd.errors import ScenarioError
from fedkd.federation.multi_round import BoundedRounds

TRADE_OFF = (
    "Without the bound, a backdoor in one site's replies is only weakened, and not at all with two "
    "sites. The bound is stricter, although a poisoned file still partly works. It slows learning, "
    "which can cost accuracy with skewed sites. Simulate both to see what it costs on your data."
)


def needs_bound_choice(scenario: AnyScenario) -> bool:
    """Return whether a scenario has unmasked anchored rounds. A bound cannot apply inside a sum."""
    return any(map(_can_be_bounded, scenario.experiments))


def lacks_bound_choice(scenario: AnyScenario) -> bool:
    """Return whether a scenario has such rounds, and does not state ``algorithm.bounded``."""
    return any(
        not any("bounded" in table.settings for table in experiment.algorithm)
        for experiment in scenario.experiments
        if _can_be_bounded(experiment)
    )


def obstacle_to_bound(scenario: AnyScenario) -> str:
    """Return a sentence on the setting that leaves unbounded rounds as the only choice, or ""."""
    keys = keys_ruling_out(features.INFLUENCE_LIMIT, scenario)
    return f"`{keys[0]}` rules out the bound, so the sites must be trusted." if keys else ""


def lacks_clipping(scenario: AnyScenario) -> bool:
    """Return whether a job's round can have too few sites to clip one against the others."""
    return scenario.clients.required_replies(scenario.clients.count, deployed=True) < 3


def _can_be_bounded(experiment: AnyScenario) -> bool:
    algorithm = experiment.plan.algorithm
    if not (isinstance(algorithm, BoundedRounds) and algorithm.validates_student):
        return False
    return algorithm.rounds > 1 and not experiment.plan.privacy.secure_aggregation


def check_bound_choice(scenario: AnyScenario) -> None:
    """Raise :class:`ScenarioError` if a job leaves ``algorithm.bounded`` to the default."""
    if lacks_bound_choice(scenario):
        obstacle = obstacle_to_bound(scenario)
        choices = "true or false"
        if obstacle or lacks_clipping(scenario):
            choices = "false" if obstacle else "true"
        raise ScenarioError(
            "A job with anchored rounds and no secure aggregation must state $key. "
            f"{obstacle or TRADE_OFF}",
            key="algorithm.bounded",
            code="missing_key",
            hint=f"Set it to {choices}. A simulation's default is false.",
        )
