"""How many of this machine's cores an inline run uses."""

import multiprocessing
import os
import re

import psutil

from fedkd._utils.logs import warn_all
from fedkd._utils.session import current_session
from fedkd.app.scenario.config import AnyScenario, TopicScenario
from fedkd.app.scenario.own_code import runs_own_code
from fedkd.errors import Notice, ScenarioError
from fedkd.models import MODELS
from fedkd.models.spec import ModelSpec, teacher_tables
from fedkd.topics.config import encoder_names

JOBS_VARIABLE = "FEDKD_N_JOBS"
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
    if has_teacher_function(scenario):
        return 1
    if n_jobs is not None:
        return min(n_jobs, MAX_LANES_PER_CORE * cores) if n_jobs > 0 else max(cores + 1 + n_jobs, 1)
    is_in_users_pool = multiprocessing.parent_process() is not None
    if is_in_users_pool or runs_own_code(scenario) or not _has_small_models(scenario):
        return 1
    free, lane_bytes = _free_memory(memory)
    return max(min(cores, MAX_DEFAULT_LANES, int(free / lane_bytes)), 1)


def requested_jobs(n_jobs: int | None) -> int | None:
    """Return ``run.n_jobs``, or else the value of its environment variable, if it has one."""
    setting = os.environ.get(JOBS_VARIABLE)
    if n_jobs is not None or not setting:
        return n_jobs
    if not re.fullmatch(r"-?[1-9]\d{0,5}", setting):
        message = "$key is $value, but must be a number of cores, or -1 for all."
        raise ScenarioError(message, key=JOBS_VARIABLE, value=setting)
    return int(setting)


def has_teacher_function(scenario: AnyScenario) -> bool:
    """Return whether a run stays in the driver, where the user sees such a function's effects."""
    is_named = any(model.settings.get("model") == "callable" for model in _models(scenario))
    return is_named or bool(current_session().functions)


def warn_of_one_core(reason: str) -> None:
    """Say why work stays in the driver, although the user has asked for several cores."""
    text = f"Training uses one core despite `n_jobs`, because {reason}. Results are the same."
    warn_all([Notice(f"{text} Set `n_jobs` to 1 to hide this warning.", code="one_core")])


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
