"""The distillation strategy and its client helper, on an in-process grid."""

from __future__ import annotations

from functools import partial
from itertools import permutations

import numpy as np
import pandas as pd
import pytest
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord
from sklearn.linear_model import LogisticRegression
from torch import nn

import fedkd
from clients.client import load_client
from fedkd._utils.compression import compress_array
from fedkd._utils.files import read_rows
from fedkd.errors import ArgumentError, QuorumError
from fedkd.flower import DistillationStrategy, reply_with_predictions
from fedkd.generators.perturbation import Perturbation
from server.classification import distill as server
from tests.errors import assert_error, raises
from tests.flower import grids
from tests.system.small import run, small
from tests.wire import expand

pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning")  # students are barely trained
CLASSES = ["low", "medium", "high"]
FEATURES = np.random.default_rng(0).normal(size=(40, 4))
PROBS = np.random.default_rng(1).dirichlet(np.ones(3), size=(3, 40))
SIZES = [30, 10, 10]


def client(model, size=10, **changes):
    arguments = {"transfer": FEATURES, "class_names": CLASSES, "num_examples": size} | changes
    return partial(reply_with_predictions, model=model, **arguments)


CLIENTS = list(map(client, PROBS, SIZES))


def make_grid(clients=CLIENTS, edit=list):
    return grids.make_grid(clients, edit)


def linear():
    torch.manual_seed(0)
    return nn.Linear(4, 3)


def make_strategy(**changes):
    arguments = {"transfer": FEATURES, "student": linear(), "class_names": CLASSES, "epochs": 2}
    return DistillationStrategy(**arguments | {"method": "cross-entropy"} | changes)


def assert_only_last_node_is_skipped(grid, **fields):
    strategy = make_strategy(prior_strength=0)
    metrics = strategy.start(grid).train_metrics_clientapp[1]
    assert dict(metrics) == {"num-teachers": 2, "num-failures": 1}
    assert_error(strategy.failures[max(grid.get_node_ids())], **fields)
    expected = np.average(PROBS[:2], axis=0, weights=SIZES[:2])
    np.testing.assert_allclose(strategy.distilled.soft_labels, expected, atol=1e-5)


@pytest.mark.parametrize("options", [{}, {"robust": "median", "max_client_weight": 0.4}])
def test_flower_strategy_soft_labels_match_distill_and_scenario_run(options, tmp_path, monkeypatch):
    calls, train = [], server.train_student

    def record(*arguments):
        calls.append((*arguments, train(*arguments)))
        return calls[-1][-1]

    monkeypatch.setattr(server, "train_student", record)
    clients = {"count": 3, "partition": {"by": "dirichlet", "alpha": 0.5}}
    method = [{"name": "cross-entropy"}]
    folder = run(small(tmp_path, public=True, method=method, clients=clients, aggregation=options))
    [(_, stored, space, setup, trained)] = calls
    probs = [stored.read(k, slice(0, stored.num_samples)) for k in range(3)]
    # The stored sizes are already capped, and so no longer whole numbers.
    labels = [read_rows(folder.client(k) / "private.jsonl")["label"] for k in range(3)]
    sizes = list(map(len, labels))
    task = {"transfer": setup.transfer, "class_names": space.names}

    strategy = DistillationStrategy(**task, **options, epochs=1)
    nodes = []
    for k, own in enumerate(labels):
        counts = np.bincount(own, minlength=stored.num_classes)
        if k:  # Named counts may have any order, and omit a class.
            counts = {space.names[i]: counts[i] for i in np.flatnonzero(counts)[::-1]}
        noisy = {"class_counts": counts, "perturbation": load_client(folder.client(k)).perturbation}
        nodes.append(client(probs[k], sizes[k], odds=stored.odds[k], **noisy, **task))
    strategy.start(make_grid(nodes))
    weights = {"odds": stored.odds.T, "class_counts": stored.class_counts}
    direct = fedkd.distill(probs, **task, **options, **weights, sizes=sizes, epochs=1)
    for expected in (trained.targets.probs.numpy(), direct.soft_labels):
        np.testing.assert_allclose(strategy.distilled.soft_labels, expected, atol=1e-5, rtol=0)


@pytest.mark.parametrize(
    "changes",
    [{"class_counts": [7, 3, 0]}, {"class_counts": [0.7, 0.3, 0], "perturbation": Perturbation()}],
    ids=["no-key", "frequencies"],
)
def test_class_counts_are_not_sent_unless_they_can_be_noised(changes):
    grid = make_grid([*CLIENTS[:2], client(PROBS[2], **changes)])
    assert_only_last_node_is_skipped(grid, code="client_error")


