"""Tests for memory leaks when several clients run in one process."""

import gc
from pathlib import Path

import pytest
import torch

from clients.client import load_client
from clients.teachers.classifier_client import ClassifierClient
from fedkd.app.run.run_files import prepare_run
from tests.end_to_end.small import small

NUM_CLIENTS = 20
TEACHER = {
    "model": "transformer",
    "num_layers": 1,
    "hidden_size": 8,
    "num_heads": 1,
    "vocab_size": 280,
    "max_length": 8,
    "max_steps": 1,
    "batch_size": 4,
}


def live_tensor_bytes() -> int:
    """Return the total storage size of all live tensors in this process."""
    gc.collect()
    kinds = (torch.Tensor, torch.nn.Parameter)
    tensors = [value for value in gc.get_objects() if type(value) in kinds]
    stores = {tensor.untyped_storage().data_ptr(): tensor.untyped_storage() for tensor in tensors}
    return sum(store.nbytes() for store in stores.values())


@pytest.mark.slow
def test_tensor_memory_does_not_grow_with_number_of_clients(tmp_path: Path) -> None:
    scenario = small(
        tmp_path,
        clients={"count": NUM_CLIENTS, "partition": {"by": "iid"}},
        teacher=TEACHER,
        data={
            "source": "generated:moods",
            "max_samples": 160,
            "transfer": {"from": "train", "max_samples": 20, "num_augmented": 0},
        },
    )
    run_dir, usage = prepare_run(scenario, 0), {}
    for index in range(NUM_CLIENTS):
        client = ClassifierClient(load_client(run_dir.client(index)))
        assert len(client.predict(client.client.public_inputs("transfer"))) == 20
        del client
        if index in (2, NUM_CLIENTS - 1):  # The first clients warm up fixed-size caches.
            usage[index] = live_tensor_bytes()
    assert usage[NUM_CLIENTS - 1] <= usage[2]
