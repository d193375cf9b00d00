"""What an adversary answers: each attack exactly, on the rows that it spoils."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from clients.adversary import poison_follow_up, poison_probabilities
from fedkd.protocol.client_config import ClientConfig
from fedkd.scenario.adversaries import AttackConfig
from fedkd.scenario.config import ModelSpec

LINE = ((0.0, 0.5, 1.0), (0.5, 0.0, 0.5), (1.0, 0.5, 0.0))
HONEST = ClientConfig("a", 0, ("x", "y", "z"), ModelSpec(), "float16", "mean", 1, "public")
PROBS = np.random.default_rng(0).dirichlet(np.ones(3), 400)
BEST, WORST = PROBS.argmax(axis=1), PROBS.argmin(axis=1)


def spoilt(kind: str, name: str = "a", share: float = 1.0, seed: int = 0) -> np.ndarray:
    attack = AttackConfig(kind=kind, fraction=share)
    config = replace(HONEST, name=name, seed=seed, adversary=attack, ground_cost=LINE)
    return poison_probabilities(PROBS, config, "transfer")


def test_an_honest_client_answers_as_its_teacher():
    assert poison_probabilities(PROBS, HONEST, "transfer") is PROBS
    assert poison_follow_up(PROBS, HONEST, "embeddings") is PROBS


@pytest.mark.parametrize(
    ("kind", "target"),
    [
        ("constant", np.zeros(400, int)),
        ("least-likely", WORST),
        # From the middle of the line both ends are as far: the less likely one is taken.
        ("farthest", np.where(BEST == 1, WORST, 2 - BEST)),
    ],
)
def test_attacks_that_are_sure_of_one_label(kind, target):
    np.testing.assert_array_equal(spoilt(kind), np.eye(3)[target])


def test_flip_turns_the_label_list_round_and_noise_is_another_distribution():
    np.testing.assert_array_equal(spoilt("flip"), PROBS[:, [2, 1, 0]])
    noise = spoilt("noise")
    np.testing.assert_allclose(noise.sum(axis=1), 1)
    assert abs(np.corrcoef(noise[:, 0], PROBS[:, 0])[0, 1]) < 0.2
    assert not np.array_equal(noise, spoilt("noise", name="b"))


def test_those_that_collude_name_one_wrong_label_drawn_from_the_seed():
    one, two = spoilt("collude"), spoilt("collude", name="b")
    np.testing.assert_array_equal(one, two)
    assert not (one.argmax(axis=1) == BEST).any()
    assert not np.array_equal(one, spoilt("collude", seed=1))


@pytest.mark.parametrize("kind", ["constant", "collude"])
def test_a_share_of_the_rows_is_spoilt_and_the_rest_left(kind):
    partly = spoilt(kind, share=0.25)
    touched = (partly != PROBS).any(axis=1)
    assert 0.15 < touched.mean() < 0.35
    np.testing.assert_array_equal(partly[touched], spoilt(kind)[touched])


def test_follow_up_answers_change_places_among_the_spoilt_rows():
    config = replace(HONEST, adversary=AttackConfig(kind="flip", fraction=0.5))
    values = np.arange(400.0)
    exchanged = poison_follow_up(values, config, "embeddings")
    np.testing.assert_array_equal(np.sort(exchanged), values)
    assert 0.35 < (exchanged != values).mean() < 0.65
