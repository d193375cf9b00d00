"""Tests for the clients' defenses against a malicious server in secure aggregation."""

import json
from dataclasses import replace

import numpy as np
import pytest

from clients.secure_aggregation import SecureAggregationClient
from clients.teachers.classifier_client import ClassifierClient
from clients.teachers.masked_predictions import mask_probabilities
from fedkd._utils.files import write_json
from fedkd._utils.json_lines import write_rows
from fedkd.errors import PolicyError, QuorumError, ReleaseError
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.privacy.secure_aggregation import masking
from fedkd.federation.privacy.secure_aggregation.terms import Tolerance
from fedkd.federation.protocol.release import Release
from tests.clients.masked_sum import check_sum, enroll
from tests.clients.secagg import inbox, make_terms, signatures
from tests.errors import raises

NAMES = "abcdefg"  # By default, two may collude and five must survive.
OWN_DP = PrivacyPolicy(mechanism={"name": "gaussian", "noise_multiplier": 2})


@pytest.fixture
def clients(tmp_path):
    return enroll(tmp_path, NAMES)


def join(client, names=NAMES, **changes):
    fields = {"terms": make_terms(names, **changes).model_dump_json()}
    return SecureAggregationClient.from_request(client, fields)


class Server:
    """Exchange keys and shares honestly, and then tell the clients anything."""

    def __init__(self, clients, **changes):
        self.sessions = {name: join(client, **changes) for name, client in clients.items()}
        keys = {name: session.advertise_keys() for name, session in self.sessions.items()}
        self.sent = {"shares": {}, "participants": {}, "survivors": {}}
        for name, session in self.sessions.items():
            self.sent["shares"][name] = session.share_secrets({"keys": json.dumps(keys)})

    def tell(self, step, names, audience=None):
        for name in audience or names:
            fields = {step: json.dumps(list(names))} | inbox(name, self.sent["shares"])
            self.sent[step][name] = self.sessions[name].confirm(fields)

    def unmask(self, holder, confirmations):
        sent = self.sent | {"survivors": {n: self.sent["survivors"][n] for n in confirmations}}
        return self.sessions[holder].reveal_shares(signatures(sent))


def test_sum_is_exact_if_two_clients_drop(clients, tmp_path):
    inputs = dict(zip(NAMES, np.random.default_rng(0).integers(-999, 999, (7, 3, 2)), strict=True))
    check_sum(tmp_path, inputs, {"a", "e"})


@pytest.mark.parametrize("dropped", [set(), {"a"}])
def test_server_uses_no_forged_share(dropped, clients, tmp_path, monkeypatch):
    reveal = SecureAggregationClient.reveal_shares

    def forge(session, fields):
        shares = json.loads(reveal(session, fields)["messages"])
        return {"messages": json.dumps(shares | {"a": shares["b"]})}

    monkeypatch.setattr(SecureAggregationClient, "reveal_shares", forge)
    with raises(QuorumError, code="secagg_wrong_share", value="a"):
        check_sum(tmp_path, dict.fromkeys(NAMES, np.ones((1, 1), int)), dropped)


def test_server_stops_without_enough_survivors(clients, tmp_path):
    with raises(QuorumError, code="too_few_survivors", value=4):
        check_sum(tmp_path, dict.fromkeys(NAMES, np.ones((1, 1), int)), set("abc"))


@pytest.mark.parametrize(
    ("requires_dp", "settings"), [(False, {}), (False, {"noise_multiplier": 2}), (True, {})]
)
def test_own_dp_does_not_let_a_client_vouch_for_a_sum_of_others(tmp_path, requires_dp, settings):
    """Its shares would unmask a second sum, whose difference from the first is an exact peer."""
    clients = enroll(tmp_path, NAMES, requires_dp=requires_dp)
    write_policy(clients["g"].folder, OWN_DP)
    server = Server(clients, settings=settings)
    server.tell("participants", NAMES)
    with raises(ReleaseError, key="survivors"):
        server.tell("survivors", "abcde", audience="g")
    server.tell("survivors", NAMES, audience="g")
    second = Server(clients, settings=settings, session=f"test-{'0' * 12}")
    second.tell("participants", NAMES)
    with raises(ReleaseError, key="members"):
        second.tell("survivors", "bcdefg", audience="g")


def test_without_dp_every_survivor_must_confirm(clients):
    """Those that were not asked would be free to confirm a second sum over other clients."""
    server = Server(clients)
    server.tell("participants", NAMES)
    server.tell("survivors", NAMES, audience="abcdef")
    with raises(ReleaseError, key="survivors", code="inconsistent", value="g"):
        server.unmask("a", "abcdef")
    server.tell("survivors", NAMES, audience="g")
    assert server.unmask("a", NAMES)


def test_split_views_of_the_survivors_unmask_nothing(clients):
    """Shares revealed under different lists would expose more keys than may drop out."""
    server = Server(clients)
    server.tell("participants", NAMES)
    server.tell("survivors", "abcde", audience="abcd")
    server.tell("survivors", "cdefg", audience="efg")
    with raises(ReleaseError, key="survivors", value=list("abcd")):
        server.unmask("a", "abcd")
    with raises(ReleaseError, key="survivors", code="inconsistent"):
        server.unmask("a", "abcde")
    with raises(ReleaseError, key="members"):
        server.tell("survivors", "abcde", audience="e")


