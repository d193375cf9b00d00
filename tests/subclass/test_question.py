"""The consensus on its way to the clients, and the name that it gives to a question."""

from __future__ import annotations

import numpy as np
import pytest

from fedkd.errors import ReleaseError
from fedkd.subclass.assignment import SubclassConfig
from fedkd.subclass.query import decode_membership, encode_membership, query_name

MEMBERSHIP = np.random.default_rng(0).random((5, 2)).astype(np.float16)


def test_the_consensus_survives_the_way():
    np.testing.assert_array_equal(decode_membership(encode_membership(MEMBERSHIP), 2), MEMBERSHIP)
    for broken in ("?", encode_membership(MEMBERSHIP)[:-4]):
        with pytest.raises(ReleaseError, match="membership"):
            decode_membership(broken, 2)


def test_a_question_is_named_after_all_that_its_answer_depends_on():
    names = {
        query_name("subclasses", SubclassConfig(), MEMBERSHIP),
        query_name("embeddings", SubclassConfig(), MEMBERSHIP),
        query_name("subclasses", SubclassConfig(beta=0.5), MEMBERSHIP),
        query_name("subclasses", SubclassConfig(), MEMBERSHIP + np.float16(0.1)),
    }
    assert len(names) == 4
