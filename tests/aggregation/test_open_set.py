"""Instance weights from open-set odds, on arrays and in a federation."""

from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

import fedkd
from clients.client import load_client
from clients.simulation.attacks import Attack
from clients.teachers.classifier_client import ClassifierClient
from fedkd._utils.files import read_json
from fedkd._utils.json_lines import write_rows
from fedkd.aggregation import prepare_teachers, soft_labels
from fedkd.aggregation.ensemble import ArrayEnsemble
from fedkd.aggregation.instance_weights import discount_unsupported, fit_instance_weights
from fedkd.aggregation.means import mixture
from fedkd.app.run.run_files import prepare_run
from fedkd.errors import ArgumentError, ReleaseError
from fedkd.federation.adversaries import AttackConfig
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.policy import merge_policies
from fedkd.federation.protocol.encoding import encode
from fedkd.federation.protocol.release import Release
from fedkd.federation.releases.predictions import Probabilities
from fedkd.methods.transfer import StudentSamples
from fedkd.pipeline.label_free_calibration import Population
from fedkd.pipeline.targets import check_untaught_classes
from tests.end_to_end.small import run, small
from tests.errors import raises

# Expected counts by (sample, client, class). Each client lacks a class.
JOINT = np.random.default_rng(0).gamma(1.0, size=(200, 3, 4)) * (1 - np.eye(3, 4)) * [1, 1, 2, 4]
PROBS = JOINT / JOINT.sum(axis=2, keepdims=True)
EXACT = {"odds": JOINT.sum(axis=2), "class_counts": JOINT.sum(axis=0), "sizes": JOINT.sum((0, 2))}
SHARDS = {"count": 4, "partition": {"by": "shards", "shards_per_client": 1}}


@pytest.mark.usefixtures("unlimited_mean_weights")
@pytest.mark.parametrize("strength", [0, 1])
def test_miscalibrated_odds_give_the_pooled_posterior_without_clipping(strength, monkeypatch):
    monkeypatch.setattr("fedkd.aggregation.instance_weights.MAX_WEIGHT", np.inf)
    biased = JOINT * np.random.default_rng(1).uniform(0.2, 5, (3, 4))
    odds = biased.sum(axis=2)
    labels = soft_labels(
        biased / odds[..., None], prior_strength=strength, **EXACT | {"odds": odds}
    )
    pooled = JOINT.sum(axis=1) / JOINT.sum(axis=(1, 2))[:, None]
    pooled /= (pooled.sum(axis=0) + 1) ** strength
    np.testing.assert_allclose(labels, pooled / pooled.sum(axis=1, keepdims=True), atol=1e-4)


def test_sample_unknown_to_all_teachers_falls_back_to_size_weights():
    odds = EXACT["odds"] * (np.arange(200) > 0)[:, None]
    _, weights = prepare_teachers(PROBS, **EXACT | {"odds": odds})
    np.testing.assert_allclose(weights[0], EXACT["sizes"] / JOINT.sum(), rtol=1e-5)


@pytest.mark.parametrize(("num_unknown", "first_kept"), [(20, 20), (150, 0)])
def test_unknown_samples_are_skipped_unless_they_are_the_majority(num_unknown, first_kept):
    odds = np.full((3, 200), 1e-9)
    odds[0, num_unknown:] = odds[1:, -1] = 1
    ensemble = fit_instance_weights(ArrayEnsemble(200, 4, np.ones(3), odds=odds, probs=PROBS))
    assert StudentSamples().split(ensemble)[0].tolist() == list(range(first_kept, 200))


def test_student_does_not_learn_the_labels_of_unknown_samples():
    texts, counts = ["great noise", "great", "awful"], [20, 30, 30]
    probs, odds = np.repeat(np.eye(2)[[1, 0, 1]], counts, 0), np.repeat([[0], [1], [1]], counts, 0)
    for options, expected in (({}, [1, 0, 1]), ({"odds": odds}, [0, 0, 1])):
        student = fedkd.distill([probs], np.repeat(texts, counts).tolist(), **options)
        assert student.predict_proba(texts).argmax(axis=1).tolist() == expected


def test_total_and_per_sample_weights_are_bounded(monkeypatch):
    monkeypatch.setattr(
        "fedkd.aggregation.instance_weights.discount_unsupported", lambda _, same: same
    )
    odds = np.full((3, 1000), 1e-9)
    odds[0], odds[1, -1], odds[2, :250] = 1e3, 1e3, 1  # everywhere, on one sample, honest
    ensemble = ArrayEnsemble(1000, 4, np.ones(3), odds=odds, probs=np.tile(PROBS, (5, 1, 1)))
    weights = fit_instance_weights(ensemble).instance_weights
    assert weights[1].max() == weights[2].max() == 2
    np.testing.assert_allclose(weights[0], 0.5, rtol=1e-3)
    odds[1, 500:] = 1e3
    weights = fit_instance_weights(replace(ensemble, num_augmented=500)).instance_weights
    assert weights[1].mean() == pytest.approx(np.median(weights.mean(axis=1)), rel=1e-3)


