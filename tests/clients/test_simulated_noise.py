"""Seeded noise follows from the seed, client, step and round. Deployed noise does not."""

from dataclasses import make_dataclass, replace
from functools import partial
from unittest.mock import Mock

import numpy as np
import pytest

from clients.client import Client, load_client
from clients.secure_aggregation import SecureAggregationClient
from clients.sums import Term
from fedkd.errors import ReleaseError
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from tests.app.prepare.scenarios import hospitals
from tests.end_to_end.small import run
from tests.errors import raises
from tests.patients import patients

VOTES = {"privacy.statistics_only": False, "algorithm.rounds": 2}
PATE = {"privacy.mechanism": {"name": "pate"}, "privacy.statistics_only": False}


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes", [VOTES, VOTES | {"privacy.secure_aggregation": True}, PATE], ids=str
)
def test_simulated_noise_does_not_depend_on_computed_values(tmp_path, monkeypatch, changes):
    """Other data changes each query and score, as another CPU changes their last bits."""
    release_once = Client.release_once
    drawn = []

    def spy(client, request, mechanism, draw, **options):
        def record(noise):
            drawn[-1][client.config.name, request] = noise.name
            return draw(noise)

        return release_once(client, request, mechanism, record, **options)

    monkeypatch.setattr(Client, "release_once", spy)
    settings = {"privacy.epsilon": 8, "student.max_steps": 5, "run.baselines": False} | changes
    settings["run.seeded_noise"] = True
    for seed in range(2):
        drawn.append({})
        (folder := tmp_path / str(seed)).mkdir()
        run(hospitals(folder, patients(600, seed), **settings))
    first, second = drawn
    assert first.keys() != second.keys()
    assert sorted(first.values()) == sorted(second.values())
    assert len(set(first.values())) == len(first), "no two releases share their noise"


def test_deployed_client_draws_secret_noise_for_each_request_of_a_step(deployed):
    client = load_client(deployed.directory("aaaaaaaaaaaa/0"))
    simulated = replace(client, config=replace(client.config, deployed=False))

    def noise(client, request):
        arrays, _ = client.release_once(
            request, "gaussian", lambda stream: {"noise": stream.normal((4,))}, step="votes"
        )
        return arrays["noise"]

    np.testing.assert_array_equal(noise(simulated, "a"), noise(simulated, "b"))
    np.testing.assert_array_equal(noise(client, "a"), noise(client, "a"))
    draws = [noise(client, "a"), noise(client, "b"), noise(simulated, "a")]
    assert np.unique(draws).size == 12


def test_same_masks_never_hide_two_draws_of_noise(deployed):
    """Subtracting two such uploads would cancel the masks."""
    pinned = {}
    session = Mock(stored=lambda name, create, **_: pinned.setdefault(name, create()))
    session.pin = partial(SecureAggregationClient.pin, session)
    session.terms.tolerance = make_dataclass("Tolerance", [])()
    declared = Mock(unflatten=lambda values, _: {"x": values}, flatten=lambda each, _: each["x"])
    header = make_dataclass("Header", ["kind", "mechanism", "origin", "privacy_cost"])
    client = load_client(deployed.directory("aaaaaaaaaaaa/0"))
    term = Term(client, header("sums", "", "", None), declared, Mock(), 1, lambda: np.arange(4))
    share = NoiseShare(1.0, 1000.0, 2)
    for _ in range(2):
        term.masked(session, share, "inputs")
    with raises(ReleaseError, key="noise"):
        term.masked(session, share, "other inputs")
    first, retry = (call.args[1] for call in session.mask.call_args_list)
    np.testing.assert_array_equal(first, retry)
