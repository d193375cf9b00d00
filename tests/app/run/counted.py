"""Plugins that train in their own ways, and an oracle that counts backward passes by party."""

import traceback
from collections import Counter
from typing import Literal

import numpy as np
import torch
from torch.nn import functional

from fedkd.algorithms import Algorithm, Input, Predictions, Step, teacher_steps


class OwnLoop(Algorithm):
    """Clients train for an epoch in a plain loop, and the server takes 3 + 4 steps of its own."""

    name: Literal["own-loop"] = "own-loop"
    update: Literal["optimizer", "by-hand", "by-hand-and-train", "numpy"] = "optimizer"

    def schedule(self, facts):
        yield Step("learn", 1, self.learn, keeps_state=True, trains=True)

    def learn(self, site):
        if self.update == "numpy":
            np.save(site.state_dir / "weights.npy", np.bincount(site.data.training_labels))
            return
        model = site.model
        optimizer = torch.optim.SGD(model.module.parameters(), 0.01)
        for batch in model.batches():
            optimizer.zero_grad()
            functional.cross_entropy(model.forward(batch)[0], batch.labels).backward()
            if self.update == "optimizer":
                optimizer.step()
            else:
                for weight in model.module.parameters():
                    weight.data -= 0.01 * weight.grad
        if self.update == "by-hand-and-train":
            model.train(1)

    def run(self, federation):
        stored = federation.once("descent", lambda: descend(3))
        federation.sum("learn", 1)
        return stored | descend(4)


def descend(num_steps):
    weight = torch.ones(1, requires_grad=True)
    optimizer = torch.optim.Adam([weight])
    for _ in range(num_steps):
        weight.square().sum().backward()
        optimizer.step()
    return {f"after_{num_steps}": weight.detach().numpy()}


class LateSteps(Algorithm):
    """A round of independent teachers, and then two in which the clients echo the student."""

    student_source = "teachers"
    name: Literal["late-steps"] = "late-steps"

    def schedule(self, facts):
        yield from teacher_steps(facts)
        for index in (1, 2):
            probs = Predictions(range(facts.num_queries))
            inputs = {"student": Input("student", index)}
            yield Step("echo", index, self.echo, probs, reveals="nothing", inputs=inputs)

    def echo(self, site, student):
        return {"probs": np.full((len(site.queries), 10), 0.1)}

    def run(self, federation):
        targets = federation.students.aggregate(federation.teachers.predict()).soft_labels()
        for index in (1, 2):
            federation.send("student", index, federation.students.fit(index, targets))
            federation.sum("echo", index)
        federation.students.distill(targets)


def count_backward_passes(monkeypatch) -> Counter[str]:
    """Count PyTorch's backward passes from now on, by the party whose code is on the stack."""
    counts: Counter[str] = Counter()
    backward = torch.autograd.backward

    def counted(*args, **kwargs):
        functions = {frame.f_code.co_name for frame, _ in traceback.walk_stack(None)}
        parties = {
            "handle_message": "clients",
            "_train_alone": "local-only",
            "_rounds": "fedavg",
            "train_baseline": "other baselines",
        }
        counts[next((party for name, party in parties.items() if name in functions), "server")] += 1
        return backward(*args, **kwargs)

    monkeypatch.setattr(torch.autograd, "backward", counted)
    return counts
