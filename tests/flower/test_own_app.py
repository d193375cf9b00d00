"""A user's Flower app runs the models, queries and algorithms of a deployment."""

import shutil
from copy import deepcopy

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.linear_model import LogisticRegression
from torch import nn

import fedkd
from fedkd._utils.files import read_json
from fedkd.errors import DeployError, FedkdWarning, QuorumError
from fedkd.federation.protocol.messages import ROUND, description_content
from tests.algorithms.anchored.skewed_federation import held_out_losses
from tests.callbacks import History
from tests.errors import events, raises
from tests.federation.toy import write_my_fd
from tests.flower.apps import (
    CLASSES,
    COMMON,
    ONE_ROUND,
    ONE_SHOT,
    PUBLIC,
    ROWS,
    SCHEMA,
    SITES,
    SYNTHETIC,
    App,
    accuracy,
)
from tests.topics.small_run import themed_sites, themes_of

# Skips the open-set models, in tests that are not about models or about what a node releases.
UNWEIGHTED = ONE_SHOT | {"aggregation.instance_weights": "none"}

ANCHORED = {"name": "anchored", "rounds": 2, "bounded": True}


def failed_clients(result):
    return {event["client"] for event in events(result.seeds[0], event="unusable reply")}


def reviews(seed):
    rng = np.random.default_rng(seed)
    words = {"no": ["dull", "slow", "rude", "cold", "loud", "late"]}
    words["yes"] = ["kind", "fast", "warm", "calm", "neat", "fair"]
    labels = rng.choice(CLASSES, 300)
    return pd.DataFrame(
        {"text": [" ".join(rng.choice(words[y], 6)) for y in labels], "label": labels}
    )


@pytest.mark.slow
def test_rounds_without_public_data_and_their_reuse(tmp_path):
    app = App(tmp_path, SYNTHETIC)
    history = History()
    result = app.run(callbacks=[history])
    assert accuracy(result.student) > 0.9 and not failed_clients(result)
    assert history.losses() == held_out_losses(result.seeds[0]) and len(history.losses()) > 1
    assert result.report.is_file()
    assert accuracy(fedkd.load_student(result.folder)) == accuracy(result.student)

    with pytest.warns(FedkdWarning, match="Reused"):
        assert app.connect().run().reused_seeds == (0,)
    assert not app.requests


@pytest.mark.slow
def test_trained_model_estimator_and_network_share_the_rounds(tmp_path):
    app = App(tmp_path, PUBLIC | {"algorithm": ANCHORED})
    fitted = LogisticRegression().fit(SITES[0][["a", "b"]], SITES[0].label)
    app.change(0, data=None, teacher=fitted, policy=ONE_ROUND)
    app.change(1, teacher=LogisticRegression())
    result = app.run()
    assert accuracy(result.student) > 0.9 and not failed_clients(result)
    assert None not in held_out_losses(result.seeds[0])


@pytest.mark.slow
def test_new_scenario_never_reuses_the_predictions_of_a_trained_model(tmp_path):
    flipped = SITES[1].label.map({"no": "yes", "yes": "no"})
    scores = []
    for name, labels in (("first", SITES[1].label), ("second", flipped)):
        teacher = LogisticRegression().fit(SITES[1][["a", "b"]], labels)
        app = App(tmp_path, ONE_SHOT | {"name": name}, [None] * 3, teacher=teacher)
        scores.append(accuracy(app.run().student))
    assert scores[0] > 0.9 and scores[1] < 0.1


@pytest.mark.slow
@pytest.mark.parametrize("data", [PUBLIC["data"], SYNTHETIC["data"]], ids=["public", "synthetic"])
def test_module_gets_the_students_weights(data, tmp_path):
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(2, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 2))
    untrained = deepcopy(module.state_dict())
    student = {"model": module, "max_steps": 40, "learning_rate": 0.05}
    app = App(
        tmp_path,
        COMMON | {"data": data, "student": student, "algorithm": ANCHORED},
    )
    result = app.run()
    assert accuracy(result.student) > 0.9 and not failed_clients(result)
    assert len(held_out_losses(result.seeds[0])) > 1
    probs = module(torch.tensor(ROWS.to_numpy(np.float32))).softmax(dim=1).detach()
    np.testing.assert_allclose(probs, result.student.predict_proba(ROWS), atol=1e-5)
    torch.testing.assert_close(app.nodes[0].scenario["student"]["model"].state_dict(), untrained)
    with raises(DeployError, key="run.code_version"):  # The module may have been edited since.
        app.connect().run()


