"""Equivalence with the partitioners of flwr-datasets, which is too slow to import at run time."""

import warnings
from typing import Any

import datasets
import numpy as np
import pytest
from flwr_datasets import partitioner as peers

from fedkd._utils.seeds import derive_seed
from fedkd.data.clients_config import ClientsConfig
from fedkd.data.samples import Samples, hash_order
from fedkd.data.split.partition import partition_indices
from fedkd.errors import DataError

KINDS: dict[str, tuple[dict[str, Any], Any]] = {
    "iid": ({}, lambda count, seed: peers.IidPartitioner(count)),
    "quantity": ({}, lambda count, seed: peers.LinearPartitioner(count)),
    "shards": (
        {"shards_per_client": 3},
        lambda count, seed: peers.ShardPartitioner(count, "label", 3, seed=seed),
    ),
    "dirichlet": (
        {"alpha": 0.3},
        lambda count, seed: peers.DirichletPartitioner(
            count, "label", 0.3, min_partition_size=1, seed=seed
        ),
    ),
}


@pytest.mark.parametrize("by", KINDS)
@pytest.mark.slow
def test_partitions_match_flwr_datasets(by):
    settings, peer = KINDS[by]
    outcomes = set()
    for seed in range(25):
        rng = np.random.default_rng(seed)
        size, count = int(rng.integers(8, 300)), int(rng.integers(1, 9))
        dataset = Samples.of(tuple(map(str, range(size))), rng.integers(0, 5, size))
        partitioner = peer(count, derive_seed(seed, "", 0, "partition"))
        expected = from_flower(partitioner, dataset, count, seed)
        clients = ClientsConfig(count=count, partition={"by": by, **settings})  # type: ignore[arg-type]
        try:
            actual = [indices.tolist() for indices in partition_indices(dataset, clients, seed)]
        except DataError:
            actual = None
        assert actual == expected
        outcomes.add(actual is None)
    assert False in outcomes


def from_flower(
    partitioner: Any, dataset: Samples, count: int, seed: int
) -> list[list[int]] | None:
    """Return each client's sample indices, or None if the partitioner fails."""
    order = hash_order(dataset, seed, "partition")
    columns = {"row": order.tolist(), "label": dataset.label[order].tolist()}
    partitioner.dataset = datasets.Dataset.from_dict(columns)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            return [sorted(partitioner.load_partition(client)["row"]) for client in range(count)]
    except ValueError, ZeroDivisionError:
        return None
