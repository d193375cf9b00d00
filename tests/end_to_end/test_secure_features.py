"""Secure aggregation with rounds and a server teacher, against unmasked runs."""

from dataclasses import replace

import numpy as np
import pytest

from clients.teachers.classifier_client import ClassifierClient
from fedkd._utils.files import read_json
from fedkd.algorithms import Total
from fedkd.errors import QuorumError
from fedkd.federation.privacy.ledger_comparison import check_ledgers_match, compare_ledgers
from fedkd.federation.run_directory import RunDirectory
from server import runtime
from server.classifier_server import ClassificationServer
from server.steps import input_delivery
from server.steps.secure_sums import SecureAggregationServer
from tests.end_to_end.dropouts import DropoutClients
from tests.end_to_end.small import run, small, write_server_csv
from tests.errors import codes, events, raises

pytestmark = pytest.mark.slow

SECURE = {"secure_aggregation": True}
# Tuning the correction on the sum would differ from tuning it on each teacher.
UNTUNED = {"prior_correction": "none"}


def five_clients(out, **changes):
    transfer = {"from": "train", "max_samples": 60, "num_augmented": 0}
    values = {
        "data": {"source": "generated:moods", "transfer": transfer, "max_samples": 300},
        "clients": {"count": 5, "partition": {"by": "dirichlet", "alpha": 0.5}, "quorum": 3},
        "teacher": {"model": "bow", "epochs": 2, "num_features": 512},
        "student": {"model": "bow", "epochs": 1, "num_features": 512},
        "method": [{"name": "cross-entropy"}],
        "aggregation": UNTUNED | {"instance_weights": "none"},
        "release": {"encoding": "float32"},
        "run": {"output_dir": str(out), "chunk_size": 1000, "max_retries": 0},
    }
    return small(out, **values | changes)


def rounds(count=2, **settings):
    return {
        "name": "consensus",
        "rounds": count,
        "digest_epochs": 1,
        "revisit_epochs": 1,
        **settings,
    }


@pytest.fixture
def soft_labels(monkeypatch, unlimited_mean_weights):
    """Return a function that runs a scenario and returns the soft labels of each round."""
    distill, labels = ClassificationServer.distill, []

    def record(server, teachers):
        distill(server, teachers)
        labels.append(teachers.method.ensemble(teachers.view, teachers.space))

    def run_and_record(scenario, **options):
        labels.clear()
        return run(scenario, **options), np.array(labels)

    monkeypatch.setattr(ClassificationServer, "distill", record)
    # Unmasked runs are the oracle, so their teachers must train by the same rule.
    monkeypatch.setattr("clients.teachers.retraining.must_change_teacher", lambda _: True)
    return run_and_record


@pytest.mark.parametrize("settings", [rounds(3), rounds(samples_per_round=30)])
def test_secure_rounds_match_unmasked_rounds(settings, soft_labels, tmp_path):
    _, expected = soft_labels(five_clients(tmp_path, algorithm=settings))
    folder, actual = soft_labels(five_clients(tmp_path, algorithm=settings, privacy=SECURE))
    assert len(actual) == settings["rounds"] and np.abs(expected[1] - expected[0]).max() > 0.01
    np.testing.assert_allclose(actual, expected, atol=1e-4)  # The consensus is rounded to float16.
    assert "teachers-mean" in read_json(folder.result)["baselines"]
    assert {path.name for path in folder.root.glob("rounds/*/*_predictions/*")} == {"sum"}
    check_ledgers_match(compare_ledgers(folder.root))


def test_secure_rounds_with_a_server_teacher_need_no_test_set(soft_labels, tmp_path):
    transfer = {"from": "train", "max_samples": 60, "num_augmented": 0}
    changes = {
        "data": {
            "source": "generated:moods",
            "transfer": transfer,
            "max_samples": 300,
            "test_size": 0,
        },
        "server": {"max_samples": 60},
        "algorithm": rounds(),
    }
    _, expected = soft_labels(five_clients(tmp_path, **changes))
    _, actual = soft_labels(five_clients(tmp_path, privacy=SECURE, **changes))
    np.testing.assert_allclose(actual, expected, atol=1e-4)


@pytest.mark.parametrize(
    ("weights", "aggregation"),
    [("size", UNTUNED), ("bias", {"instance_weights": "none", "prior_strength": 0.5})],
)
def test_server_teacher_is_added_after_the_sum(
    weights, aggregation, soft_labels, tmp_path, monkeypatch
):
    # A sum hides each teacher's classes, so only the unmasked run could merge those exactly.
    monkeypatch.setattr(ClassifierClient, "_declares_classes", False)
    changes = {
        "server": {"source": str(write_server_csv(tmp_path / "server.csv")), "max_samples": 60},
        "method": [{"name": "cross-entropy", "weights": weights}],
        "aggregation": aggregation,
    }
    if weights == "bias":
        assert five_clients(tmp_path, privacy=SECURE, **changes).plan.algorithm.name == "one-shot"
    changes["algorithm"] = {"name": "one-shot"}
    _, expected = soft_labels(five_clients(tmp_path, **changes))
    folder, actual = soft_labels(five_clients(tmp_path, privacy=SECURE, **changes))
    np.testing.assert_allclose(actual, expected, atol=1e-4)
    clients_only = np.load(folder.transfer_predictions / "sum" / "probs.npy")
    assert np.abs(clients_only - expected).max() > 0.005


