"""What a client refuses in a secure aggregation, whoever the server says that the others are."""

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

NAMES = ("a", "b", "c", "d")
TRANSFER = [f"transfer row {number}" for number in range(9)]
TEST = [f"test row {number}" for number in range(9)]
SESSION = f"transfer-{fingerprint(TRANSFER)[:12]}"


@pytest.fixture
def clients(prepared, tmp_path) -> dict[str, Client]:
    """Four clients of a deployment, without rows and teachers."""
    config = load_client(prepared.client(0)).config
    config = replace(config, public_dir="texts", deployed=True, secure_aggregation=True)
    keys = {name: make_node_key(tmp_path / name / "node.key", name) for name in homes(tmp_path)}
    clients = {}
    for name in NAMES:
        for peer, key in keys.items():
            (tmp_path / name / "peers" / f"{peer}.pub").write_bytes(key)
        folder = tmp_path / name / "state" / "0123456789ab" / "0"
        write_rows(folder / "texts" / "transfer.jsonl", {"text": TRANSFER})
        write_rows(folder / "texts" / "test.jsonl", {"text": TEST})
        clients[name] = Client(folder, replace(config, name=name))
    return clients


def homes(folder):
    for name in NAMES:
        (folder / name / "peers").mkdir(parents=True)
        yield name


def offered(clients, session=SESSION):
    return {
        name: SecureAggregationClient(p, session).advertise_keys() for name, p in clients.items()
    }


def share(client, keys, session=SESSION):
    return SecureAggregationClient(client, session).share_secrets({"keys": json.dumps(keys)})


def test_partners_that_nobody_knows_open_nothing(clients):
    keys = offered(clients)
    assert set(json.loads(share(clients["a"], keys)["sealed"])) == {"b", "c", "d"}
    invented = {
        key: masking.public_key(masking.generate_secret()).hex() for key in ("mask", "seal")
    }
    victim = clients["b"]
    for name, pair in (
        ("stranger", invented),
        ("a", invented),
        ("a", keys["a"] | {"mask": invented["mask"]}),
        ("a", offered(clients, f"test-{fingerprint(TEST)[:12]}")["a"]),
    ):
        with pytest.raises(ReleaseError, match=f"keys='{name}' to be signed"):
            share(victim, keys | {name: pair})
    assert share(victim, keys)


def test_too_few_clients_hide_nobody(clients):
    keys = offered(clients)
    two = {name: keys[name] for name in "ab"}
    with pytest.raises(ReleaseError, match="3 clients or more"):
        share(clients["a"], two)
    write_policy(clients["a"].folder, PrivacyPolicy(min_clients=4))
    with pytest.raises(ReleaseError, match="4 clients or more"):
        share(clients["a"], {name: keys[name] for name in "abc"})
    assert share(clients["a"], keys)


def test_a_third_of_all_clients_cannot_be_alone_with_one(clients):
    """Of nine, three may work with the server; two of them in a sum of three would know the other's
    answers."""
    keys, folder = offered(clients), clients["a"].root.parent / "peers"
    for other in "efghi":
        shutil.copy(folder / "d.pub", folder / f"{other}.pub")
    with pytest.raises(ReleaseError, match="of more of the 9 clients"):
        share(clients["a"], {name: keys[name] for name in "abc"})
    safe = [count for count in range(3, 10) if masking.is_collusion_resistant(count, 9)]
    assert safe == [6, 8, 9]


def test_one_text_in_two_sets_is_summed_once(clients):
    """Two sums over the same answers, weighed differently, can be solved for single ones."""
    client = clients["a"]
    write_rows(client.folder / "texts" / "test.jsonl", {"text": [*TEST, TRANSFER[3].upper()]})
    with pytest.raises(ReleaseError, match="share no row with the test set"):
        share(client, offered(clients))


def open_sum(client, session, alive):
    """Ask a client to open a sum of all four, as if it had sent its answers."""
    client_ = SecureAggregationClient(client, session)
    folder = client.folder / "secure" / session
    write_json(folder / "sum.json", {"participants": list(NAMES)})
    return client_.reveal_shares({"alive": json.dumps(alive), "sealed": json.dumps({})})


def test_all_sums_have_the_same_members(clients):
    keys, client = offered(clients), clients["a"]
    share(client, keys)
    for alive in (["a", "b"], ["a", "a", "b"], ["b", "c", "d"], ["a", "b", "stranger"]):
        with pytest.raises(ReleaseError, match="3 clients or more, this one too"):
            open_sum(client, SESSION, alive)
    with pytest.raises(ReleaseError, match="sealed share"):
        open_sum(client, SESSION, ["a", "b", "c"])  # agreed to; only the shares are missing
    session = f"test-{fingerprint(TEST)[:12]}"
    share(client, offered(clients, session), session)
    with pytest.raises(ReleaseError, match="members"):
        open_sum(client, session, list(NAMES))
    # The teachers of another seed answer much alike, so its sum must not be of others either.
    other = replace(client, folder=client.folder.with_name("1"))
    shutil.copytree(client.folder / "texts", other.folder / "texts")
    others = {n: replace(p, folder=p.folder.with_name("1")) for n, p in clients.items()}
    share(other, offered(others))
    with pytest.raises(ReleaseError, match="members"):
        open_sum(other, SESSION, list(NAMES))


def test_clients_that_were_told_otherwise_share_no_mask():
    """Else all others could be told to weigh nothing, and the sum be one client's answers."""
    settings = masking.SecureAggregationSettings(NAMES, "size", 100, 0.0)
    others = [
        replace(settings, total_samples=10**9),
        replace(settings, weights="norm"),
        replace(settings, participants=NAMES[:3]),
        replace(settings, prior_strength=0.5),
    ]
    assert len({one.key_context(SESSION) for one in (settings, *others)}) == 5