@pytest.mark.slow
def test_new_code_version_trains_the_nodes_modules_again(tmp_path):
    def step(module, inputs, loss_fn):
        return loss_fn(module(sign * inputs))

    teacher = {"model": lambda: nn.Linear(2, 2), "training_step": step}
    teacher |= {"max_steps": 20, "learning_rate": 0.1}
    scores = []
    for sign in (1, -1):
        changes = {"teacher": teacher, "clients.count": 2, "run.code_version": str(sign)}
        app = App(tmp_path, UNWEIGHTED | changes, SITES[::2])
        scores.append(accuracy(app.run().student))
    assert scores[0] > 0.8 and scores[1] < 0.2
    with pytest.warns(FedkdWarning, match="'-1'"):
        assert app.connect().run().reused_seeds == (0,)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["lelp", "embedding-distillation"])
def test_methods_with_follow_ups(method, tmp_path):
    result = App(tmp_path, ONE_SHOT | {"method": method}).run()
    assert accuracy(result.student) > 0.85 and not failed_clients(result)


@pytest.mark.slow
@pytest.mark.parametrize("is_public", [True, False])
def test_texts(is_public, tmp_path):
    data = {"transfer": {"from": "synthetic", "max_samples": 200}}
    if is_public:
        data = {"source": reviews(9)[["text"]], "labeled": False}
    result = App(
        tmp_path, COMMON | {"data": data, "algorithm.rounds": 1}, map(reviews, range(3))
    ).run()
    assert result.student.predict(["dull slow", "kind warm"]).tolist() == CLASSES


@pytest.mark.slow
def test_factories_read_arrays(tmp_path):
    def build(width=4):
        return nn.Sequential(nn.Conv1d(1, width, 2), nn.Flatten(), nn.Linear(width, 2))

    def arrays(rows):
        return rows[["a", "b"]].to_numpy()[:, None]

    student = {"model": build, "max_steps": 40, "learning_rate": 0.05}
    scenario = COMMON | {"data": {"source": arrays(ROWS), "labeled": False}, "student": student}
    scenario |= {"algorithm": ANCHORED}
    app = App(tmp_path, scenario, [(arrays(site), site.label) for site in SITES])
    app.change(0, teacher=lambda: build(8))
    result = app.run()
    assert result.student.score(arrays(SITES[1]), SITES[1].label) > 0.85
    assert not failed_clients(result)


@pytest.mark.slow
def test_node_with_an_unsuitable_module_declines_before_training(tmp_path):
    app = App(tmp_path, ONE_SHOT | {"clients.quorum": 2})
    app.change(0, teacher=lambda: nn.Linear(2, 3))
    assert accuracy(app.run().student) > 0.85
    assert {kind for kind, _ in app.requests} <= {"query.join", "query.describe"}


class WordCounts(nn.Linear):
    def forward(self, texts):
        counts = [[text.count(word) for word in ("dull", "kind")] for text in texts]
        return super().forward(torch.tensor(counts).float())


@pytest.mark.slow
def test_module_reads_texts(tmp_path):
    data = {"source": reviews(9)[["text"]], "labeled": False, "transfer": {"num_augmented": 0}}
    student = {"model": WordCounts(2, 2), "max_steps": 40, "learning_rate": 0.2}
    scenario = COMMON | {
        "data": data,
        "student": student,
        "algorithm": ANCHORED,
    }
    result = App(tmp_path, scenario, map(reviews, range(3))).run()
    assert result.student.predict(["dull", "kind"]).tolist() == CLASSES
    assert not failed_clients(result)


@pytest.mark.slow
def test_topics(tmp_path):
    topics = {"student": {"num_topics": 4}, "vocabulary": {"max_size": 100}}
    scenario = {"data": {}, "clients.count": 3, "topics": topics}
    policy = {"allow_without_dp": True, "allow": ["defaults", "cluster_sums"]}
    result = App(tmp_path, scenario, themed_sites().values(), policy=policy).run()
    assert len(themes_of(result.student)) == 4


