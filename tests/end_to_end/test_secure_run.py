"""End-to-end tests of secure aggregation: correctness, confidentiality and client dropout."""

import json
from pathlib import Path

import numpy as np
import pytest

from clients.client import load_client
from clients.step_runner import serve_step
from fedkd._utils.files import read_json
from fedkd._utils.json_lines import read_jsonl
from fedkd.aggregation.config import AggregationConfig
from fedkd.aggregation.ensemble import PROB_FLOOR
from fedkd.aggregation.means import mixture
from fedkd.aggregation.priors import fit_ensemble
from fedkd.aggregation.weights import scheme_weights
from fedkd.app.audit.run import audit_seed
from fedkd.app.run.runner import run_scenario
from fedkd.app.run.task_type import make_plan
from fedkd.errors import QuorumError, ReleaseError, ScenarioError
from fedkd.federation._flower.serde import decode_content
from fedkd.federation.privacy.ledger import comparable_fields
from fedkd.federation.privacy.ledger_comparison import check_ledgers_match, compare_ledgers
from fedkd.federation.privacy.secure_aggregation.fixed_point import SumWeighting
from fedkd.federation.privacy.secure_aggregation.weighting import (
    SecureAggregationPlan,
    plan_secure_aggregation,
)
from fedkd.federation.protocol.messages import parse_request
from fedkd.federation.protocol.prediction_reader import TeacherPredictions
from fedkd.methods import parse_methods
from tests.end_to_end.dropouts import DropoutClients
from tests.end_to_end.small import run, small
from tests.errors import codes, events, raises
from tests.wire import expand_bytes

# Each test compares several runs.
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("few_test_texts")]

SECURE = {"secure_aggregation": True}
WEIGHTS = "norm"
# Calibration estimates the class frequencies from each teacher's predictions, which masking hides.
METHODS = [
    {"name": "cross-entropy", "weights": WEIGHTS, "calibration": "none"},
    {"name": "knot", "objective": "mixture", "weights": WEIGHTS, "calibration": "none"},
]


def ten_clients(out: Path, chunk_size: int = 500, **changes):
    transfer = {"from": "train", "max_samples": 150, "num_augmented": 0}
    values = {
        "data": {"source": "generated:moods", "transfer": transfer, "max_samples": 550},
        "clients": {"count": 10, "partition": {"by": "dirichlet", "alpha": 0.3}, "quorum": 6},
        "teacher": {"model": "bow", "epochs": 2},
        "student": {"model": "bow", "epochs": 1},
        "method": METHODS,
        "algorithm": {"name": "one-shot"},
        # Tuning the correction on the aggregate would differ from tuning it without masking.
        "aggregation": {"prior_correction": "none", "instance_weights": "none"},
        "run": {"output_dir": str(out), "chunk_size": chunk_size, "max_retries": 0},
    }
    return small(out, **values | changes)


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    return run(ten_clients(tmp_path_factory.mktemp("plain")))


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    scenario = ten_clients(tmp_path_factory.mktemp("secure"), privacy=SECURE)
    messages = []
    tap = lambda direction, message, data: messages.append((direction, message.metadata, data))  # noqa: E731
    return run(scenario, tap=tap), messages, scenario


def mixture_of(folder, names):
    """Return the weighted mean of the named clients' predictions in an unmasked run."""
    raw = [
        np.load(folder.transfer_predictions / name / "probs.npy").astype(np.float64)
        for name in names
    ]
    probs = np.stack(raw) + PROB_FLOOR
    probs /= probs.sum(axis=-1, keepdims=True)
    weights = scheme_weights(WEIGHTS, probs, np.ones(len(names)))
    return np.einsum("tr,trc->rc", weights, probs)


def load_aggregate(folder):
    stored = (
        np.load(folder.transfer_predictions / "sum" / "probs.npy").astype(np.float64) + PROB_FLOOR
    )
    return stored / stored.sum(axis=1, keepdims=True)


