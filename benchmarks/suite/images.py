"""Run the defaults on Fashion-MNIST with public images of the same kind, foreign ones or none.

Run ``python -m benchmarks.suite.images [--seeds 0 1 2]``. It resumes, and several processes can
share the work. Delete ``results/images.json`` to measure everything again.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from PIL import Image

from benchmarks.evidence import Record, find_result, grid, measure_or_exit
from benchmarks.quality.full import supervised
from benchmarks.quality.full.records import PUBLIC_IMAGES
from benchmarks.quality.settings import MLP, PARTITIONS
from benchmarks.suite.__main__ import SEEDS, STORED
from benchmarks.suite.cases import NUM_CLIENTS, Case, Tables, data_dir
from benchmarks.suite.scores import PooledData, owners, score_fedkd, score_sites_and_mean
from fedkd._utils.arrays import AnyArray
from fedkd.data.catalog.download import fetch_dataset

RESULTS = STORED.parent / "images.json"
# fedkd's runs are named after their public images. The controls train the CNN without any.
RUNS = (*PUBLIC_IMAGES, "sites", "pooled", "fedavg")
NUM_PRIVATE = 4000
NUM_PUBLIC = 2000
NUM_TEST = 2000
THUMBNAIL_SIZE = (14, 14)
FEDAVG_ROUNDS = 100  # about as many gradient steps as fedkd takes
# With `max_steps`, the learning rate decays to zero, and no samples are held out.
POOLED_SETTINGS = grid(learning_rate=(0.002, 0.004, 0.008), max_steps=(750, 1500))


def write_images(run: str, folder: Path) -> Tables:
    """Save the images of one run, and return its scenario's ``[data]`` and ``[clients]``.

    Without public images, the private ones become a table with a column per pixel of a thumbnail,
    because fedkd can generate the queries of a table.
    """
    source = fetch_dataset("fashion_mnist")
    train, test = (np.load(source / f"{split}.npz") for split in ("train", "test"))
    x_train, x_test = train["x"][:NUM_PRIVATE], test["x"][:NUM_TEST]
    data: dict[str, Any] = {"source": str(folder / "private.npz")}
    if run == "none":
        x_train, x_test = _thumbnails(x_train), _thumbnails(x_test)
        data["input_type"] = "table"
    else:
        public = np.load(data_dir() / "mnist.npz")["x_train"] if run == "foreign" else train["x"]
        np.savez(folder / "public.npz", x=public[-NUM_PUBLIC:])
        data["transfer"] = {"source": str(folder / "public.npz")}
    y_train, y_test = train["y"][:NUM_PRIVATE], test["y"][:NUM_TEST]
    np.savez(data["source"], x_train=x_train, y_train=y_train, x_test=x_test, y_test=y_test)
    return {"data": data, "clients": {"count": NUM_CLIENTS, "partition": PARTITIONS["non-iid"]}}


def _thumbnails(images: AnyArray) -> AnyArray:
    resized = [Image.fromarray(image).resize(THUMBNAIL_SIZE) for image in images]
    return np.array(resized, np.float32).reshape(len(images), -1)


def measure(seed: int, run: str) -> Record:
    """Return the test scores of one of ``RUNS``. All runs of a seed have the same clients."""
    model = MLP if run == "none" else {"model": "cnn"}
    case = Case("Images", model, lambda folder, _: write_images(run, folder))
    with TemporaryDirectory() as folder:
        scenario = case.scenario(seed, Path(folder))
        data = PooledData.of(scenario)
        if run == "sites":
            return score_own_networks(data)
        if run == "pooled":
            return score_tuned_pooled(data)
        if run == "fedavg":
            # Tuning is expensive, so later seeds reuse the learning rate of the first.
            first = find_result(RESULTS, {"seed": SEEDS[0], "run": run}) or {}
            settings = {"num_rounds": FEDAVG_ROUNDS} | first.get("hyperparameters", {})
            return supervised.average_weights(data, settings)
        return score_fedkd(scenario)


def score_own_networks(data: PooledData) -> Record:
    """Train the student's model at each site alone, and score it on the test images of all."""
    sites = owners(data.train)
    parts = [data.train.select(np.flatnonzero(sites == site)) for site in np.unique(sites)]
    site_probs = []
    for part in parts:
        probs = supervised.predict_trained(replace(data, train=part))
        # As for tables, a class that the site has never seen gets its add-one rate.
        is_unseen = np.bincount(part.label, minlength=data.num_classes) == 0
        probs[:, is_unseen] = 1 / (len(part) + data.num_classes)
        site_probs.append(probs / probs.sum(axis=1, keepdims=True))
    return score_sites_and_mean(site_probs, [len(part) for part in parts], data.test.label)


def score_tuned_pooled(data: PooledData) -> Record:
    """Select the training settings on a fifth of the pooled images, and then train on all."""
    order = np.random.default_rng(data.seed).permutation(len(data.train))
    validation, rest = map(data.train.select, np.split(order, [len(order) // 5]))
    held_out = replace(data, train=rest, test=validation)

    def brier_score(settings: Record) -> float:
        probs = supervised.predict_trained(held_out, **settings)
        return float(np.square(probs - np.eye(data.num_classes)[validation.label]).sum(1).mean())

    best = min(POOLED_SETTINGS, key=brier_score)
    probs = supervised.predict_trained(data, **best)
    return {"student": data.score(probs), "hyperparameters": best}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    measure_or_exit(RESULTS, grid(seed=parser.parse_args().seeds, run=RUNS), measure)
