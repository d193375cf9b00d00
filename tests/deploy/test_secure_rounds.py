"""A coordinator who chooses the consensus must not be able to cancel teachers between two sums."""

from __future__ import annotations

import numpy as np
import pytest

from clients.classification.client import ClassifierClient
from clients.client import load_client
from fedkd.data.types.storage import fingerprint
from fedkd.federation.protocol.messages import ROUND
from fedkd.methods.subclass.query import encode_membership
from tests.deploy.coordinator import ask
from tests.deploy.distributed_dp import deploy
from tests.deploy.jobs import approve, submit


@pytest.mark.parametrize("secure", [False, True])
def test_early_stopping_cannot_freeze_a_teacher_in_a_secure_sum(tmp_path, secure):
    folder = deploy(root := tmp_path / "d", "allow = ['defaults', 'codistillation']")
    rounds = "rounds={count=3, private_training='first-round'}"
    job = submit(root, rounds, f"privacy.secure_aggregation={str(secure).lower()}")
    approve(folder, job)
    client, transfer = load_client(folder / "state" / job.id / "0"), job.public[0].transfer
    fields = {"transfer_id": fingerprint(transfer), "first": 0, "last": len(transfer)}
    probs = [ClassifierClient(client).predict(transfer)]
    for index in (1, 2):  # The first round also extends the vocabulary.
        # No training can lower the validation loss on the teacher's own predictions.
        fields |= {"probs": encode_membership(probs[-1]), ROUND: index}
        ask(folder, job.runs[0], "train.codistill", **fields)
        assert client.at_round(index).round == index
        probs.append(ClassifierClient(client.at_round(index)).predict(transfer))
    assert (np.abs(probs[2] - probs[1]).max() > 1e-4) == secure