@pytest.mark.parametrize("cap", [1 / 3, 1 / 10])  # some clients may be absent
def test_robust_aggregation_withstands_an_overstated_dataset_size(cap):
    with raises(ArgumentError, key="max_client_weight"):
        make_strategy(robust="median")
    strategy = make_strategy(robust="median", max_client_weight=cap, prior_strength=0)
    strategy.start(make_grid([CLIENTS[0], CLIENTS[0], client(PROBS[1], 10**12)]))
    np.testing.assert_allclose(strategy.distilled.soft_labels, PROBS[0], atol=1e-5)


def test_flower_strategy_student_matches_distill():
    options = {"method": "knot", "cost": [[0, 1, 4], [1, 0, 1], [4, 1, 0]], "epochs": 5}
    weights = make_strategy(**options).start(make_grid()).arrays.to_torch_state_dict()
    expected = fedkd.distill(list(PROBS), FEATURES, linear(), sizes=SIZES, **options).student
    torch.testing.assert_close(weights, expected.state_dict())
    assert not torch.equal(weights["weight"], linear().weight)


def test_client_with_its_own_label_set_matches_distill():
    coarse, label_map = PROBS[2] @ [[1, 0], [1, 0], [0, 1]], {"ok": CLASSES[:2], "bad": "high"}
    strategy = make_strategy()
    strategy.start(make_grid([*CLIENTS[:2], client(coarse, label_map=label_map)]))
    options = {"class_names": CLASSES, "sizes": SIZES, "label_sets": {2: label_map}, "epochs": 1}
    expected = fedkd.distill([*PROBS[:2], coarse], FEATURES, **options).soft_labels
    np.testing.assert_allclose(strategy.distilled.soft_labels, expected, atol=1e-5)


def test_strategy_reads_all_columns_of_a_table_by_default():
    table = pd.DataFrame(FEATURES, columns=list("abcd")).assign(sex=["f", "m"] * 20)
    strategy = make_strategy(transfer=table, student="mlp")
    strategy.start(make_grid([client(probs, transfer=table) for probs in PROBS]))
    predict = strategy.distilled.predict_proba
    np.testing.assert_array_equal(predict(table), predict(table.iloc[:, ::-1]))
    assert not strategy.failures


def test_result_is_independent_of_reply_order_and_node_ids():
    results = set()
    for grid in (make_grid(edit=reversed), *map(make_grid, permutations(CLIENTS))):
        strategy = make_strategy()
        weights = strategy.start(grid).arrays["weight"].data
        results.add((weights, strategy.distilled.soft_labels.tobytes()))
    assert len(results) == 1


def test_clients_send_only_their_models_probabilities():
    estimator, module = LogisticRegression().fit(FEATURES, ["low", "high"] * 20), linear()
    tensor, replies = torch.tensor(FEATURES).float(), []
    clients = [client(estimator), client(module, transfer=tensor), client(lambda _: PROBS[0])]
    make_strategy().start(make_grid(clients, lambda sent: replies.extend(sent) or sent))
    high, low = estimator.predict_proba(FEATURES).T
    expected = [np.c_[low, 0 * low, high], module(tensor).softmax(1).detach(), PROBS[0]]
    for reply, probs in zip(replies, expected, strict=True):
        fields = [key for record in reply.content.values() for key in record]
        assert sorted(fields) == ["class-names", "num-examples", "probs", "transfer-hash"]
        np.testing.assert_allclose(
            expand(reply.content)["arrays"]["probs"].numpy(), probs, atol=1e-6
        )


BAD_ARRAYS = [
    *(PROBS[0][1:], PROBS[0].T, np.array(1.0), PROBS[0].astype(str), PROBS[0].astype(complex)),
    *(PROBS[0] * factor for factor in (0, 2, 1e300, np.nan, np.inf)),
    np.tile([2.0, -1.0, 0.0], (40, 1)),
]


@pytest.mark.parametrize(
    ("record", "key", "value"),
    [
        *(("arrays", "probs", Array(array)) for array in BAD_ARRAYS),
        ("arrays", "probs", Array("float32", (40, 3), "numpy.ndarray", b"garbage")),
        ("arrays", "probs", compress_array(Array(np.zeros(10**5)))),
        ("arrays", "probs", None),
        *(("arrays", "groups", Array(np.array(g))) for g in ([0, 1], [-1] * 3, [0.5] * 3, 1)),
        *(("metrics", "num-examples", n) for n in (0, -1, 1.5, np.nan, 2**62, [1], None)),
        ("task", "class-names", CLASSES[::-1]),
        ("task", "class-names", None),
        ("task", "transfer-hash", "other"),
    ],
)
def test_malformed_reply_is_skipped(record, key, value):
    def corrupt(replies):
        if value is None:
            del replies[-1].content[record]
        else:
            replies[-1].content[record][key] = value
        return replies

    assert_only_last_node_is_skipped(make_grid(edit=corrupt), key=key)


