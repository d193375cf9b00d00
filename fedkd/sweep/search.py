"""Hyperparameter search with Optuna.

The search is deterministic and independent of the number of workers. An interrupted search resumes
by replaying its trials, reusing completed runs. ``study.db`` is rewritten for ``optuna-dashboard``.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedkd._utils.seeds import derive_seed
from fedkd.errors import ScenarioError
from fedkd.scenario.sweep import SearchRange, SweepConfig
from fedkd.sweep.points import TrialParams, to_toml

if TYPE_CHECKING:
    import optuna

NUM_STARTUP_TRIALS = 8  # Random trials before TPE takes over.

# Maps (parameters by trial number, number of seeds) to each trial's mean objective, or None.
Evaluate = Callable[[Mapping[int, TrialParams], int], Mapping[int, float | None]]


@dataclass(frozen=True)
class OptunaSearch:
    """An Optuna study over ``sweep.space``.

    Attributes:
        num_seeds: Number of seeds per trial.
        seed: Random seed of the sampler.
        folder: Directory for ``study.db``.
    """

    settings: SweepConfig
    num_seeds: int
    seed: int
    maximize: bool
    folder: Path

    def run(self, evaluate: Evaluate) -> None:
        """Sample and evaluate all trials, in batches of ``parallel_trials``."""
        study, space = self._create_study(), self._distributions()
        for start in range(0, self.settings.num_trials, self.settings.parallel_trials):
            numbers = range(
                start, min(start + self.settings.parallel_trials, self.settings.num_trials)
            )
            trials = {}
            for number in numbers:
                study.sampler = self._sampler(number)
                trials[number] = study.ask(space)
            self._evaluate_batch(study, trials, evaluate)

    def _evaluate_batch(
        self,
        study: optuna.Study,
        trials: dict[int, optuna.Trial],
        evaluate: Evaluate,
    ) -> None:
        """Evaluate a batch of trials one seed at a time, pruning those worse than the median."""
        from optuna.trial import TrialState  # noqa: PLC0415  # optional dependency

        running = {number: self._decode_params(trial.params) for number, trial in trials.items()}
        for num_seeds in range(1 if self.settings.prune else self.num_seeds, self.num_seeds + 1):
            scores = evaluate(running, num_seeds)
            for number in tuple(running):
                trial, value = trials[number], scores[number]
                if value is None:
                    study.tell(trial, state=TrialState.FAIL)
                elif num_seeds == self.num_seeds:
                    study.tell(trial, value)
                else:
                    trial.report(value, num_seeds)
                    if not trial.should_prune():
                        continue
                    study.tell(trial, state=TrialState.PRUNED)
                del running[number]

    def _create_study(self) -> optuna.Study:
        from optuna import create_study, pruners  # noqa: PLC0415  # optional dependency

        file = self.folder / "study.db"
        file.unlink(missing_ok=True)
        return create_study(
            storage=f"sqlite:///{file}",
            study_name=self.folder.resolve().parent.name,
            direction="maximize" if self.maximize else "minimize",
            pruner=pruners.MedianPruner(n_startup_trials=self.settings.parallel_trials),
        )

    def _sampler(self, number: int) -> optuna.samplers.BaseSampler:
        """Create a sampler seeded by the trial number, so that sampling is reproducible."""
        from optuna import samplers  # noqa: PLC0415  # optional dependency

        seed = derive_seed(self.seed, "", number, "sweep") % 2**32
        if self.settings.sampler == "random":
            return samplers.RandomSampler(seed=seed)
        with warnings.catch_warnings(action="ignore"):  # constant_liar is marked experimental.
            return samplers.TPESampler(
                seed=seed, n_startup_trials=NUM_STARTUP_TRIALS, constant_liar=True
            )

    def _distributions(self) -> dict[str, optuna.distributions.BaseDistribution]:
        """Convert the search space to Optuna distributions, with choices encoded as TOML."""
        from optuna import distributions as kinds  # noqa: PLC0415  # optional dependency

        space: dict[str, Any] = {}
        for key, values in self.settings.space.items():
            if not isinstance(values, SearchRange):
                space[key] = kinds.CategoricalDistribution(tuple(map(to_toml, values)))
            elif isinstance(values.low, int) and isinstance(values.high, int):
                space[key] = kinds.IntDistribution(values.low, values.high, log=values.log)
            else:
                space[key] = kinds.FloatDistribution(values.low, values.high, log=values.log)
        return space

    def _decode_params(self, params: Mapping[str, Any]) -> TrialParams:
        """Convert sampled parameters to scenario values, rounding to three significant digits."""
        values = {}
        for key, value in params.items():
            domain = self.settings.space[key]
            if not isinstance(domain, SearchRange):
                values[key] = next(choice for choice in domain if to_toml(choice) == value)
            elif isinstance(value, float):
                values[key] = min(max(float(f"{value:.3g}"), domain.low), domain.high)
            else:
                values[key] = value
        return values


def require_optuna() -> None:
    """Import Optuna and reduce its logging; raise :class:`ScenarioError` if it is missing."""
    try:
        import optuna  # noqa: PLC0415  # optional dependency
    except ImportError as error:
        raise ScenarioError(
            "Searching `sweep.space` requires $value, which is not installed.",
            value="optuna",
            code="missing_package",
            hint="Run `pip install 'fedkd[search]'`, or use `sweep.grid` instead.",
        ) from error
    optuna.logging.set_verbosity(optuna.logging.WARNING)


def mean_score(values: Sequence[float | None]) -> float | None:
    """Return the mean over seeds, or None if any value is missing."""
    scores = [value for value in values if value is not None]
    return sum(scores) / len(scores) if scores and len(scores) == len(values) else None
