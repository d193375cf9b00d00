"""Hyperparameter search with Optuna.

The search is deterministic and independent of the number of workers. An interrupted search resumes
by replaying its trials, reusing completed runs. ``study.db`` is rewritten for ``optuna-dashboard``.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import optuna
from optuna.trial import TrialState

from fedkd._utils.seeds import derive_seed
from fedkd.app.scenario.sweep import SearchRange, SweepConfig
from fedkd.app.sweep.points import TrialParams, to_toml

NUM_STARTUP_TRIALS = 8  # Random trials before TPE takes over.

# Maps (parameters by trial number, number of seeds) to each trial's mean objective, or None.
Evaluate = Callable[[Mapping[int, TrialParams], int], Mapping[int, float | None]]


def run_search(
    settings: SweepConfig, seeds: Sequence[int], evaluate: Evaluate, folder: Path, *, maximize: bool
) -> None:
    """Sample and evaluate ``sweep.space`` in batches.

    Args:
        settings: The scenario's ``[sweep]`` table.
        seeds: Seeds of the scenario. The first one also seeds the sampler.
        evaluate: Takes parameters by trial number and a count ``n``, and returns each trial's mean
            objective over the first ``n`` seeds, or None if the trial failed.
        folder: Directory of Optuna's ``study.db``, which is replaced.
        maximize: Whether a higher objective is better.
    """
    optuna.logging.set_verbosity(optuna.logging.WARNING)
    folder.mkdir(exist_ok=True)
    file = folder / "study.db"
    file.unlink(missing_ok=True)
    study = optuna.create_study(
        storage=f"sqlite:///{file}",
        study_name=folder.resolve().parent.name,
        direction="maximize" if maximize else "minimize",
        pruner=optuna.pruners.MedianPruner(n_startup_trials=settings.parallel_trials),
    )
    for start in range(0, settings.num_trials, settings.parallel_trials):
        trials = {}
        params = {}
        for number in range(start, min(start + settings.parallel_trials, settings.num_trials)):
            study.sampler = _sampler(settings, derive_seed(seeds[0], "", number, "sweep") % 2**32)
            trial = trials[number] = study.ask()
            params[number] = {k: _suggest(trial, k, domain) for k, domain in settings.space.items()}
        for count in range(1 if settings.prune else len(seeds), len(seeds) + 1):
            for number, value in evaluate(params, count).items():
                if _report(trials[number], value, count, len(seeds)):
                    del params[number]


def _report(trial: optuna.Trial, value: float | None, count: int, num_seeds: int) -> bool:
    """Record the objective after ``count`` seeds, and return whether the trial has ended."""
    if value is None:
        trial.study.tell(trial, state=TrialState.FAIL)
    elif count == num_seeds:
        trial.study.tell(trial, value)
    else:
        trial.report(value, count)
        if not trial.should_prune():
            return False
        trial.study.tell(trial, state=TrialState.PRUNED)
    return True


def _sampler(settings: SweepConfig, seed: int) -> optuna.samplers.BaseSampler:
    if settings.sampler == "random":
        return optuna.samplers.RandomSampler(seed=seed)
    with warnings.catch_warnings(action="ignore"):  # constant_liar is marked experimental.
        return optuna.samplers.TPESampler(
            seed=seed, n_startup_trials=NUM_STARTUP_TRIALS, constant_liar=True
        )


def _suggest(trial: optuna.Trial, key: str, domain: SearchRange | Sequence[Any]) -> Any:
    """Sample a scenario value, rounding floats to three significant digits."""
    if not isinstance(domain, SearchRange):
        choices = {to_toml(choice): choice for choice in domain}  # Optuna only stores scalars.
        return choices[trial.suggest_categorical(key, tuple(choices))]
    if isinstance(domain.low, int) and isinstance(domain.high, int):
        return trial.suggest_int(key, domain.low, domain.high, log=domain.log)
    value = trial.suggest_float(key, domain.low, domain.high, log=domain.log)
    return min(max(float(f"{value:.3g}"), domain.low), domain.high)
