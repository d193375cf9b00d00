"""The runs that fedkd is compared with: pooled training and weight averaging.

They see the clients' data as in a run without public data, and fit their preprocessing to the
pooled inputs at no cost in bytes.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from benchmarks.evidence import Record
from benchmarks.quality.full.records import score
from benchmarks.quality.synthetic import pooled_risks
from fedkd._utils.arrays import FloatArray, Int64Array
from fedkd._utils.cache.stages import shared_cache_dir
from fedkd.app.scenario.baselines import BaselineConfig
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.plan import NATURAL_PARTITIONS
from fedkd.app.tasks.classification.fedavg import FedAvgTrainer
from fedkd.data.federation import split_federation
from fedkd.data.samples import Samples, concat_datasets
from fedkd.models import parse_model
from fedkd.models.base import Classifier, TrainableModel
from fedkd.models.determinism import single_thread
from fedkd.models.training import trainer
from fedkd.pipeline.student import student_seed

NUM_ROUNDS = {"transformer": 20}  # by model, where the default of 50 would cost too much


@dataclass(frozen=True)
class PooledData:
    """All clients' samples in one seed of a scenario. Their ``domain`` is the client's index.

    Attributes:
        sites: The clients' names if they are real sites, and otherwise empty.
    """

    scenario: Scenario
    train: Samples
    test: Samples
    num_classes: int
    sites: list[str]

    @classmethod
    def of(cls, scenario: Scenario) -> PooledData:
        """Partition the data as a run of the scenario's only seed does."""
        (seed,) = scenario.seeds
        federation = split_federation(scenario.plan.data, scenario.labels, scenario.clients, seed)
        clients = federation.clients
        is_natural = scenario.clients.partition.by in NATURAL_PARTITIONS
        return cls(
            scenario,
            train=_pool([client.train for client in clients]),
            test=_pool([client.test for client in clients]),
            num_classes=len(federation.class_names),
            sites=[client.name for client in clients] if is_natural else [],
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
        return score(probs, self.test.label, owners(self.test), self.sites)


def owners(samples: Samples) -> Int64Array:
    """Return the index of each pooled sample's client, shape (num_samples,)."""
    return np.array(samples.domain, np.int64)


def _pool(parts: list[Samples]) -> Samples:
    domain = tuple(str(index) for index, part in enumerate(parts) for _ in range(len(part)))
    return replace(concat_datasets(parts), domain=domain)


@single_thread()
def train_pooled(data: PooledData) -> Record:
    """Train the student's model on all private data, and for binary tables logistic regression."""
    model, settings = data.build_student()
    loss = trainer.hard_label_loss(data.train.label)
    trainer.fit(model, data.train.inputs, loss, settings, seed=data.seed)
    models = {"pooled": data.score(trainer.predict_proba(model, data.test.inputs))}
    if data.scenario.data.input_type == "table" and data.num_classes == 2:
        _, risks = pooled_risks(data.scenario, data.scenario.seeds[0])
        models["logistic"] = data.score(np.column_stack([1 - risks, risks]))
    return {"models": models}


@single_thread()
def average_weights(data: PooledData, name: str, hyperparameters: Record) -> Record:
    """Run "fedavg" or "fedprox", tuning the learning rate unless ``hyperparameters`` has one."""
    config = BaselineConfig(name=name, **hyperparameters)
    num_rounds = NUM_ROUNDS.get(data.scenario.student.model, config.num_rounds)
    config = config.model_copy(update={"num_rounds": num_rounds})
    averaging = FedAvgTrainer(*data.build_student(), data.train, data.seed)
    probs, history = averaging.fit(config, data.test.inputs, data.test.label)
    rounds = history["rounds"]
    return {
        "models": {name: data.score(probs)},
        "up": rounds[-1]["up"],
        "down": rounds[-1]["down"],
        "hyperparameters": {"learning_rate": history["learning_rate"]},
        "trials": {rate: round(brier, 5) for rate, brier in history["trials"].items()},
        "accuracy_by_round": [round(entry["accuracy"], 4) for entry in rounds],
    }
