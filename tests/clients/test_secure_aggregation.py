"""Tests for a client's defenses against a malicious server in secure aggregation."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace

import pytest

from clients.classification.secure_aggregation import SecureAggregationClient
from clients.client import Client, load_client
from fedkd._utils.files import write_json, write_rows
from fedkd.deploy.certificates import make_node_key
from fedkd.errors import ReleaseError
from fedkd.privacy.policy import write_policy
from fedkd.privacy.secure_aggregation import masking
from fedkd.protocol.release import fingerprint
from fedkd.scenario.privacy import PrivacyPolicy
from tests.errors import raises

NAMES = ("a", "b", "c", "d")
TRANSFER = [f"transfer row {index}" for index in range(9)]
TEST = [f"test row {index}" for index in range(9)]
SESSION = f"transfer-{fingerprint(TRANSFER)[:12]}"


@pytest.fixture
def clients(prepared, tmp_path) -> dict[str, Client]:
    """Four deployed clients with each other's public keys, but no private data or teachers."""
    config = load_client(prepared.client(0)).config
    config = replace(config, public_dir="texts", deployed=True, secure_aggregation=True)
    keys = {
        name: make_node_key(tmp_path / name / "node.key", name) for name in make_peer_dirs(tmp_path)
    }
    clients = {}
    for name in NAMES:
        for peer, key in keys.items():
            (tmp_path / name / "peers" / f"{peer}.pub").write_bytes(key)
        directory = tmp_path / name / "state" / "0123456789ab" / "0"
        write_rows(directory / "texts" / "transfer.jsonl", {"text": TRANSFER})
        write_rows(directory / "texts" / "test.jsonl", {"text": TEST})
        clients[name] = Client(directory, replace(config, name=name))
    return clients


def make_peer_dirs(directory):
    for name in NAMES:
        (directory / name / "peers").mkdir(parents=True)
        yield name


def advertise_keys(clients, session=SESSION):
    return {
        name: SecureAggregationClient(p, session).advertise_keys() for name, p in clients.items()
    }


def share_secrets(client, keys, session=SESSION):
    return SecureAggregationClient(client, session).share_secrets({"keys": json.dumps(keys)})


def test_client_rejects_keys_not_signed_by_a_known_peer(clients):
    keys = advertise_keys(clients)
    assert set(json.loads(share_secrets(clients["a"], keys)["sealed"])) == {"b", "c", "d"}
    forged = {key: masking.public_key(masking.generate_secret()).hex() for key in ("mask", "seal")}
    victim = clients["b"]
    for name, pair in (
        ("stranger", forged),
        ("a", forged),
        ("a", keys["a"] | {"mask": forged["mask"]}),
        ("a", advertise_keys(clients, f"test-{fingerprint(TEST)[:12]}")["a"]),
    ):
        with raises(ReleaseError, key="keys", value=name):
            share_secrets(victim, keys | {name: pair})
    assert share_secrets(victim, keys)


def test_secure_aggregation_requires_min_clients(clients):
    keys = advertise_keys(clients)
    two = {name: keys[name] for name in "ab"}
    with raises(ReleaseError, key="keys", value=["a", "b"]):
        share_secrets(clients["a"], two)
    write_policy(clients["a"].folder, PrivacyPolicy(min_clients=4))
    with raises(ReleaseError, key="keys", value=["a", "b", "c"]):
        share_secrets(clients["a"], {name: keys[name] for name in "abc"})
    assert share_secrets(clients["a"], keys)


def test_client_rejects_secure_aggregation_group_too_small_to_resist_collusion(clients):
    """Three of nine clients may collude, and two in a group of three could unmask the third."""
    keys, directory = advertise_keys(clients), clients["a"].root.parent / "peers"
    for other in "efghi":
        shutil.copy(directory / "d.pub", directory / f"{other}.pub")
    with raises(ReleaseError, key="keys", code="collusion_risk"):
        share_secrets(clients["a"], {name: keys[name] for name in "abc"})
    safe = [count for count in range(3, 10) if masking.is_collusion_resistant(count, 9)]
    assert safe == [6, 8, 9]


def test_secure_aggregation_rejects_overlapping_transfer_and_test_sets(clients):
    """Differently weighted sums over one sample could be solved for individual predictions."""
    client = clients["a"]
    write_rows(client.folder / "texts" / "test.jsonl", {"text": [*TEST, TRANSFER[3].upper()]})
    with raises(ReleaseError, key="session"):
        share_secrets(client, advertise_keys(clients))


def unmask(client, session, alive):
    """Request unmasking shares as if all four clients had sent masked predictions."""
    secagg = SecureAggregationClient(client, session)
    directory = client.folder / "secure" / session
    write_json(directory / "sum.json", {"participants": list(NAMES)})
    return secagg.reveal_shares({"alive": json.dumps(alive), "sealed": json.dumps({})})


def test_secure_aggregation_requires_same_participants_across_sessions_and_seeds(clients):
    keys, client = advertise_keys(clients), clients["a"]
    share_secrets(client, keys)
    for alive in (["a", "b"], ["a", "a", "b"], ["b", "c", "d"], ["a", "b", "stranger"]):
        with raises(ReleaseError, key="alive"):
            unmask(client, SESSION, alive)
    with raises(ReleaseError, key="sealed"):
        unmask(client, SESSION, ["a", "b", "c"])  # Pins the participants before it fails.
    session = f"test-{fingerprint(TEST)[:12]}"
    share_secrets(client, advertise_keys(clients, session), session)
    with raises(ReleaseError, key="members"):
        unmask(client, session, list(NAMES))
    # Predictions are similar across seeds, so different participants would allow differencing.
    other = replace(client, folder=client.folder.with_name("1"))
    shutil.copytree(client.folder / "texts", other.folder / "texts")
    others = {n: replace(p, folder=p.folder.with_name("1")) for n, p in clients.items()}
    share_secrets(other, advertise_keys(others))
    with raises(ReleaseError, key="members"):
        unmask(other, SESSION, list(NAMES))


def test_secure_aggregation_mask_keys_depend_on_every_setting():
    """Otherwise the server could isolate one client by giving all others a weight of zero."""
    settings = masking.SecureAggregationSettings(NAMES, "size", 100, 0.0)
    others = [
        replace(settings, total_samples=10**9),
        replace(settings, weights="norm"),
        replace(settings, participants=NAMES[:3]),
        replace(settings, prior_strength=0.5),
    ]
    assert len({one.key_context(SESSION) for one in (settings, *others)}) == 5
