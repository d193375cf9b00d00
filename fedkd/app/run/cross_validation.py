"""Cross-validate a simulated federation, whose own student holds out no test set.

Each fold is a separate simulation with its own noise and ledger, of which only the out-of-fold
predictions and the choices of any validation are kept. Like the baselines, this evaluation is
outside the run's privacy guarantee. So if any client has DP, no fold affects the student.
Otherwise, the student takes the number of rounds and the blend that the folds selected.
"""

import shutil
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, replace
from statistics import fmean, median_low, mode
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd._utils.files import read_arrays, write_arrays, write_json
from fedkd._utils.progress import Progress, label_stages
from fedkd._utils.seeds import derive_seed
from fedkd.app.baselines.baseline_scores import Scorer
from fedkd.app.baselines.classifier_baselines import add_baselines, has_baselines, mark_finished
from fedkd.app.baselines.site_comparison import compare_sites, predictions_file
from fedkd.app.prepare.classifier_data import prepare, split_data
from fedkd.app.prepare.fairness import keep_fair_tests
from fedkd.app.prepare.folds import split_fold
from fedkd.app.prepare.parent import SavedParent
from fedkd.app.report.summary import MEAN_BASELINE
from fedkd.app.run.run_files import experiment_folders, write_federation, write_scenario
from fedkd.app.scenario.config import Scenario
from fedkd.calibration.decisions import DecisionRule
from fedkd.calibration.selection import Selection
from fedkd.data.clients_config import NATURAL_PARTITIONS
from fedkd.errors import FedkdError, Notice
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.tasks import coordinate
from fedkd.metrics.bootstrap import BOOTSTRAP_ERROR, PAIRED_BOOTSTRAP_ERROR
from fedkd.metrics.chance import check_against_constant
from fedkd.metrics.scores import macro_f1
from fedkd.metrics.site_scores import count_errors_by_site
from fedkd.results.parent_scores import join_parent_scores
from fedkd.results.seed_result import SeedResult, read_result
from fedkd.results.seed_warnings import UPPER_BOUND

Simulate = Callable[[Scenario, RunDirectory, int], None]  # runs a prepared experiment with a seed


def run_folds(scenario: Scenario, seed: int, simulate: Simulate) -> list[SeedResult]:
    """Run or resume each fold of a prepared seed, with its baselines, and return their results."""
    num_folds = scenario.data.cv
    assert num_folds
    data = scenario.data.model_copy(update={"cv": None, "test_size": 1 / num_folds})
    tested = scenario.model_copy(update={"data": data})
    folders = [RunDirectory(scenario.folder(seed)).fold(fold) for fold in range(num_folds)]
    samples = split_data(scenario, seed)
    parent = SavedParent.of(scenario, seed)

    def run_fold(fold: int, folder: RunDirectory) -> None:
        split = split_fold(samples, fold, num_folds, seed)
        split = keep_fair_tests(scenario, split, parent, is_fold=True)
        fold_seed = derive_seed(seed, "", fold, "cross-validation") % 2**31
        title = f"fold {fold + 1} of {num_folds}"
        try:
            with (
                Progress(f"cross-validation: {title}", stage=True),
                label_stages(title, throttle=True),
            ):
                # The first experiment comes last, since its result includes the others.
                for experiment, directory in reversed(experiment_folders(tested, folder)):
                    assert isinstance(experiment, Scenario)
                    if not directory.manifest.is_file():
                        write_scenario(directory, tested if directory == folder else experiment)
                        prepared = prepare(experiment, fold_seed, split)
                        write_federation(experiment, fold_seed, prepared, directory)
                    simulate(experiment, directory, fold_seed)
                if tested.run.has_baselines and not has_baselines(tested, folder):
                    add_baselines(tested, fold_seed, folder)
        except FedkdError as error:
            error.add_hint(f"This happened in {title} of `data.cv`, which trains on fewer samples.")
            raise

    list(coordinate(run_fold, enumerate(folders)))
    return list(map(read_result, folders))


def write_selections(scenario: Scenario, folder: RunDirectory, folds: Sequence[SeedResult]) -> None:
    """Give each experiment of a seed what validation selected in its folds, for the refit."""
    for index, (_, directory) in enumerate(experiment_folders(scenario, folder)):
        runs = [read_result(experiment_folders(scenario, f.folder)[index][1]) for f in folds]
        selection = select_round([run.rounds for run in runs if run.has_anchored_rounds])
        write_json(directory.selection, asdict(selection))


def select_round(folds: Sequence[Sequence[Mapping[str, Any]]]) -> Selection:
    """Return the median of the folds' kept rounds and its mean blend, or else the defaults.

    Only the samples that clients held out within a fold decide, and never the fold's test set.

    Args:
        folds: Each fold's ``SeedResult.rounds``.
    """
    validated = [record for records in folds for record in records if record["scales"]]
    kept = [record for record in validated if record["kept"]]
    if not kept:
        return Selection()
    best = median_low(record["round"] for record in kept)
    scales = np.mean([record["scales"] for record in validated if record["round"] == best], axis=0)
    # A fold that held nothing out has no loss, and counts as one without gains.
    losses = [[r["held_out_loss"] or 0.0 for r in own if r["scales"]] for own in folds]
    gains = [
        fmean(own[index] - own[index + 1] for own in losses if len(own) > index + 1)
        for index in range(min(best, max(map(len, losses)) - 1))
    ]
    known = [record["held_out_loss"] for record in kept if record["held_out_loss"] is not None]
    return Selection(best, scales.tolist(), fmean(known) if known else None, gains)


