"""The key of the noise that hides small counts without DP."""

import base64
import stat
from dataclasses import replace

import pytest

from clients.client import load_client
from fedkd.app.deploy.approval.data_version import refresh_data
from fedkd.errors import PolicyError
from fedkd.federation.privacy.budget import start_new_budget
from fedkd.federation.privacy.keystream import KEY_FILE, PERTURBATION_KEY_FILE
from tests.app.deploy.jobs import approve, submit
from tests.app.deploy.reviews import deploy_reviews, reviews, write_csv
from tests.clients.conftest import DeployedClient
from tests.errors import raises

RUN = "job/0"


def key(deployed, run=RUN):
    return load_client(deployed.directory(run)).perturbation.key


def test_simulated_key_follows_from_the_seed_and_name_alone(prepared, run_dir):
    client = load_client(prepared.client(0))
    elsewhere = replace(load_client(run_dir.client(0)), round=2)
    assert client.perturbation == elsewhere.perturbation
    reseeded = replace(client, config=replace(client.config, seed=1))
    others = [reseeded, load_client(prepared.client(1))]
    assert all(other.perturbation != client.perturbation for other in others)


def test_deployed_key_outlasts_seeds_jobs_and_budgets(deployed):
    first = key(deployed)
    deployed.request(RUN, "predict_transfer")
    assert start_new_budget(deployed.state, "food", "new patients", ["an unseen text"])
    assert {key(deployed, run) for run in (RUN, "job/1", "other/0")} == {first}


def test_deployed_key_outlasts_a_data_refresh(tmp_path):
    client = deploy_reviews(root := tmp_path / "d")
    keys = set()
    for version in ("old", "new"):
        write_csv(client / "private.csv", reviews(40, version))
        refresh_data(client)
        approve(client, job := submit(root))
        keys.add(load_client(client / "state" / job.id / "0").perturbation.key)
    assert len(keys) == 1


def test_deployed_key_does_not_follow_from_the_job_or_the_data(deployed, tmp_path):
    twin = DeployedClient(tmp_path / "twin" / "state", deployed.prepared)
    assert key(twin) != key(deployed)


def test_deployed_key_is_in_one_file_that_only_its_owner_reads(deployed):
    secret = key(deployed)
    deployed.request(RUN, "predict_transfer")
    forms = (secret, secret.hex().encode(), base64.b64encode(secret))
    files = [file for file in deployed.state.parent.rglob("*") if file.is_file()]
    holders = [file for file in files if any(form in file.read_bytes() for form in forms)]
    assert holders == [deployed.state / PERTURBATION_KEY_FILE]
    assert stat.S_IMODE(holders[0].stat().st_mode) == 0o600


def test_loading_the_key_does_not_hide_the_loss_of_the_hashing_key(deployed):
    deployed.request(RUN, "predict_transfer")
    (deployed.state / KEY_FILE).unlink()
    key(deployed)
    assert not start_new_budget(deployed.state, "food", "a broken disk", ["an unseen text"])


def test_truncated_key_is_refused(deployed):
    key(deployed)
    (deployed.state / PERTURBATION_KEY_FILE).write_bytes(b"short")
    with raises(PolicyError, key=PERTURBATION_KEY_FILE):
        key(deployed)


@pytest.mark.parametrize(
    ("mechanism", "has_key"),
    [({"name": "none"}, True), ({"name": "gaussian", "noise_multiplier": 1.0}, False)],
)
def test_only_clients_without_dp_have_a_key(deployed, mechanism, has_key):
    deployed.set_policy(RUN, mechanism=mechanism)
    assert (load_client(deployed.directory(RUN)).perturbation is not None) == has_key
