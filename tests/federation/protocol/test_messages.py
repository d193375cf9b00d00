"""Tests for serializing and parsing releases, metrics and refusals."""

import numpy as np
import pytest
from flwr.app import ConfigRecord, RecordDict

from fedkd.errors import ReleaseError
from fedkd.federation._flower.serde import content_bytes, decode_content, encode_content
from fedkd.federation.protocol.messages import (
    Failure,
    description_content,
    get_metric_names,
    metrics_content,
    parse_metrics,
    parse_release,
    read_refusal,
    refusal_content,
    release_content,
)
from fedkd.federation.protocol.release import METADATA, PrivacyCost, Release
from tests.errors import raises

EVENT = {"name": "gaussian", "noise": 2.0, "count": 3}
RELEASE = Release(
    "probabilities",
    {"probs": np.random.default_rng(0).dirichlet([1, 1, 1], 5).astype(np.float32)},
    "t",
    "l",
    (5, 10),
    mechanism="gaussian",
    privacy_cost=PrivacyCost("gaussian", {"noise": 2.0}, "client", 1e-5, EVENT, 0.1 + 0.2),
)


def test_client_prediction_reply_serialization_round_trip():
    data = encode_content(release_content(RELEASE, "r"))
    received = parse_release(decode_content(data), "r")
    assert received.arrays["probs"].tobytes() == RELEASE.arrays["probs"].tobytes()
    for name in ("kind", "row_range", "mechanism", "privacy_cost", "label_id"):
        assert getattr(received, name) == getattr(RELEASE, name)
    assert content_bytes(decode_content(data)) == len(data)


def test_client_reply_for_another_request_is_rejected():
    with raises(ReleaseError, key="request_id", value="another"):
        parse_release(release_content(RELEASE, "another"), "r")


@pytest.mark.parametrize(
    ("field", "value", "key"),
    [
        ("start", "many", "release"),
        ("privacy_cost", "[]", "privacy_cost"),
        ("privacy_cost", '{"cost": 1}', "privacy_cost"),
        ("privacy_cost", '{"parameters": {"noise": 1e999}}', "privacy_cost"),
        ("privacy_cost", '{"parameters": {"noise": {"of": {}}}}', "privacy_cost"),
    ],
)
def test_malformed_release_metadata_is_rejected(field, value, key):
    content = release_content(RELEASE, "r")
    content.config_records[METADATA][field] = value
    with raises(ReleaseError, key=key):
        parse_release(content, "r")


def test_parse_metrics_accepts_only_metrics_replies():
    assert parse_metrics(metrics_content({"num_samples": 3, "nll": 0.5})) == {
        "num_samples": 3.0,
        "nll": 0.5,
    }
    for other, key in (
        (refusal_content(Failure("no")), "reply"),
        (RecordDict({"metrics": ConfigRecord({"num_samples": "3"})}), "metrics"),
    ):
        with raises(ReleaseError, key=key):
            parse_metrics(other)


def test_read_refusal_returns_none_for_other_replies():
    assert read_refusal(refusal_content(Failure("too much"))) == Failure("too much")
    assert read_refusal(metrics_content({"num_samples": 3})) is None


def test_metric_names_include_client_metadata_fields():
    assert get_metric_names(description_content({"client": "a", "num_samples": 3})) == [
        "client",
        "num_samples",
    ]