def score_out_of_fold(
    scenario: Scenario, folder: RunDirectory, folds: Sequence[SeedResult]
) -> None:
    """Replace all scores of a completed seed with those of its folds, and delete the folds."""
    result = read_result(folder)
    arrays = _concatenate([read_arrays(fold.folder.predictions_file) for fold in folds])
    write_arrays(folder.predictions_file, arrays)
    scorer = Scorer(result, arrays)
    # Rows without predictions, such as a mean over the clients' models, keep this average.
    methods = _average([fold.methods for fold in folds])
    baselines = _average([fold.other_models for fold in folds])
    rows = methods | baselines
    probs = {key: scorer.probs(key) for key in rows if f"probs/{key}" in arrays}
    for key, scores in scorer.score_with_errors(probs).items():
        rows[key].update(scores)
        if "balanced_macro_f1" in rows[key]:  # A fold without a rare class would inflate the mean.
            decisions = [
                _decide_balanced(fold.folder, key, probs[key][arrays["fold"] == index])
                for index, fold in enumerate(folds)
            ]
            y_true = scorer.bootstrap.y_true
            rows[key]["balanced_macro_f1"] = macro_f1(y_true, np.concatenate(decisions))
    if MEAN_BASELINE in baselines:
        baselines[MEAN_BASELINE] = scorer.score_mean([fold.folder for fold in folds])
    students = {key: probs[key] for key in result.methods}
    others = {key: probs[key] for key in baselines if key in probs}
    input_type = scenario.data.input_type
    notices = check_against_constant(students, others, rows, scorer.bootstrap, input_type)
    bound = next(filter(None, (fold.upper_bound for fold in folds)), "")
    if bound and not result.upper_bound:  # Under DP, only a fold shows which samples have copies.
        notices = [*notices, Notice(bound, code=UPPER_BOUND)]
        result = replace(result, warning_codes={**result.warning_codes, bound: UPPER_BOUND})
    if scenario.clients.partition.by in NATURAL_PARTITIONS:
        first = next(iter(students.values()))
        truth = arrays | {"test": arrays["y_true"]}
        errors = count_errors_by_site(first, truth, list(result.clients), result.positive)
        result = replace(result, count_errors=errors)
    if scenario.plan.compares_sites:
        for index, fold in enumerate(folds):
            write_arrays(
                predictions_file(folder, index), read_arrays(predictions_file(fold.folder))
            )
        result = replace(result, sites=compare_sites(result))
    replace(
        result,
        num_folds=len(folds),
        num_held_out=None,
        methods=methods,
        baselines=baselines,
        per_class={key: scorer.per_class(values) for key, values in probs.items()},
        clients={
            name: {**client, "num_test": sum(fold.clients[name]["num_test"] for fold in folds)}
            for name, client in result.clients.items()
        },
        rounds=[{**record, "students": {}} for record in result.rounds],
        warnings=list(dict.fromkeys([*result.warnings, *notices])),
        warning_codes={**result.warning_codes, **{notice: notice.code for notice in notices}},
    ).write()
    join_parent_scores([fold.folder for fold in folds], folder)
    if scenario.run.has_baselines:
        mark_finished(scenario, folder)
    shutil.rmtree(folder.folds)


def _decide_balanced(fold: RunDirectory, key: str, probs: Float64Array) -> Int64Array:
    """Apply a student's saved balanced rule, or fit one to a baseline's probabilities."""
    student = fold.student(key)
    rule = DecisionRule.load(student) if student.is_dir() else DecisionRule.fit(probs)
    return rule.select("balanced").decide(probs)


def _concatenate(folds: Sequence[Mapping[str, AnyArray]]) -> dict[str, AnyArray]:
    """Join the arrays that all folds have, and add the "fold" of each sample."""
    names = [name for name in folds[0] if all(name in fold for fold in folds)]
    arrays = {name: np.concatenate([fold[name] for fold in folds]) for name in names}
    arrays["fold"] = np.repeat(np.arange(len(folds)), [len(fold["y_true"]) for fold in folds])
    if "nesting" in arrays:  # It has a row per site.
        arrays["nesting"] = folds[0]["nesting"]
    if "groups" in arrays:  # Each fold has numbered its own people from 0.
        arrays["groups"] = arrays["groups"] * len(folds) + arrays["fold"]
    return arrays


def _average(folds: Sequence[Any]) -> Any:
    """Average the nested scores that all folds have, without the intervals of single folds."""
    first = folds[0]
    if isinstance(first, Mapping):
        keys = [key for key in first if key not in (BOOTSTRAP_ERROR, PAIRED_BOOTSTRAP_ERROR)]
        shared = [key for key in keys if all(key in fold for fold in folds)]
        return {key: _average([fold[key] for fold in folds]) for key in shared}
    if isinstance(first, list):  # FedAvg's rounds. A fold that stops early keeps its last one.
        steps = range(max(map(len, folds)))
        return [_average([fold[min(step, len(fold) - 1)] for fold in folds]) for step in steps]
    if None in folds:
        return None
    is_number = not isinstance(first, bool | str)
    return fmean(folds) if is_number and len(set(folds)) > 1 else mode(folds)
