"""Rows are dealt as the partitioners of flwr-datasets deal them, which take seconds to import."""

from __future__ import annotations

import warnings
from typing import Any

import datasets
import numpy as np
import pytest
from flwr_datasets import partitioner as peers

from fedkd._utils.seeds import derive_seed
from fedkd.data.partitioners import partition_indices
from fedkd.data.samples import TextDataset, hash_order
from fedkd.errors import DataError
from fedkd.scenario.config import ClientsConfig

KINDS: dict[str, tuple[dict[str, Any], Any]] = {
    "iid": ({}, lambda count, draw: peers.IidPartitioner(count)),
    "quantity": ({}, lambda count, draw: peers.LinearPartitioner(count)),
    "shards": (
        {"shards_per_client": 3},
        lambda count, draw: peers.ShardPartitioner(count, "label", 3, seed=draw),
    ),
    "dirichlet": (
        {"alpha": 0.3},
        lambda count, draw: peers.DirichletPartitioner(
            count, "label", 0.3, min_partition_size=1, seed=draw
        ),
    ),
}


@pytest.mark.parametrize("by", KINDS)
def test_clients_get_the_rows_that_flower_would_give_them(by):
    settings, peer = KINDS[by]
    outcomes = set()
    for seed in range(25):
        draw = np.random.default_rng(seed)
        size, count = int(draw.integers(8, 300)), int(draw.integers(1, 9))
        rows = TextDataset(tuple(map(str, range(size))), draw.integers(0, 5, size), ("",) * size)
        partitioner = peer(count, derive_seed(seed, "", 0, "partition"))
        theirs = from_flower(partitioner, rows, count, seed)
        clients = ClientsConfig(count=count, partition={"by": by, **settings})  # type: ignore[arg-type]
        try:
            ours = [share.tolist() for share in partition_indices(rows, clients, seed)]
        except DataError:
            ours = None
        assert ours == theirs
        outcomes.add(ours is None)
    assert False in outcomes


def from_flower(
    partitioner: Any, rows: TextDataset, count: int, seed: int
) -> list[list[int]] | None:
    """Return each client's rows, or None where the partitioner refuses."""
    order = hash_order(rows, seed, "partition")
    columns = {"row": order.tolist(), "label": rows.label[order].tolist()}
    partitioner.dataset = datasets.Dataset.from_dict(columns)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            return [sorted(partitioner.load_partition(client)["row"]) for client in range(count)]
    except (ValueError, ZeroDivisionError):
        return None
