"""Encoding and naming of follow-up queries."""

import numpy as np

from fedkd.losses.subclass.assignment import SubclassConfig
from fedkd.methods.subclass_query import query_name

MEMBERSHIP = np.random.default_rng(0).random((5, 2)).astype(np.float16)


def test_lelp_request_name_depends_on_output_kind_config_and_soft_class_assignments():
    names = {
        query_name("subclasses", SubclassConfig(), MEMBERSHIP),
        query_name("embeddings", SubclassConfig(), MEMBERSHIP),
        query_name("subclasses", SubclassConfig(beta=0.5), MEMBERSHIP),
        query_name("subclasses", SubclassConfig(), MEMBERSHIP + np.float16(0.1)),
    }
    assert len(names) == 4
