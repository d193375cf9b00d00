"""Anchored rounds name a client whose labels contradict the others', and no honest specialist."""

from dataclasses import asdict

import numpy as np
import pytest
from scipy.special import log_softmax

from fedkd.algorithms import Facts
from fedkd.algorithms.anchored import AnchoredRounds
from fedkd.calibration.validation import ValidationSums, held_out_losses
from fedkd.errors import Notice
from tests.algorithms.anchored.scripted_clients import MaskedFederation, scripted
from tests.memory_federation import MemoryFederation

RNG = np.random.default_rng(0)
# The true log probabilities of 2,000 samples. The last class is rare, and so hard to predict.
LOGITS = log_softmax(RNG.normal(size=(2000, 3)) * [3, 3, 0.5] - [0, 0, 2], axis=1)
LABELS = (LOGITS + RNG.gumbel(size=LOGITS.shape)).argmax(axis=1)
ROWS = np.arange(100)
RARE = np.flatnonzero(LABELS == 2)


def client(rows, labels):
    """A client that holds out these samples, and has ten times as many of each class."""
    losses = held_out_losses(LOGITS[rows], LOGITS[rows], labels)
    counts = 9.0 * np.bincount(labels, minlength=3)
    sums = asdict(ValidationSums(np.array([len(rows)]), losses, counts, np.stack([counts] * 2)))
    return scripted(10 * len(rows), sums, sums)


def named(folder, last, federation_type=MemoryFederation, **settings):
    """Run rounds with three honest clients and the ``last``, and return the named clients."""
    parts = {name: ROWS + 100 * index for index, name in enumerate("abc", 1)}
    clients = {name: client(rows, LABELS[rows]) for name, rows in parts.items()} | {"d": last}
    algorithm = AnchoredRounds(rounds=2, **settings)
    facts = Facts(3, len(LOGITS))
    federation = federation_type(algorithm, clients, facts, folder, classifier=np.exp(LOGITS))
    federation.run()
    notices = [event for event in federation.events if isinstance(event, Notice)]
    return [name for n in notices if n.code == "misfit_clients" for name in n.details["clients"]]


@pytest.mark.parametrize("bounded", [False, True])
@pytest.mark.parametrize(
    "labels", [np.array([1, 0, 2])[LABELS[ROWS]], LABELS[ROWS + 1]], ids=["swapped", "misaligned"]
)
def test_client_with_wrong_labels_is_named(tmp_path, labels, bounded):
    assert named(tmp_path, client(ROWS, labels), bounded=bounded) == ["d"]


def test_masked_client_is_not_named(tmp_path):
    assert not named(tmp_path, client(ROWS, LABELS[ROWS + 1]), MaskedFederation)


def test_honest_client_with_only_a_hard_class_is_not_named(tmp_path):
    assert -LOGITS[RARE, 2].mean() > np.log(3)  # The student is worse than guessing there.
    assert not named(tmp_path, client(RARE, LABELS[RARE]))


def test_one_surprising_label_among_few_names_nobody(tmp_path):
    rows = LOGITS[:, 0].argsort()[:4]
    labels = np.array([0, *LABELS[rows[1:]]])
    assert not named(tmp_path, client(rows, labels))
