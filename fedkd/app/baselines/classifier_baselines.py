"""Supervised baselines: the student architecture trained on ground-truth labels.

They need data that a real server never sees, so they are only computed in simulations.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from fedkd._utils.files import read_arrays, read_json_or_none, write_arrays, write_json
from fedkd._utils.gradient_steps import log_steps
from fedkd.app.baselines.baseline_scores import Scorer
from fedkd.app.baselines.dp_fedavg import DP_FEDAVG, AveragingPrivacy, DPFedAvgTrainer
from fedkd.app.baselines.fedavg import FedAvgTrainer
from fedkd.app.baselines.local_only import score_local_models, train_local_models
from fedkd.app.baselines.site_comparison import (
    PersonalizationInputs,
    compare_sites,
    has_final_queries,
    own_model_tasks,
    predict_sites,
    score_client_models,
)
from fedkd.app.baselines.supervised import (
    SupervisedTrainer,
    add_site_effect,
    read_private_data,
)
from fedkd.app.report.summary import (
    CENTRALIZED_BASELINE,
    CLIENT_MODELS,
    LOCAL_BASELINE,
    MEAN_BASELINE,
    SITE_EFFECT_BASELINE,
)
from fedkd.app.scenario.baselines import BaselineConfig
from fedkd.app.scenario.config import Scenario
from fedkd.cache.keys import digest
from fedkd.data.clients_config import NATURAL_PARTITIONS
from fedkd.data.samples import Samples
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.table import TableRows
from fedkd.errors import ScenarioError, rescope_error_key
from fedkd.federation.privacy.keystream import NoiseKey, read_noise_secret
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.tasks import Task, TaskSource, coordinate, run_tasks
from fedkd.metrics.client_accuracy import mean_over_clients
from fedkd.metrics.nested_classes import refine_coarse, sum_by_site
from fedkd.metrics.scores import (
    decision_scores,
)
from fedkd.models import parse_model
from fedkd.models.determinism import single_thread
from fedkd.models.own_code import cache_for
from fedkd.models.spec import ModelSpec
from fedkd.models.training import trainer
from fedkd.models.training.checkpoints import checkpointing
from fedkd.pipeline.student import student_seed
from fedkd.results.seed_result import client_models_row, read_result

TRANSFER_BASELINE = "student-transfer-labels"
AVERAGING_BASELINES = ("fedavg", DP_FEDAVG, "fedprox")
_FINISHED_FILE = "finished.json"


def check_baselines(scenario: Scenario) -> None:
    """Raise :class:`ScenarioError` if ``[[baseline]]`` tables share a name or one cannot run."""
    names = [config.name for config in scenario.baseline]
    if len(set(names)) < len(names):
        message = "$key has duplicate names: $value. Use [sweep] to compare their settings."
        raise ScenarioError(message, key="baseline", value=names)
    if DP_FEDAVG in names:
        AveragingPrivacy.of(scenario)


def add_baselines(scenario: Scenario, seed: int, folder: RunDirectory) -> None:
    """Train the supervised baselines and add their metrics and predictions to the result.

    One is trained on the pooled private data, and one on the transfer set if it is fully labeled.
    A continuous target also gets a baseline that always predicts its training mean.
    """
    if not scenario.data.has_test_set:
        return
    # The two kinds of baseline are independent, so their tasks overlap.
    kinds = [(_train_baselines,), (train_local_models,)]
    shared, local = coordinate(lambda train: train(scenario, seed, folder), kinds)
    stored = {key: read_arrays(folder.baselines / f"{key}.npz") for key in shared}
    baselines = {key: arrays["test"].astype(np.float64) for key, arrays in stored.items()}
    if "by_site" in (pooled := stored.get(CENTRALIZED_BASELINE, {})):
        baselines[SITE_EFFECT_BASELINE] = pooled["by_site"].astype(np.float64)
    predictions = read_arrays(folder.predictions_file)
    nesting = predictions.get("nesting")
    labels = predictions["y_true"], predictions["client"], nesting
    baselines = {k: sum_by_site(refine_coarse(p, nesting), *labels) for k, p in baselines.items()}
    for key, probs in baselines.items():
        predictions[f"probs/{key}"] = probs.astype(folder.predictions_dtype)
    write_arrays(folder.predictions_file, predictions)
    result = read_result(folder)
    scorer = Scorer(result, predictions)
    test = scorer.bootstrap
    scores = dict(result.baselines)
    per_class = dict(result.per_class)
    if "target_mean" in read_arrays(folder.test_labels) and test.target is not None:
        scores[MEAN_BASELINE] = scorer.score_mean([folder])
    if local:
        scores[LOCAL_BASELINE] = _score_local_models(folder, scorer, local)
    for key, row in scorer.score_with_errors(baselines).items():
        details = read_json_or_none(folder.baselines / f"{key}.json") or {}
        scores[key] = row | decision_scores(baselines[key], test.y_true, test.cost) | details
        per_class[key] = scorer.per_class(baselines[key])
    sites = {}
    if scenario.plan.compares_sites:
        predict_sites(scenario, result)
        sites = compare_sites(result)
        if sites:
            scores[CLIENT_MODELS] = mean_over_clients(score_client_models(folder))
    replace(result, baselines=scores, per_class=per_class, sites=sites).write()
    mark_finished(scenario, folder)


def early_baselines(scenario: Scenario, seed: int, folder: RunDirectory) -> TaskSource:
    """Return the source of the baselines and own models that can train beside the rounds.

    They need the transfer set, which the server may first have to draw, but no student.
    """
    has_started = False
    waiting = set(range(scenario.clients.count if scenario.plan.compares_sites else 0))

    def source() -> Iterator[Task[None]]:
        nonlocal has_started
        has_transfer = (folder.public / "transfer.jsonl").is_file() and folder.manifest.is_file()
        if not (scenario.data.has_test_set and has_transfer):
            return
        if not has_started:
            has_started = True
            yield from _baseline_tasks(scenario, seed, folder).values()
        if ready := sorted(index for index in waiting if has_final_queries(folder.client(index))):
            waiting.difference_update(ready)
            spec = InputSpec.of(folder.public_inputs("transfer"))
            sites = {
                index: PersonalizationInputs.read(folder.client(index), spec) for index in ready
            }
            yield from own_model_tasks(sites, seed, folder, scenario.clients.count)

    return source


def mark_finished(scenario: Scenario, folder: RunDirectory) -> None:
    """Record which baselines the result has, for :func:`has_baselines`."""
    write_json(folder.baselines / _FINISHED_FILE, {"sites": scenario.plan.compares_sites})


def _score_local_models(
    folder: RunDirectory, scorer: Scorer, files: Mapping[str, Path]
) -> dict[str, Any]:
    """Return the mean of the clients' scores, not the score of their ensemble."""
    rows = [scorer.score(read_arrays(file)["test"].astype(np.float64)) for file in files.values()]
    metrics = [name for name in rows[0] if all(isinstance(row[name], float) for row in rows)]
    means = {name: fmean(row[name] for row in rows) for name in metrics}
    return means | client_models_row(score_local_models(folder, files))