def secagg_event(folder):
    (event,) = events(folder, event="secure aggregation", set="transfer")
    return event


def test_secure_aggregate_matches_unmasked_run(plain, secure):
    folder, *_ = secure
    names = sorted(read_json(plain.result)["clients"])
    assert np.abs(load_aggregate(folder) - mixture_of(plain, names)).max() <= 1e-7
    actual, expected = read_json(folder.result), read_json(plain.result)
    assert set(actual["methods"]) == set(expected["methods"])
    for key, scores in actual["methods"].items():
        assert scores["nll"] == pytest.approx(expected["methods"][key]["nll"], abs=1e-3)
        assert scores["accuracy"] == pytest.approx(expected["methods"][key]["accuracy"], abs=0.01)
    assert actual["baselines"]["teachers-mean"]["nll"] == pytest.approx(
        expected["baselines"]["teachers-mean"]["nll"], abs=1e-6
    )


def test_class_prior_correction_is_applied_before_secure_aggregation(plain, tmp_path):
    aggregation = {"instance_weights": "none", "prior_strength": 0.5}
    folder = run(ten_clients(tmp_path, privacy=SECURE, aggregation=aggregation))
    names = tuple(sorted(read_json(plain.result)["clients"]))
    store = {"folder": plain.transfer_predictions, "clients": names, "client_sizes": np.ones(10)}
    predictions = fit_ensemble(
        TeacherPredictions(num_samples=150, num_classes=7, **store),
        AggregationConfig(**aggregation),
    )
    expected = mixture(predictions, WEIGHTS)
    assert np.abs(load_aggregate(folder) - expected).max() <= 1e-6
    assert np.abs(expected - mixture_of(plain, names)).max() > 0.002


@pytest.mark.parametrize(
    ("reply_limits", "num_dropped"),
    [
        ({(2, "predict_transfer"): 0}, 1),
        ({(2, "predict_transfer"): 1, (5, "predict_transfer"): 2}, 2),
        ({(2, "query.secagg_unmask"): 0, (5, "query.secagg_unmask"): 0}, 0),
        ({(4, "query.secagg_shares"): 0}, 1),
    ],
    ids=["after-sharing", "between-chunks", "before-unmasking", "before-sharing"],
)
def test_secure_aggregate_is_correct_after_client_dropout(
    plain, tmp_path, reply_limits, num_dropped
):
    app = DropoutClients(reply_limits | {(0, "query.none"): 0})
    folder = run(ten_clients(tmp_path, 64, privacy=SECURE), client_app=app)
    survivors = secagg_event(folder)["clients"]
    assert len(survivors) == 10 - num_dropped
    lost = {index for (index, kind) in reply_limits if kind != "query.secagg_unmask"}
    assert not any(f"client-{index}" in survivors for index in lost)
    expected = mixture_of(plain, survivors)
    assert np.abs(load_aggregate(folder) - expected).max() <= 1e-7
    assert bool(num_dropped) == ("secagg_dropout" in codes(folder.warnings()))


def test_secure_aggregation_messages_contain_no_individual_predictions_or_secrets(secure, plain):
    folder, messages, _ = secure
    assert [p.name for p in folder.transfer_predictions.iterdir()] == ["sum"]
    assert [p.name for p in folder.test_predictions.iterdir()] == ["sum"]
    kinds = {metadata.message_type for _, metadata, _ in messages}
    assert kinds == {
        "query.describe",
        "query.secagg_keys",
        "query.secagg_shares",
        "query.secagg_confirm",
        "train.step",
        "query.secagg_unmask",
    }
    stream = b"\0".join(expand_bytes(data) for _, _, data in messages)
    for index in range(10):
        for file in (folder.client(index) / "predictions").glob("*.npy"):
            assert np.load(file)[:4].tobytes() not in stream
        secrets = folder.client(index) / "secure" / _session(folder) / "secrets.json"
        assert secrets.stat().st_mode & 0o077 == 0
        for secret in read_json(secrets).values():
            assert secret.encode() not in stream and bytes.fromhex(secret) not in stream
    actual = {e["request"]: comparable_fields(e) for e in folder.records("ledger")}
    expected = {
        e["request"]: comparable_fields(e)
        for i in range(10)
        for e in read_jsonl(folder.client(i) / "ledger.jsonl")
    }
    assert actual == expected
    kinds = {"describe", "train", "secagg_keys", "secagg_shares", "masked", "secagg_unmask"}
    assert {e["kind"] for e in expected.values()} == kinds
    check_ledgers_match(compare_ledgers(folder.root))


