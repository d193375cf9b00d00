"""Say how to federate boosted trees, if the pooled baseline shows that they are better."""

from dataclasses import replace

from fedkd._utils.disk import (
    raise_if_disk_full,
)
from fedkd.app.report.summary import CENTRALIZED_BASELINE
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.errors import FedkdError
from fedkd.models.spec import ModelSpec, TeacherSpec
from fedkd.results.seed_result import SeedResult
from fedkd.results.seed_warnings import warning_code


def suggest_trees(scenario: AnyScenario, result: SeedResult) -> None:
    """Add the warning ``trees_fit_better`` to a seed's stored result, if it applies.

    Pooled trees must have clearly won on validation data, and beat every student on the test data.
    """
    pooled = result.baselines.get(CENTRALIZED_BASELINE, {})
    if not (pooled.get("trees_win") and result.has_student and isinstance(scenario, Scenario)):
        return
    student_error = min(scores["brier"] for scores in result.methods.values() if scores)
    if pooled["brier"] < student_error and _can_switch_to_trees(scenario):
        text = (
            f"Boosted trees suit this table: pooled, their Brier score is {pooled['brier']:.4f}, "
            f"against the student’s {student_error:.4f}. In place of the current models and their "
            'settings, pass `teachers="sklearn", student="sklearn"` to `fit`, or run the scenario '
            """with `--set 'teacher={model="sklearn"}' --set 'student={model="sklearn"}'`."""
        )
        replace(
            result,
            warnings=list(dict.fromkeys([*result.warnings, text])),
            warning_codes={**result.warning_codes, text: "trees_fit_better"},
        ).write()


def _can_switch_to_trees(scenario: Scenario) -> bool:
    """Whether trees would be a new kind of student, which ``fedkd check`` accepts.

    Under DP, a baseline without noise says little about which model a federation should train.
    """
    student = scenario.student
    other_estimators = ("LogisticRegression", "GaussianNB")
    is_trees = (
        student.model == "sklearn" and student.settings.get("estimator") not in other_estimators
    )
    if is_trees or scenario.plan.privacy.uses_dp:
        return False
    models = {"teacher": TeacherSpec(model="sklearn"), "student": ModelSpec(model="sklearn")}
    try:
        plan = make_plan(scenario.model_copy(update=models))
        known = {warning_code(text) for text in make_plan(scenario).warnings}
    except FedkdError as error:
        raise_if_disk_full(error)
        return False
    # A new warning means that trees would drop something, such as the method's own loss.
    return all(warning_code(text) in known for text in plan.warnings)
