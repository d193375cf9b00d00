"""How many of this machine's cores and GPUs an inline run uses."""

import multiprocessing
import os
import re
from dataclasses import dataclass, field
from itertools import cycle, islice

import psutil

from fedkd._utils.logs import warn_all
from fedkd._utils.resource_limits import thread_limit
from fedkd._utils.session import current_session
from fedkd.app.engines.gpu_sharing import largest_model_bytes, models_per_gpu, slow_imports
from fedkd.app.engines.machine import MPS, MachineResources, has_model, scenario_models, uses_device
from fedkd.app.scenario.config import AnyScenario
from fedkd.app.scenario.own_code import runs_own_code
from fedkd.errors import Notice, ScenarioError

JOBS_VARIABLE = "FEDKD_N_JOBS"
# A core has two workers. Each shares the libraries with the others, but has its own data.
LANE_BYTES = 500e6
GPU_LANE_BYTES = 4e9  # CUDA's libraries, and the models that rest on the CPU
MAX_LANES_PER_CORE = 4  # More would only fill the memory.
MAX_DEFAULT_LANES = 16  # Beyond that, the driver cannot keep up with the replies.


@dataclass(frozen=True)
class Lanes:
    """The tasks that run at once.

    Attributes:
        count: Their number. With 1, everything runs in the driver.
        gpus: The index of each one's GPU, or nothing if they compute on the CPU.
        preload: The modules that take long to import, and that each of them needs.
    """

    count: int
    gpus: tuple[int, ...] = ()
    preload: tuple[str, ...] = field(default=(), compare=False)


def plan_lanes(scenario: AnyScenario, machine: MachineResources) -> Lanes:
    """Resolve ``run.n_jobs`` for the backend "inline". Lanes take the GPUs in turn."""
    n_jobs = requested_jobs(scenario.run.n_jobs)
    cores = min(machine.cores, thread_limit() or machine.cores)
    gpus = list(range(len(machine.gpus)))
    if has_teacher_function(scenario):
        count = 1
    elif n_jobs is None:
        # Another type of GPU may only drive the screen, and would round differently.
        gpus = [index for index in gpus if machine.gpus[index] == machine.gpus[0]]
        count = _default_lanes(scenario, cores, machine)
    elif n_jobs > 0:
        count = min(n_jobs, MAX_LANES_PER_CORE * machine.cores)
    else:
        count = max(cores + 1 + n_jobs, 1)
    if gpus and any(model.settings.get("device_map") for model in scenario_models(scenario)):
        return Lanes(1, tuple(range(len(machine.gpus))))  # That model is split over all of them.
    if MPS in machine.gpus:
        count = 1
    elif gpus and (n_jobs is None or n_jobs < 0):
        per_gpu = models_per_gpu(largest_model_bytes(scenario), machine.gpu_memory)
        count = min(count, per_gpu * len(gpus))
    return Lanes(count, tuple(islice(cycle(gpus), count)), slow_imports(scenario) if gpus else ())


def _default_lanes(scenario: AnyScenario, cores: int, machine: MachineResources) -> int:
    is_in_users_pool = multiprocessing.parent_process() is not None
    # On the CPU, a deep model uses all cores by itself. A frozen one may also be very large.
    is_large = uses_device(scenario) or has_model(scenario, "frozen")
    if is_in_users_pool or runs_own_code(scenario) or (is_large and not machine.gpus):
        return 1
    free, lane_bytes = _free_memory(machine.memory)
    if machine.gpus:
        lane_bytes = max(lane_bytes, GPU_LANE_BYTES)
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
    return has_model(scenario, "callable") or bool(current_session().functions)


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