def test_survivor_that_masked_for_other_participants_blocks_unmasking(clients):
    server = Server(clients)
    server.tell("participants", NAMES, audience="abcdef")
    server.tell("survivors", NAMES, audience="abcdef")
    with raises(ReleaseError, key="participants", code="inconsistent", value="g"):
        server.unmask("a", "abcdef")
    server.tell("participants", "cdefg", audience="g")
    with raises(ReleaseError, key="participants", code="inconsistent"):
        server.unmask("a", "abcdef")
    with raises(ReleaseError, key="participants"):
        server.tell("participants", NAMES, audience="g")


def test_survivors_must_be_enough_and_the_same_across_sessions_and_seeds(clients):
    server = Server(clients)
    assert server.sent == Server(clients).sent, "retries are identical"
    server.tell("participants", NAMES)
    for names in ("abcd", "aabcd", "bcdef", "abcdz"):
        with raises(ReleaseError, key="survivors"):
            server.tell("survivors", names, audience="a")
    server.tell("survivors", "abcde")
    assert server.unmask("a", "abcde")
    next_seed = {n: replace(c, folder=c.folder.with_name("1")) for n, c in clients.items()}
    for other in (Server(next_seed), Server(clients, session=f"test-{'0' * 12}")):
        other.tell("participants", NAMES)
        with raises(ReleaseError, key="members"):
            other.tell("survivors", NAMES)


def test_keys_must_be_signed_by_a_peer_with_the_same_terms(clients):
    victim, honest = join(clients["a"]), join(clients["b"]).advertise_keys()
    (clients["e"].folder / "policy.toml").write_text("max_dropout = 0")
    for name, keys in (
        ("stranger", honest),
        ("c", honest),
        ("b", honest | {"mask": masking.public_key(masking.generate_secret())}),
        ("c", join(clients["c"], settings={"noise_multiplier": 0.1}).advertise_keys()),
        ("f", join(clients["f"], session=f"test-{'0' * 12}").advertise_keys()),
        ("d", join(clients["d"], NAMES[:-1]).advertise_keys()),
        ("e", join(clients["e"], tolerance=Tolerance(2, 7)).advertise_keys()),
    ):
        with raises(ReleaseError, key="keys", value=name):
            victim.share_secrets({"keys": json.dumps({name: keys})})
    victim.share_secrets({"keys": json.dumps({"b": honest})})
    with raises(ReleaseError, key="participants"):  # It would mask with only one peer.
        victim.confirm({"participants": json.dumps(list(NAMES)), "shares": "{}"})


@pytest.mark.parametrize(
    ("policy", "changes", "key"),
    [
        ({"min_clients": 6}, {}, "min_clients"),
        ({"max_colluding": 0.5}, {}, "max_colluding"),
        ({"max_dropout": 0.2}, {}, "max_dropout"),
        ({}, {"names": "abc"}, "max_colluding"),  # Both peers could be colluders.
        ({}, {"tolerance": Tolerance(3, 5)}, "max_dropout"),  # Two lists could be confirmed.
    ],
)
def test_terms_weaker_than_the_own_policy_are_refused(clients, policy, changes, key):
    write_policy(clients["a"].folder, PrivacyPolicy(**policy))
    with raises(PolicyError, key=key):
        join(clients["a"], **changes)


def test_strangers_skipped_masks_and_a_changed_roster_are_refused(clients):
    with raises(ReleaseError, key="members"):
        join(clients["a"], NAMES + "z")
    with raises(ReleaseError, key="masked"):
        join(clients["a"], masked=False)
    join(clients["a"], NAMES[:-1])
    for names, changes in ((NAMES, {}), ("abcdeg", {}), (NAMES[:-1], {"settings": {"x": 1}})):
        with raises(ReleaseError, key="terms"):
            join(clients["a"], names, **changes)


def test_session_starts_over_with_new_keys_only_before_the_client_commits(clients):
    server = Server(clients)
    server.tell("participants", NAMES)
    old = server.sessions["a"].advertise_keys()
    server.sessions["b"].mask(Release("masked", {}, "", "", (0, 1)), np.ones((1, 1), int))
    server.tell("survivors", NAMES, audience="c")
    smaller = {"tolerance": Tolerance(2, 5)}
    new = join(clients["a"], NAMES[:-1], **smaller).advertise_keys()
    assert not set(old.values()) & set(new.values())
    for name in "bc":
        with raises(ReleaseError, key="terms"):
            join(clients[name], NAMES[:-1], **smaller)


def test_enrolled_peer_from_outside_the_job_is_refused(clients):
    """It could stand in for a client, and so get around ``min_clients``."""
    write_json(clients["a"].folder.with_name("job.json"), {"clients": list("abcdef")})
    with raises(ReleaseError, key="members"):
        join(clients["a"], "abcdeg")
    join(clients["a"], "abcdef")


def test_overlapping_transfer_and_test_sets_are_refused(clients):
    """Differently weighted sums over one sample could be solved for individual predictions."""
    for name, text in (("transfer", "a text"), ("test", "A TEXT")):
        write_rows(clients["a"].public_folder / f"{name}.jsonl", {"text": [name, text]})
    agreed = make_terms(
        NAMES, settings={"weights": "size", "total_samples": 7, "prior_strength": 0}
    )
    fields = {"terms": agreed.model_dump_json(), "set": "transfer", "transfer_id": "0" * 12}
    with raises(ReleaseError, key="session"):
        mask_probabilities(ClassifierClient(clients["a"]), "transfer", (0, 2), fields)
