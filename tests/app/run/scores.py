"""A plugin that reports no rounds, a small scenario, and an oracle for the models' accuracies."""

from pathlib import Path
from typing import Literal

import numpy as np

from fedkd.algorithms import Algorithm, Step
from fedkd.data.samples import Samples
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.training.trainer import predict_proba

CLIENT_COLUMNS = ["client_own_accuracy", "client_all_accuracy"]
CNN = {"model": "cnn", "channels": [], "hidden_size": 16, "batch_size": 16, "learning_rate": 0.01}


class TakeTurns(Algorithm):
    """Clients train alone: all of them in odd rounds, and only the first in even ones."""

    name: Literal["take-turns"] = "take-turns"
    rounds: int = 2

    def schedule(self, facts):
        for index in range(1, self.rounds + 1):
            yield Step("practice", index, self.practice, keeps_state=True, trains=True)

    def practice(self, site):
        site.model.train(1)

    def run(self, federation):
        for index in range(1, self.rounds + 1):
            federation.sum("practice", index, None if index % 2 else federation.clients[:1])
        return {}


def skewed_digits(out, algorithm, **tables):
    """Return two non-IID clients. A `method` adds a student and public training samples."""
    scenario = {
        "plugins": [__file__, str(Path(__file__).parents[3] / "examples" / "sharpen.py")],
        "data": {"source": "sklearn:digit-images", "max_samples": 300},
        "clients": {"count": 2, "partition": {"by": "dirichlet", "alpha": 0.5}},
        "teacher": CNN,
        "algorithm": algorithm,
        "run": {"output_dir": str(out)},
    }
    if "method" in tables:
        scenario["student"] = CNN | {"max_steps": 20}
        scenario["data"]["transfer"] = {"from": "train", "max_samples": 60}
    return scenario | tables


def left_models(run, name="model"):
    return sorted(run.clients.glob(f"*/{name}"))


def accuracies(run, model_dirs):
    """Score the i-th model on the test file of client i, and on those of all clients."""
    tests = [Samples.read(file) for file in sorted(run.clients.glob("*/test.jsonl"))]
    scores = []
    for index, model in enumerate(map(load_classifier, model_dirs)):
        hits = [predict_proba(model, test.inputs).argmax(1) == test.label for test in tests]
        scores.append([hits[index].mean(), np.concatenate(hits).mean()])
    return np.array(scores)