def has_baselines(scenario: Scenario, folder: RunDirectory) -> bool:
    """Return whether the result includes the plan's baselines. A rerun can ask for more."""
    if not scenario.data.has_test_scores:
        return True  # there is nothing to evaluate them on
    plan = scenario.plan
    finished = read_json_or_none(folder.baselines / _FINISHED_FILE)
    if finished is None or not folder.result.is_file():
        return False
    if plan.compares_sites and not finished.get("sites"):
        return False
    return not plan.trains_baselines or CENTRALIZED_BASELINE in read_result(folder).baselines


def _train_baselines(scenario: Scenario, seed: int, folder: RunDirectory) -> list[str]:
    """Save the test predictions of the baselines with one shared model, and return their names."""
    tasks = _baseline_tasks(scenario, seed, folder)
    list(run_tasks(tasks.values()))
    return list(tasks)


def _baseline_tasks(scenario: Scenario, seed: int, folder: RunDirectory) -> dict[str, Task[None]]:
    if not scenario.plan.trains_baselines:
        return {}
    transfer = folder.public_inputs("transfer")
    labels = read_arrays(folder.test_labels)["transfer"].astype(np.int64)
    configs = {str(config.name): config for config in scenario.baseline}
    averaging = {key: config for key, config in configs.items() if key in AVERAGING_BASELINES}
    privacy = {DP_FEDAVG: AveragingPrivacy.of(scenario)} if DP_FEDAVG in configs else {}
    pooled = pool_private_data(folder, scenario.clients.count)
    datasets = dict.fromkeys((*averaging, CENTRALIZED_BASELINE), pooled)
    labels = labels[: len(labels) - folder.read_manifest().num_augmented]
    if (labels >= 0).all():
        groups = folder.transfer_groups()
        ids = () if groups is None else groups[: len(labels)].astype(str).tolist()
        labeled = Samples.of(transfer[: len(labels)], labels, ids)
        datasets = {TRANSFER_BASELINE: labeled, **datasets}
    has_sites = scenario.clients.partition.by in NATURAL_PARTITIONS and scenario.clients.count > 1
    return {
        key: Task(
            train_baseline,
            (
                scenario.student,
                seed,
                folder,
                key,
                data,
                averaging.get(key),
                privacy.get(key),
                has_sites and key == CENTRALIZED_BASELINE,
                _noise_key(folder, seed, data, privacy.get(key)),
            ),
            name=f"seed {seed}, {key}",
            model=scenario.student.settings,
            reads=[folder.manifest, folder.public, folder.test_labels],
            key=(seed, key, repr(scenario.student)),
            output=folder.baselines / f"{key}.npz",
        )
        for key, data in datasets.items()
    }


