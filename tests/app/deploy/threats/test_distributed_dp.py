"""Class prototypes whose noise is shared among the clients of a secure aggregation."""

import numpy as np
import pytest
from dp_accounting import get_epsilon_gaussian, get_sigma_gaussian

from clients.app import app
from clients.simulation.faults import ClientCrashError
from clients.step_runner import serve_step
from fedkd.app.deploy.demo import run_demo
from fedkd.app.report.leakage import describe_leakage
from fedkd.data.types.storage import fingerprint
from fedkd.errors import BudgetError, PolicyError, QuorumError, ReleaseError
from fedkd.federation.privacy.keystream import NoiseStream
from fedkd.federation.public_facts import take_census
from fedkd.federation.run_directory import RunDirectory
from fedkd.generators import SENSITIVITY
from fedkd.results.seed_result import read_result
from tests.app.deploy.coordinator import ask
from tests.app.deploy.distributed_dp import JOB, PRIVACY, TRUSTING, charges, deploy
from tests.app.deploy.federation import set_policy
from tests.app.deploy.jobs import approve, details, run_job, submit
from tests.cache.tiny import outcome, tiny, write_data
from tests.clients.secagg import make_terms
from tests.end_to_end.small import run as run_simulation
from tests.end_to_end.small import write_scenario
from tests.errors import assert_refused, events, raises
from tests.federation.step_requests import STEP
from tests.subprocess_site.seeded_secrets import SEED_VARIABLE


def total(run):
    return np.load(next(run.root.glob("secure/*/sum.npy"))).view(np.int32)


def simulate(folder, num_dropped):
    def client_app(message, context):
        is_upload = message.metadata.message_type == STEP
        if is_upload and context.node_config["partition-id"] < num_dropped:
            raise ClientCrashError
        return app(message, context)

    folder.mkdir()
    changes = {"clients.count": 10, "clients.quorum": 3, "run.max_retries": 0}
    scenario = tiny(folder, changes, {"privacy": PRIVACY, "run.baselines": False}, public=True)
    return run_simulation(scenario, client_app=client_app)


@pytest.mark.slow
def test_sum_has_the_promised_noise_with_or_without_masks(tmp_path, monkeypatch):
    run, sigma = simulate(tmp_path / "masked", 3), get_sigma_gaussian(3, 1e-5)
    entry = next(entry for entry in run.records("ledger") if entry["event"])
    assert (entry["unit"], entry["epsilon_spent"]) == ("record", pytest.approx(3, abs=0.01))
    expected = {"num_colluding": 3, "min_survivors": 7, "num_honest": 4, "noise_multiplier": sigma}
    expected["epsilon_unmasked"] = get_epsilon_gaussian(sigma / 2, 1e-5)
    assert entry["parameters"] == pytest.approx(expected, rel=1e-3)
    (worst,) = details(describe_leakage([read_result(run)]), "unmasked_epsilon", "epsilon")
    assert worst == pytest.approx(expected["epsilon_unmasked"], rel=1e-3)
    monkeypatch.setattr("server.steps.secure_sums.MAX_MASKED_SIMULATION", 0)
    assert np.array_equal(total(run), total(simulate(tmp_path / "plain", 3)))
    monkeypatch.setattr(NoiseStream, "discrete_gaussian", lambda *_: 0)
    noise = total(run) - total(simulate(tmp_path / "exact", 3))
    assert noise.std() == pytest.approx(SENSITIVITY * sigma * (7 / 4) ** 0.5, rel=0.15)
    with raises(QuorumError, code="too_few_survivors", value=6):
        simulate(tmp_path / "few", 4)
    assert not list((tmp_path / "few").rglob("sum.npy"))


