"""Tests for the server's validation of secure aggregation replies."""

from __future__ import annotations

import json

import pytest

from fedkd._utils.files import write_json
from fedkd.errors import QuorumError, ReleaseError
from fedkd.run_directory import RunDirectory
from server.classification.secure_aggregation import (
    check_encrypted_shares,
    check_keys,
    check_revealed_shares,
    eligible_members,
)
from tests.errors import raises

KEY, OTHER = "0a" * 32, "0b" * 32
ROSTER = ("a", "b", "c")


def shares_json(*names: str, value: object = "0a0b") -> str:
    return json.dumps(dict.fromkeys(names, value))


def test_valid_secure_aggregation_replies_are_accepted():
    check_keys("a", {"mask": KEY, "seal": OTHER})
    check_encrypted_shares(ROSTER, "a", {"commitment": KEY, "sealed": shares_json("b", "c")})
    check_revealed_shares(ROSTER, "a", {"shares": shares_json("a", "b", "c")})


def test_deployed_secure_aggregation_reuses_participants_of_first_seed(tmp_path):
    first, later = (RunDirectory(tmp_path / str(seed)) for seed in range(2))
    sizes = {"a": 3, "b": 4, "c": 5, "d": 6}
    write_json(first.root / "secure" / "transfer-0" / "opened.json", {"clients": ["a", "b", "c"]})
    assert eligible_members(later, sizes) == sizes, "simulated seeds are independent"
    write_json(later.deployment, {})
    assert eligible_members(later, sizes) == {"a": 3, "b": 4, "c": 5}
    with raises(QuorumError, code="secagg_members_missing", value=["c"]):
        eligible_members(later, {"a": 3, "b": 4, "d": 6})


@pytest.mark.parametrize(
    "reply",
    [
        {"mask": KEY},
        {"mask": KEY, "seal": OTHER, "self": KEY},
        {"mask": KEY, "seal": OTHER[:-2]},
        {"mask": KEY, "seal": "zz" * 32},
    ],
)
def test_malformed_public_keys_are_rejected(reply):
    with pytest.raises(ReleaseError):
        check_keys("a", reply)


@pytest.mark.parametrize(
    "text",
    [
        shares_json("b"),
        shares_json("a", "b", "c"),
        shares_json("b", "c", value=3),
        shares_json("b", "c", value="xy"),
        "[",
        "[]",
    ],
)
def test_incomplete_or_malformed_secret_shares_are_rejected(text):
    with raises(ReleaseError, key="shares"):
        check_encrypted_shares(ROSTER, "a", {"commitment": KEY, "sealed": text})
    with raises(ReleaseError, key="shares"):
        check_revealed_shares({"b", "c", "d"}, "a", {"shares": text})
