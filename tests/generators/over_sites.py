"""A generator fitted to the perturbed statistics of several sites."""

import numpy as np

from fedkd.generators import Generator, Perturbation
from fedkd.generators.clipping import clipping_weights
from tests.generators.attacks import Dataset


def fit_over_sites(data: Dataset, parts: list[np.ndarray], seed: int) -> Generator:
    """Fit a generator as the server would, if each of ``parts`` were the rows of one site."""
    kind, inputs, labels = data
    keys = (Perturbation(f"{seed} {site}".encode()) for site in range(len(parts)))
    replies = [
        kind.compute(inputs[rows], labels[rows], key) for rows, key in zip(parts, keys, strict=True)
    ]
    weights = clipping_weights(kind, replies, [len(rows) for rows in parts])
    total = {name: np.tensordot(weights, [own[name] for own in replies], 1) for name in kind.shapes}
    return kind.fit(total, kind.perturbation_stddev * float(np.linalg.norm(weights)))
