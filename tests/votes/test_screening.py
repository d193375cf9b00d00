"""No single client can ruin the votes, and honest ones keep their whole weight."""

from types import SimpleNamespace

import numpy as np
import pytest
from scipy.special import softmax

from fedkd.algorithms.votes import _Voters, _VoteState
from fedkd.errors import Notice
from fedkd.federation.server_view import Member, Part, Total
from fedkd.votes import VOTES
from fedkd.votes.descent import RESIDUAL_NORM, Descent
from fedkd.votes.linear import DIM, GAP_LIMITS, description_limits
from fedkd.votes.screening import PlainSums, RecordLimits, Screen, is_impossible

NUM_ROUNDS = 6
NOISE = 4.0
RANK = 40
RNG = np.random.default_rng(0)
FEATURES = RNG.normal(size=(6000, RANK)) / np.arange(1, RANK + 1)
FEATURES[:, 0] = 0.25
FEATURES /= np.linalg.norm(FEATURES, axis=1, keepdims=True).clip(1)
TRUTH = np.zeros((RANK, 3))
TRUTH[1:4] = 8 * np.eye(3)
LABELS = (FEATURES @ TRUTH + RNG.gumbel(size=(6000, 3))).argmax(axis=1)
ROWS = np.arange(3000)


def deal(count, rows=ROWS):
    return np.array_split(rows, count)


def votes_of(rows, coefficients):
    residuals = np.eye(3)[LABELS[rows]] - softmax(FEATURES[rows] @ coefficients, axis=1)
    residuals /= np.linalg.norm(residuals, axis=1, keepdims=True).clip(RESIDUAL_NORM)
    return FEATURES[rows].T @ residuals


class Clients:
    """A federation whose first client passes its exact votes and its noise to ``forge``."""

    students = SimpleNamespace(server_site=None)

    def __init__(self, sites, forge=np.add, claimed_noise=NOISE):
        self.sites = {f"site-{index}": rows for index, rows in enumerate(sites)}
        self.clients = list(self.sites)
        self.members = {name: Member(len(rows)) for name, rows in self.sites.items()}
        self.forge = forge
        self.claimed_noise = claimed_noise
        self.events = []
        self.report = self.events.append
        self.rng = np.random.default_rng(1)

    def once(self, key, compute):
        return compute()

    def send(self, name, index, model):
        self.scores = model["scores"]

    def sum(self, name, index, among):
        self.asked = among
        parts = []
        for client in among:
            exact = votes_of(self.sites[client], self.scores)
            forge = self.forge if client == "site-0" else np.add
            stddev = self.claimed_noise if client == "site-0" else NOISE
            values = forge(exact, self.rng.normal(0, NOISE, exact.shape))
            parts.append(Part((client,), {VOTES: values}, stddev))
        return Total(tuple(among), parts, np.linalg.norm([part.stddev for part in parts]))

    def descend(self, is_bounded=True):
        """Start from a shrunk and distorted truth, and return the last state."""
        start = 0.3 * TRUTH + np.random.default_rng(2).normal(0, 0.7, TRUTH.shape)
        descent = Descent(start, FEATURES[3000:3500], np.log(np.full(3, 1 / 3)), NUM_ROUNDS)
        state = _VoteState(descent, Screen())
        voters = _Voters(self, NUM_ROUNDS, is_bounded)
        for index in range(1, NUM_ROUNDS + 1):
            state = voters.take_round(state, index, np.eye(RANK), RESIDUAL_NORM)
        return state

    @property
    def named(self):
        return [e.details["clients"] for e in self.events if isinstance(e, Notice)]


def accuracy(coefficients):
    return np.mean((FEATURES[3000:] @ coefficients).argmax(axis=1) == LABELS[3000:])


def times(factor):
    return lambda exact, noise: factor * exact + noise


FORGERIES = {
    "times -3": times(-3),
    "times -10": times(-10),
    "times 1000": times(1000),
    "noise": lambda exact, noise: exact + 100 * noise,
    "no noise to hide behind": lambda exact, noise: -3 * exact,
}


