"""The strategy's second exchange, for LELP and feature distillation."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
from flwr.app import Array
from torch import nn

from fedkd.errors import ArgumentError, QuorumError
from fedkd.flower import DistillationStrategy, reply_to_follow_up, reply_with_predictions
from fedkd.flower import strategy as strategy_module
from fedkd.flower.follow_ups import MAX_SUBCLASSES
from tests.errors import assert_error, raises
from tests.flower.grids import make_grid

pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning")  # students are barely trained
RNG = np.random.default_rng(0)
TASK = {"transfer": RNG.normal(size=(40, 4)), "class_names": ["no", "yes"]}
PROBS, EMBEDDINGS = RNG.dirichlet(np.ones(2), size=(3, 40)), RNG.normal(size=(3, 40, 6))
CLIENTS = [partial(reply_with_predictions, model=p, num_examples=10, **TASK) for p in PROBS]
METHODS = {
    "subclasses": {"method": "lelp", "num_subclasses": 2, "splitter": "pca"},
    "embeddings": {
        "method": "lelp",
        "num_subclasses": 2,
        "splitter": "pca",
        "split_at": "server",
    },
}


def start(options, edit=list, **client_options):
    queries = [
        partial(reply_to_follow_up, embeddings=e, **TASK, **client_options) for e in EMBEDDINGS
    ]
    student = {"model": "mlp", "hidden_sizes": [4], "epochs": 1}
    strategy = DistillationStrategy(student=student, prior_strength=0, **TASK, **options)
    result = strategy.start(make_grid(CLIENTS, edit, queries))
    return strategy, result.arrays


def test_lelp_clients_send_only_subclass_probabilities():
    replies = []
    start(
        METHODS["subclasses"], lambda sent: replies.extend(sent) or sent, head_weights=np.eye(2, 6)
    )
    assert len(replies) == 6
    for reply in replies[3:]:
        fields = [key for record in reply.content.values() for key in record]
        assert sorted(fields) == ["class-names", "subclasses", "transfer-hash"]
        assert reply.content["arrays"]["subclasses"].numpy().shape == (40, 2, 2)


@pytest.mark.parametrize("options", [METHODS["embeddings"], {"method": "embedding-distillation"}])
def test_clients_refuse_to_send_embeddings_unless_they_allow_it(options):
    with raises(QuorumError, key="min_replies", mentions="allow_embeddings"):
        start(options)
    assert not start(options, allow_embeddings=True)[0].failures


def test_follow_ups_are_matched_to_teachers_by_node():
    first, second = (start(METHODS["subclasses"], edit)[1] for edit in (list, reversed))
    assert all(first[key].data == second[key].data for key in first)


@pytest.mark.parametrize(
    ("key", "array"),
    [
        ("subclasses", np.full((40, 2, 3), 1 / 3)),
        ("subclasses", np.ones((40, 2, 2))),
        ("subclasses", np.full((40, 2, 2), np.nan)),
        ("subclasses", np.full((40, 2, 2), "0.5")),
        ("embeddings", np.ones((39, 6))),
        ("embeddings", np.ones((40, 1))),  # too few dimensions for two subclasses
        ("embeddings", np.ones(40)),
        ("embeddings", np.full((40, 6), 1e300)),
    ],
)
def test_malformed_follow_up_costs_only_that_reply(key, array):
    def corrupt(replies):
        if key in replies[-1].content["arrays"]:
            replies[-1].content["arrays"][key] = Array(array)
        return replies

    strategy, weights = start(METHODS[key], corrupt, allow_embeddings=True)
    [error] = strategy.failures.values()
    assert_error(error, key=key)
    np.testing.assert_allclose(strategy.distilled.soft_labels, PROBS.mean(axis=0), atol=1e-5)
    assert all(np.isfinite(array.numpy()).all() for array in weights.values())


def test_server_cannot_make_a_client_allocate_without_limit(monkeypatch):
    with raises(ArgumentError, key="num_subclasses"):
        start(METHODS["subclasses"] | {"num_subclasses": MAX_SUBCLASSES + 1})
    honest = strategy_module.follow_up_request

    def request(query, task):
        content = honest(query, task)
        content["query"].update({"splitter": "uniform", "subclasses": 10**4})
        return content

    monkeypatch.setattr(strategy_module, "follow_up_request", request)
    with raises(QuorumError, key="min_replies", mentions="num_subclasses"):
        start(METHODS["subclasses"])


def test_label_set_that_overflows_costs_only_that_reply():
    def corrupt(replies):
        replies[-1].content["arrays"]["groups"] = Array(np.full(2, 2**64 - 1, np.uint64))
        return replies

    [error] = start({}, corrupt)[0].failures.values()
    assert_error(error, key="groups")


def test_lelp_needs_a_student_whose_outputs_can_follow_the_replies():
    with raises(ArgumentError, key="student"):
        DistillationStrategy(student=nn.Linear(4, 10), method="lelp", **TASK)
