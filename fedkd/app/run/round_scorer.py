"""Score a simulation's models on the test data after each round, outside the protocol.

The scorer reads the simulated clients' directories, as the baselines do. It sends no request, so
its scores have no noise and appear in no ledger, and it returns nothing to the algorithm. Only the
simulator creates one: a deployed server has neither a scorer nor the files that it reads.
"""

import time
from collections.abc import Collection, Mapping
from contextlib import AbstractContextManager
from dataclasses import asdict, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from fedkd._utils.arrays import FloatArray, GenericArray
from fedkd._utils.files import read_arrays, write_json
from fedkd._utils.progress import log_stage
from fedkd.app.report.history import CLIENT_SCORES, HISTORY_LOG, read_history
from fedkd.app.run.run_files import row_names
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.callbacks import Callback, RoundMetrics
from fedkd.data.samples import format_truncated
from fedkd.data.types.base import Inputs
from fedkd.errors import Notice
from fedkd.federation.progress import RoundObserver, observe
from fedkd.federation.releases.steps import ClippedSums
from fedkd.federation.run_directory import (
    FIRST_TEACHER_DIR,
    KEPT_MODEL_DIRS,
    MODEL_DIR,
    ROUNDS_DIR,
    RunDirectory,
)
from fedkd.federation.step import Step
from fedkd.federation.tasks import Task, run_tasks
from fedkd.metrics.client_accuracy import client_accuracies, mean_over_clients
from fedkd.metrics.nested_classes import sum_by_site
from fedkd.models.determinism import fork_rng, single_thread
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.training.trainer import predict_logits
from fedkd.results.seed_warnings import find_upper_bound


def score_rounds(
    experiment: AnyScenario, folder: RunDirectory, seed: int, callback: Callback
) -> AbstractContextManager[None]:
    """Return a context in which a simulation's rounds are scored and passed to a callback.

    Args:
        experiment: One of a scenario's experiments. The rounds of topic models get no scores.
        folder: Its prepared run directory.
        seed: Seed of the run.
        callback: Receives each round.
    """
    if not isinstance(experiment, Scenario):
        return observe(folder, RoundObserver(callback))
    return observe(folder, RoundScorer(experiment, folder, seed, callback))


class RoundScorer(RoundObserver):
    """Writes the history of one simulated experiment. The arguments are those of ``score_rounds``.

    A round ends when the algorithm reports it. Without a report, it ends just before the first
    model trains for a later round, or with the run.
    """

    def __init__(
        self, experiment: Scenario, folder: RunDirectory, seed: int, callback: Callback
    ) -> None:
        super().__init__(callback)
        self._folder = folder
        self._seed = seed
        self._names = row_names(experiment)
        self._eval_every = experiment.run.eval_every
        self._test = _TestSet(experiment, folder)
        is_bound = find_upper_bound(folder.read_manifest().warning_codes)
        self._caveat = "  (upper bound)" if is_bound else ""
        self._recorded = {
            (metrics.name, metrics.round): metrics for metrics in read_history(folder)
        }
        self._students: dict[str, float | None] = {}  # the accuracies of the current round
        self._max_rounds = 0
        self._last_ended = -1
        self._current: int | None = None
        self._started = time.perf_counter()
        self._model_dirs: tuple[str, ...] = ()  # where a client's model can be, by precedence

    def on_schedule(self, steps: Collection[Step]) -> None:
        """Learn how many rounds there can be, and whether they leave models at the clients."""
        self._max_rounds = max((step.round for step in steps if _trains(step)), default=0)
        if any(step.changes_teacher for step in steps):
            self._model_dirs = KEPT_MODEL_DIRS
        elif any(step.keeps_state for step in steps):
            self._model_dirs = (MODEL_DIR,)

    def on_step_begin(self, step: Step, clients: Collection[str]) -> None:
        """End any earlier round, while the clients still have its models."""
        if _trains(step):
            self._enter(step.round)
        if step.keeps_state:
            self._test.forget(clients)

    def on_student(self, name: str, test_probs: FloatArray, index: int | None = None) -> None:
        """Score a new student's test probabilities, shape (num_samples, num_classes)."""
        if index is not None:
            self._enter(index)
        self._students[name] = self._test.accuracy(test_probs)

    def on_round_end(self, metrics: RoundMetrics, seconds: float) -> None:
        """Add the scores to a round that the algorithm has reported."""
        self._end_round(metrics, seconds, is_last=metrics.round == metrics.max_rounds)

    def on_run_end(self) -> None:
        """End the last round, and save the scores of the models that stay at the clients."""
        self._end_unreported_round(is_last=True)
        final = self._test.score_clients(self._model_dirs)
        if not final:
            return
        has_teachers = FIRST_TEACHER_DIR in self._model_dirs
        alone = self._test.score_clients([FIRST_TEACHER_DIR]) if has_teachers else {}
        write_json(self._folder.client_scores, {"final": final, "alone": alone})
        unscored = [name for name in self._test.clients if name not in final]
        if unscored:
            text = (
                f"The sites' scores cover only {len(final)} of {len(self._test.clients)} "
                f"sites, because the algorithm left no model at {format_truncated(unscored)}."
            )
            self._folder.warn(Notice(text, code="clients_without_model", clients=unscored))

    def _enter(self, index: int) -> None:
        """Note that a model trains for a round. Late work for a past round begins no new one."""
        latest = self._last_ended if self._current is None else self._current
        if index > latest:
            self._end_unreported_round(is_last=False)
            self._current = index

    def _end_unreported_round(self, *, is_last: bool) -> None:
        if self._current is not None:
            max_rounds = max(self._max_rounds, self._current)
            metrics = RoundMetrics(self._current, max_rounds, seed=self._seed)
            self._end_round(metrics, time.perf_counter() - self._started, is_last=is_last)

    def _end_round(self, metrics: RoundMetrics, seconds: float, *, is_last: bool) -> None:
        is_due = is_last or metrics.round % self._eval_every == 0
        clients = self._client_means(metrics.round) if is_due else dict.fromkeys(CLIENT_SCORES)
        for name in self._names:
            scored = replace(
                metrics,
                name=name,
                student_accuracy=self._students.get(name) if is_due else None,
                **clients,
            )
            if self._recorded.get((name, metrics.round)) != scored:
                self._recorded[name, metrics.round] = scored
                self._folder.log(HISTORY_LOG, asdict(scored))
            if name == self._names[0]:
                caveat = self._caveat if scored.val_loss is None else ""  # A loss is shown alone.
                log_stage(f"{scored}{caveat}", seconds)
            self.callback.on_round_end(scored)
        self._students = {}
        self._last_ended = max(self._last_ended, metrics.round)
        self._current = None
        self._started = time.perf_counter()

    def _client_means(self, index: int) -> dict[str, Any]:
        """Return each of the ``CLIENT_SCORES`` after a round, or None if no client has a model."""
        # A resumed run replays its earlier rounds, whose models the clients have since replaced.
        recorded = self._recorded.get((self._names[0], index))
        if recorded is not None:
            return {name: getattr(recorded, name) for name in CLIENT_SCORES}
        means = mean_over_clients(self._test.score_clients(self._model_dirs))
        return {name: means.get(key) for name, key in CLIENT_SCORES.items()}