def _noise_key(
    folder: RunDirectory, seed: int, data: Samples, privacy: AveragingPrivacy | None
) -> NoiseKey | None:
    """Return the key of a DP baseline's secret noise, or None if it has no such noise."""
    if privacy is None or not folder.has_secret_noise:
        return None
    # One process plays all clients of the baseline, so any client's secret will do.
    secret = read_noise_secret(folder.client(0))
    return NoiseKey(seed, DP_FEDAVG).with_secret(secret, digest([data, privacy]))


def pool_private_data(folder: RunDirectory, num_clients: int) -> Samples:
    """Pool all clients' training data, without test texts. The domain is the client index."""
    pooled = read_private_data(folder, num_clients)
    if pooled.group and isinstance(pooled.inputs, TableRows):
        return pooled  # Equal test rows belong to other people.
    return pooled.without(Samples.of(folder.public_inputs("test")))


def train_baseline(  # noqa: PLR0917 (called as a task)
    model_spec: ModelSpec,
    seed: int,
    folder: RunDirectory,
    key: str,
    data: Samples,
    averaging: BaselineConfig | None = None,
    privacy: AveragingPrivacy | None = None,
    site_effect: bool = False,
    noise_key: NoiseKey | None = None,
) -> None:
    """Train a supervised student and save its test predictions to ``baselines/<key>.npz``.

    Args:
        model_spec: The scenario's student.
        seed: Seed of the run. The model is initialized with the students' seed.
        folder: Run directory of this seed.
        key: Name of the baseline, in file names and progress messages.
        data: Labeled training samples. For weight averaging, ``data.domain`` names their clients.
        averaging: Settings of weight averaging, or None to train on all of ``data`` at once.
        privacy: The guarantee of weight averaging, if it has one.
        site_effect: Whether to also save the predictions with each site's intercepts.
        noise_key: The source of the noise for ``privacy``, or None to derive it from the seed.
    """
    num_classes = len(folder.read_manifest().class_names)
    init_seed = student_seed(seed)
    public = folder.public_inputs("transfer")
    model = parse_model(model_spec, "student")
    is_selected = key == CENTRALIZED_BASELINE and isinstance(data.inputs, TableRows)
    output = f"baselines/{key}.npz"

    @single_thread()
    @checkpointing(folder.root, lambda: data.inputs)
    @rescope_error_key("model", "student")
    def train() -> None:
        supervised = SupervisedTrainer(num_classes, init_seed, public, folder.cache.root, key)
        test = folder.public_inputs("test")
        if is_selected:
            student, name, trees_win = supervised.fit_best(model, data)
            probs = trainer.predict_proba(student, test)
            write_json(folder.baselines / f"{key}.json", {"model": name, "trees_win": trees_win})
        elif averaging is None:
            student = supervised.fit(model, data)
            probs = trainer.predict_proba(student, test)
        else:
            arguments = supervised.build(model, data), model, data, init_seed
            fedavg = (
                DPFedAvgTrainer(*arguments, privacy, noise_key=noise_key)
                if privacy
                else FedAvgTrainer(*arguments)
            )
            probs, history = fedavg.fit(averaging, test, read_arrays(folder.test_labels)["test"])
            write_json(folder.baselines / f"{key}.json", history)
        arrays = {"test": probs}
        if site_effect:
            owner = read_arrays(folder.test_labels)["client"].astype(np.int64)
            arrays["by_site"] = add_site_effect(student, data, probs, owner)
        write_arrays(folder.root / output, arrays)

    settings = (model, seed, num_classes, averaging, privacy, is_selected, site_effect)
    inputs = [*settings, data, folder.public, folder.test_labels]
    # With DP, the clients only send gradients, and the server takes the steps.
    is_local = averaging is not None and privacy is None
    with log_steps(folder.baselines, "clients" if is_local else "server", output, [key]):
        cache = cache_for(folder.cache, model)
        if noise_key:  # Secret noise belongs to one run.
            cache = replace(cache, shares_stages=False)
        cache.run("baselines", inputs, folder.root, [output, f"baselines/{key}.json"], train)
