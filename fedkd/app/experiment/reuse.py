"""Describe which stages a run took, or would take, from the cache."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from contextvars import copy_context
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from fedkd._utils.cache.stages import DRY_RUN, read_stamps, shared_cache_dir
from fedkd._utils.progress import disable_progress
from fedkd.app.report.terminal.dry_run import DryRun
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.errors import FedkdError
from fedkd.federation.run_directory import RunDirectory
from fedkd.models import parse_model

_STAGES = ("teachers", "predictions", "students", "baselines")
MAX_FORECAST_CLIENTS = 100
MAX_FORECAST_IMAGES = 2000  # A dry run copies the whole dataset.


def describe_reuse(folders: Iterable[RunDirectory]) -> str:
    """Summarize the cache hits of finished seeds, such as "4/4 teachers, 0/1 students"."""
    stamps = [stamp for folder in folders for stamp in read_stamps(folder.root)]
    total = Counter(stamp["stage"] for stamp in stamps)
    reused = Counter(stamp["stage"] for stamp in stamps if "reused" in stamp)
    return ", ".join(f"{reused[s]}/{total[s]} {s}" for s in _STAGES if reused and total[s])


def add_cache_forecast(plan: DryRun) -> DryRun:
    """Count the cached stages of the first unfinished seed by running it until one is missing."""
    scenario = plan.scenario
    cache = shared_cache_dir(plan.scenario.folder().parents[1])
    if cache is None or scenario.run.backend == "remote":
        return plan
    seeds = [seed for seed in scenario.seeds if not RunDirectory(scenario.folder(seed)).done]
    reused: Counter[str] = Counter()
    text = "nothing to reuse"
    student = parse_model(scenario.student, "student") if isinstance(scenario, Scenario) else None
    has_images = student is not None and student.input_types == ("image",)
    size = plan.num_transfer + sum(client.num_samples for client in plan.clients)
    if not seeds:
        text = "all seeds are complete"
    elif has_images and size > MAX_FORECAST_IMAGES:
        text = f"not searched for more than {MAX_FORECAST_IMAGES:,} images"
    elif scenario.clients.count > MAX_FORECAST_CLIENTS:
        text = f"not searched for more than {MAX_FORECAST_CLIENTS} clients"
    elif any(cache.glob("*/*.zip")):
        reused = _dry_run(scenario, seeds[0], cache)
    if reused:
        stages = dict.fromkeys((*_STAGES, *sorted(reused)))
        counts = ", ".join(f"{stage}: {reused[stage]}" for stage in stages if reused[stage])
        text = f"seed {seeds[0]} reuses at least these stages ({counts})"
    return replace(plan, data=(("cache", f"{cache}: {text}"), *plan.data), cached=dict(reused))


def _dry_run(scenario: AnyScenario, seed: int, cache: Path) -> Counter[str]:
    from fedkd.app.experiment.runner import run_scenario  # noqa: PLC0415  # slow to import

    with TemporaryDirectory(dir=cache) as scratch, disable_progress():
        Path(scratch, ".cache").symlink_to(cache.resolve())
        local = {"output_dir": scratch, "backend": "inline", "num_workers": 1, "backoff": 0}
        changes = {"run": scenario.run.model_copy(update=local), "seeds": (seed,)}
        context = copy_context()
        context.run(DRY_RUN.set, True)
        with suppress(FedkdError):
            context.run(run_scenario, scenario.model_copy(update=changes), cross_validate=False)
        stamps = read_stamps(Path(scratch, scenario.name))
    return Counter(stamp["stage"] for stamp in stamps if "reused" in stamp)
