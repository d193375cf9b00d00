"""The pretrained models and optional packages that a scenario needs, and this machine lacks."""

from collections.abc import Callable
from functools import partial

from fedkd._utils.imports import require
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.errors import ModelError
from fedkd.models import ModelConfig, parse_teacher
from fedkd.models.hf.hub import is_available_offline
from fedkd.models.spec import teacher_tables
from fedkd.topics.config import encoder_names


def missing_checkpoints(scenario: AnyScenario) -> list[str]:
    """Return the pretrained models that a run would have to download, without asking the Hub."""
    names = [model.model_dump().get("name") for model in _classifiers(scenario)]
    distinct = dict.fromkeys(filter(None, [*names, *_encoders(scenario)]))
    return [name for name in distinct if not is_available_offline(name)]


def missing_extras(scenario: AnyScenario) -> list[str]:
    """Return the extras of fedkd that a scenario's models need, and that are not installed."""
    checks: list[Callable[[], None]] = [model.check_packages for model in _classifiers(scenario)]
    if _encoders(scenario):
        checks.append(partial(require, "sentence_transformers"))
    extras = set()
    for check in checks:
        try:
            check()
        except ModelError as error:
            extras.add(str(error.value))
    return sorted(extras)


def _classifiers(scenario: AnyScenario) -> list[ModelConfig]:
    if not isinstance(scenario, Scenario):
        return []
    tables = teacher_tables(scenario.plan.teacher) | {"student": scenario.plan.student}
    return [parse_teacher(spec, key) for key, spec in tables.items()]


def _encoders(scenario: AnyScenario) -> list[str]:
    """Return the sentence encoders of class names or of topic models."""
    if isinstance(scenario, Scenario):
        return [scenario.labels.encoder] if scenario.labels.encoder else []
    return encoder_names(scenario.topics)
