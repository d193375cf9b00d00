"""Say before a run what each student will learn from, in the words that its results will use."""

from collections.abc import Iterator

from fedkd.aggregation.anchored_targets import MIN_CLIENTS_TO_CLIP
from fedkd.algorithms.anchored import is_teaching
from fedkd.app.prepare.classifier_data import ClassificationData
from fedkd.app.prepare.forecast.expected_steps import RoundsForecast
from fedkd.app.report.terminal.dry_run import PlanItem
from fedkd.app.scenario.config import Scenario
from fedkd.federation.multi_round import BoundedRounds
from fedkd.methods import Method, parse_methods
from fedkd.methods.description import describe_anchored, describe_independent
from fedkd.models import parse_model


def describe_students(
    scenario: Scenario,
    prepared: ClassificationData,
    forecast: RoundsForecast,
    stand_in: str,
    num_weighted: int,
) -> Iterator[PlanItem]:
    """Yield each student's name with its source, weighting, corrections and transport solver.

    Args:
        scenario: One experiment.
        prepared: Its data.
        forecast: The steps that its clients would take.
        stand_in: What students learn from if there are no teachers.
        num_weighted: The number of simulated clients that would send open-set odds.
    """
    plan = scenario.plan
    if not plan.has_client_data and plan.privacy.any_client_allows("instance_weights"):
        num_weighted = scenario.clients.count  # A job does not have its clients' data.
    spaces = plan.pipeline(prepared.spaces, None).spaces
    is_anchored = any(map(is_teaching, forecast.schedule))
    is_weighted = plan.has_teachers and forecast.has_independent_teachers
    is_weighted |= plan.algorithm.student_source == "predictions"
    # Under secure aggregation, the server's copy of a method leaves some of the work to clients.
    for method, applied in zip(parse_methods(plan.method), plan.methods, strict=True):
        parts = [_source(scenario, method) if plan.has_teachers else forecast.source(stand_in)]
        if is_weighted:
            parts.append(_independent(scenario, method, applied, num_weighted))
        if is_anchored:
            parts.append(_anchored(scenario, method))
        calibrates = method.calibration != "none" or (plan.server and plan.server.calibrate)
        parts.append("calibration" if calibrates else "no calibration")
        solver = method.describe_solver(
            spaces[method.key],
            uses_loss=parse_model(plan.student, "student").uses_gradients,
            has_independent_teachers=is_weighted or not (forecast.schedule or plan.has_teachers),
            has_anchored_teachers=is_anchored,
        )
        yield method.key, "; ".join([*parts, f"transport solver: {solver}"] if solver else parts)


def _source(scenario: Scenario, method: Method) -> str:
    if scenario.plan.secure_sum is not None:
        return "secure aggregate of all teachers' probabilities"
    follow_ups = dict.fromkeys(kind for kind, _ in method.requirements.follow_ups)
    kinds = " and ".join(["probabilities", *follow_ups])
    extra = ", bias vectors" if method.weighting.uses_bias else ""
    extra += "".join(f", the total of {name}" for name in method.requirements.statistics)
    return f"{kinds} of every teacher{extra}"


def _independent(scenario: Scenario, method: Method, applied: Method, num_weighted: int) -> str:
    plan = scenario.plan
    config = plan.aggregation.for_method(applied.aggregation)
    has_open_set_weights = config.has_instance_weights and num_weighted > 0 and plan.has_teachers
    has_server_teacher = plan.server is not None and plan.server.use_as_teacher
    has_server_teacher &= not method.requirements.follow_ups
    corrects_priors = config.prior_correction != "none" and config.prior_strength != 0
    if config.prior_strength == "tuned" and has_open_set_weights and not has_server_teacher:
        # Tuning leaves alone the teachers that are all scaled to their class frequencies.
        corrects_priors &= num_weighted < scenario.clients.count
    if plan.secure_sum is not None and plan.secure_sum.weighting.prior_strength:
        corrects_priors = True
    return describe_independent(
        method.weights,
        config.robust,
        is_normalized=method.normalize_weights,
        is_masked=plan.secure_sum is not None,
        has_open_set_weights=has_open_set_weights,
        corrects_priors=corrects_priors,
        has_server_teacher=has_server_teacher,
    )


def _anchored(scenario: Scenario, method: Method) -> str:
    plan = scenario.plan
    robust = plan.aggregation.for_method(method.aggregation).robust
    is_masked = plan.privacy.secure_aggregation
    clips = scenario.clients.count >= MIN_CLIENTS_TO_CLIP and not is_masked
    follows_majority = robust == "median" or method.requirements.predictions == "individual"
    return describe_anchored(
        method.weights,
        robust,
        is_masked=is_masked,
        is_bounded=isinstance(plan.algorithm, BoundedRounds) and bool(plan.algorithm.bounded),
        clips=clips,
        limits_gains=clips and not follows_majority,
        has_server_teacher=plan.has_server_site,
    )
