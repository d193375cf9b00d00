"""Drawing settings near the best ones so far, by optuna.

A search is a function of its settings and of what they came to, so it is the same for any number of
workers, and one that was killed goes on by being repeated: its runs are found where they were.
``study.db`` is written anew for `optuna-dashboard` to read.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedkd._utils.seeds import derive_seed
from fedkd.errors import ScenarioError, expected
from fedkd.scenario.sweep import SearchRange, SweepConfig
from fedkd.sweep.points import TrialParams, to_toml

if TYPE_CHECKING:
    import optuna

NUM_STARTUP_TRIALS = 8  # settings that are drawn anywhere before any is near another

# Given trials by number and how many seeds to run, returns the mean objective of each; None where
# it could not be measured.
Evaluate = Callable[[Mapping[int, TrialParams], int], Mapping[int, float | None]]


@dataclass(frozen=True)
class OptunaSearch:
    """A search over the space of a sweep.

    Attributes:
        settings: the scenario's ``[sweep]``.
        num_seeds: how many seeds each setting has.
        seed: what the settings are drawn from.
        maximize: whether a larger objective is better.
        folder: where the study is written.
    """

    settings: SweepConfig
    num_seeds: int
    seed: int
    maximize: bool
    folder: Path
    _labels: dict[str, dict[str, Any]] = field(default_factory=dict, init=False, repr=False)

    def run(self, evaluate: Evaluate) -> None:
        """Draw all settings, a batch at a time, and have them measured."""
        study, space = self._open(), self._distributions()
        for start in range(0, self.settings.num_trials, self.settings.parallel_trials):
            numbers = range(
                start, min(start + self.settings.parallel_trials, self.settings.num_trials)
            )
            trials = {}
            for number in numbers:
                study.sampler = self._sampler(number)
                trials[number] = study.ask(space)
            self._measure(study, trials, evaluate)

    def _measure(
        self,
        study: optuna.Study,
        trials: dict[int, optuna.Trial],
        evaluate: Evaluate,
    ) -> None:
        """Run a batch seed by seed, and give up what is worse than the median after some."""
        from optuna.trial import TrialState  # noqa: PLC0415  # an extra

        alive = {number: self._values(trial.params) for number, trial in trials.items()}
        for seeds in self._stages():
            scores = evaluate(alive, seeds)
            for number in tuple(alive):
                trial, value = trials[number], scores[number]
                if value is None:
                    study.tell(trial, state=TrialState.FAIL)
                elif seeds == self.num_seeds:
                    study.tell(trial, value)
                else:
                    trial.report(value, seeds)
                    if not trial.should_prune():
                        continue
                    study.tell(trial, state=TrialState.PRUNED)
                del alive[number]

    def _stages(self) -> Iterator[int]:
        """Yield after how many seeds the settings are looked at."""
        yield from range(1 if self.settings.prune else self.num_seeds, self.num_seeds + 1)

    def _open(self) -> optuna.Study:
        from optuna import create_study, pruners  # noqa: PLC0415  # an extra

        file = self.folder / "study.db"
        file.unlink(missing_ok=True)
        return create_study(
            storage=f"sqlite:///{file}",
            study_name=self.folder.resolve().parent.name,
            direction="maximize" if self.maximize else "minimize",
            pruner=pruners.MedianPruner(n_startup_trials=self.settings.parallel_trials),
        )

    def _sampler(self, number: int) -> optuna.samplers.BaseSampler:
        """Return what draws one setting, by its number: no draw depends on when it is made."""
        from optuna import samplers  # noqa: PLC0415  # an extra

        seed = derive_seed(self.seed, "", number, "sweep") % 2**32
        if self.settings.sampler == "random":
            return samplers.RandomSampler(seed=seed)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # keeping a batch apart is called experimental
            return samplers.TPESampler(
                seed=seed, n_startup_trials=NUM_STARTUP_TRIALS, constant_liar=True
            )

    def _distributions(self) -> dict[str, optuna.distributions.BaseDistribution]:
        """Return the space as optuna has it; listed values go by their TOML, whatever they are."""
        from optuna import distributions as kinds  # noqa: PLC0415  # an extra

        space: dict[str, Any] = {}
        for key, values in self.settings.space.items():
            if not isinstance(values, SearchRange):
                self._labels[key] = {to_toml(value): value for value in values}
                space[key] = kinds.CategoricalDistribution(tuple(self._labels[key]))
            elif isinstance(values.low, int) and isinstance(values.high, int):
                space[key] = kinds.IntDistribution(values.low, values.high, log=values.log)
            else:
                space[key] = kinds.FloatDistribution(values.low, values.high, log=values.log)
        return space

    def _values(self, drawn: Mapping[str, Any]) -> TrialParams:
        """Return what was drawn as a scenario has it; numbers are short enough to be read."""
        values = {}
        for key, value in drawn.items():
            ends = self.settings.space[key]
            if not isinstance(ends, SearchRange):
                values[key] = self._labels[key][value]
            elif isinstance(value, float):
                values[key] = min(max(float(f"{value:.3g}"), ends.low), ends.high)
            else:
                values[key] = value
        return values


def require_optuna() -> None:
    """Raise :class:`ScenarioError` where the package is not installed."""
    try:
        import optuna  # noqa: PLC0415  # an extra
    except ImportError as error:
        relation, remedy = "be installed for a search", "pip install 'fedkd[search]', or sweep.grid"
        raise ScenarioError(expected("package", "optuna", relation, remedy)) from error
    optuna.logging.set_verbosity(optuna.logging.WARNING)


def mean_score(values: Sequence[float | None]) -> float | None:
    """Return the mean over seeds; None where one is not measured."""
    known = [value for value in values if value is not None]
    return sum(known) / len(known) if known and len(known) == len(values) else None