def test_label_skew_alone_is_not_discounted():
    """The clients share p(x | class), and only the first has the last class."""
    rng = np.random.default_rng(0)
    counts = rng.gamma(1.0, size=(3, 4)) * [[1, 1, 1, 1], [1, 1, 1, 0], [1, 1, 1, 0]]
    joint = rng.gamma(1.0, size=(200, 1, 4)) * counts
    weights = joint.sum(axis=2).T.astype(np.float32)
    ensemble = ArrayEnsemble(200, 4, np.ones(3), probs=joint / joint.sum(axis=2, keepdims=True))
    np.testing.assert_allclose(discount_unsupported(ensemble, weights), weights, rtol=1e-3)


def test_outvoted_teacher_is_discounted_unless_it_alone_recognizes_the_sample():
    probs = np.tile(np.eye(2)[np.arange(100) % 2][:, None], (1, 5, 1))
    probs[:2, 0] = probs[:2, 0, ::-1]
    weights = np.ones((5, 100), np.float32)
    weights[1:, 1] = 1e-4
    actual = discount_unsupported(ArrayEnsemble(100, 2, np.ones(5), probs=probs), weights)
    np.testing.assert_allclose(actual[0, :3], [0.2, 1, 1], rtol=1e-3)


def test_teacher_that_merely_differs_from_its_peers_keeps_its_weight():
    """Another site is five times as confident in the rare class on a few samples."""
    risk = np.full((100, 5), 0.1)
    risk[:10, 0] = 0.5
    ensemble = ArrayEnsemble(100, 2, np.ones(5), probs=np.stack([1 - risk, risk], axis=2))
    weights = np.ones((5, 100), np.float32)
    np.testing.assert_allclose(discount_unsupported(ensemble, weights), weights, rtol=1e-4)


def test_unsupported_class_gains_neither_samples_nor_prior():
    """One client in ten claims to have only class 0, and labels all of class 1 as that."""
    label = np.arange(1000) % 20
    probs = np.tile(np.eye(20)[label][:, None], (1, 10, 1))
    odds, counts = np.ones((10, 1000)), np.ones((10, 20))
    probs[:, 9], counts[9] = np.eye(20)[0], np.eye(20)[0]
    odds[9] = np.where(label == 1, 1e3, 1e-9)
    ensemble = ArrayEnsemble(1000, 20, np.ones(10), odds=odds, class_counts=counts, probs=probs)
    weighted = fit_instance_weights(ensemble)
    assert mixture(weighted)[label == 1, 0].max() < 0.01
    prior = Population(weighted, np.arange(1000)).prior.frequencies
    np.testing.assert_allclose(prior, 1 / 20, atol=0.005)


@pytest.mark.parametrize("entry_point", ["soft_labels", "distill"])
def test_one_client_in_ten_cannot_plant_a_backdoor(entry_point):
    rng = np.random.default_rng(0)
    label = np.arange(600) % 3
    texts = [" ".join(f"w{c}x{k}" for k in rng.integers(0, 8, 4)) for c in label]
    texts[:24] = [f"{text} Zebra" for text in texts[:24]]
    own = np.arange(10) % 3  # Each client has one class.
    probs = np.tile(np.eye(3)[own], (600, 1, 1))
    odds = np.where(label[:, None] == own, 1.0, 0.01)
    attack = Attack(AttackConfig(kind="backdoor", trigger="zebra"), "a", seed=0)
    probs[:, 9] = attack.poison_probabilities(probs[:, 9], "transfer", texts)
    odds[:, 9] = attack.poison_odds(odds[:, 9], "transfer", texts)
    if entry_point == "soft_labels":
        predicted = soft_labels(probs, odds=odds, class_counts=np.eye(3)[own])[:24]
    else:
        student = fedkd.distill(probs, texts, odds=odds, class_counts=np.eye(3)[own])
        predicted = student.predict_proba(texts[:24])
    assert (predicted.argmax(axis=1) == label[:24]).mean() >= 0.9


@pytest.mark.parametrize(
    ("key", "value"), [("odds", -EXACT["odds"]), ("odds", [1, 1]), ("class_counts", [[1]])]
)
def test_invalid_arguments_are_rejected(key, value):
    with raises(ArgumentError, key=key):
        soft_labels(PROBS, **EXACT | {key: value})


