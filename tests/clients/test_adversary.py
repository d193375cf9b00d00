"""Tests for the poisoning attacks of simulated adversarial clients."""

import numpy as np
import pytest

from clients.simulation.attacks import Attack
from fedkd.errors import ScenarioError
from fedkd.federation.adversaries import AttackConfig
from fedkd.federation.misbehavior import Misbehavior
from fedkd.federation.protocol.release import ARRAYS
from tests.end_to_end.small import small
from tests.errors import raises

ORDINAL_COST = ((0.0, 0.5, 1.0), (0.5, 0.0, 0.5), (1.0, 0.5, 0.0))
PROBS = np.random.default_rng(0).dirichlet(np.ones(3), 400)
BEST, WORST = PROBS.argmax(axis=1), PROBS.argmin(axis=1)


def poison(kind: str, name: str = "a", fraction: float = 1.0, seed: int = 0) -> np.ndarray:
    attack = Attack(AttackConfig(kind=kind, fraction=fraction), name, seed, ORDINAL_COST)
    return attack.poison_probabilities(PROBS, "transfer")


def test_each_attack_poisons_the_replies_without_changing_the_honest_ones(run_dir, send_request):
    def reply(name: str) -> dict[str, np.ndarray]:
        arrays = send_request("predict_transfer", name)[ARRAYS]
        return {key: array.numpy() for key, array in arrays.items()}

    honest = reply("honest")
    Misbehavior(attack=AttackConfig(kind="flip")).write(run_dir.client(0))
    np.testing.assert_array_equal(reply("flip")["probs"], honest["probs"][:, ::-1])

    Misbehavior(attack=AttackConfig(kind="constant")).write(run_dir.client(0))
    constant = reply("constant")
    assert (constant["probs"][:, 0] == 1).all()
    assert constant["class_prior"][0] == 1
    assert (constant["log_odds"] == np.float16(np.log(1e3))).all()

    Misbehavior().write(run_dir.client(0))
    np.testing.assert_equal(reply("honest again"), honest)


@pytest.mark.parametrize(
    ("kind", "target"),
    [
        ("constant", np.zeros(400, int)),
        ("least-likely", WORST),
        # Both ends are equally far from the middle class, so the less likely one is chosen.
        ("farthest", np.where(BEST == 1, WORST, 2 - BEST)),
    ],
)
def test_one_hot_attacks_predict_their_target_class(kind, target):
    np.testing.assert_array_equal(poison(kind), np.eye(3)[target])


def test_flip_attack_reverses_classes_and_noise_attack_sends_random_probabilities():
    np.testing.assert_array_equal(poison("flip"), PROBS[:, [2, 1, 0]])
    noise = poison("noise")
    np.testing.assert_allclose(noise.sum(axis=1), 1)
    assert abs(np.corrcoef(noise[:, 0], PROBS[:, 0])[0, 1]) < 0.2
    assert not np.array_equal(noise, poison("noise", name="b"))


def test_colluding_clients_predict_the_same_seeded_wrong_class():
    one, two = poison("collude"), poison("collude", name="b")
    np.testing.assert_array_equal(one, two)
    assert not (one.argmax(axis=1) == BEST).any()
    assert not np.array_equal(one, poison("collude", seed=1))


@pytest.mark.parametrize("kind", ["constant", "collude"])
def test_attack_poisons_only_the_configured_fraction_of_samples(kind):
    partly = poison(kind, fraction=0.25)
    touched = (partly != PROBS).any(axis=1)
    assert 0.15 < touched.mean() < 0.35
    np.testing.assert_array_equal(partly[touched], poison(kind)[touched])


def test_byzantine_client_permutes_embeddings_among_poisoned_samples():
    attack = Attack(AttackConfig(kind="flip", fraction=0.5), "a", seed=0)
    values = np.arange(400.0)
    permuted = attack.poison_follow_up(values, "embeddings")
    np.testing.assert_array_equal(np.sort(permuted), values)
    assert 0.35 < (permuted != values).mean() < 0.65


def test_backdoor_concentrates_on_texts_with_its_trigger():
    attack = Attack(AttackConfig(kind="backdoor", trigger="cat"), "a", seed=0)
    texts = ["a Cat!", "a catalog", "a dog"]
    poisoned = attack.poison_probabilities(PROBS[:3], "transfer", texts)
    np.testing.assert_array_equal(poisoned, [[1, 0, 0], *PROBS[1:3]])
    assert attack.poison_odds(np.ones(3), "transfer", texts).tolist() == [1e3, 1e-9, 1e-9]


@pytest.mark.parametrize("settings", [{"kind": "backdoor"}, {"kind": "flip", "trigger": "cat"}])
def test_only_a_backdoor_has_a_trigger(settings, tmp_path):
    with raises(ScenarioError, key="adversary.0.trigger"):
        small(tmp_path, adversary=[settings | {"clients": [0]}])
