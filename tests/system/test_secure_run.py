"""Secure aggregation in whole runs: the same students, no single answer, clients that fall silent."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from clients.app import app as client_app
from clients.classification.secure_aggregation import SecureAggregationClient
from clients.client import load_client
from clients.faults import ClientCrashError
from fedkd._flower.serde import decode_content
from fedkd._utils.files import read_json, read_jsonl
from fedkd.aggregation.means import mixture
from fedkd.aggregation.priors import apply_aggregation_config
from fedkd.aggregation.weights import teacher_weights
from fedkd.audit.run import audit_seed
from fedkd.errors import QuorumError, ReleaseError, ScenarioError
from fedkd.experiment.runner import run_scenario
from fedkd.methods import parse_methods
from fedkd.methods.secure_aggregation import SecureAggregationPlan, plan_secure_aggregation
from fedkd.privacy.ledger import comparable_fields
from fedkd.privacy.ledger_comparison import check_ledgers_match, compare_ledgers
from fedkd.protocol.messages import parse_request
from fedkd.protocol.predictions import PROB_FLOOR, TeacherPredictions
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.task import make_plan
from tests.system.small import run, small

pytestmark = pytest.mark.slow  # each compares several runs

SECURE = {"secure_aggregation": True}
WEIGHTS = "confidence"
METHODS = [
    {"name": "cross-entropy", "weights": WEIGHTS},
    {"name": "knot", "objective": "mixture", "weights": WEIGHTS},
]


class Silent:
    """The clients' app, of which some clients do not answer some messages, or only so often."""

    def __init__(self, silent: dict[tuple[int, str], int]):
        self.silent, self.seen = silent, {}

    def __call__(self, message, context):
        key = (int(context.node_config["partition-id"]), message.metadata.message_type)
        self.seen[key] = self.seen.get(key, 0) + 1
        if self.seen[key] > self.silent.get(key, 10**9):
            raise ClientCrashError("silent")
        return client_app(message, context)


def ten(out: Path, **changes):
    transfer = {"from": "train", "max_samples": 150}
    values = {
        "data": {"source": "generated:moods", "transfer": transfer, "max_samples": 550},
        "clients": {"count": 10, "partition": {"by": "dirichlet", "alpha": 0.3}, "quorum": 6},
        "teacher": {"model": "bow", "epochs": 2},
        "student": {"model": "bow", "epochs": 1},
        "method": METHODS,
        "aggregation": {
            "prior_correction": "none"
        },  # a tuned one is tuned on the sum, so that sums differ
        "run": {"output_dir": str(out), "chunk_size": 64, "max_retries": 0},
    }
    return small(out, **values | changes)


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    return run(ten(tmp_path_factory.mktemp("plain")))


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    scenario = ten(tmp_path_factory.mktemp("secure"), privacy=SECURE)
    messages = []
    tap = lambda way, message, data: messages.append((way, message.metadata, data))  # noqa: E731
    return run(scenario, tap=tap), messages, scenario


def mixture_of(folder, names):
    """Return what the unmasked run's intake makes of some clients."""
    raw = [
        np.load(folder.transfer_predictions / name / "probs.npy").astype(np.float64)
        for name in names
    ]
    probs = np.stack(raw) + PROB_FLOOR
    probs /= probs.sum(axis=-1, keepdims=True)
    weights = teacher_weights(WEIGHTS, probs, np.ones(len(names)))
    return np.einsum("tr,trc->rc", weights, probs)


def summed(folder):
    stored = (
        np.load(folder.transfer_predictions / "sum" / "probs.npy").astype(np.float64) + PROB_FLOOR
    )
    return stored / stored.sum(axis=1, keepdims=True)


def facts(folder):
    (found,) = [
        e
        for e in read_jsonl(folder.root / "events.jsonl")
        if e["event"] == "secure aggregation" and e["set"] == "transfer"
    ]
    return found


def test_sum_equals_the_plain_run(plain, secure):
    folder, *_ = secure
    names = sorted(read_json(plain.result)["clients"])
    error = facts(folder)["max_quantization_error"] + 1e-7  # float32 of the store
    assert error < 1e-6
    assert np.abs(summed(folder) - mixture_of(plain, names)).max() <= error
    ours, theirs = read_json(folder.result), read_json(plain.result)
    assert set(ours["methods"]) == set(theirs["methods"])
    for key, scores in ours["methods"].items():
        assert scores["nll"] == pytest.approx(theirs["methods"][key]["nll"], abs=1e-3)
        assert scores["accuracy"] == pytest.approx(theirs["methods"][key]["accuracy"], abs=0.01)
    assert ours["baselines"]["teachers-mean"]["nll"] == pytest.approx(
        theirs["baselines"]["teachers-mean"]["nll"], abs=1e-6
    )


