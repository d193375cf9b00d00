"""Tests for estimating privacy cost and utility before a run."""

import pytest

from fedkd.federation.privacy.forecast import (
    expected_vote_accuracy,
)
from fedkd.federation.privacy.mechanisms.base import Unprotected
from fedkd.federation.privacy.mechanisms.pate import PATE


def test_expected_vote_accuracy_falls_with_noise_and_rises_with_clients() -> None:
    assert expected_vote_accuracy(Unprotected(), 3, 400, 4) == 1
    assert expected_vote_accuracy(PATE(noise_scale=1e9), 3, 4000, 4) == pytest.approx(
        0.25, abs=0.03
    )
    few, many = (
        expected_vote_accuracy(PATE(noise_scale=100), clients, 4000, 4) for clients in (2, 50)
    )
    assert 0.25 < few < many - 0.2