@pytest.mark.parametrize("forge", FORGERIES.values(), ids=FORGERIES)
def test_forging_client_is_named_and_no_longer_asked(forge):
    clients = Clients(deal(4), forge)
    state = clients.descend()
    assert clients.named == [["site-0"]]
    assert "site-0" not in clients.asked
    assert accuracy(state.descent.coefficients) > accuracy(TRUTH) - 0.02
    assert (state.votes.num_samples, state.votes.stddev) == (2250, pytest.approx(NOISE * 3**0.5))


def test_without_the_bound_one_client_ruins_the_model():
    state = Clients(deal(4), times(-10)).descend(is_bounded=False)
    assert accuracy(state.descent.coefficients) < 0.2


def test_mild_forgery_is_clipped():
    clients = Clients(deal(4), times(-2))
    state = clients.descend()
    assert "site-0" in clients.events[0].note
    assert accuracy(state.descent.coefficients) > accuracy(TRUTH) - 0.08


@pytest.mark.parametrize("factor", [-2, -10])
def test_damage_by_one_of_two_clients_is_undone(factor):
    clients = Clients(deal(2), times(factor))
    state = clients.descend()
    assert clients.named == [["site-0"]]
    assert accuracy(state.descent.coefficients) > accuracy(TRUTH) - 0.05


def test_silent_client_cannot_discredit_the_only_other_one():
    assert not Clients(deal(2), times(0)).descend().screen.excluded


def test_claim_of_much_noise_does_not_damp_the_steps():
    state = Clients(deal(4), claimed_noise=500.0).descend()
    assert state.votes.stddev == pytest.approx(NOISE * 7**0.5)


IS_FIRST = LABELS[ROWS] == 0
HONEST = {
    "alike": deal(4),
    "unequal": np.split(ROWS, [2100, 2700, 2980]),
    "tiny": deal(3, ROWS[:30]),
    "one class each": [ROWS[LABELS[ROWS] == label] for label in range(3)],
    "two": [ROWS[IS_FIRST], ROWS[~IS_FIRST]],
}


@pytest.mark.parametrize("sites", HONEST.values(), ids=HONEST)
def test_honest_clients_give_the_same_bits_as_without_the_bound(sites):
    bounded, plain = (Clients(sites).descend(is_bounded) for is_bounded in (True, False))
    np.testing.assert_array_equal(bounded.descent.coefficients, plain.descent.coefficients)


@pytest.mark.parametrize(
    "sites",
    [[ROWS[IS_FIRST], *deal(5, ROWS[~IS_FIRST])], deal(4, np.argsort(FEATURES[ROWS, 1]))],
    ids=["a class of its own", "other features"],
)
def test_unusual_honest_client_stays_and_loses_no_accuracy(sites):
    bounded, plain = (Clients(sites).descend(is_bounded) for is_bounded in (True, False))
    assert not bounded.screen.excluded
    assert accuracy(bounded.descent.coefficients) > accuracy(plain.descent.coefficients) - 0.003


@pytest.mark.parametrize("num_classes", [2, 3, 40])
@pytest.mark.parametrize("residual_norm", [0.3, 0.7])
def test_no_record_exceeds_the_product_with_the_model(num_classes, residual_norm):
    logits = np.random.default_rng(0).normal(0, 0.3, (4000, num_classes))
    logits[:, 0] += np.linspace(-2, 8, 4000)
    residuals = np.eye(num_classes)[0] - softmax(logits, axis=1)
    residuals /= np.linalg.norm(residuals, axis=1, keepdims=True).clip(residual_norm)
    largest = (residuals * logits).sum(axis=1).max()
    limit = RecordLimits.of_votes(np.zeros((1, num_classes)), residual_norm).max_product
    assert 0.5 * limit < largest <= limit


@pytest.mark.parametrize(
    ("limits", "terms"),
    [
        (description_limits(2), np.append(np.full(DIM, 0.02), [0.5, 0.5, 0.3])),
        (GAP_LIMITS, np.array([-0.5, -0.3, 0, 0.1, 0.2])),
    ],
)
def test_other_sums_of_linear_votes_cannot_be_inverted_or_inflated(limits, terms):
    values = 200 * np.outer([1, -1, 10], terms)
    replies = PlainSums("abc", values, np.full(3, 200), np.full(3, NOISE))
    assert is_impossible(replies, limits).tolist() == [False, True, True]