@pytest.mark.slow
def test_plugin_algorithm_runs_with_secure_aggregation(tmp_path):
    scenario = COMMON | {
        "data.schema": SCHEMA,
        "teacher": "mlp",
        "plugins": [write_my_fd(tmp_path / "one")],
    }
    del scenario["clients.evaluate_student"]
    scenario |= {"algorithm": {"name": "my-fd", "rounds": 2}, "privacy.secure_aggregation": True}
    app = App(
        tmp_path, scenario, policy=ONE_ROUND | {"allow": ["my-fd.class_means", "exact_statistics"]}
    )
    app.change(0, scenario=scenario | {"plugins": [write_my_fd(tmp_path / "other")]})
    assert np.diag(app.run().arrays["class_means"]).min() > 0.7
    assert app.request("query.secagg_unmask")


@pytest.mark.slow
def test_interrupted_run_resumes_with_other_node_ids(tmp_path):
    def interrupt(message, context, call_next):
        if app.requests[-1][1].get(ROUND) == 1:
            raise KeyboardInterrupt
        return call_next(message, context)

    app = App(tmp_path, SYNTHETIC | {"teacher.max_steps": 10})
    with pytest.raises(KeyboardInterrupt):
        app.connect(interrupt).run()
    app.nodes.reverse()
    resumed = app.connect().run({"run.timeout": 7200}).student.predict_proba(ROWS)
    num_requests = len(app.requests)

    shutil.rmtree(tmp_path / "server")
    np.testing.assert_array_equal(app.connect().run().student.predict_proba(ROWS), resumed)
    assert len(app.requests) > num_requests


@pytest.mark.slow
def test_misconfigured_node_costs_only_its_own_contribution(tmp_path):
    app = App(tmp_path, UNWEIGHTED | {"clients.quorum": 2})
    app.change(0, data=SITES[0].drop(columns="label"))
    result = app.run()
    assert accuracy(result.student) > 0.85
    assert any("site-0" in warning for warning in result.warnings)


@pytest.mark.slow
def test_nodes_evaluate_the_student_on_their_test_sets(tmp_path):
    scenario = UNWEIGHTED | {"clients.evaluate_student": True}
    policy = ONE_ROUND | {"allow": ["defaults", "student_evaluation"]}
    result = App(tmp_path, scenario, policy=policy, test=SITES[1]).run()
    scores = read_json(result.seeds[0].result)["client_evaluation"]["scores"]
    assert scores["num_samples"] == pytest.approx(900, abs=30) and scores["accuracy"] > 0.9


@pytest.mark.slow
def test_late_node_is_awaited_until_the_timeout(tmp_path):
    app = App(tmp_path, UNWEIGHTED)
    nodes = app.grid.get_node_ids()
    app.grid.get_node_ids = lambda: nodes[:2]
    with raises(QuorumError, key="clients.count"):
        app.run({"run.timeout": 0.01})
    answers = iter([nodes[:2]])
    app.grid.get_node_ids = lambda: next(answers, nodes)
    assert not failed_clients(app.run())


def test_malformed_enrollment_names_its_node(tmp_path):
    def corrupt(message, context, call_next):
        reply = call_next(message, context)
        if context.node_id == 11:
            reply.content = description_content({"member": '{"name": "../x"}'})
        return reply

    with raises(QuorumError, key="clients.count", mentions="Node 11"):
        App(tmp_path, ONE_SHOT).connect(corrupt).run()


@pytest.mark.parametrize("key", ["name", "folder"])
def test_nodes_must_be_distinct(key, tmp_path):
    app = App(tmp_path, ONE_SHOT)
    app.change(1, **{key: getattr(app.nodes[0], key)})
    with raises(DeployError, code="member_exists"):
        app.run()


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"seeds": [0, 1]}, "seeds"),
        ({"student.epochs": 0}, "student.epochs"),
        ({"student": nn.Linear(2, 3)}, "student"),
        ({"student": nn.Linear(2, 2), "method": "lelp"}, "student"),
    ],
)
def test_invalid_scenario_is_refused_before_any_request(changes, key, tmp_path):
    app = App(tmp_path, ONE_SHOT | changes)
    with raises(ValueError, key=key):
        app.run()
    assert not app.requests


@pytest.mark.slow
def test_messages_do_not_expire_before_the_timeout(tmp_path):
    lifetimes = set()

    def record(message, context, call_next):
        lifetimes.add(message.metadata.ttl)
        return call_next(message, context)

    two_days = 48 * 3600
    App(tmp_path, UNWEIGHTED).connect(record).run({"run.timeout": two_days})
    assert lifetimes == {two_days}