def test_rounds_keep_the_first_survivors_and_wait_for_them(tmp_path):
    aggregation = UNTUNED | {"instance_weights": "none"}
    scenario = five_clients(tmp_path, algorithm=rounds(), privacy=SECURE, aggregation=aggregation)
    # Client 0 misses the first sum. Client 1 uploads both sets, and then fails in the next round.
    app = DropoutClients({(0, "predict_transfer"): 0, (1, "predict_transfer"): 1})
    with raises(QuorumError, code="too_few_survivors", value=3):
        run(scenario, client_app=app)
    sums = events(run(scenario), event="secure aggregation", set="transfer")
    assert [event["clients"] for event in sums] == [[f"client-{i}" for i in range(1, 5)]] * 2


def test_one_exhausted_budget_ends_secure_rounds(tmp_path):
    mechanism = {"name": "dp-sgd", "noise_multiplier": 4.0, "steps": 1}
    privacy = SECURE | {"mechanism": mechanism, "override": [{"clients": [0], "epsilon": 1.2}]}
    folder = run(five_clients(tmp_path, algorithm=rounds(), privacy=privacy))
    assert "rounds_out_of_budget" in codes(folder.warnings())


def change_terms(monkeypatch, round_index, change):
    """Make the server change the fields of its secure aggregations in one round."""
    honest = SecureAggregationServer.run

    def hostile(server, *arguments):
        if (server.dispatcher.folder.round or 0) == round_index:
            server = replace(server, **change(server))
        return honest(server, *arguments)

    monkeypatch.setattr(SecureAggregationServer, "run", hostile)


def refusals(scenario, num_opened):
    """Run until the clients block a sum, and return the keys of their refusals by client."""
    with pytest.raises(QuorumError):
        run(scenario)
    folder = RunDirectory(scenario.folder(0))
    assert len(events(folder, event="secure aggregation", set="transfer")) == num_opened
    return {event["client"]: event["key"] for event in events(folder, event="unusable reply")}


@pytest.mark.parametrize(("attack", "key"), [("other-labels", "history"), ("skip", "session")])
def test_server_cannot_treat_one_teacher_differently(attack, key, tmp_path, monkeypatch):
    honest_send, honest_sum = input_delivery.send_values, runtime.GridFederation.sum

    def send_other_labels(dispatcher, requests, values, *rest):
        victim = requests[0].client
        crafted = np.full(len(values[victim]) // 2, 1 / 7, np.float16).tobytes()
        return honest_send(dispatcher, requests, values | {victim: crafted}, *rest)

    def skip(federation, name, index, among=None):
        if name != "codistill":
            return honest_sum(federation, name, index, among)
        return Total((among[0], *honest_sum(federation, name, index, among[1:]).clients))

    if attack == "skip":
        monkeypatch.setattr(runtime.GridFederation, "sum", skip)
    else:
        monkeypatch.setattr(input_delivery, "send_values", send_other_labels)
    scenario = five_clients(tmp_path, algorithm=rounds(), privacy=SECURE)
    assert refusals(scenario, num_opened=1) == {"client-0": key}


def test_server_cannot_leave_a_client_out_of_a_later_round(tmp_path, monkeypatch):
    change_terms(monkeypatch, 1, lambda server: {"members": sorted(server.members)[1:]})
    scenario = five_clients(tmp_path, algorithm=rounds(), privacy=SECURE)
    assert set(refusals(scenario, num_opened=1).values()) == {"members"}


@pytest.mark.parametrize(
    ("round_index", "settings", "key"),
    [
        (0, {"total_samples": 2**40}, "total_samples"),  # rounds the smaller clients to zero
        (0, {"weights": "uniform"}, "weights"),
        (0, {"prior_strength": 1.0}, "prior_strength"),
        (1, {"total_samples": 10_000}, "weights-transfer"),
    ],
)
def test_server_cannot_choose_the_weights(round_index, settings, key, tmp_path, monkeypatch):
    change_terms(monkeypatch, round_index, lambda server: {"settings": server.settings | settings})
    aggregation = UNTUNED | {"instance_weights": "none"}
    scenario = five_clients(tmp_path, algorithm=rounds(), privacy=SECURE, aggregation=aggregation)
    assert list(refusals(scenario, num_opened=round_index).values()) == [key] * 5
