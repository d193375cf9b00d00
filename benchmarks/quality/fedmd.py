"""Compare fedkd's FedMD with a plain PyTorch loop, which takes only the split from fedkd.

Run ``python -m benchmarks.quality.fedmd``. ``benchmarks/reports/fedmd.md`` discusses the results.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from itertools import pairwise, product
from operator import itemgetter
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, l1_loss

import fedkd
from fedkd.app.run.run_result import RunResults
from fedkd.data.types.storage import load_dataset

CHANNELS = ([8], [16, 32], [16, 32])  # of each client's CNN
EPOCHS = 15  # before the first round
BATCH_SIZE = 32
LEARNING_RATE = 0.004
# Rounds, digest epochs and revisit epochs. As in fedkd, the first round only trains alone.
SCHEDULES = ((3, 2, 2), (10, 5, 1))

Dataset = tuple[Tensor, Tensor]
Loss = Callable[[Tensor, Tensor], Tensor]
Schedule = tuple[int, int, int]


def run_fedkd(folder: str, seed: int, schedule: Schedule) -> RunResults:
    """Run the built-in FedMD, and the clients alone."""
    rounds, digest_epochs, revisit_epochs = schedule
    epochs = {"digest_epochs": digest_epochs, "revisit_epochs": revisit_epochs}
    override = [{"clients": [index], "channels": sizes} for index, sizes in enumerate(CHANNELS)]
    scenario: dict[str, Any] = {
        "seeds": [seed],
        "data": {"source": "sklearn:digit-images", "transfer": {"from": "transfer"}},
        "clients": {"count": len(CHANNELS), "partition": {"by": "dirichlet", "alpha": 0.3}},
        "teacher": {
            "model": "cnn",
            "epochs": EPOCHS,
            "batch_size": BATCH_SIZE,
            "override": override,
        },
        "algorithm": [{"name": "fedmd", "rounds": rounds, **epochs}],
        "baseline": [{"name": "local-only"}],
        "run": {"output_dir": folder},
    }
    return fedkd.run(scenario)


def read_split(run: Path) -> tuple[list[Dataset], Tensor, Dataset]:
    """Return a seed's private datasets, public images and test set, with standardized pixels."""

    def read_pixels(file: Path) -> Tensor:
        inputs: Any = load_dataset(file)["inputs"]
        return torch.tensor(inputs.to_array((8, 8, 1))).float().permute(0, 3, 1, 2)

    def read_labeled(file: Path) -> Dataset:
        return (read_pixels(file) - mean) / std, torch.tensor(load_dataset(file)["label"])

    public = read_pixels(run / "public/transfer.jsonl")
    std, mean = torch.std_mean(public)
    private = [read_labeled(file) for file in sorted(run.glob("clients/*/private.jsonl"))]
    images, labels = zip(*map(read_labeled, run.glob("clients/*/test.jsonl")), strict=True)
    return private, (public - mean) / std, (torch.cat(images), torch.cat(labels))


def build_cnn(channels: list[int]) -> nn.Module:
    """Return the architecture of fedkd's ``cnn`` for images of 8 × 8 pixels."""
    layers: list[nn.Module] = []
    for before, after in pairwise([1, *channels]):
        layers += [nn.Conv2d(before, after, 3, stride=2, padding=1), nn.ReLU()]
    width = channels[-1] * (8 // 2 ** len(channels)) ** 2
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(width, 64), nn.ReLU(), nn.Linear(64, 10))


def train(model: nn.Module, data: Dataset, epochs: int, loss: Loss = cross_entropy) -> None:
    """Train on all samples, at a constant learning rate."""
    images, targets = data
    optimizer = torch.optim.Adam(model.parameters(), LEARNING_RATE, fused=True)
    for _ in range(epochs):
        for batch in torch.split(torch.randperm(len(images)), BATCH_SIZE):
            optimizer.zero_grad()
            torch.autograd.backward(loss(model(images[batch]), targets[batch]))
            optimizer.step()


def train_with_validation(
    model: nn.Module, data: Dataset, epochs: int, loss: Loss = cross_entropy
) -> None:
    """Train as fedkd does: hold out 12%, decay the learning rate, and keep the best epoch."""
    images, targets = data
    order = torch.randperm(len(images), generator=torch.Generator().manual_seed(0))
    held_out, kept = order.tensor_split([round(0.12 * len(images))])
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE, fused=True)
    num_steps = epochs * len(torch.split(kept, BATCH_SIZE))
    decay = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, num_steps)

    def checkpoint() -> tuple[float, dict[str, Tensor]]:
        return loss(model(images[held_out]), targets[held_out]).item(), deepcopy(model.state_dict())

    checkpoints = [checkpoint()]
    for _ in range(epochs):
        for batch in torch.split(kept[torch.randperm(len(kept))], BATCH_SIZE):
            optimizer.zero_grad()
            torch.autograd.backward(loss(model(images[batch]), targets[batch]))
            optimizer.step()
            decay.step()
        checkpoints.append(checkpoint())
    _, weights = min(checkpoints, key=itemgetter(0))
    model.load_state_dict(weights)


def mean_accuracy(models: list[nn.Module], test: Dataset) -> float:
    """Return the models' mean accuracy on the test data of all clients."""
    images, labels = test
    hits = torch.stack([model(images).argmax(dim=1) == labels for model in models])
    return float(hits.float().mean())


def run_loop(
    run: Path, seed: int, schedule: Schedule, fit: Callable[..., None], digest_loss: Loss
) -> tuple[float, float]:
    """Score the clients alone, and after Algorithm 1 of Li and Wang (2019) without pretraining.

    Args:
        run: The directory of a seed, from which the split is read.
        seed: Seed for the initial weights and the batches.
        schedule: Rounds, digest epochs and revisit epochs.
        fit: The function that trains a model in each phase.
        digest_loss: ``l1_loss`` on logits as in the paper, or ``cross_entropy`` as in fedkd.
    """
    rounds, digest_epochs, revisit_epochs = schedule
    private, public, test = read_split(run)
    torch.manual_seed(seed)
    models = [build_cnn(channels) for channels in CHANNELS]
    for model, data in zip(models, private, strict=True):
        fit(model, data, EPOCHS)
    alone = mean_accuracy(models, test)
    for _ in range(rounds - 1):
        logits = torch.stack([model(public) for model in models]).mean(dim=0).detach()
        consensus = logits if digest_loss is l1_loss else logits.softmax(dim=1)
        for model, data in zip(models, private, strict=True):
            fit(model, (public, consensus), digest_epochs, digest_loss)
            fit(model, data, revisit_epochs)
    return alone, mean_accuracy(models, test)


def main() -> None:
    """Print the clients' accuracy on all test data, alone and after FedMD."""
    loops: dict[str, tuple[Callable[..., None], Loss]] = {
        "loop, as in fedkd": (train_with_validation, cross_entropy),
        "loop, constant rate": (train, cross_entropy),
        "loop, constant rate and logits": (train, l1_loss),
    }
    with TemporaryDirectory() as folder:
        for schedule, seed in product(SCHEDULES, range(3)):
            result = run_fedkd(folder, seed, schedule)
            scores = {"fedkd": tuple(result.table.client_all_accuracy[["local-only", "fedmd"]])}
            for name, loop in loops.items():
                scores[name] = run_loop(result.seeds[0].root, seed, schedule, *loop)
            for name, (alone, together) in scores.items():
                print(f"{schedule}, seed {seed}, {name}: {alone:.3f} -> {together:.3f}")


if __name__ == "__main__":
    main()