@pytest.mark.parametrize("count", [0, 2])
def test_absent_or_repeated_reply_is_skipped(count):
    grid = make_grid(edit=lambda replies: replies[:2] + replies[2:] * count)
    assert_only_last_node_is_skipped(grid, code="reply_count", value=count)


@pytest.mark.parametrize(
    ("bad", "key"),
    [
        (client(PROBS[2], transfer=FEATURES[::-1]), "transfer-hash"),
        (client(PROBS[2], class_names=CLASSES[::-1]), "class-names"),
        (client(PROBS[2], size=0), "num_examples"),
        (client(lambda _: np.log(PROBS[2])), "model"),
    ],
)
def test_misconfigured_client_replies_with_an_error(bad, key):
    grid = make_grid([*CLIENTS[:2], bad])
    assert_only_last_node_is_skipped(grid, code="client_error", mentions=key)


def test_model_exception_text_stays_on_the_client(caplog):
    strategy = make_strategy()
    strategy.start(make_grid([*CLIENTS, client(lambda _: float("private sample"))]))
    [error] = strategy.failures.values()
    assert "private sample" not in str(error)
    assert "private sample" in caplog.text


@pytest.mark.parametrize("clients", [CLIENTS[:2], [*CLIENTS[:2], client(None)]])
def test_flower_strategy_raises_on_too_few_replies_and_clears_previous_result(clients):
    strategy = make_strategy(min_replies=3)
    strategy.start(make_grid())
    with raises(QuorumError, key="min_replies", value=3):
        strategy.start(make_grid(clients), timeout=0)
    assert strategy.distilled is None


@pytest.mark.parametrize(("timeout", "num_teachers"), [(60, 3), (0, 2)])
def test_late_node_is_awaited_until_the_timeout(timeout, num_teachers):
    grid = make_grid()
    nodes = grid.get_node_ids()
    grid.get_node_ids = iter([nodes[:2], nodes]).__next__
    result = make_strategy(min_available_nodes=3).start(grid, timeout=timeout)
    assert result.train_metrics_clientapp[1]["num-teachers"] == num_teachers


def test_later_rounds_send_the_previous_soft_labels():
    requests, strategy = [], make_strategy()
    grid = make_grid([*CLIENTS[:2], lambda sent: requests.append(sent.content) or CLIENTS[2](sent)])
    strategy.start(grid, num_rounds=2, train_config=ConfigRecord({"lr": 0.1}))
    first, second = requests
    assert not first.array_records
    assert dict(second["config"]) == {"lr": 0.1, "server-round": 2}
    assert np.array_equal(second["arrays"]["soft-labels"].numpy(), strategy.distilled.soft_labels)


def test_flower_strategy_loads_initial_arrays_as_student_weights():
    def evaluate(_, arrays):
        return MetricRecord({"bias": float(arrays["bias"].numpy().mean())})

    initial = ArrayRecord({"weight": torch.zeros(3, 4), "bias": torch.full((3,), 9.0)})
    history = make_strategy().start(make_grid(), initial, evaluate_fn=evaluate)
    biases = [metrics["bias"] for metrics in history.evaluate_metrics_serverapp.values()]
    assert biases == pytest.approx([9, 9], abs=0.1)
    with raises(ArgumentError, key="initial_arrays"):
        make_strategy(student="mlp").start(make_grid(), initial)


def test_built_in_student_learns_from_a_dataframe(tmp_path):
    texts = [f"word{index}" for index in range(21)] + CLASSES * 20
    clients = [client(np.tile(np.eye(3), (27, 1)), transfer=texts)] * 2
    frame = pd.DataFrame({"review": texts})
    strategy = DistillationStrategy(frame, class_names=CLASSES, input_column="review")
    result = strategy.start(make_grid(clients), evaluate_fn=lambda *_: MetricRecord({"calls": 1}))
    assert list(result.evaluate_metrics_serverapp) == [1]
    strategy.distilled.save(tmp_path)
    assert list(fedkd.load_student(tmp_path).predict(frame[-3:])) == CLASSES


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("min_replies", 0),
        ("transfer", FEATURES[:0]),
        ("transfer", pd.DataFrame({"other": ["text"]})),
        ("class_names", ["low", "low", "high"]),
        ("student", nn.Linear(4, 2)),
        ("cost", np.ones((2, 2))),
        ("method", "fedavg"),
        ("weights", "bias"),
        ("prior_correction", "bias"),
        ("num_augmented", 10),
        ("robust", "unknown"),
        ("sizes", SIZES),
    ],
)
def test_flower_strategy_constructor_rejects_invalid_arguments(key, value):
    with raises(ArgumentError, key=key):
        make_strategy(**{"method": "knot", key: value})
