"""The student's model, trained on the pooled data or by weight averaging.

Both fit their preprocessing to the pooled inputs, at no cost in bytes.
"""

from benchmarks.evidence import Record
from benchmarks.suite.scores import PooledData
from fedkd.app.baselines.fedavg import FedAvgTrainer
from fedkd.app.scenario.baselines import BaselineConfig
from fedkd.models.determinism import single_thread
from fedkd.models.training import trainer


@single_thread()
def train_pooled(data: PooledData) -> Record:
    """Train the student's model on all private data."""
    model, settings = data.build_student()
    loss = trainer.hard_label_loss(data.train.label)
    trainer.fit(model, data.train.inputs, loss, settings, seed=data.seed)
    return {"student": data.score(trainer.predict_proba(model, data.test.inputs))}


@single_thread()
def average_weights(data: PooledData, hyperparameters: Record) -> Record:
    """Run FedAvg, tuning the learning rate unless ``hyperparameters`` has one."""
    config = BaselineConfig(name="fedavg", **hyperparameters)
    averaging = FedAvgTrainer(*data.build_student(), data.train, data.seed)
    probs, history = averaging.fit(config, data.test.inputs, data.test.label)
    rounds = history["rounds"]
    return {
        "student": data.score(probs),
        "num_rounds": len(rounds),
        "up": rounds[-1]["up"],
        "down": rounds[-1]["down"],
        "hyperparameters": {"learning_rate": history["learning_rate"]},
        "trials": {rate: round(brier, 5) for rate, brier in history["trials"].items()},
        "accuracy_by_round": [round(entry["accuracy"], 4) for entry in rounds],
    }