def _session(folder):
    return next(p.name for p in (folder.root / "secure").iterdir() if p.name[:2] == "tr")


def test_secure_aggregation_is_idempotent_and_rejects_changed_weights_or_participants(secure):
    folder, messages, _ = secure
    fields = {}
    for direction, metadata, data in messages:
        if direction == "down" and metadata.dst_node_id == 10:
            request = parse_request(decode_content(data))
            if request.get("set") == "transfer":
                fields.setdefault(metadata.message_type, request)
    client, masked = load_client(folder.client(0)), fields["train.step"]
    one, two = serve_step(client, masked), serve_step(client, masked)
    assert (one.arrays["masked"] == two.arrays["masked"]).all()
    terms = json.loads(masked["terms"])
    uniform = terms["settings"] | {"weights": "uniform"}
    for change in ({"settings": uniform}, {"members": terms["members"][:-1]}):
        with raises(ReleaseError, key="terms"):
            serve_step(client, masked | {"terms": json.dumps(terms | change)})


def test_simulation_without_masks_gives_the_same_integers(secure, tmp_path, monkeypatch):
    monkeypatch.setattr("server.steps.secure_sums.MAX_MASKED_SIMULATION", 9)
    folders = secure[0], run(ten_clients(tmp_path, privacy=SECURE))
    assert [secagg_event(folder)["masked"] for folder in folders] == [True, False]
    assert np.array_equal(*(np.load(f.root / "secure" / _session(f) / "sum.npy") for f in folders))


def test_run_stops_below_reconstruction_threshold_and_resumes(plain, secure, tmp_path):
    scenario = ten_clients(tmp_path, privacy=SECURE)
    reply_limits = {(index, "query.secagg_unmask"): 0 for index in range(5)}
    with raises(QuorumError, code="too_few_survivors", value=5):
        run_scenario(scenario, client_app=DropoutClients(reply_limits))
    folder = run(scenario)
    names = sorted(read_json(plain.result)["clients"])
    assert np.abs(load_aggregate(folder) - mixture_of(plain, names)).max() <= 1e-7
    fresh, *_ = secure
    # The result is independent of the random keys and of the interruption.
    assert read_json(fresh.result)["hashes"] == read_json(folder.result)["hashes"]
    app = DropoutClients({(index, "predict_transfer"): 1 for index in range(5)})
    with raises(QuorumError, code="too_few_survivors", value=5):
        run_scenario(ten_clients(tmp_path / "few", 64, privacy=SECURE), client_app=app)
    assert all(kind != "query.secagg_unmask" for _, kind in app.seen)


@pytest.mark.slow
def test_transient_faults_do_not_change_secure_aggregate(tmp_path):
    folder = run(ten_clients(tmp_path / "healthy", 64, privacy=SECURE))
    faults = {"rate": 0.3, "stages": ["predict"]}
    faults["kinds"] = ["drop", "crash-before", "crash-after", "corrupt", "nan", "oversize"]
    settings = {"output_dir": str(tmp_path), "chunk_size": 64, "max_retries": 6}
    faulty = run(ten_clients(tmp_path, privacy=SECURE, faults=faults, run=settings))
    assert len(events(faulty, event="unusable reply")) > 20
    assert read_json(faulty.result)["hashes"] == read_json(folder.result)["hashes"]