def test_clients_take_their_priors_out_before_the_sum(plain, tmp_path):
    targets = {"prior_correction": "mean-prediction", "prior_strength": 0.5}
    folder = run(ten(tmp_path, privacy=SECURE, aggregation=targets))
    names = tuple(sorted(read_json(plain.result)["clients"]))
    store = {"folder": plain.intake, "clients": names, "sizes": np.ones(10)}
    intake = apply_aggregation_config(
        TeacherPredictions(num_samples=150, num_classes=7, **store), AggregationConfig(**targets)
    )
    wanted = mixture(intake, WEIGHTS)
    assert np.abs(summed(folder) - wanted).max() <= facts(folder)["max_quantization_error"] + 1e-6
    assert np.abs(wanted - mixture_of(plain, names)).max() > 0.002


@pytest.mark.parametrize(
    ("silent", "gone"),
    [
        ({(2, "query.secagg_masked"): 0}, 1),  # dies with its mask in everybody's shares
        # They die between blocks, once they are in the sum, and before they are in it.
        ({(2, "query.secagg_masked"): 1, (5, "query.secagg_masked"): 2}, 2),
        ({(2, "query.secagg_unmask"): 0, (5, "query.secagg_unmask"): 0}, 0),
        ({(4, "query.secagg_shares"): 0}, 1),
    ],
)
def test_sum_is_right_though_clients_fall_silent(plain, tmp_path, silent, gone):
    app = Silent(silent | {(0, "query.none"): 0})
    folder = run(ten(tmp_path, privacy=SECURE), client_app=app)
    there = facts(folder)["clients"]
    assert len(there) == 10 - gone
    lost = {index for (index, kind) in silent if kind != "query.secagg_unmask"}
    assert not any(f"client-{index}" in there for index in lost)
    wanted = mixture_of(plain, there)
    assert np.abs(summed(folder) - wanted).max() <= facts(folder)["max_quantization_error"] + 1e-7
    shared = not any(kind in ("query.secagg_shares", "query.secagg_unmask") for _, kind in silent)
    assert shared == any("is without" in w for w in read_json(folder.result)["warnings"])


def test_no_answer_of_one_client_crosses(secure, plain):
    folder, messages, _ = secure
    assert [p.name for p in folder.transfer_predictions.iterdir()] == ["sum"]
    assert [p.name for p in folder.test_predictions.iterdir()] == ["sum"]
    kinds = {node.message_type for _, node, _ in messages}
    assert kinds == {
        "query.describe",
        "train.teacher",
        "query.secagg_keys",
        "query.secagg_shares",
        "query.secagg_masked",
        "query.secagg_unmask",
    }
    stream = b"\0".join(data for _, _, data in messages)
    for index in range(10):
        for file in (folder.client(index) / "predictions").glob("*.npy"):
            assert np.load(file)[:4].tobytes() not in stream
        secrets = folder.client(index) / "secure" / _session(folder) / "secrets.json"
        assert secrets.stat().st_mode & 0o077 == 0
        for secret in read_json(secrets).values():
            assert secret.encode() not in stream and bytes.fromhex(secret) not in stream
    ours = {e["request"]: comparable_fields(e) for e in folder.records("ledger")}
    own = {
        e["request"]: comparable_fields(e)
        for i in range(10)
        for e in read_jsonl(folder.client(i) / "ledger.jsonl")
    }
    assert ours == own
    kinds = {"describe", "train", "secagg_keys", "secagg_shares", "masked", "secagg_unmask"}
    assert {e["kind"] for e in own.values()} == kinds
    check_ledgers_match(compare_ledgers(folder.root))


def _session(folder):
    return next(p.name for p in (folder.root / "secure").iterdir() if p.name[:2] == "tr")


def test_a_session_is_kept_to_by_the_client(secure):
    """Asked again it says the same; asked for something else under the same mask it refuses."""
    folder, messages, _ = secure
    fields = {}
    for way, node, data in messages:
        if way == "down" and node.dst_node_id == 10:
            asked = parse_request(decode_content(data))
            if str(asked.get("session", "")).startswith("transfer"):
                fields.setdefault(node.message_type, asked)
    shares, answer, opening = (
        fields[f"query.secagg_{kind}"] for kind in ("shares", "masked", "unmask")
    )
    client = SecureAggregationClient.from_request(load_client(folder.client(0)), answer)
    one, two = client.predict_masked(answer), client.predict_masked(answer)
    assert (one.arrays["masked"] == two.arrays["masked"]).all()
    assert client.share_secrets(shares) == client.share_secrets(shares)
    names = json.loads(answer["participants"])
    for change in ({"weights": "uniform"}, {"participants": json.dumps(names[:-1])}):
        with pytest.raises(ReleaseError, match="stay what it was"):
            client.predict_masked(answer | change)
    with pytest.raises(ReleaseError, match="7 clients or more"):
        client.predict_masked(answer | {"participants": json.dumps(names[:2])})
    with pytest.raises(ReleaseError, match="stay what it was"):
        client.reveal_shares(opening | {"alive": json.dumps(names[:-1])})
    sealed = json.loads(opening["sealed"])
    sealed.pop(next(iter(sealed)))
    with pytest.raises(ReleaseError, match="sealed share of"):
        client.reveal_shares(opening | {"sealed": json.dumps(sealed)})
    bent = {name: share[:-2] + "00" for name, share in sealed.items()}
    with pytest.raises(ReleaseError, match="sealed"):
        client.reveal_shares(opening | {"sealed": json.dumps(bent)})


