"""Plugins that exchange something as large as a model in every round."""

from typing import Literal

import numpy as np

from fedkd.algorithms import (
    Input,
    MultiRound,
    Predictions,
    Round,
    RoundsResult,
    Step,
    Sums,
    softmax,
)

NUM_WEIGHTS = 20_000
SHAPES = {"weights": (NUM_WEIGHTS,)}


class SendStudent(MultiRound):
    """Clients sharpen each round's student. With ``best``, an earlier one is selected last."""

    student_source = "soft_labels"

    name: Literal["send-student"] = "send-student"
    best: int | None = None

    def schedule(self, facts):
        release = Predictions(range(facts.num_queries))
        for index in range(1, self.rounds + 1):
            inputs = {"student": Input("student", index)}
            yield Step("label", index, self.label, release, reveals="labels", inputs=inputs)

    def label(self, site, student):
        return {"probs": softmax(2 * student.logits(site.queries))}

    def run(self, federation):
        facts = federation.facts
        shape = facts.num_queries, facts.num_classes
        targets = np.random.default_rng(0).random(shape)
        history = []
        for index in range(1, self.rounds + 1):
            student = federation.students.fit(index - 1, targets)
            if self.best is not None:
                history.append(student)
            federation.send("student", index, student)
            total = federation.sum("label", index, self.sample_clients(federation, index))
            targets = total["probs"] / len(total.clients)
        if self.best is None:
            federation.students.distill(targets)
            return
        rounds = (Round(student, None, "none") for student in history)
        federation.students.distill(RoundsResult(tuple(rounds), self.best, targets))


class AverageWeights(MultiRound):
    """Averages with momentum, so that the result depends on every round's sum."""

    name: Literal["average-weights"] = "average-weights"
    uses_median: bool = False

    def schedule(self, facts):
        release = Sums(SHAPES, max_norm=1000)
        for index in range(1, self.rounds + 1):
            inputs = {"shared": Input("shared", index, SHAPES)}
            yield Step(
                "learn", index, self.learn, release, reveals="weights", inputs=inputs, trains=True
            )

    def learn(self, site, shared):
        noise = np.random.default_rng(site.seed("noise")).normal(size=NUM_WEIGHTS)
        return {"weights": shared["weights"] / 10 + noise}

    def run(self, federation):
        weights = np.zeros(NUM_WEIGHTS)
        for index in range(1, self.rounds + 1):
            federation.send("shared", index, {"weights": weights})
            total = federation.sum("learn", index)
            if self.uses_median:
                update = np.median([part.arrays["weights"] for part in total.parts], axis=0)
            else:
                update = total["weights"] / len(total.parts)
            weights = (weights + update) / 2
        return {"weights": weights}