def _trains(step: Step) -> bool:
    """Return whether a step does the work of its round, and does not just validate the last one."""
    return step.trains or step.keeps_state or isinstance(step.release, ClippedSums)


class _TestSet:
    """All clients' test samples, and the scores of the clients' models that have not changed."""

    def __init__(self, experiment: Scenario, folder: RunDirectory) -> None:
        self._experiment = experiment
        self._folder = RunDirectory(folder.root.resolve())  # for workers in another directory
        self._exists = experiment.plan.data.has_test_set
        self._scores: dict[Path, dict[str, float]] = {}

    @cached_property
    def clients(self) -> dict[str, int]:
        """The index of each client, by name."""
        return {name: index for index, name in enumerate(self._folder.read_manifest().clients)}

    @cached_property
    def _truth(self) -> Mapping[str, GenericArray]:
        return read_arrays(self._folder.test_labels, ["test", "client"])

    @cached_property
    def _inputs(self) -> Inputs:
        return self._folder.public_inputs("test")

    def accuracy(self, probs: FloatArray) -> float | None:
        """Score probabilities of shape (num_samples, num_classes); None without a test set."""
        if not self._exists:
            return None
        labels = self._truth["test"]
        probs = sum_by_site(probs, labels, self._truth["client"], self._folder.read_nesting())
        return float((probs.argmax(axis=1) == labels).mean())

    def forget(self, clients: Collection[str]) -> None:
        """Discard the scores of the models that these clients are about to overwrite."""
        for name in self.clients.keys() & clients:
            self._scores.pop(self._folder.client(self.clients[name]) / MODEL_DIR, None)

    def score_clients(self, model_dirs: Collection[str]) -> dict[str, dict[str, float]]:
        """Score each client's model in the first of ``model_dirs`` that it has, if any."""
        if not (self._exists and model_dirs):
            return {}
        models = self._folder.find_client_models(model_dirs)
        new = [name for name, path in models.items() if path not in self._scores]
        tasks = [self._prediction_task(name, models[name]) for name in new]
        for name, y_pred in zip(new, run_tasks(tasks), strict=True):
            is_own = self._truth["client"] == self.clients[name]
            self._scores[models[name]] = client_accuracies(y_pred == self._truth["test"], is_own)
        return {name: self._scores[path] for name, path in models.items()}

    def _prediction_task(self, client: str, model_dir: Path) -> Task[GenericArray]:
        return Task(
            _predict_classes,
            (model_dir, self._inputs, self._folder.cache.root),
            name=f"seed {self._folder.root.name}, scoring {client}",
            role="teacher",
            model=self._experiment.plan.teacher.for_client(self.clients[client], client).settings,
            reads=[model_dir],
            on_demand=[self._folder.client(self.clients[client]) / ROUNDS_DIR],
        )


def _predict_classes(model_dir: Path, inputs: Inputs, cache_dir: Path) -> GenericArray:
    # A module that draws random numbers must not change those of the training that follows.
    with single_thread(), fork_rng(0):
        logits = predict_logits(load_classifier(model_dir, cache_dir), inputs)
    classes: GenericArray = logits.argmax(axis=1)
    return classes
