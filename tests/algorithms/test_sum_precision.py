"""A step's sums arrive with the precision that the reference promises, or are refused."""

import re
from dataclasses import replace
from typing import Literal

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import fedkd
from fedkd.algorithms import Algorithm, Step, Sums
from fedkd.app.engines.apps import import_app_module
from fedkd.errors import PolicyError, QuorumError
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.protocol.release import PrivacyCost
from tests.errors import raises
from tests.federation.toy import ONE, toy

pytestmark = pytest.mark.usefixtures("small_clusters")

SECURE = {"privacy.secure_aggregation": True}
VALUES = (1e-7, -0.123456789, 3.0)


class Constant(Algorithm):
    """Each client releases the same values, times its size if they are ``per_sample``."""

    name: Literal["constant"] = "constant"
    values: tuple[float, ...] = VALUES
    per_sample: bool = False
    max_norm: float = 1.0
    precision: float | None = None

    def schedule(self, facts):
        sums = Sums({"x": (len(self.values),)}, max_norm=self.max_norm, precision=self.precision)
        yield Step("constant", 1, self.release, sums, reveals="nothing")

    def release(self, site):
        return {"x": np.array(self.values) * (len(site.data.labels) if self.per_sample else 1)}

    def run(self, federation):
        size = sum(member.num_samples for member in federation.members.values())
        total = federation.sum("constant", 1)["x"]
        return {"mean": total / (size if self.per_sample else 4), "size": size}


def scenario(tmp_path, **settings):
    return toy(tmp_path) | {"algorithm": Constant(**settings)}


def mean(tmp_path, privacy, **settings):
    return fedkd.run(scenario(tmp_path, **settings), privacy).arrays["mean"]


@pytest.mark.slow
@pytest.mark.parametrize("max_norm", [1, 1e3, 1e30])
def test_unmasked_sums_keep_float32_precision_for_any_bound(tmp_path, max_norm):
    assert mean(tmp_path, {}, max_norm=max_norm).tolist() == np.float32(VALUES).tolist()


@pytest.mark.slow
@pytest.mark.parametrize("privacy", [{}, SECURE])
def test_declared_precision_is_used(tmp_path, privacy):
    assert mean(tmp_path, privacy, precision=0.125).tolist() == [0, -0.125, 3]


@pytest.mark.whole_run
def test_masked_sums_use_all_32_bits_and_keep_integers_exact(tmp_path):
    received = mean(tmp_path, SECURE, max_norm=100)
    assert received == pytest.approx(VALUES, abs=2 * 80 * 100 / 2**31)
    assert received[2] == 3


@pytest.mark.slow
def test_largest_accepted_values_do_not_wrap_around(tmp_path):
    for value in (1.999, -1.999):
        received = mean(tmp_path, SECURE, values=(value,), per_sample=True)
        assert received == pytest.approx([value])


@pytest.mark.slow
@given(st.integers(3, 10**8), st.floats(1e-12, 1e12))
def test_finest_precision_fits_and_a_finer_one_would_not(num_samples, max_norm):
    precision = Sums(ONE, max_norm=max_norm).finest_precision(num_samples)
    largest = 2 * num_samples * max_norm / precision
    assert largest + num_samples / 2 < 2**31 <= 2 * largest + num_samples + 1


@pytest.mark.slow
@pytest.mark.parametrize("command", [fedkd.plan, fedkd.run])
def test_coarse_masked_sums_are_refused_and_each_remedy_works(tmp_path, command):
    with raises(PolicyError, code="coarse_sums") as caught:
        command(scenario(tmp_path, max_norm=1e5), SECURE)
    assert not list(tmp_path.rglob("ledger.jsonl"))
    precision = float(re.search(r"precision=([^`]+)", caught.value.hint)[1])
    command(scenario(tmp_path, max_norm=1e5, precision=precision), SECURE)
    command(scenario(tmp_path, max_norm=10), SECURE)
    command(scenario(tmp_path, max_norm=1e5))


@pytest.mark.slow
def test_declared_precision_must_leave_room_for_the_largest_accepted_values(tmp_path):
    size = fedkd.run(scenario(tmp_path)).arrays["size"]
    settings = {"values": (1.9,), "per_sample": True}
    with raises(PolicyError, key="privacy.secure_aggregation"):
        mean(tmp_path, SECURE, precision=1.5 * size / 2**31, **settings)
    assert mean(tmp_path, SECURE, precision=3 * size / 2**31, **settings) == pytest.approx([1.9])


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"precision": 1e-30}, {"values": [1e50], "max_norm": 1e50}])
def test_values_beyond_their_encoding_are_refused(tmp_path, settings):
    with raises(QuorumError, mentions="precision"):
        mean(tmp_path, {}, **settings)


@pytest.mark.slow
@pytest.mark.parametrize("precision", [None, 1.0, 2**-40, -(2**-20)])
def test_clients_refuse_a_precision_that_could_single_one_out(tmp_path, monkeypatch, precision):
    monkeypatch.setattr(Sums, "masked_precision", lambda *_: precision)
    monkeypatch.setattr(NoiseShare, "check_range", lambda *_: None)
    with raises(QuorumError, mentions="precision"):
        mean(tmp_path, SECURE)


@pytest.mark.slow
@pytest.mark.parametrize(("lie", "noise"), [(np.nan, 0), (np.inf, 0), (3e38, 0), (3e38, 15)])
def test_lying_client_is_dropped_or_limited_to_its_size(tmp_path, monkeypatch, lie, noise):
    runner = import_app_module("clients.step_runner")
    honest = runner._release_sums

    def release(site, *arguments):
        reply = honest(site, *arguments)
        if site.client.config.name != "client-0":
            return reply
        cost = PrivacyCost(parameters={"noise_multiplier": noise})
        return replace(reply, arrays={"x": np.full(3, lie, np.float32)}, privacy_cost=cost)

    monkeypatch.setattr(runner, "_release_sums", release)
    assert np.linalg.norm(mean(tmp_path, {"clients.quorum": 3})) < 20
