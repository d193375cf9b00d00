"""Let the workers' fork server import PyTorch while the caller of a run does the same.

Planning a run needs those imports, so a server that waited for the plan would be ready seconds
later, which is a tenth of a small job. For ``fit``, it only starts early if the arguments leave no
doubt about the plan: tables, default models and this machine's cores.
"""

import multiprocessing
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from fedkd._utils.resource_limits import granted_cores, thread_limit
from fedkd.app.api.fit_request import FitRequest
from fedkd.app.engines.gpu_sharing import slow_imports
from fedkd.app.engines.local_cores import plan_lanes, requested_jobs
from fedkd.app.engines.machine import detect_resources, has_gpu_driver
from fedkd.app.engines.workers import fork_server
from fedkd.app.scenario.config import AnyScenario
from fedkd.federation.run_directory import RunDirectory

_HARMLESS_OVERRIDES = {"name", "seeds", "metrics", "run.output_dir", "run.baselines"}


def start_workers_early(request: FitRequest) -> None:
    """Start the fork server if PyTorch is yet to be imported and ``fit`` will use workers."""
    if "torch" in sys.modules or multiprocessing.parent_process() or not _is_plain(request):
        return
    n_jobs = requested_jobs(request.n_jobs)
    if n_jobs in (None, -1) and granted_cores() > 1 and thread_limit() != 1:
        _start()


def start_workers_for(scenario: AnyScenario) -> None:
    """Start the fork server if PyTorch is yet to be imported and a scenario will use workers."""
    if "torch" in sys.modules or scenario.run.backend != "inline":
        return
    is_done = all(RunDirectory(scenario.folder(seed)).done for seed in scenario.seeds)
    if is_done:
        return
    # Only PyTorch can tell whether the GPU works, and how many models fit on it.
    modules = slow_imports(scenario) if has_gpu_driver() and scenario.run.device != "cpu" else ()
    if modules and requested_jobs(scenario.run.n_jobs) != 1:
        _start(modules)
    elif plan_lanes(scenario, detect_resources()).count > 1:
        _start()


def _start(preload: tuple[str, ...] = ()) -> None:
    with suppress(OSError):  # The run tries again, and says why it has no workers.
        fork_server(preload)


def _is_plain(request: FitRequest) -> bool:
    """Tell whether the arguments lead to small built-in models. They are not validated yet."""
    overrides = request.overrides or {}
    models = (request.student, request.teachers, request.training_step, request.parent)
    return (
        all(argument is None for argument in (*models, request.topics))
        and all(isinstance(name, str | None) for name in (request.algorithm, request.method))
        and isinstance(overrides, Mapping)
        and overrides.keys() <= _HARMLESS_OVERRIDES
        and _are_tables(request.sites)
    )


def _are_tables(sites: object) -> bool:
    """Recognize DataFrames and files. Arrays, Datasets and directories may hold images."""
    if isinstance(sites, Mapping):
        sites = list(sites.values())
    return all(
        type(site).__name__ in ("DataFrame", "DataFrameGroupBy")
        or (isinstance(site, str | Path) and Path(site).suffix in (".csv", ".parquet", ".xlsx"))
        for site in (sites if isinstance(sites, list | tuple) else [sites])
    )
