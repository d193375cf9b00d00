"""A coordinator who chooses the consensus must not be able to cancel teachers between two sums."""

import numpy as np
import pytest

from clients.client import load_client
from clients.teachers.classifier_client import ClassifierClient
from tests.app.deploy.coordinator import ask, send_labels
from tests.app.deploy.distributed_dp import deploy
from tests.app.deploy.jobs import approve, submit


@pytest.mark.parametrize("secure", [False, True])
def test_early_stopping_cannot_freeze_a_teacher_in_a_secure_sum(tmp_path, secure):
    folder = deploy(root := tmp_path / "d", "allow = ['defaults', 'codistillation']")
    rounds = "algorithm={name='consensus', rounds=3, revisit_epochs=0}"
    job = submit(root, rounds, f"privacy.secure_aggregation={str(secure).lower()}")
    approve(folder, job)
    client, transfer = load_client(folder / "state" / job.id / "0"), job.public[0].transfer
    size, _ = client.schedule.input("consensus", 1).shapes["probs"]
    probs = [ClassifierClient(client).predict(transfer)]
    for index in (1, 2):  # The first round also extends the vocabulary.
        # No training can lower the validation loss on the teacher's own predictions.
        send_labels(folder, job.runs[0], "consensus", index, probs[-1][:size])
        ask(folder, job.runs[0], "codistill", round_number=index)
        assert client.at_round(index).round == index
        probs.append(ClassifierClient(client.at_round(index)).predict(transfer))
    assert (np.abs(probs[2] - probs[1]).max() > 1e-4) == secure
