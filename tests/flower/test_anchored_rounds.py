"""Anchored rounds between the strategy and `AnchoredNode`, on an in-process grid."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import dataclass, replace

import numpy as np
import pandas as pd
import pytest
import safetensors.torch
import torch
from flwr.app import Array, Context, Message, RecordDict
from flwr.clientapp import ClientApp
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss
from torch import nn

import fedkd
from clients.client import load_client
from fedkd._utils.compression import compress, decompress, decompress_array
from fedkd.aggregation.anchored import bound_change
from fedkd.app.engines.inline import InlineGrid
from fedkd.app.scenario.load import parse_scenario
from fedkd.data.schema import DataSchema
from fedkd.distillation.rounds import ModuleSetup, save_round_student
from fedkd.distillation.students import ModuleConfig
from fedkd.errors import ArgumentError, PolicyError, ReleaseError
from fedkd.flower import AnchoredNode, DistillationStrategy, reply_with_predictions
from fedkd.flower.local_models import LocalModels
from fedkd.generators import Perturbation, TableKind, load_generator
from tests.callbacks import History
from tests.errors import assert_error, raises
from tests.system import small

pytestmark = pytest.mark.filterwarnings("ignore::RuntimeWarning")  # students are barely trained
CLASSES = ["no", "yes"]
LIMITS = {"minimum": -1, "maximum": 1}
FIELDS = [{"name": name, "type": "number", "constraints": LIMITS} for name in "ab"]
WARDS = {"name": "ward", "type": "string", "constraints": {"enum": ["east", "west", "vip", "icu"]}}
KIND = TableKind(2, DataSchema.from_dict({"fields": [*FIELDS, WARDS]}))
STUDENT = {"model": "mlp", "hidden_sizes": [16], "max_steps": 60, "learning_rate": 0.03}
PUBLIC = np.random.default_rng(9).uniform(-1, 1, (200, 2)).astype(np.float32)


def checkerboard(size, seed, positive=0.5):
    """Return a table whose classes alternate in stripes that no histogram or covariance shows."""
    rng = np.random.default_rng(seed)
    points = rng.uniform(-1, 1, (4 * size, 2))
    is_positive = points[:, 0] * (np.abs(points[:, 1]) - 0.5) > 0
    rows = np.flatnonzero(rng.random(4 * size) < np.where(is_positive, positive, 1 - positive))
    table = pd.DataFrame(points[rows[:size]], columns=["a", "b"])
    table["ward"] = rng.choice(["east", "west", "vip", "icu"] if seed else ["east", "west"], size)
    return table, np.take(CLASSES, is_positive[rows[:size]].astype(int))


SITES = [checkerboard(300, seed, positive) for seed, positive in enumerate([0.1, 0.5, 0.9])]
NODES = [
    AnchoredNode(KIND, *site, STUDENT, class_names=CLASSES, perturbation=Perturbation(bytes([k])))
    for k, site in enumerate(SITES)
]
TEST = checkerboard(1000, 7)


@dataclass
class Run:
    strategy: DistillationStrategy
    metrics: dict
    requests: list[Message]

    def steps(self, node=10):
        sent = [m for m in self.requests if m.metadata.dst_node_id == node]
        return [step(m) or m.metadata.message_type for m in sent]

    def request(self, name, index):
        return deepcopy(next(m for m in self.requests if step(m) == (name, index)))

    def student_0(self, node):
        message = self.request("validate", 0)
        model = node._parse_models(message).load_student(message.content["student"])
        return replace(self.strategy.distilled, model=model)


def step(message):
    record = message.content.config_records.get("step")
    return record and (record["name"], record["round"])


def run(nodes, transfer=KIND, student=STUDENT, num_rounds=None, **options):
    """Run the strategy with one node per `AnchoredNode` or handler."""
    app = ClientApp()
    requests = []

    @app.query("statistics")
    @app.train()
    @app.train("anchored")
    def reply(message, context):
        requests.append(message)
        node = nodes[context.node_config["partition-id"]]
        return (node.reply if isinstance(node, AnchoredNode) else node)(message, context)

    if transfer is KIND:
        options = {"num_samples": 400, "class_names": CLASSES} | options
    strategy = DistillationStrategy(transfer, student, **options)
    result = strategy.start(InlineGrid(app, len(nodes), {}), num_rounds=num_rounds)
    return Run(strategy, dict(result.train_metrics_clientapp[1]), requests)


def new_context():
    return Context(1, 10, {}, RecordDict(), {})


@pytest.fixture(scope="module")
def finished():
    return run(NODES)


def test_rounds_improve_on_student_0_on_skewed_clients(finished):
    result = finished.strategy.distilled
    assert result.score(*TEST) > finished.student_0(NODES[0]).score(*TEST) + 0.1
    assert result.held_out_losses[result.best_round] < result.held_out_losses[0]
    assert finished.metrics == {
        "num-teachers": 3,
        "num-failures": 0,
        "best-round": result.best_round,
    }


def test_no_independent_teacher_is_trained_if_all_nodes_accept_rounds(finished):
    start = ["query.statistics", ("validate", 0), ("teach", 1), ("validate", 1)]
    assert finished.steps()[:4] == start
    assert "train" not in finished.steps()


@pytest.mark.slow
def test_result_is_independent_of_node_ids():
    first, second = (run(nodes, num_rounds=2).strategy.distilled for nodes in (NODES, NODES[::-1]))
    assert len(first.held_out_losses) == 3
    np.testing.assert_array_equal(first.soft_labels, second.soft_labels)


def test_flowers_later_rounds_are_idle():
    nodes, student = module_nodes(max_steps=2)
    history = History()
    result = run(nodes, PUBLIC, student, num_rounds=2, class_names=CLASSES, callbacks=[history])
    assert result.steps() == ["train", ("validate", 0), ("teach", 1), ("validate", 1)]
    assert history.steps() == ["begin", 0, 1, "end"]
    assert history.losses() == list(result.strategy.distilled.held_out_losses)


def test_one_round_has_independent_teachers_and_validation():
    result = run(NODES, num_rounds=1)
    assert result.steps() == ["query.statistics", "train", ("validate", 0), ("validate", 1)]
    assert not result.strategy.failures


@pytest.mark.slow
def test_estimators_learn_corrections():
    boosting = {"model": "sklearn"}
    result = run([replace(node, teacher=boosting) for node in NODES], num_rounds=2)
    assert ("teach", 2) in result.steps()
    assert not result.strategy.failures
    assert result.strategy.distilled.score(*TEST) > result.student_0(NODES[0]).score(*TEST) + 0.1


@pytest.mark.parametrize("is_public", [False, True])
def test_too_little_validation_data_gives_one_shot_teachers_on_all_rows(is_public, monkeypatch):
    sizes = []
    predict = LocalModels.predict_independently

    def record(models, data, seed):
        sizes.append(len(data.training_labels))
        return predict(models, data, seed)

    monkeypatch.setattr(LocalModels, "predict_independently", record)
    nodes = [replace(n, inputs=n.inputs[:40], labels=n.labels[:40]) for n in NODES]
    if is_public:
        nodes = [replace(n, transfer=PUBLIC, inputs=n.inputs[["a", "b"]].to_numpy()) for n in nodes]
    result = run(nodes, PUBLIC if is_public else KIND, num_rounds=3, class_names=CLASSES)
    assert result.steps() == ["train" if is_public else "query.statistics", "train"]
    assert sizes[-3:] == [40, 40, 40] and not result.strategy.failures


@pytest.mark.slow
def test_one_round_node_and_teacher_of_another_architecture_join_the_rounds():
    rows, labels = SITES[2]
    model = LogisticRegression().fit(rows[["a", "b"]], labels)

    def legacy(message, context):
        if message.metadata.message_type != "train":
            raise NotImplementedError
        return reply_with_predictions(message, model, KIND, class_names=CLASSES, num_examples=300)

    other = replace(NODES[1], teacher=STUDENT | {"hidden_sizes": [24]})
    result = run([NODES[0], other, legacy], num_rounds=3)
    assert result.steps(12) == ["query.statistics", "train"]
    first = ["query.statistics", "train", ("validate", 0), ("validate", 1), ("teach", 2)]
    assert result.steps(11)[:5] == first
    assert list(result.strategy.failures) == [12]  # only for its statistics
    assert result.metrics["num-teachers"] == 3
    assert result.metrics["best-round"] > 0


def module_nodes(max_steps=40):
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(2, 16), nn.ReLU(), nn.Linear(16, 2))
    student = {"model": module, "max_steps": max_steps, "learning_rate": 0.05}
    nodes = [
        replace(n, transfer=PUBLIC, inputs=n.inputs[["a", "b"]].to_numpy(), student=student)
        for n in NODES
    ]
    return nodes, deepcopy(student)


@pytest.mark.slow
def test_users_module_is_trained_in_place_on_a_public_transfer_set():
    nodes, student = module_nodes()
    untrained = deepcopy(student["model"].state_dict())
    result = run(nodes, PUBLIC, student, class_names=CLASSES)
    assert not result.strategy.failures
    assert result.metrics["best-round"] > 0
    assert result.strategy.distilled.student is student["model"]
    rows = TEST[0][["a", "b"]].to_numpy()
    students = result.student_0(nodes[0]), result.strategy.distilled
    before, after = (log_loss(TEST[1], model.predict_proba(rows)) for model in students)
    assert after < before
    torch.testing.assert_close(nodes[0].student["model"].state_dict(), untrained)


def test_module_returns_to_the_weights_of_the_kept_round(tmp_path):
    module = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    kept = deepcopy(module.state_dict())
    setup = ModuleSetup(ModuleConfig(model=module), 2, PUBLIC, seed=0)
    save_round_student(setup.build(), tmp_path / "0", CLASSES)
    module(torch.from_numpy(PUBLIC))  # updates the running statistics
    nn.init.zeros_(module[0].weight)
    replace(setup, init_from=tmp_path / "0").build()
    torch.testing.assert_close(module.state_dict(), kept)


def tampering(node, key, change):
    def reply(message, context):
        answer = node.reply(message, context)
        arrays = answer.content["arrays"]
        if step(message) and key in arrays:
            arrays[key] = Array(change(decompress_array(arrays[key], 10**7, key).numpy()))
        return answer

    return reply


@pytest.mark.parametrize(
    ("key", "change"),
    [
        ("probs", lambda probs: probs[1:]),
        ("probs", lambda probs: probs * np.nan),
        ("probs", lambda probs: probs * 2),
        ("count", lambda count: count * 100),
        ("losses", lambda losses: losses[0]),
        ("losses", lambda losses: -losses),
        ("observed", lambda sizes: sizes * np.inf),
        ("expected", lambda sums: sums * 100),
    ],
)
def test_invalid_reply_costs_only_its_own_contribution(key, change):
    nodes, student = module_nodes(max_steps=2)
    nodes[2] = tampering(nodes[2], key, change)
    strategy = run(nodes, PUBLIC, student, num_rounds=2, class_names=CLASSES).strategy
    assert list(strategy.failures) == [12]
    assert_error(strategy.failures[12], key=key)
    assert np.isfinite(strategy.distilled.held_out_losses).tolist() == [True, True]


@pytest.mark.slow
def test_node_that_misses_student_0_takes_part_later():
    def flaky(message, context):
        assert step(message) != ("validate", 0)
        answer = NODES[2].reply(message, context)
        answered.append(step(message) if answer.has_content() else "error")
        return answer

    answered = []
    result = run([*NODES[:2], flaky], num_rounds=2)
    assert answered[1:3] == [("teach", 1), ("validate", 1)]
    assert result.metrics["best-round"] > 0


def test_student_0_is_kept_if_all_nodes_stop_replying():
    result = run([replace(node, student="mlp") for node in NODES])
    assert result.strategy.distilled.held_out_losses == (None,)
    assert result.metrics["num-failures"] == 3


@pytest.mark.parametrize(
    ("options", "count"),
    [({}, 0), ({"bounded": True}, 3), ({"robust": "median", "max_client_weight": 0.5}, 3)],
)
def test_strict_bound_applies_on_request_or_with_a_robust_rule(options, count, monkeypatch):
    def bound(anchor, change, share):
        shares.append(share)
        return bound_change(anchor, change, share)

    shares = []
    monkeypatch.setattr("fedkd.algorithms.anchored.bound_change", bound)
    nodes, student = module_nodes(max_steps=2)
    run(nodes, PUBLIC, student, num_rounds=2, class_names=CLASSES, **options)
    assert shares == pytest.approx([1 / 3] * count)


def test_overstated_size_cannot_bypass_the_cap_through_rounds():
    def overstating(message, context):
        answer = NODES[2].reply(message, context)
        answer.content["metrics"]["num-examples"] = 10**9
        return answer

    result = run([*NODES[:2], overstating], max_client_weight=0.4)
    assert result.steps() == ["query.statistics", "train"]


def test_bounded_must_be_a_boolean():
    with raises(ArgumentError, key="bounded"):
        DistillationStrategy(PUBLIC, class_names=CLASSES, bounded="yes")


def test_held_out_people_depend_only_on_the_key():
    groups = np.arange(300) // 3
    node = replace(NODES[1], groups=groups)
    held_out = np.setdiff1d(np.arange(300), node.train_indices)
    assert 27 <= len(held_out) <= 33
    assert not set(groups[held_out]) & set(groups[node.train_indices])
    assert np.array_equal(replace(node).train_indices, node.train_indices)
    other = replace(node, perturbation=Perturbation(b"other"))
    assert not np.array_equal(other.train_indices, node.train_indices)


def test_held_out_samples_affect_neither_statistics_nor_teacher(finished):
    node = NODES[0]
    rows = node.inputs.copy()
    rows.loc[~rows.index.isin(node.train_indices), "a"] *= -1
    changed = replace(node, inputs=rows)
    for message in (finished.requests[0], finished.request("teach", 1)):
        first, second = (n.reply(message, new_context()).content["arrays"] for n in (node, changed))
        assert [a.data for a in first.values()] == [a.data for a in second.values()]


def test_validation_hides_class_sizes(finished):
    node = NODES[0]
    sums = node.validate(finished.request("validate", 0), new_context())
    assert sums.count.item() == 300 - len(node.train_indices)
    errors = sums.observed - np.unique(node.labels[node.train_indices], return_counts=True)[1]
    assert 0 < np.abs(errors).max() < 6


@pytest.mark.parametrize(("frequency", "is_hidden"), [(2, True), (1, False)])
def test_teacher_does_not_depend_on_a_rare_category(frequency, is_hidden, finished):
    answers = []
    for ward in ("vip", "icu"):
        rows = NODES[0].inputs.copy()
        rows.loc[NODES[0].train_indices[0], "ward"] = ward
        node = replace(NODES[0], inputs=rows, min_document_frequency=frequency)
        answers.append(node.teach(finished.request("teach", 1), new_context()))
    assert np.array_equal(*answers) == is_hidden


def edit_weights(message, change):
    weights = safetensors.torch.load(decompress(message.content["student"]["weights"], 10**7, ""))
    edited = {name: change(tensor) for name, tensor in weights.items()}
    message.content["student"]["weights"] = compress(safetensors.torch.save(edited))
    return message


@pytest.mark.parametrize(
    ("change", "code"), [(lambda t: t / 0, "not_finite"), (lambda t: t[1:], "tensor_shape")]
)
def test_node_refuses_invalid_weights(change, code, finished):
    with raises(ReleaseError, code=code):
        NODES[0].validate(edit_weights(finished.request("validate", 0), change), new_context())


def test_node_answers_one_request_per_round(finished):
    node = NODES[0]
    context = new_context()
    probs = node.teach(finished.request("teach", 1), context)
    np.testing.assert_array_equal(node.teach(finished.request("teach", 1), context), probs)
    with raises(PolicyError, key="student"):
        node.validate(edit_weights(finished.request("validate", 0), torch.neg), context)
    message = finished.request("teach", 1)
    message.content["step"]["share"] = 0.9
    with raises(PolicyError, key="share"):
        node.teach(message, context)
    message.content["step"]["round"] = 6
    with raises(PolicyError, key="max_rounds"):
        node.teach(message, context)


def test_invalid_private_data_stays_on_the_node(finished):
    node = replace(NODES[0], labels=["secret"] * 300)
    reason = node.reply(finished.requests[0], new_context()).error.reason
    assert "labels" in reason
    assert "secret" not in reason


@pytest.mark.slow
def test_strategy_gives_the_servers_student(tmp_path):
    data = {"source": "generated:moods", "max_samples": 1200, "transfer": {"max_samples": 1000}}
    clients = {"count": 3, "partition": {"by": "dirichlet", "alpha": 0.5}}
    tables = {"data": data, "clients": clients, "method": [{"name": "knot"}]}
    folder = small.run(
        parse_scenario({"name": "same", "run": {"output_dir": str(tmp_path)}} | tables)
    )
    generator = load_generator(folder.generator.read_bytes())
    names = list(folder.read_manifest().class_names)
    nodes = []
    for index in range(3):
        own = load_client(folder.client(index)).local_data()
        samples = own.inputs.to_python(), np.take(names, own.labels)
        options = {"class_names": names, "perturbation": own.perturbation}
        nodes.append(AnchoredNode(generator.kind, *samples, **options))
    strategy = run(nodes, generator.kind, None, class_names=names, num_samples=1000).strategy
    assert not strategy.failures
    assert strategy.generator.to_bytes() == generator.to_bytes()
    assert strategy.distilled.best_round > 0
    test = folder.public_inputs("test").to_python()
    expected = fedkd.load_student(folder.root / "student").predict_proba(test)
    # A scenario's clients round their probabilities to float16.
    assert np.abs(strategy.distilled.predict_proba(test) - expected).mean() < 0.005