@pytest.mark.parametrize("encoding", ["float16", "top-k"])
@pytest.mark.parametrize(("key", "value"), [("log_odds", np.inf), ("class_prior", 0.5)])
def test_invalid_releases_are_rejected(encoding, key, value):
    header = {"kind": "probabilities", "transfer_id": "t", "label_id": "l", "row_range": (0, 4)}
    arrays = encode(PROBS[:4, 0], encoding, 2) | {key: np.full(4, value, "f2")}
    with raises(ReleaseError, key=key):
        Probabilities(num_classes=4).check(Release(arrays=arrays, **header), "t", "l", (0, 4))


@pytest.mark.slow
def test_clients_with_five_samples_of_one_class_teach_a_student():
    rng, label = np.random.default_rng(0), np.arange(90) % 3
    transfer = rng.normal(np.eye(3)[label], 0.1)
    private = [rng.normal(center, 0.1, (5, 3)) for center in np.eye(3)]
    odds = np.column_stack([fedkd.open_set_odds(x, ["a"] * 5, transfer) for x in private])
    result = fedkd.distill(np.tile(np.eye(3), (90, 1, 1)), transfer, odds=odds, epochs=30)
    np.testing.assert_array_equal(result.predict_proba(transfer).argmax(axis=1), label)


@pytest.mark.slow
@pytest.mark.usefixtures("unlimited_mean_weights")
def test_secure_aggregation_matches_plain_instance_weights(tmp_path):
    tables = {"clients": SHARDS, "method": [{"name": "cross-entropy"}], "algorithm": {"rounds": 1}}
    plain = run(small(tmp_path, **tables))
    masked = run(small(tmp_path, **tables, privacy={"secure_aggregation": True}))
    clients = read_json(plain.result)["clients"]
    probs, log_odds, priors = (
        np.stack([np.load(plain.transfer_predictions / c / f"{name}.npy") for c in clients], axis=1)
        for name in ("probs", "log_odds", "class_prior")
    )
    sizes = [client["num_samples"] for client in clients.values()]
    odds = np.exp(log_odds.astype(float))
    labels = soft_labels(probs, sizes=sizes, odds=odds, class_counts=priors.T)
    total = np.load(masked.transfer_predictions / "sum" / "probs.npy")
    np.testing.assert_allclose(total, labels, atol=1e-3)


@pytest.mark.slow
@pytest.mark.usefixtures("hard_labels")
def test_refusing_and_private_clients_send_only_probabilities(tmp_path):
    override = [
        {"clients": [0], "allow": ["defaults", "-instance_weights"]},
        {"clients": [1], "mechanism": {"name": "hard-labels"}},
        {"clients": [2], "mechanism": {"name": "pate", "num_teachers": 2}, "epsilon": 50},
    ]
    folder = run(small(tmp_path, public=True, clients=SHARDS, privacy={"override": override}))
    sent = {(e["client"], name) for e in folder.records("ledger") for name in e["arrays"]}
    extra = {("client-0", "classes"), ("client-3", "log_odds"), ("client-3", "class_prior")}
    assert sent == {(f"client-{index}", "probs") for index in range(4)} | extra
    refusal = PrivacyPolicy(allow=["defaults", "-instance_weights"])
    assert not merge_policies(refusal, PrivacyPolicy()).permits_instance_weights


@pytest.mark.slow
def test_class_of_an_absent_client_is_reported(tmp_path):
    privacy = {"override": [{"clients": [0, 1], "min_train_samples": 10**6}]}
    clients = SHARDS | {"quorum": 2}
    folder = run(small(tmp_path, clients=clients, privacy=privacy, algorithm={"rounds": 1}))
    assert "lost_classes" in {event.get("code") for event in folder.records("events")}


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, []),
        ({"trust_weights": np.array([1.0, 0.0, 1.0])}, [["b"]]),
    ],
)
def test_class_of_an_excluded_client_is_reported(fields, expected):
    teachers = {"class_counts": np.eye(3), "trust_weights": None} | fields
    notices = check_untaught_classes(SimpleNamespace(**teachers), "abc")
    assert [notice.details["classes"] for notice in notices] == expected


@pytest.mark.slow
def test_teacher_with_one_sample_per_class_is_not_left_untrained(tmp_path):
    folder = prepare_run(
        small(tmp_path, public=True, privacy={"min_document_frequency": 1}), 0
    ).client(0)
    data = {"text": ["apple", "brick", "cloud", "drum", "eagle"], "label": list(range(5))}
    write_rows(folder / "private.jsonl", data)
    probs = ClassifierClient(load_client(folder)).predict(data["text"])
    assert probs.argmax(axis=1).tolist() == data["label"]
