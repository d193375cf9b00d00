"""Cross-validate a simulated federation, for sites whose test sets are too small for an interval.

Each fold is a separate simulation with its own noise and ledger, of which only the out-of-fold
predictions are kept. Like the baselines, this evaluation is outside the run's privacy guarantee.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from fedkd._utils.progress import Progress, announce, disable_progress
from fedkd._utils.seeds import derive_seed
from fedkd.app.experiment.prepare import write_federation, write_scenario
from fedkd.app.report.results import read_result
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.app.tasks.classification.folds import count_folds, fold_scenario, split_fold
from fedkd.app.tasks.classification.prepare import prepare
from fedkd.app.tasks.classification.sites import compare_sites, predict_sites, predictions_file
from fedkd.data.federation import Federation, split_federation
from fedkd.errors import EngineError, FedkdError, shareable_error
from fedkd.federation.run_directory import RunDirectory

Simulate = Callable[[RunDirectory, int], None]  # runs a prepared directory with a seed


@dataclass(frozen=True)
class CrossValidation:
    """The folds of a scenario's first seed. They test every sample, so other seeds need none."""

    scenario: Scenario
    folder: RunDirectory
    data: Federation
    num_folds: int

    @classmethod
    def pending(cls, scenario: AnyScenario) -> CrossValidation | None:
        """Return the cross-validation that a completed run needs and lacks, if any."""
        if not (isinstance(scenario, Scenario) and scenario.plan.may_cross_validate):
            return None
        seed = scenario.seeds[0]
        folder = RunDirectory(scenario.folder(seed))
        sites = read_result(folder).sites
        is_limited = any(site["limitation"] for site in sites.get("clients", {}).values())
        if "num_folds" in sites or not (is_limited and predictions_file(folder).is_file()):
            return None
        data = split_federation(
            scenario.plan.data, scenario.labels, scenario.clients, seed, scenario.server
        )
        num_folds = count_folds(scenario, data)
        return cls(scenario, folder, data, num_folds) if num_folds > 1 else None

    def run(self, simulate: Simulate) -> None:
        """Run the unfinished folds, and replace the sites' results with those of all folds.

        If a fold's data rules out a run, the results of the test set remain, with a warning.
        """
        announce(
            f"A site's test set is too small, so {self.num_folds - 1} more runs cross-validate the "
            "federation.\nThe student is already saved, and does not change."
        )
        result = read_result(self.folder)
        try:
            files = [self._finish_fold(simulate, fold) for fold in range(1, self.num_folds)]
        except EngineError:  # Another attempt may succeed.
            raise
        except FedkdError as error:
            text = f"The sites' gains could not be cross-validated: {shareable_error(error)}"
            sites = {**result.sites, "num_folds": 1}
            result = replace(result, warnings=[*result.warnings, text])
        else:
            sites = compare_sites(result, [predictions_file(self.folder), *files])
            sites["num_folds"] = self.num_folds
        shutil.rmtree(self.folder.folds, ignore_errors=True)
        replace(result, sites=sites).write()

    def _finish_fold(self, simulate: Simulate, fold: int) -> Path:
        """Run or resume one fold, and return the file of its predictions."""
        file = predictions_file(self.folder, fold)
        if file.is_file():
            return file
        scenario = fold_scenario(self.scenario)
        folder = self.folder.fold(fold)
        run_seed = scenario.seeds[0]
        seed = derive_seed(run_seed, "", fold, "cross-validation") % 2**31
        title = f"cross-validation: run {fold} of {self.num_folds - 1}"
        with Progress(title, stage=True), disable_progress():
            if not folder.manifest.is_file():
                write_scenario(folder, scenario)
                split = split_fold(self.data, fold, self.num_folds, run_seed)
                write_federation(scenario, seed, prepare(scenario, seed, folder, split), folder)
            simulate(folder, seed)
            predict_sites(scenario, read_result(folder), file)
        shutil.rmtree(folder.root)
        return file
