"""Releases, figures and refusals survive the wire, and garbled ones are rejected."""

from __future__ import annotations

import numpy as np
import pytest
from flwr.app import ConfigRecord, RecordDict

from fedkd._flower.serde import content_bytes, decode_content, encode_content
from fedkd.errors import ReleaseError
from fedkd.protocol.messages import (
    METADATA,
    Failure,
    description_content,
    get_metric_names,
    metrics_content,
    parse_metrics,
    parse_release,
    refusal_content,
    refusal_reason,
    release_content,
)
from fedkd.protocol.release import PrivacyCost, Release

EVENT = {"name": "gaussian", "noise": 2.0, "count": 3}
RELEASE = Release(
    "probabilities",
    {"probs": np.random.default_rng(0).dirichlet([1, 1, 1], 5).astype(np.float32)},
    "t",
    "l",
    (5, 10),
    mechanism="gaussian",
    epsilon_spent=0.1 + 0.2,
    privacy_cost=PrivacyCost("gaussian", {"noise": 2.0}, "client", 1e-5, EVENT, 0.3, 0.2),
)


def test_a_release_is_the_same_on_the_other_side():
    data = encode_content(release_content(RELEASE, "r"))
    received = parse_release(decode_content(data), "r")
    assert received.arrays["probs"].tobytes() == RELEASE.arrays["probs"].tobytes()
    for name in ("kind", "row_range", "mechanism", "epsilon_spent", "privacy_cost", "label_id"):
        assert getattr(received, name) == getattr(RELEASE, name)
    assert content_bytes(decode_content(data)) == len(data)


def test_a_release_answers_one_request():
    with pytest.raises(ReleaseError, match="request_id"):
        parse_release(release_content(RELEASE, "another"), "r")


@pytest.mark.parametrize(
    ("fact", "value", "reason"),
    [
        ("start", "many", "decode"),
        ("epsilon_spent", "little", "decode"),
        ("epsilon_spent", "nan", "be at least 0"),
        ("privacy_cost", "[]", "privacy_cost"),
        ("privacy_cost", '{"cost": 1}', "privacy_cost"),
        ("privacy_cost", '{"parameters": {"noise": 1e999}}', "privacy_cost"),
        ("privacy_cost", '{"parameters": {"noise": {"of": {}}}}', "privacy_cost"),
    ],
)
def test_a_garbled_release_is_rejected(fact, value, reason):
    content = release_content(RELEASE, "r")
    content.config_records[METADATA][fact] = value
    with pytest.raises(ReleaseError, match=reason):
        parse_release(content, "r")


def test_figures_come_alone():
    assert parse_metrics(metrics_content({"num_samples": 3, "nll": 0.5})) == {
        "num_samples": 3.0,
        "nll": 0.5,
    }
    for other in (
        refusal_content(Failure("no")),
        RecordDict({"metrics": ConfigRecord({"num_samples": "3"})}),
    ):
        with pytest.raises(ReleaseError):
            parse_metrics(other)


def test_a_refusal_has_a_reason_and_nothing_else_has():
    assert refusal_reason(refusal_content(Failure("too much"))) == "too much"
    assert refusal_reason(metrics_content({"num_samples": 3})) is None
    assert get_metric_names(description_content({"client": "a", "num_samples": 3})) == [
        "client",
        "num_samples",
    ]
