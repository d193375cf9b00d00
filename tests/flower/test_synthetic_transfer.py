"""The distillation strategy without public data, on an in-process grid."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
from flwr.app import Array
from sklearn.compose import make_column_transformer
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from torch import nn

import fedkd
from fedkd._utils.compression import decompress_array
from fedkd.data.schema import DataSchema
from fedkd.errors import ArgumentError, QuorumError
from fedkd.flower import (
    DistillationStrategy,
    reply_to_follow_up,
    reply_with_predictions,
    reply_with_statistics,
    sample_transfer_set,
)
from fedkd.generators import EmbeddingKind, Perturbation, TableKind, TextKind, schema_generator
from tests.errors import assert_error, raises
from tests.flower.grids import make_grid
from tests.patients import patients

pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning")  # students are barely trained
CLASSES = ["well", "ill"]
FIELDS = [
    {"name": "age", "type": "integer", "constraints": {"minimum": 18, "maximum": 99}},
    {"name": "glucose", "type": "number", "constraints": {"minimum": 30, "maximum": 170}},
    {"name": "smoker", "type": "integer", "constraints": {"minimum": 0, "maximum": 1}},
    {"name": "ward", "type": "string", "constraints": {"enum": ["north", "south", "east", "west"]}},
]
SCHEMA = DataSchema.from_dict({"fields": FIELDS})
KEY = Perturbation(b"key")
KIND = TableKind(2, SCHEMA)
SITES = [
    (site.drop(columns="outcome"), site.outcome) for site in map(patients, [150] * 3, range(3))
]


def table_teacher():
    features = make_column_transformer((OneHotEncoder(), ["ward"]), remainder=StandardScaler())
    return make_pipeline(features, LogisticRegression())


def federation(kind=KIND, sites=SITES, teacher=table_teacher, edit=list, **changes):
    """Return a grid of one client per site. ``changes`` alter the last one's statistics."""
    predict = partial(reply_with_predictions, transfer=kind, class_names=CLASSES)
    clients = [partial(predict, model=teacher().fit(x, y), num_examples=len(y)) for x, y in sites]
    describe = partial(reply_with_statistics, kind=kind, class_names=CLASSES, perturbation=KEY)
    statistics = [partial(describe, inputs=x, labels=y) for x, y in sites]
    statistics[-1] = partial(statistics[-1], **changes)
    return make_grid(clients, edit, statistics=statistics)


def run(grid, kind=KIND, student="mlp", **options):
    options = {"num_samples": 200, "epochs": 1, "method": "cross-entropy"} | options
    strategy = DistillationStrategy(kind, student, class_names=CLASSES, **options)
    strategy.start(grid)
    return strategy


def class_sizes(sites):
    return [sum((labels == name).sum() for _, labels in sites) for name in CLASSES]


@pytest.mark.parametrize("transfer", [KIND, schema_generator(SCHEMA, 2)], ids=["kind", "schema"])
def test_student_learns_a_table_without_public_rows(transfer, tmp_path):
    strategy = run(federation(transfer), transfer, num_samples=1000, epochs=8)
    assert not strategy.failures
    strategy.distilled.save(tmp_path)
    test = patients(400, seed=9)
    predicted = fedkd.load_student(tmp_path).predict(test.drop(columns="outcome"))
    assert np.mean(predicted == test.outcome.to_numpy()) > 0.85
    expected = class_sizes(SITES) if transfer is KIND else [0, 0]
    np.testing.assert_allclose(strategy.generator.class_counts, expected, atol=10)


def embedding_sites():
    rng = np.random.default_rng(0)
    labels = np.arange(100) % 2
    points = (rng.normal(size=(100, 4)) + 4 * np.eye(4)[labels] for _ in range(2))
    return [(x, np.array(CLASSES)[labels]) for x in points]


def test_module_student_learns_from_synthetic_embeddings():
    kind = EmbeddingKind.plan(4, 2, 200)
    sites = embedding_sites()
    grid = federation(kind, sites, LogisticRegression)
    strategy = run(grid, kind, nn.Linear(4, 2), epochs=30, learning_rate=0.05)
    assert np.mean(strategy.distilled.predict(sites[0][0]) == sites[0][1]) > 0.9


