"""Tests for estimating privacy cost and utility before a run."""

from __future__ import annotations

import pytest

from fedkd.privacy.accountant import compute_epsilon
from fedkd.privacy.forecast import (
    expected_vote_accuracy,
    max_queries_within_budget,
)
from fedkd.privacy.mechanisms.none import Unprotected
from fedkd.privacy.mechanisms.pate import PATE

DELTA = 1e-5


def test_max_queries_within_budget_is_tight() -> None:
    mechanism = PATE(noise_scale=9)
    limit = max_queries_within_budget(lambda count: mechanism.event(count, 4), 3.0, DELTA)
    spent = [compute_epsilon([mechanism.event(count, 4)], DELTA) for count in (limit, limit + 1)]
    assert spent[0] <= 3 < spent[1]


def test_expected_vote_accuracy_falls_with_noise_and_rises_with_clients() -> None:
    assert expected_vote_accuracy(Unprotected(), 3, 400, 4) == 1
    assert expected_vote_accuracy(PATE(noise_scale=1e9), 3, 4000, 4) == pytest.approx(
        0.25, abs=0.03
    )
    few, many = (
        expected_vote_accuracy(PATE(noise_scale=100), clients, 4000, 4) for clients in (2, 50)
    )
    assert 0.25 < few < many - 0.2
