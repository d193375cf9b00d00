"""A hostile server tries to subtract secure sums, with the help of lost state or mixed policies."""

from __future__ import annotations

import shutil

import pytest

from fedkd._utils.files import read_arrays
from fedkd._utils.registry import load_plugins
from fedkd.errors import DeployError
from fedkd.federation.protocol.sampling import Template
from tests.deploy.federation import set_policy
from tests.deploy.hospitals import NAMES, deploy
from tests.deploy.jobs import approve, run_job, submit
from tests.deploy.sequences import Session
from tests.errors import raises
from tests.runtime.requests import StepRequest
from tests.runtime.test_deployed_algorithms import COUNT, EXACT, SCENARIO, SECURE
from tests.runtime.toy import toy

DP = "epsilon = 8\nmax_unmasked_epsilon = 40\n"


@pytest.fixture
def root(tmp_path):
    load_plugins(toy(tmp_path)["plugins"])
    root = deploy(tmp_path, EXACT, size=40)
    (root / "server/scenario.toml").write_text(SCENARIO)
    return root


def approved_job(root, with_dp):
    for name in with_dp:
        set_policy(root / "clients" / name, DP)
    job = submit(root, COUNT[0], SECURE)
    for name in NAMES:
        approve(root / "clients" / name, job)
    return job


def upload(root, job, index, noise):
    step = StepRequest("count", index, Template.of(job.public[0].transfer).id)
    settings = step.settings | {"noise_multiplier": noise}
    session = Session(root, job, NAMES, session=step.session, settings=settings)
    session.set_up().upload(**step.fields)
    return session


@pytest.mark.parametrize("with_dp", ["", "abcd"])
def test_job_whose_directory_was_deleted_cannot_start_over(root, with_dp):
    """Its sums could be unmasked for other survivors, and the stored noise would cancel."""
    job = approved_job(root, with_dp)
    noise = 9.0 * bool(with_dp)
    assert upload(root, job, 1, noise).unmask("abcd") == [*"abcd"]
    for name in "abc":
        client = root / "clients" / name
        shutil.rmtree(client / "state" / job.id)
        with raises(DeployError, code="deleted_job"):
            approve(client, job)
    assert not upload(root, job, 1, noise).active


def test_client_with_dp_cannot_help_to_unmask_a_second_group_of_exact_clients(root):
    job = approved_job(root, "d")
    first = upload(root, job, 1, 0.0)
    assert first.refusals["d"].key == "noise_multiplier"
    assert first.unmask("abc") == [*"abc"]
    for index, noise in ((2, 0.0), (3, 9.0)):
        second = upload(root, job, index, noise)
        second.active = [*NAMES]
        assert not second.unmask("abd")
        assert [second.refusals[name].key for name in "ab"] == ["members"] * 2


def test_exact_clients_add_their_share_of_the_noise_that_a_peer_relies_on(root):
    arrays = read_arrays(run_job(root, approved_job(root, "d")).arrays)
    assert arrays["stddev"] > 1
    assert arrays["x"][:, 1:].std() == pytest.approx(arrays["stddev"], rel=0.05)
