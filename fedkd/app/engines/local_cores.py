"""How many of this machine's cores an inline run uses."""

import psutil

from fedkd._utils.session import current_session
from fedkd.app.engines.fork_server import can_have_workers, requested_jobs
from fedkd.app.scenario.config import AnyScenario, TopicScenario
from fedkd.app.scenario.own_code import runs_own_code
from fedkd.models import MODELS
from fedkd.models.spec import ModelSpec, teacher_tables
from fedkd.topics.config import encoder_names

# A core has two workers. Each shares the libraries with the others, but has its own data.
LANE_BYTES = 500e6
MAX_LANES_PER_CORE = 4  # More would only fill the memory.
MAX_DEFAULT_LANES = 16  # Beyond that, the driver cannot keep up with the replies.


def count_lanes(scenario: AnyScenario, cores: int, memory: float) -> int:
    """Resolve ``run.n_jobs``. A result of 1 means that everything runs in the driver.

    Args:
        scenario: A scenario with the backend "inline".
        cores: The cores that this process may use.
        memory: The bytes that it may use.
    """
    n_jobs = requested_jobs(scenario.run.n_jobs)
    # The user sees a teacher function's side effects, such as its calls to an API being counted.
    has_function = any(model.settings.get("model") == "callable" for model in _models(scenario))
    if has_function or current_session().functions or not can_have_workers(n_jobs):
        return 1
    if n_jobs is not None:
        return min(n_jobs, MAX_LANES_PER_CORE * cores) if n_jobs > 0 else max(cores + 1 + n_jobs, 1)
    if runs_own_code(scenario) or not _has_small_models(scenario):
        return 1
    free, lane_bytes = _free_memory(memory)
    return max(min(cores, MAX_DEFAULT_LANES, int(free / lane_bytes)), 1)


def _free_memory(limit: float) -> tuple[float, float]:
    """Return the bytes that are left for workers, and what one lane needs.

    The driver's size stands for that of the data, and the driver itself may still double.
    """
    used = psutil.Process().memory_info().rss
    return min(psutil.virtual_memory().available, limit - 2 * used), max(LANE_BYTES, used)


def _models(scenario: AnyScenario) -> list[ModelSpec]:
    if isinstance(scenario, TopicScenario):
        return []
    teachers = (teacher_tables(experiment.plan.teacher) for experiment in scenario.experiments)
    return [scenario.student, *(table for tables in teachers for table in tables.values())]


def _has_small_models(scenario: AnyScenario) -> bool:
    """Return whether all models use one core. Others use all cores or a GPU by themselves."""
    if isinstance(scenario, TopicScenario):
        return scenario.plan.algorithm.name == "topic-clusters" and not encoder_names(
            scenario.topics
        )
    kinds = (MODELS.find(str(model.settings.get("model"))) for model in _models(scenario))
    return all(kind and kind.cpu_only for kind in kinds) and not scenario.student.added_encoder
