"""The number of models that a classification run trains.

One fit trains one model once, with any phases such as a linear probe or FedMD's digest and revisit.
The counts are upper bounds, because rounds and searches stop early and stages can be cached.
"""

from __future__ import annotations

import math

from fedkd.app.scenario.config import Scenario
from fedkd.app.tasks.classification.anchored import RoundsForecast
from fedkd.app.tasks.classification.baselines import AVERAGING_BASELINES, LOCAL_BASELINE
from fedkd.app.tasks.classification.fedavg import LEARNING_RATES
from fedkd.app.tasks.classification.folds import count_folds, fold_scenario, split_fold
from fedkd.app.tasks.classification.supervised import has_linear_rival, linear_rivals
from fedkd.data.federation import Federation
from fedkd.data.samples import Samples
from fedkd.federation.privacy.config import get_mechanism
from fedkd.models import parse_model, parse_teachers
from fedkd.models.base import EstimatorModel, TrainableModel
from fedkd.models.personalization.blend import MIN_SAMPLES, NUM_FOLDS
from fedkd.models.personalization.own_model import OwnModel
from fedkd.pipeline.settings import only_student
from fedkd.pipeline.student import continues_rounds
from fedkd.pipeline.tuning import num_tuning_trials


def count_fits(
    scenario: Scenario, data: Federation, rounds: RoundsForecast, num_open_set: int
) -> dict[str, int]:
    """Return the largest number of models that one seed trains, by their kind.

    Args:
        scenario: The run.
        data: The datasets of the seed.
        rounds: The rounds that its clients would accept.
        num_open_set: The number of clients that send instance weights.
    """
    names = [client.name for client in data.clients]
    teachers = _trained_teachers(scenario, data)
    fits = {
        "teachers": _count_teachers(scenario, {i: names[i] for i in teachers}, rounds),
        "open-set models": num_open_set,
        "students": _count_students(scenario, data, rounds),
        "server models": int(scenario.server is not None and not scenario.server.model_path),
    }
    is_evaluated = scenario.run.backend != "remote" and scenario.data.has_test_set
    if is_evaluated and scenario.plan.trains_baselines:
        fits["baselines"] = _count_baselines(scenario, data)
    if is_evaluated and scenario.plan.compares_sites:
        fits["site models"] = _count_site_models(scenario, data)
    return {kind: count for kind, count in fits.items() if count}


def count_fold_fits(
    scenario: Scenario, data: Federation, rounds: RoundsForecast, num_open_set: int
) -> int:
    """Return the largest number of models that cross-validation trains, once for all seeds.

    Args:
        scenario: The run.
        data: The datasets of its first seed.
        rounds: The rounds that its clients would accept.
        num_open_set: The number of clients that send instance weights.
    """
    num_folds = count_folds(scenario, data)
    count = 0
    for fold in range(1, num_folds):
        split = split_fold(data, fold, num_folds, scenario.seeds[0])
        count += sum(count_fits(fold_scenario(scenario), split, rounds, num_open_set).values())
        count += _count_site_models(scenario, split)
    return count


def _trained_teachers(
    scenario: Scenario, data: Federation
) -> dict[int, TrainableModel | EstimatorModel]:
    teachers = parse_teachers(scenario.teacher, [client.name for client in data.clients])
    return {i: t for i, t in enumerate(teachers) if isinstance(t, TrainableModel | EstimatorModel)}


def _count_site_models(scenario: Scenario, data: Federation) -> int:
    return sum(
        _count_own(OwnModel(model, len(data.class_names)), data.clients[index].train)
        for index, model in _trained_teachers(scenario, data).items()
    )


def _count_teachers(scenario: Scenario, clients: dict[int, str], rounds: RoundsForecast) -> int:
    plan = scenario.plan
    table = plan.anchored or plan.private_rounds or plan.rounds
    num_sampled = min(len(clients), table.num_sampled(plan.clients.count))
    count = rounds.num_anchored * num_sampled
    if rounds.has_independent_teachers:
        mechanisms = (get_mechanism(plan.privacy.for_client(*item)) for item in clients.items())
        per_round = sum(getattr(mechanism, "num_teachers", 1) for mechanism in mechanisms)
        count += per_round + (plan.rounds.count - 1) * num_sampled
    return count


def _count_students(scenario: Scenario, data: Federation, rounds: RoundsForecast) -> int:
    plan = scenario.plan
    has_teachers = plan.has_teachers or rounds.num_anchored
    methods = plan.methods if has_teachers else only_student(plan.methods)
    student = parse_model(scenario.student, "student")
    num_queries = plan.rounds.num_queries(len(data.transfer) - data.num_augmented)
    count = len(methods)
    for method in methods:
        if not (rounds.num_students and continues_rounds(method)):
            count += num_tuning_trials(method, student, num_queries)
    return rounds.num_students + plan.rounds.count * count


def _count_baselines(scenario: Scenario, data: Federation) -> int:
    labels = data.transfer.label[: len(data.transfer) - data.num_augmented]
    count = 1  # pooled
    if has_linear_rival(scenario.student, data.transfer):
        num_samples = sum(len(client.train) for client in data.clients)
        count += len(linear_rivals(num_samples)) + 1  # The winner may be fitted again.
    count += bool((labels >= 0).all())  # on the transfer set
    for config in scenario.baseline:
        if config.name == LOCAL_BASELINE:
            count += len(data.clients)
        elif config.name in AVERAGING_BASELINES:
            count += 1 if config.learning_rate else len(LEARNING_RATES)
    return count


def _count_own(model: OwnModel, data: Samples) -> int:
    """Count a site's own model, and the folds of each candidate for it."""
    if len(data) < MIN_SAMPLES:
        return min(1, len(data))
    return 1 + sum(
        min(NUM_FOLDS, math.ceil(NUM_FOLDS * candidate.num_needed_predictions / len(data)))
        for candidate in model.candidates(data)
    )
