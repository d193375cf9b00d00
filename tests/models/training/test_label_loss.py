"""The teachers' transport loss, and the simulation of biased raters."""

import numpy as np
import ot
import pytest
import torch

from fedkd._utils.files import read_json
from fedkd.app.prepare.classifier_data import build_federation
from fedkd.app.run.task_type import make_plan
from fedkd.errors import FedkdError, ScenarioError
from fedkd.models.bow.model import BagOfWords
from fedkd.models.training.label_loss import teacher_loss
from tests.cache.tiny import tiny
from tests.end_to_end.small import run
from tests.errors import raises


def test_transport_loss_is_cross_entropy_plus_exact_transport_to_the_label():
    rng = np.random.default_rng(0)
    cost = rng.random((4, 4)) * (1 - np.eye(4))  # asymmetric, to catch a transposed cost
    label = rng.integers(4, size=9)
    batch = torch.tensor([7, 2, 4])
    logits = torch.from_numpy(rng.normal(size=(3, 4)))
    expected = [
        ot.emd2(np.eye(4)[y], probs, cost) - np.log(probs[y])
        for probs, y in zip(logits.softmax(dim=1).numpy(), label[batch], strict=True)
    ]
    loss = teacher_loss(BagOfWords(loss="transport"), label, cost)
    assert loss(logits, batch).item() == pytest.approx(np.mean(expected))


@pytest.mark.slow
def test_transport_loss_gives_the_teachers_the_scenarios_ground_cost(tmp_path):
    probs = []
    for values in ([0, 1, 9], [0, 8, 9]):
        labels = {"geometry": "ordinal", "keep": list("abc"), "values": values}
        folder = run(tiny(tmp_path, {"labels": labels, "teacher.loss": "transport"}))
        client = next(iter(read_json(folder.result)["clients"]))
        probs.append(np.load(folder.transfer_predictions / client / "probs.npy"))
    assert not np.array_equal(*probs)


def test_transport_loss_is_refused_where_it_would_be_ignored(tmp_path):
    with raises(ScenarioError, key="student.loss"):
        tiny(tmp_path, {"student.loss": "transport"})
    privacy = {"epsilon": 8.0, "mechanism": {"name": "dp-sgd", "steps": 2}}
    with raises(FedkdError, value="dp-sgd"):
        make_plan(tiny(tmp_path, {"teacher.loss": "transport", "privacy": privacy}))


def test_label_shifts_move_only_training_labels_and_stop_at_the_ends(tmp_path):
    plain = build_federation(tiny(tmp_path), 0).clients
    shifted = build_federation(tiny(tmp_path, {"clients.label_shifts": [0, 1, -1]}), 0).clients
    mappings = np.array([[0, 1, 2], [1, 2, 2], [0, 0, 1]])
    for before, after, mapping in zip(plain, shifted, mappings, strict=True):
        np.testing.assert_array_equal(after.train.label, mapping[before.train.label])
        np.testing.assert_array_equal(after.test.label, before.test.label)
    with raises(ScenarioError, key="clients.label_shifts", value=[2]):
        tiny(tmp_path, {"clients.label_shifts": [2]})
