"""What clients leave in memory when they take turns in one process."""

from __future__ import annotations

import gc
from pathlib import Path

import torch

from clients.classification.client import ClassifierClient
from clients.client import load_client
from fedkd.experiment.prepare import prepare_run
from tests.system.small import small

CLIENTS = 20
TEACHER = {
    **{
        "model": "transformer",
        "num_layers": 1,
        "hidden_size": 8,
        "num_heads": 1,
        "vocab_size": 280,
    },
    **{"max_length": 8, "max_steps": 1, "batch_size": 4},
}


def held_bytes() -> int:
    """Return the bytes of all tensors that this process still holds."""
    gc.collect()
    kinds = (torch.Tensor, torch.nn.Parameter)
    tensors = [value for value in gc.get_objects() if type(value) in kinds]
    stores = {tensor.untyped_storage().data_ptr(): tensor.untyped_storage() for tensor in tensors}
    return sum(store.nbytes() for store in stores.values())


def test_no_client_leaves_its_model_in_memory(tmp_path: Path) -> None:
    scenario = small(
        tmp_path,
        clients={"count": CLIENTS, "partition": {"by": "iid"}},
        teacher=TEACHER,
        data={
            "source": "generated:moods",
            "max_samples": 160,
            "transfer": {"from": "train", "max_samples": 20},
        },
    )
    folder, held = prepare_run(scenario, 0), {}
    for number in range(CLIENTS):
        client = ClassifierClient(load_client(folder.client(number)))
        assert len(client.predict(client.client.public_texts("transfer"))) == 20
        del client
        if number in (2, CLIENTS - 1):  # the first ones fill caches of a fixed size
            held[number] = held_bytes()
    assert held[CLIENTS - 1] <= held[2]
