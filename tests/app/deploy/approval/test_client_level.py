"""Client-level DP is a unit of the Gaussian mechanism. In fedkd 0.3.0, it was a mechanism."""

import shutil
from pathlib import Path

import numpy as np
import pytest

from fedkd.app.deploy.approval.decisions import receive_job
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.app.deploy.approval.new_budget import start_new_budget
from fedkd.errors import BudgetError, PolicyError
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.keystream import NoiseStream
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.mechanisms import MECHANISMS
from fedkd.federation.privacy.mechanisms.gaussian import Gaussian
from fedkd.federation.privacy.policy import merge_policies, read_policy
from fedkd.generators import SENSITIVITY
from tests.app.deploy.federation import set_policy
from tests.app.deploy.jobs import approve, run_job, submit
from tests.app.deploy.reviews import configure, deploy_reviews
from tests.errors import raises

GAUSSIAN = {"name": "gaussian", "noise_multiplier": 5.0}
OLD_MECHANISM = "mechanism = { name = 'client-gaussian' }\n"


class ClientGaussian(Gaussian):
    """The mechanism of fedkd 0.3.0, with which a test writes that version's files."""

    name: str = "client-gaussian"

    unit = "client"


def deploy(root: Path, policy: str = "") -> Path:
    client = deploy_reviews(root, policy)
    configure(client, teacher={"num_features": 64})
    return client


def submit_job(root: Path, *overrides: str, unit: str, epsilon: float = 3):
    privacy = f"privacy={{epsilon={epsilon}, unit='{unit}', mechanism.name='gaussian'}}"
    return submit(root, "teacher.num_features=64", privacy, *overrides)


def charges(client: Path) -> list[dict]:
    return [entry for entry in read_ledger(client / "state/ledger.jsonl") if entry["event"]]


def read(folder: Path, text: str) -> PrivacyPolicy:
    (folder / "policy.toml").write_text(text)
    return read_policy(folder)


@pytest.mark.slow
@pytest.mark.parametrize("unit", ["record", "client"])
def test_ledger_names_the_unit_that_the_sums_were_scaled_to(tmp_path, monkeypatch, unit):
    monkeypatch.setattr(NoiseStream, "discrete_gaussian", lambda *_, **__: 0)
    client = deploy(root := tmp_path / "d")
    run_job(root, submit_job(root, unit=unit))
    (file,) = client.glob("state/**/releases/*.npz")
    norm = np.linalg.norm(np.load(file)["sums"])
    assert (norm <= SENSITIVITY) == (unit == "client")
    assert [entry["unit"] for entry in charges(client)] == [unit]


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [("record", "client"), ("client", "record")])
def test_stored_replies_are_not_replayed_under_another_unit(tmp_path, first, second):
    client = deploy(root := tmp_path / "d")
    run_job(root, submit_job(root, unit=first))
    assert JobPlan(client, submit_job(root, "student.epochs=1", unit=first)).job_epsilon == 0
    with raises(BudgetError, key="unit", value=second):  # A replay would have passed for free.
        JobPlan(client, submit_job(root, unit=second))


@pytest.mark.parametrize(
    ("own", "job"),
    [
        ({"mechanism": GAUSSIAN}, {"unit": "client"}),
        ({"mechanism": GAUSSIAN}, {"unit": "client", "mechanism": GAUSSIAN}),
        ({"unit": "person"}, {"unit": "client", "mechanism": GAUSSIAN}),
        ({"unit": "client", "epsilon": 1}, {"mechanism": GAUSSIAN}),
        ({"unit": "client", "mechanism": GAUSSIAN}, {"mechanism": GAUSSIAN}),
        ({"unit": "client", "mechanism": GAUSSIAN}, {"unit": "record"}),
        ({"unit": "client", "mechanism": GAUSSIAN}, {"unit": "person"}),
    ],
)
def test_job_cannot_change_a_unit_to_or_from_the_client(own, job):
    with raises(PolicyError, key="privacy.unit"):
        merge_policies(PrivacyPolicy(**own), PrivacyPolicy(**job))


@pytest.mark.parametrize(
    "text",
    [
        "mechanism = { name = 'client-gaussian', noise_multiplier = 5 }",
        "allowed_mechanisms = ['dp-sgd', 'client-gaussian']",
    ],
)
def test_unknown_mechanism_gets_the_valid_names_and_no_guess(tmp_path, text):
    """The nearest spelling, "gaussian", would protect records instead of clients."""
    with raises(PolicyError, value="client-gaussian", suggestion=None) as caught:
        read(tmp_path, text)
    assert all(word in caught.value.hint for word in (*MECHANISMS.builtin_paths, "`unit`"))


@pytest.mark.slow
def test_client_with_an_old_job_keeps_its_unit_and_spent_budget(tmp_path, monkeypatch):
    policy = f"{OLD_MECHANISM}approval.max_job_epsilon = 4\n"
    with monkeypatch.context() as patch:
        patch.setitem(MECHANISMS.builtin_paths, "client-gaussian", f"{__name__}:ClientGaussian")
        client = deploy(root := tmp_path / "d", f"{policy}epsilon = 3")
        privacy = "privacy={epsilon=3, mechanism.name='client-gaussian'}"
        old_job = submit(root, "teacher.num_features=64", privacy)
        run_job(root, old_job)
    with raises(PolicyError, value="client-gaussian"):
        approve(client, submit_job(root, unit="client"))
    policy = policy.replace(OLD_MECHANISM, "unit = 'client'\nmechanism.name = 'gaussian'\n")
    set_policy(client, f"{policy}epsilon = 3")
    with raises(PolicyError, key="privacy.unit"):
        approve(client, submit_job(root, unit="record"))
    with raises(BudgetError, key="epsilon"):
        approve(client, submit_job(root, unit="client"))

    renewed = shutil.copytree(client, tmp_path / "copy")
    assert start_new_budget(renewed, "same records", print).code == "budget_carried_over"

    set_policy(client, "epsilon = 30")
    with raises(BudgetError, key="unit"):
        approve(client, submit_job(root, unit="record"))
    set_policy(client, f"{policy}epsilon = 4")
    run_job(root, submit_job(root, unit="client", epsilon=4))
    old, new = charges(client)
    assert (old["mechanism"], new["mechanism"]) == ("client-gaussian", "gaussian")
    assert old["unit"] == new["unit"] == "client"
    assert new["event"]["noise"] > old["event"]["noise"]  # A fresh epsilon of 4 would need less.
    assert new["epsilon_spent"] == pytest.approx(4, abs=0.01)


def test_new_budget_reads_an_old_job_that_sets_its_noise(tmp_path):
    client = deploy(root := tmp_path / "d")
    job = submit(root)
    privacy = {"mechanism": GAUSSIAN | {"name": "client-gaussian"}}
    old_job = job.model_copy(update={"scenario": job.scenario | {"privacy": privacy}})
    assert not receive_job(client, old_job.to_bytes())
    assert start_new_budget(client, "new records", print)
