"""Test scores of fedkd's student, and the pooled data on which its baselines train."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from sklearn.metrics import accuracy_score, log_loss, roc_auc_score

from benchmarks.evidence import Record
from fedkd import load_student
from fedkd._utils.arrays import FloatArray, Int64Array
from fedkd._utils.compute_settings import use_runtime
from fedkd.app.prepare.classifier_data import split_data
from fedkd.app.run.runner import open_engine, run_seed
from fedkd.app.run.task_type import get_task
from fedkd.app.scenario.config import Scenario
from fedkd.cache.stages import shared_cache_dir
from fedkd.data.samples import Samples, concat_datasets
from fedkd.data.server_config import GENERATOR_BASELINE
from fedkd.metrics.calibration import expected_calibration_error
from fedkd.metrics.semantics import semantic_distance
from fedkd.models import parse_model
from fedkd.models.base import Classifier, TrainableModel
from fedkd.pipeline.student import student_seed
from fedkd.results.seed_result import read_result

METRICS = ("accuracy", "nll", "auroc", "predicted_observed")


@dataclass(frozen=True)
class PooledData:
    """All clients' samples in one seed of a scenario. Their ``domain`` is the client's index."""

    scenario: Scenario
    train: Samples
    test: Samples
    num_classes: int
    positions: Sequence[float] = ()

    @classmethod
    def of(cls, scenario: Scenario) -> PooledData:
        """Partition the data as a run of the scenario's only seed does."""
        (seed,) = scenario.seeds
        federation = split_data(scenario, seed)
        clients = federation.clients
        return cls(
            scenario,
            train=_pool([client.train for client in clients]),
            test=_pool([client.test for client in clients]),
            num_classes=len(federation.class_names),
        )

    @property
    def seed(self) -> int:
        """The seed of the scenario's students."""
        return student_seed(self.scenario.seeds[0])

    def build_student(self) -> tuple[Classifier, TrainableModel]:
        """Return the scenario's untrained student and its training settings."""
        settings = parse_model(self.scenario.student, "student")
        inputs = self.train.inputs
        model = settings.build(
            self.num_classes,
            seed=self.seed,
            public_inputs=inputs,
            fit_inputs=inputs,
            cache_dir=shared_cache_dir(self.scenario.run.output_dir),
        )
        return model, settings

    def score(self, probs: FloatArray) -> Record:
        """Return the metrics of test probabilities of shape (num_samples, num_classes)."""
        ece = expected_calibration_error(probs, self.test.label)
        return score(probs, self.test.label, self.positions) | {"ece": round(float(ece), 4)}

    def score_sites(self, probs: FloatArray) -> Record:
        """Return :meth:`score` as "student", and each site's own log loss as "sites"."""
        sites = owners(self.test)
        true_probs = probs[np.arange(len(probs)), self.test.label]
        losses = -np.log(true_probs.clip(np.finfo(float).eps))
        by_site = {str(s): round(float(losses[sites == s].mean()), 4) for s in np.unique(sites)}
        return {"student": self.score(probs), "sites": by_site}


def owners(samples: Samples) -> Int64Array:
    """Return the index of each pooled sample's client, shape (num_samples,)."""
    return np.array(samples.domain, np.int64)


def _pool(parts: list[Samples]) -> Samples:
    domain = tuple(str(index) for index, part in enumerate(parts) for _ in range(len(part)))
    return concat_datasets(parts).with_columns(domain=domain)


def score(probs: FloatArray, y_true: Int64Array, positions: Sequence[float] = ()) -> Record:
    """Return :data:`METRICS` for probabilities of shape (num_samples, num_classes).

    The AUROC is the mean over classes against the rest. Predicted/observed is for the class that is
    rarest in ``y_true``. The ``positions`` of ordered classes add their semantic distance.
    """
    probs = probs.astype(np.float64) / probs.sum(axis=1, keepdims=True, dtype=np.float64)
    classes, counts = np.unique(y_true, return_counts=True)
    values = (
        accuracy_score(y_true, probs.argmax(axis=1)),
        log_loss(y_true, probs, labels=range(probs.shape[1])),
        np.mean([roc_auc_score(y_true == label, probs[:, label]) for label in classes]),
        probs[:, classes[counts.argmin()]].sum() / counts.min(),
    )
    scores = dict(zip(METRICS, values, strict=True))
    if positions:
        scores["semantic_distance"] = semantic_distance(probs, y_true, positions)
    return {name: round(float(value), 4) for name, value in scores.items()}


def score_fedkd(scenario: Scenario) -> Record:
    """Run a scenario's only seed, and score its student and the statistics alone."""
    task = get_task(scenario)
    task.check(scenario)
    test = PooledData.of(scenario).test
    with use_runtime(scenario.run), open_engine(scenario) as grid_for:
        result = read_result(run_seed(scenario, scenario.seeds[0], grid_for))
    student = load_student(result.folder.root)
    statistics = result.baselines.get(GENERATOR_BASELINE, {})  # Public samples need no generator.
    metrics = next(iter(result.methods.values()))
    ece = {"ece": round(metrics["ece"], 4)}
    record = {
        "student": score(student.output_probabilities(test.inputs), test.label) | ece,
        "statistics": _rounded(statistics),
    }
    up, down = result.training_bytes
    return record | {"num_rounds": result.num_rounds, "up": up, "down": down}


def _rounded(metrics: Mapping[str, float]) -> Record:
    names = ("accuracy", "nll", "auroc", "ece")  # A run has the AUROC of two classes only.
    return {name: round(metrics[name], 4) for name in names if metrics.get(name) is not None}
