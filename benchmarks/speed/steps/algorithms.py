"""The plugin algorithms that the benchmark times. Each returns the CPU seconds of its rounds."""

from collections.abc import Callable, Iterator, Mapping
from time import process_time
from typing import Any, ClassVar, Literal

import numpy as np
import torch
from torch.nn import functional

from fedkd.algorithms import (
    Algorithm,
    Facts,
    Federation,
    Input,
    Site,
    Step,
    Sums,
    nearest_prototype,
)

NUM_CLASSES = 10
DIM = 32
BATCH_SIZE = 10
LEARNING_RATE = 0.01
NUM_EMPTY_ROUNDS = 10
SHAPES = {"sums": (NUM_CLASSES, DIM), "clients": (NUM_CLASSES,)}
ZEROS = {name: np.zeros(shape) for name, shape in SHAPES.items()}


class Empty(Algorithm):
    """Schedule ``rounds`` steps that do nothing, and take the last ten."""

    name: Literal["empty"] = "empty"
    rounds: int = 20

    def schedule(self, facts: Facts) -> Iterator[Step]:
        """Yield one step per round, with an input, a release and state."""
        sums = Sums(SHAPES, max_norm=100, precision=2**-12)
        for index in range(1, self.rounds + 1):
            inputs = {"total": Input("total", index, SHAPES)}
            yield Step(
                "means", index, self.step, sums, reveals="means", inputs=inputs, keeps_state=True
            )

    def step(self, site: Site, total: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the input."""
        return total

    def run(self, federation: Federation) -> dict[str, Any]:
        """Time each round."""
        seconds = []
        for index in range(1, self.rounds + 1)[-NUM_EMPTY_ROUNDS:]:
            start = process_time()
            federation.send("total", index, ZEROS)
            federation.sum("means", index)
            seconds.append(process_time() - start)
        return {"seconds": seconds}


class PlainFedProto(Empty):
    """FedProto as HtFLlib trains it: SGD on unshuffled batches, whose features are averaged.

    Attributes:
        other_round: Runs a round of HtFLlib. Taking turns exposes both to the same machine load.
    """

    other_round: ClassVar[Callable[[], None]]

    name: Literal["plain-fedproto"] = "plain-fedproto"  # type: ignore[assignment]  # a new name

    def schedule(self, facts: Facts) -> Iterator[Step]:
        """Add a step for the evaluation, which is not timed in HtFLlib either."""
        yield from super().schedule(facts)
        inputs = {"total": Input("total", self.rounds + 1, SHAPES)}
        yield Step("adopt", self.rounds, self.adopt, inputs=inputs, keeps_state=True)

    def step(self, site: Site, total: Mapping[str, Any]) -> Mapping[str, Any]:
        """Train for one epoch, and return the class means."""
        model = site.model
        targets = torch.tensor(_prototypes(total)).float()
        optimizer = torch.optim.SGD(model.module.parameters(), LEARNING_RATE)
        sums = torch.zeros(NUM_CLASSES, DIM)
        counts = np.zeros(NUM_CLASSES)
        for batch in model.batches(batch_size=BATCH_SIZE, shuffle=False, drop_last=True):
            labels = batch.labels
            logits, features = model.forward(batch)
            loss = functional.cross_entropy(logits, labels)
            if total["clients"].any():
                loss = loss + functional.mse_loss(features, targets[labels])
            sums.index_add_(0, labels, features.detach())
            counts += np.bincount(labels.numpy(), minlength=NUM_CLASSES)
            optimizer.zero_grad()
            torch.autograd.backward(loss)
            optimizer.step()
        return {"sums": sums.numpy() / counts.clip(min=1)[:, None], "clients": counts > 0}

    def adopt(self, site: Site, total: Mapping[str, Any]) -> None:
        """Predict by the final prototypes."""
        site.model.predict_with(*nearest_prototype(_prototypes(total), total["clients"] > 0))

    def run(self, federation: Federation) -> dict[str, Any]:
        """Time each round, and one of HtFLlib after it."""
        federation.send("total", 1, ZEROS)
        seconds = []
        for index in range(1, self.rounds + 1):
            start = process_time()
            federation.send("total", index + 1, federation.sum("means", index).arrays)
            middle = process_time()
            type(self).other_round()
            seconds.append((middle - start, process_time() - middle))
        federation.sum("adopt", self.rounds)
        return {"seconds": seconds}


def _prototypes(total: Mapping[str, Any]) -> Any:
    return total["sums"] / total["clients"].clip(min=1)[:, None]
