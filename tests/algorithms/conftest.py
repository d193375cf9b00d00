"""Cheaper data for the tests of algorithms that need the real runtime."""

from __future__ import annotations

from functools import cache

import pytest

from fedkd.data import federated_data
from fedkd.data.readers import vectors


@pytest.fixture
def small_clusters(request, monkeypatch):
    """Shrink the dataset ``generated:clusters``, unless the test is marked as slow.

    Checking its 20 columns in 20 domains and scoring its 2,000 test rows takes longer than a small
    algorithm does. Use this fixture if the accuracy of the models does not matter.
    """
    if not request.node.get_closest_marker("slow"):
        monkeypatch.setattr(vectors, "NUM_FEATURES", 2)
        monkeypatch.setattr(vectors, "NUM_CLUSTERS", 6)
        monkeypatch.setattr(vectors, "CLUSTER_SPLITS", {"train": 800, "test": 100, "transfer": 200})
        # Splits are cached by the dataset's name, so this test must not share them with others.
        monkeypatch.setattr(federated_data, "_split", cache(federated_data._split.__wrapped__))