def test_secure_aggregation_defeats_per_client_inference_attacks(secure, plain):
    """The population distribution minimizes mean KL among estimates shared by all clients."""
    folder, *_ = secure
    masked, unmasked = audit_seed(folder, 60), audit_seed(plain, 60)

    def mean(result, key):
        return np.mean([metrics[key] for metrics in result.label_inference.values()])

    assert masked.secure_aggregation and not unmasked.secure_aggregation
    assert mean(masked, "kl") >= mean(masked, "constant_kl")
    assert mean(masked, "tv") >= mean(masked, "constant_tv") - 0.01
    assert mean(unmasked, "kl") < mean(unmasked, "constant_kl")
    assert mean(unmasked, "tv") < mean(masked, "tv")
    assert all("cooperative-lira" not in attacks for attacks in masked.membership.values())


@pytest.mark.parametrize(
    ("change", "key"),
    [
        ({"method": [{"name": "knot", "objective": "sum"}]}, "privacy.secure_aggregation"),
        ({"method": [{"name": "knot", "objective": "barycenter"}]}, "privacy.secure_aggregation"),
        ({"method": [{"name": "logit-average"}]}, "privacy.secure_aggregation"),
        ({"method": [{"name": "symmetric-kl"}]}, "privacy.secure_aggregation"),
        (
            {"method": [{"name": "cross-entropy", "normalize_weights": False}]},
            "method.0.normalize_weights",
        ),
        ({"privacy": SECURE | {"max_colluding": 0.9}}, "privacy.max_colluding"),
        ({"privacy": SECURE | {"min_clients": 11}}, "privacy.min_clients"),
        ({"clients": {"count": 2}}, "clients.count"),
    ],
)
def test_secure_aggregation_rejects_incompatible_settings_before_training(tmp_path, change, key):
    scenario = ten_clients(tmp_path, **{"privacy": SECURE} | change)
    with raises(ScenarioError, key=key):
        make_plan(scenario)
    with raises(ScenarioError, key=key):
        run_scenario(scenario)
    assert not scenario.folder().exists()


def test_differently_weighted_sums_are_never_in_one_run(tmp_path):
    scenario = ten_clients(tmp_path, privacy=SECURE, method=[METHODS[0], {"name": "knot"}])
    sums = [experiment.plan.secure_sum for experiment in scenario.experiments]
    assert [plan.weighting.weights for plan in sums] == [WEIGHTS, "size"]


def test_secure_aggregation_accepts_methods_that_need_only_weighted_mean(tmp_path):
    methods = [
        {"name": "cross-entropy"},
        {"name": "sharpened-average"},
        {"name": "knot", "objective": "mixture"},
        {"name": "kd", "weights": "size"},
    ]
    scenario = ten_clients(tmp_path, privacy=SECURE, method=methods)
    assert plan_secure_aggregation(
        parse_methods(scenario.method),
        scenario.aggregation,
        scenario.privacy,
    ) == SecureAggregationPlan(scenario.privacy, SumWeighting("size"))
    without = ten_clients(tmp_path, method=[{"name": "knot", "objective": "sum"}])
    assert (
        plan_secure_aggregation(
            parse_methods(without.method),
            without.aggregation,
            without.privacy,
        )
        is None
    )
    assert ten_clients(tmp_path).config_hash != ten_clients(tmp_path, privacy=SECURE).config_hash


def test_plan_estimates_masked_upload_size(secure):
    _, messages, scenario = secure
    plan = make_plan(scenario)
    sent = sum(
        len(data)
        for direction, metadata, data in messages
        if direction == "up"
        and metadata.message_type == "train.step"
        and metadata.src_node_id == 10
    )
    assert abs(sent - plan.clients[0].sent_bytes) <= 0.05 * sent