@pytest.mark.slow
def test_all_clients_add_the_strictest_noise_and_every_job_is_charged(tmp_path, monkeypatch):
    client, requests = deploy(root := tmp_path / "d", TRUSTING), []
    strict = "mechanism = { name = 'gaussian', noise_multiplier = 2.0 }"
    set_policy(client.with_name("b"), strict)
    record = lambda c, fields: requests.append(fields) or serve_step(c, fields)  # noqa: E731
    monkeypatch.setattr("clients.app.serve_step", record)
    runs = [run_job(root, job := submit(root, *JOB))]
    retries = [ask(client, job.runs[0], STEP, **requests[0]) for _ in range(2)]
    assert len({reply["release.arrays"]["masked"].data for reply in retries}) == 1
    reply = ask(client, job.runs[0], STEP, **requests[0] | {"projection": ""})
    assert_refused(reply, ReleaseError, key="projection")
    runs.append(run_job(root, submit(root, *JOB)))
    assert (total(runs[0]) != total(runs[1])).mean() > 0.9
    first, second = charges(client)
    assert first["event"]["noise"] == second["event"]["noise"] == 2
    assert second["parameters"]["epsilon_unmasked"] == pytest.approx(get_epsilon_gaussian(1, 1e-5))
    with raises(BudgetError, key="epsilon"):
        approve(client, submit(root, *JOB))


@pytest.mark.parametrize(
    ("mechanism", "noise", "error"),
    [
        ("gaussian", 1.3, {"key": "noise_multiplier"}),
        ("gaussian", "nan", {"key": "noise_multiplier", "code": "invalid_field"}),
        ("gaussian", 1e9, {"code": "overflow"}),
        ("dp-sgd", 2.0, {"key": "mechanism"}),
    ],
)
def test_client_refuses_noise_that_it_cannot_vouch_for(tmp_path, mechanism, noise, error):
    client = deploy(root := tmp_path / "d", TRUSTING)
    approve(client, job := submit(root, *JOB, f"privacy.mechanism.name='{mechanism}'"))
    fields = {"step": "class_sums"} if mechanism == "gaussian" else {}
    transfer_id = fingerprint(job.public[0].transfer)
    session = f"{fields.get('step', 'transfer')}-{transfer_id[:12]}"
    terms = make_terms("abc", session=session, settings={"noise_multiplier": noise})
    fields |= {"terms": terms.model_dump_json(), "transfer_id": transfer_id}
    message_type = STEP if mechanism == "gaussian" else "predict_transfer"
    reply = ask(client, job.runs[0], message_type, **fields)
    assert_refused(reply, ReleaseError if noise == "nan" else PolicyError, **error)
    assert not charges(client)


def test_job_cannot_assume_less_collusion_than_the_client(tmp_path):
    client = deploy(root := tmp_path / "d", "epsilon = 3")
    with raises(PolicyError, key="max_colluding"):
        approve(client, submit(root, *JOB, "privacy.max_colluding=0"))


def test_overflow_is_refused_from_public_sizes(tmp_path):
    with raises(PolicyError, code="overflow"):
        take_census(tiny(tmp_path, {"privacy": PRIVACY}).plan.privacy, [200_000] * 3, 1.0)


@pytest.mark.slow
@pytest.mark.soak
def test_loopback_deployment(tmp_path, monkeypatch):
    monkeypatch.setenv(SEED_VARIABLE, "0")
    changes = {
        "privacy": PRIVACY | {"spare_clients": 0},
        "data.source": write_data(tmp_path / "large.csv", size=900),
    }
    scenario = tiny(tmp_path, changes, {"data.transfer.max_samples": 150}, public=True)
    file = write_scenario(tmp_path / "private.toml", scenario)
    run = RunDirectory(run_demo(tmp_path / "demo", file, print).parent / "0")
    assert outcome(run)["baselines"]["generator-classifier"]["accuracy"] > 0.6
    (event,) = events(run, event="secure aggregation", masked=True, left_out=[])
    for name in event["clients"]:
        (entry,) = charges(tmp_path / "demo/clients" / name)
        assert entry["epsilon_spent"] <= 3 < entry["parameters"]["epsilon_unmasked"]