def test_too_few_to_open_the_sum_then_resumed(plain, tmp_path):
    """A run that lacks shares stops with the reason, and goes on once the clients are back."""
    scenario = ten(tmp_path, privacy=SECURE)
    silent = {(index, "query.secagg_unmask"): 0 for index in range(5)}
    with pytest.raises(QuorumError, match="shares of the mask"):
        run_scenario(scenario, client_app=Silent(silent))
    folder = run(scenario)
    names = sorted(read_json(plain.result)["clients"])
    error = facts(folder)["max_quantization_error"] + 1e-7
    assert np.abs(summed(folder) - mixture_of(plain, names)).max() <= error
    fresh = run(ten(tmp_path / "again", privacy=SECURE))
    # Fresh keys, another history, the same bytes in the intake and the same students.
    assert read_json(fresh.result)["hashes"] == read_json(folder.result)["hashes"]
    with pytest.raises(QuorumError, match="masked answers"):
        silent = {(index, "query.secagg_masked"): 1 for index in range(5)}
        run_scenario(ten(tmp_path / "few", privacy=SECURE), client_app=Silent(silent))


def test_faults_change_nothing(secure, tmp_path):
    folder, *_ = secure
    faults = {"rate": 0.3, "seed": 3, "stages": ["predict"], "delay": 0.0}
    faults["kinds"] = ["drop", "crash-before", "crash-after", "corrupt", "nan", "oversize"]
    patient = {"output_dir": str(tmp_path), "chunk_size": 64, "max_retries": 6, "backoff": 0}
    hit = run(ten(tmp_path, privacy=SECURE, faults=faults, run=patient))
    events = list(read_jsonl(hit.root / "events.jsonl"))
    assert sum(e["event"] == "unusable reply" for e in events) > 20
    assert read_json(hit.result)["hashes"] == read_json(folder.result)["hashes"]


def test_attacks_on_single_clients_fail_on_the_sum(secure, plain):
    """No guess that is the same for all clients has a lower mean KL than the population's."""
    folder, *_ = secure
    masked, bare = audit_seed(folder, 60), audit_seed(plain, 60)

    def mean(result, key):
        return np.mean([figures[key] for figures in result.label_inference.values()])

    assert masked.secure_aggregation and not bare.secure_aggregation
    assert mean(masked, "kl") >= mean(masked, "constant_kl")
    assert mean(masked, "tv") >= mean(masked, "constant_tv") - 0.01
    assert mean(bare, "kl") < mean(bare, "constant_kl")
    assert mean(bare, "tv") < mean(masked, "tv")
    assert "reason" in masked.identification
    assert "linked" in bare.identification
    assert all("cooperative-lira" not in attacks for attacks in masked.membership.values())


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"method": [{"name": "knot", "objective": "sum"}]}, "each teacher"),
        ({"method": [{"name": "knot", "objective": "barycenter"}]}, "each teacher"),
        ({"method": [{"name": "logit-average"}]}, "each teacher"),
        ({"method": [{"name": "symmetric-kl"}]}, "each teacher"),
        ({"method": [{"name": "kd"}]}, "each teacher"),
        ({"method": [{"name": "cross-entropy", "normalize_weights": False}]}, r"d\.0\.norma"),
        (
            {"method": [METHODS[0], {"name": "knot", "objective": "mixture"}]},
            r"method\.1\.weights='size' to be .* several sums",
        ),
        ({"clients": {"count": 2}}, "at least 3"),
    ],
)
def test_impossible_combinations_are_refused_before_any_work(tmp_path, change, reason):
    scenario = ten(tmp_path, privacy=SECURE, **change)
    with pytest.raises(ScenarioError, match=reason):
        make_plan(scenario)
    with pytest.raises(ScenarioError, match=reason):
        run_scenario(scenario)
    assert not scenario.folder().exists()


def test_possible_combinations(tmp_path):
    possible = [
        {"name": "cross-entropy"},
        {"name": "sharpened-average"},
        {"name": "knot", "objective": "mixture"},
        {"name": "kd", "class_targets": "mean", "weights": "size"},
    ]
    scenario = ten(tmp_path, privacy=SECURE, method=possible)
    assert plan_secure_aggregation(
        parse_methods(scenario.method),
        scenario.aggregation,
        scenario.privacy,
        scenario.clients.count,
    ) == SecureAggregationPlan("size")
    without = ten(tmp_path, method=[{"name": "knot", "objective": "sum"}])
    assert (
        plan_secure_aggregation(
            parse_methods(without.method),
            without.aggregation,
            without.privacy,
            without.clients.count,
        )
        is None
    )
    assert ten(tmp_path).config_hash != ten(tmp_path, privacy=SECURE).config_hash


def test_plan_foretells_the_masked_bytes(secure):
    _, messages, scenario = secure
    plan = make_plan(scenario)
    sent = sum(
        len(data)
        for way, node, data in messages
        if way == "up" and node.message_type == "query.secagg_masked" and node.src_node_id == 10
    )
    assert abs(sent - plan.clients[0].sent_bytes) <= 0.05 * sent
