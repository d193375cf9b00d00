"""Time FedProto against HtFLlib, and an empty step in a long schedule against a short one.

Run ``python -m benchmarks.speed.steps CHECKOUT`` with a checkout of
https://github.com/TsingZ0/HtFLlib, whose client and aggregation run unchanged. Both sides get the
same images, batches and initial weights. Neither evaluates during the timed rounds.
"""

import argparse
import os
import sys
from collections import OrderedDict
from contextlib import chdir
from functools import partial
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import torch
from scipy.ndimage import zoom
from sklearn.datasets import load_digits
from torch import nn

import fedkd
from benchmarks.speed.steps import algorithms
from benchmarks.speed.steps.algorithms import BATCH_SIZE, DIM, LEARNING_RATE, NUM_CLASSES
from fedkd._utils.plugins import load_plugins
from fedkd.algorithms import ALGORITHMS
from fedkd.models.determinism import fork_rng

NUM_CLIENTS = 10
NUM_IMAGES = 2400
MIN_IMAGES = 20  # per client
ALPHA = 0.1
REPEATS = 5
COMMON = {"run.eval_every": 10_000, "plugins": [algorithms.__file__], "run.device": "cpu"}
Sites = dict[str, dict[str, Any]]


def network(index: int) -> nn.Module:
    """Return one of three small CNNs, with fixed weights and the parts that HtFLlib calls."""
    with fork_rng(index):
        width, *layers = (
            (512, nn.Conv2d(1, 8, 5, stride=3)),
            (432, nn.Conv2d(1, 12, 7, stride=4)),
            (144, nn.Sequential(nn.Conv2d(1, 8, 5, 3), nn.ReLU(), nn.Conv2d(8, 16, 3, 2))),
        )[index % 3]
        base = nn.Sequential(*layers, nn.ReLU(), nn.Flatten(), nn.Linear(width, DIM), nn.ReLU())
        return nn.Sequential(OrderedDict(base=base, head=nn.Linear(DIM, NUM_CLASSES)))


def split_digits() -> Sites:
    """Draw noisy 28 × 28 copies of scikit-learn's digits, and split them by a Dirichlet law."""
    rng = np.random.default_rng(0)
    digits = load_digits()
    rows = rng.choice(len(digits.target), NUM_IMAGES)
    images = zoom(digits.images[rows] / 8 - 1, (1, 3.5, 3.5), order=1)[:, None]
    images = rng.normal(images, 0.1).astype(np.float32)
    labels = digits.target[rows]
    owners = np.zeros(NUM_IMAGES, int)
    while np.bincount(owners, minlength=NUM_CLIENTS).min() < MIN_IMAGES:
        shares = rng.dirichlet([ALPHA] * NUM_CLIENTS, NUM_CLASSES)
        owners = np.array([rng.choice(NUM_CLIENTS, p=shares[label]) for label in labels])
    sites = {}
    for index in range(NUM_CLIENTS):
        own = np.flatnonzero(owners == index)
        parts = zip(("train", "test"), np.split(own, [len(own) * 3 // 4]), strict=True)
        sites[f"site-{index}"] = {name: (images[part], labels[part]) for name, part in parts}
    return sites


class HtFLlib:
    """HtFLlib's FedProto on the same sites. It reads them from ``../dataset``."""

    def __init__(self, checkout: Path, sites: Sites) -> None:
        sys.path.append(str(checkout / "system"))
        # Its model zoo and its result files would need torchvision and h5py.
        sys.modules["flcore.trainmodel.models"] = Mock(BaseHeadSplit=lambda _, i: network(i))
        sys.modules.setdefault("h5py", Mock())
        self.module = import_module("flcore.servers.serverproto")
        for index, site in enumerate(sites.values()):
            for name, (images, labels) in site.items():
                folder = Path("../dataset/digits", name)
                folder.mkdir(parents=True, exist_ok=True)
                # Its own scripts compress the data, which would slow each of its rounds.
                np.savez(folder / f"{index}.npz", data=np.array({"x": images, "y": labels}))
        settings = SimpleNamespace(
            algorithm="FedProto",
            dataset="digits",
            device="cpu",
            save_folder_name="temp",
            save_folder_name_full="temp",
            models_folder_name="",
            num_classes=NUM_CLASSES,
            batch_size=BATCH_SIZE,
            local_learning_rate=LEARNING_RATE,
            local_epochs=1,
            few_shot=0,
            lamda=1.0,
        )
        self.clients = [
            self.module.clientProto(settings, index, 0, 0, train_slow=False, send_slow=False)
            for index in range(len(sites))
        ]

    def run_round(self) -> None:
        """Train all clients, and average their prototypes."""
        for client in self.clients:
            client.train()
        server = SimpleNamespace(
            selected_clients=self.clients, role="Server", save_folder_name="temp"
        )
        self.module.FedProto.receive_protos(server)

    def accuracy(self) -> float:
        """Return the fraction of all test images that their own client classifies correctly."""
        correct, total, _ = np.sum([client.test_metrics() for client in self.clients], axis=0)
        return float(correct / total)


def compare_fedproto(checkout: Path) -> dict[str, float]:
    """Return both accuracies by the nearest prototype, and the median CPU seconds per round."""
    sites = split_digits()
    other = HtFLlib(checkout, sites)
    load_plugins([algorithms.__file__])
    plugin: Any = ALGORITHMS.find("plain-fedproto")
    plugin.other_round = other.run_round
    scenario = COMMON | {"data.source": sites, "algorithm.name": "plain-fedproto"}
    result = fedkd.run(scenario, teachers=[partial(network, i) for i in range(NUM_CLIENTS)])
    hits = []
    for name, site in sites.items():
        images, labels = site["test"]
        hits.extend(result.client_models[name].predict(images) == labels)
    own_seconds, other_seconds = np.asarray(result.arrays["seconds"], float).T
    return {
        "accuracy": float(np.mean(hits)),
        "htfllib_accuracy": other.accuracy(),
        "cpu_seconds": float(np.median(own_seconds)),
        "htfllib_cpu_seconds": float(np.median(other_seconds)),
        "ratio": float(np.median(own_seconds / other_seconds)),
    }


def time_empty_step(rounds: int) -> float:
    """Return the median CPU seconds of one client's step, with so many ``rounds`` scheduled."""
    scenario = COMMON | {"data.source": "sklearn:digits", "clients.count": 2}
    result = fedkd.run(scenario, {"algorithm": {"name": "empty", "rounds": rounds}}, fresh=True)
    return float(np.median(np.asarray(result.arrays["seconds"], float))) / 2


def compare_schedules() -> dict[str, float]:
    """Time both schedules in turn, and return the medians."""
    short, long = np.transpose(
        [(time_empty_step(10), time_empty_step(2000)) for _ in range(REPEATS)]
    )
    return {
        "cpu_seconds_10_rounds": float(np.median(short)),
        "cpu_seconds_2000_rounds": float(np.median(long)),
        "ratio": float(np.median(long / short)),
    }


def main() -> None:
    """Run both comparisons, and print the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout", type=Path, help="a checkout of HtFLlib")
    checkout = parser.parse_args().checkout.resolve()
    torch.set_num_threads(1)
    os.environ["FEDKD_N_JOBS"] = "1"  # Only this process is timed.
    os.environ["TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD"] = "1"  # HtFLlib pickles its modules.
    with TemporaryDirectory() as root, TemporaryDirectory(dir=root) as folder, chdir(folder):
        results = {"fedproto": compare_fedproto(checkout), "empty_step": compare_schedules()}
    print(results)


if __name__ == "__main__":
    main()
