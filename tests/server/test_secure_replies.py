"""Tests for the server's validation of secure aggregation replies."""

import json

import numpy as np
import pytest

from fedkd._utils.files import write_json
from fedkd.errors import QuorumError, ReleaseError
from fedkd.federation.deployment_settings import PROTOCOL_VERSION
from fedkd.federation.privacy.secure_aggregation.masking import public_key
from fedkd.federation.protocol.release import Release
from fedkd.federation.run_directory import RunDirectory
from server.release_store import PublicSet
from server.steps import secure_sums
from server.steps.prediction_sums import eligible_members
from server.steps.secure_protocol import parse_keys, parse_messages
from server.steps.secure_sums import MaskedStore
from tests.errors import raises

KEY, OTHER = (public_key(bytes([byte]) * 32) for byte in (1, 2))
KEYS = {"mask": KEY, "self": OTHER, "seal": OTHER, "confirm": "0a" * 32}


def shares_json(*names: str, value: object = "0a0b") -> str:
    return json.dumps(dict.fromkeys(names, value))


def test_valid_secure_aggregation_replies_are_accepted():
    parse_keys(KEYS)
    parse_messages("bc", 2, {"messages": shares_json("b", "c")})


def test_deployed_secure_aggregation_reuses_participants_of_first_seed(tmp_path):
    first, later = (RunDirectory(tmp_path / str(seed)) for seed in range(2))
    sizes = {"a": 3, "b": 4, "c": 5, "d": 6}
    write_json(first.root / "secure" / "transfer-0" / "opened.json", {"clients": ["a", "b", "c"]})
    assert eligible_members(later, sizes) == sizes, "simulated seeds are independent"
    write_json(later.deployment, {"revision": PROTOCOL_VERSION})
    assert eligible_members(later, sizes) == {"a": 3, "b": 4, "c": 5}
    with raises(QuorumError, code="secagg_members_missing", value=["c"]):
        eligible_members(later, {"a": 3, "b": 4, "d": 6})


@pytest.mark.parametrize(
    "reply",
    [
        {"mask": KEY},
        KEYS | {"other": KEY},
        KEYS | {"self": "04" + "00" * 64},
        KEYS | {"seal": OTHER[:-2]},
        KEYS | {"seal": "zz" * 65},
        KEYS | {"mask": "04" + "00" * 64},
        KEYS | {"confirm": KEY},
        KEYS | {"signature": "0a" * 1000},
    ],
)
def test_malformed_public_keys_are_rejected(reply):
    with pytest.raises(ReleaseError):
        parse_keys(reply)


@pytest.mark.parametrize(
    "text",
    [
        shares_json("b"),
        shares_json("a", "b", "c"),
        shares_json("b", "c", value=3),
        shares_json("b", "c", value="xy"),
        shares_json("b", "c", value="0a"),
        "[",
        "[]",
    ],
)
def test_incomplete_or_malformed_secret_shares_are_rejected(text):
    with raises(ReleaseError, key="messages"):
        parse_messages("bc", 2, {"messages": text})


@pytest.mark.parametrize(("width", "dtype", "key"), [(3, "f4", "dtype"), (1, "u4", "shape")])
def test_malformed_masked_arrays_are_rejected(tmp_path, width, dtype, key):
    public = PublicSet("transfer", ["a", "b"], 2)
    release = Release("masked", {"masked": np.zeros((2, width), dtype)}, public.id, "", (0, 2))
    with raises(ReleaseError, key=f"masked.{key}"):
        MaskedStore(tmp_path, public, "", 3).check("a", release, (0, 2))


def test_members_of_the_first_sum_are_found_without_listing_the_others(tmp_path, monkeypatch):
    for name, clients in [("a-noisy", "a"), ("exact", "ab"), ("votes", "b")]:
        summary = {"clients": list(clients), "noisy": name != "exact"}
        secure_sums.record_unmasked(tmp_path / "secure" / name, summary)
    monkeypatch.setattr(type(tmp_path), "glob", None)
    assert list(eligible_members(RunDirectory(tmp_path), dict.fromkeys("abc", 1))) == ["a", "b"]


def test_sum_that_was_opened_just_before_a_crash_still_binds_its_members(tmp_path, monkeypatch):
    def write_and_crash(*arguments):
        write_json(*arguments)
        raise KeyboardInterrupt

    record = secure_sums.record_unmasked
    record(tmp_path / "secure/votes", {"clients": ["a"], "noisy": True})
    monkeypatch.setattr(secure_sums, "write_json", write_and_crash)
    with pytest.raises(KeyboardInterrupt):
        record(tmp_path / "secure/exact", {"clients": ["a", "b"]})
    with raises(QuorumError, code="secagg_members_missing", value=["b"]):
        eligible_members(RunDirectory(tmp_path), {"a": 1})
