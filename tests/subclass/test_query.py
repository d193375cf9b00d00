"""Encoding and naming of follow-up queries."""

from __future__ import annotations

import numpy as np

from fedkd.errors import ReleaseError
from fedkd.losses.subclass.assignment import SubclassConfig
from fedkd.methods.subclass.query import decode_membership, encode_membership, query_name
from tests.errors import raises

MEMBERSHIP = np.random.default_rng(0).random((5, 2)).astype(np.float16)


def test_lelp_soft_class_assignments_round_trip_and_reject_corrupt_encoding():
    np.testing.assert_array_equal(decode_membership(encode_membership(MEMBERSHIP), 2), MEMBERSHIP)
    for broken in ("?", encode_membership(MEMBERSHIP)[:-4]):
        with raises(ReleaseError, key="membership"):
            decode_membership(broken, 2)


def test_lelp_request_name_depends_on_output_kind_config_and_soft_class_assignments():
    names = {
        query_name("subclasses", SubclassConfig(), MEMBERSHIP),
        query_name("embeddings", SubclassConfig(), MEMBERSHIP),
        query_name("subclasses", SubclassConfig(beta=0.5), MEMBERSHIP),
        query_name("subclasses", SubclassConfig(), MEMBERSHIP + np.float16(0.1)),
    }
    assert len(names) == 4
