"""What a server takes for a step of a secure aggregation, and what it rejects."""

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

KEY, OTHER = "0a" * 32, "0b" * 32
ROSTER = ("a", "b", "c")


def table(*names: str, value: object = "0a0b") -> str:
    return json.dumps(dict.fromkeys(names, value))


def test_honest_replies_pass():
    check_keys("a", {"mask": KEY, "seal": OTHER})
    check_encrypted_shares(ROSTER, "a", {"commitment": KEY, "sealed": table("b", "c")})
    check_revealed_shares(ROSTER, "a", {"shares": table("a", "b", "c")})


def test_later_seeds_have_the_members_of_the_first(tmp_path):
    first, later = (RunDirectory(tmp_path / str(seed)) for seed in range(2))
    sizes = {"a": 3, "b": 4, "c": 5, "d": 6}
    write_json(first.root / "secure" / "transfer-0" / "opened.json", {"clients": ["a", "b", "c"]})
    assert eligible_members(later, sizes) == sizes, "a simulation's clients know no other seed"
    write_json(later.deployment, {})
    assert eligible_members(later, sizes) == {"a": 3, "b": 4, "c": 5}
    with pytest.raises(QuorumError, match=r"\['c'\]"):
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
def test_keys_are_two_of_32_bytes(reply):
    with pytest.raises(ReleaseError):
        check_keys("a", reply)


@pytest.mark.parametrize(
    "text",
    [
        table("b"),
        table("a", "b", "c"),
        table("b", "c", value=3),
        table("b", "c", value="xy"),
        "[",
        "[]",
    ],
)
def test_shares_are_there_for_every_other_client(text):
    with pytest.raises(ReleaseError, match="shares"):
        check_encrypted_shares(ROSTER, "a", {"commitment": KEY, "sealed": text})
    with pytest.raises(ReleaseError, match="shares"):
        check_revealed_shares({"b", "c", "d"}, "a", {"shares": text})