def test_pseudo_texts_omit_rare_words():
    kind = TextKind.plan(["fine", "fever", "today", "smith"], 2)
    texts = ["fine today", "fever today"] * 10 + ["smith fever"]
    sites = [(texts, np.array([*CLASSES * 10, "ill"]))] * 2
    grid = federation(kind, sites, lambda: make_pipeline(CountVectorizer(), LogisticRegression()))
    strategy = run(grid, kind, "bow", epochs=20)
    assert tuple(strategy.distilled.predict(["fever", "fine"])) == ("ill", "well")
    assert set(" ".join(strategy.generator.sample(500, 0)).split()) == {"fine", "fever", "today"}


def test_clients_regenerate_the_samples_for_follow_ups():
    kind = EmbeddingKind.plan(4, 2, 200)
    sites = embedding_sites()
    seen = []

    def query(message):
        seen.append(sample_transfer_set(message, kind))
        return reply_to_follow_up(message, np.tile(seen[-1], 2), kind, class_names=CLASSES)

    task = {"kind": kind, "class_names": CLASSES, "perturbation": KEY}
    statistics = [partial(reply_with_statistics, inputs=x, labels=y, **task) for x, y in sites]
    model = LogisticRegression().fit(*sites[0])
    train = partial(
        reply_with_predictions, model=model, transfer=kind, class_names=CLASSES, num_examples=1
    )
    grid = make_grid([train] * 2, queries=[query] * 2, statistics=statistics)
    strategy = run(grid, kind, method="lelp", num_subclasses=2, seed=3)
    assert not strategy.failures
    # Each of the two clients gets one query per splitter.
    np.testing.assert_array_equal(seen, [strategy.generator.draw(200, seed=3)[0]] * 4)


def tamper(change):
    def edit(replies):
        *others, last = sorted(replies, key=lambda reply: reply.metadata.src_node_id)
        arrays = last.content["arrays"]
        if "histograms" in arrays:
            honest = decompress_array(arrays["histograms"], 10**7, "histograms")
            arrays["histograms"] = Array(change(honest.numpy()))
        return [*others, last]

    return {"edit": edit}


@pytest.mark.parametrize(
    ("changes", "fields"),
    [
        (tamper(lambda values: values[:, 1:]), {"key": "histograms"}),
        (tamper(lambda values: values * np.nan), {"key": "histograms"}),
        (tamper(lambda values: values * 1000), {"code": "extreme_statistics"}),
        ({"labels": ["unknown"] * 150}, {"code": "client_error"}),
        ({"class_names": CLASSES[::-1]}, {"code": "client_error"}),
        ({"perturbation": None}, {"code": "client_error"}),
    ],
)
def test_client_without_valid_statistics_still_contributes_predictions(changes, fields):
    grid = federation(**changes)
    strategy = DistillationStrategy(KIND, class_names=CLASSES, num_samples=50, epochs=1)
    metrics = strategy.start(grid).train_metrics_clientapp[1]
    assert dict(metrics) == {"num-teachers": 3, "num-failures": 1}
    assert_error(strategy.failures[max(grid.get_node_ids())], **fields)
    np.testing.assert_allclose(strategy.generator.class_counts, class_sizes(SITES[:2]), atol=10)


def test_clients_refuse_more_detail_than_their_own_kind():
    with raises(QuorumError, key="min_replies"):
        run(federation(TableKind(2, SCHEMA, num_bins=4)))


def test_statistics_count_people():
    strategy = run(federation(groups=np.arange(150) % 4))
    np.testing.assert_allclose(strategy.generator.class_counts, class_sizes(SITES[:2]), atol=10)


@pytest.mark.parametrize(
    ("transfer", "options", "key"),
    [
        (TableKind(3, SCHEMA), {}, "class_names"),
        (KIND, {"num_samples": 0}, "num_samples"),
        (KIND, {"num_samples": 10**9}, "num_samples"),
        (np.eye(8), {"num_samples": 5}, "num_samples"),
    ],
)
def test_invalid_arguments_are_refused_before_any_request(transfer, options, key):
    with raises(ArgumentError, key=key):
        DistillationStrategy(transfer, class_names=CLASSES, **options)


def test_client_with_its_own_generator_refuses_the_servers():
    own = schema_generator(SCHEMA, 2)
    aimed = own.kind.build(own.parameters | {"probs": own.parameters["probs"] ** 8})
    with raises(QuorumError):
        run(federation(own), aimed)
