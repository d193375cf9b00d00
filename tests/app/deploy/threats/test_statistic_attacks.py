"""Attacks on additive statistics by a coordinator who chooses the jobs and every request."""

from pathlib import Path

import pytest
from dp_accounting import GaussianDpEvent
from dp_accounting.pld import PLDAccountant

from clients.client import Client
from clients.step_runner import serve_step
from fedkd._utils.json_lines import read_jsonl
from fedkd._utils.plugins import load_plugins
from fedkd.data.types.storage import fingerprint
from fedkd.errors import DataError, PolicyError, QuorumError, ReleaseError
from fedkd.federation.client_config import REFUSALS_FILE
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.protocol.messages import ROUND
from fedkd.federation.protocol.release import ARRAYS
from tests.app.deploy.coordinator import ask
from tests.app.deploy.distributed_dp import TRUSTING, charges, deploy
from tests.app.deploy.jobs import approve, run_job, server_run, submit
from tests.app.deploy.reviews import configure, deploy_reviews
from tests.errors import assert_refused, events, raises
from tests.federation.step_requests import STEP

EXACT, NOISY = "allow = ['defaults', 'exact_statistics']", "epsilon = 3"
SECURE = "privacy.secure_aggregation=true"


@pytest.fixture(autouse=True)
def plugins():
    folder = Path(__file__).parents[3] / "federation/privacy"
    load_plugins([str(folder / "label_counts.py"), str(folder / "mentions.py")])


def statistics_job(root, names, *overrides):
    listed = ", ".join(f"{{name='{name}'}}" for name in names)
    return submit(root, "teacher.num_features=64", f"privacy.statistics=[{listed}]", *overrides)


def approved_client(root, policy):
    """Return a client that approved "mentions", and a function that sends it a request."""
    client = deploy_reviews(root, policy)
    configure(client, teacher={"num_features": 64})
    job = statistics_job(root, ["mentions"], *["privacy.epsilon=8"] * (policy == NOISY))
    approve(client, job)
    request = {"step": "mentions", "transfer_id": fingerprint(job.public[0].transfer)}
    return client, lambda **fields: ask(client, job.runs[0], STEP, **request | fields)


@pytest.mark.parametrize("policy", [EXACT, NOISY])
def test_one_approval_covers_one_query(tmp_path, policy):
    _, query = approved_client(tmp_path / "d", policy)
    first = query(word="lamp")[ARRAYS]["counts"].data
    for word in ("sofa", "absent"):  # Not even the kind of refusal depends on the data.
        assert_refused(query(word=word), PolicyError, code="second_query")
    assert query(word="lamp")[ARRAYS]["counts"].data == first


@pytest.mark.parametrize("policy", [EXACT, NOISY])
def test_replay_reads_no_private_data_that_the_server_could_time(tmp_path, monkeypatch, policy):
    _, query = approved_client(tmp_path / "d", policy)
    first = query(word="lamp")[ARRAYS]["counts"].data
    monkeypatch.delattr(Client, "load_private_data")
    assert query(word="lamp")[ARRAYS]["counts"].data == first


def test_all_seeds_of_a_job_get_the_same_exact_query(tmp_path):
    client = deploy_reviews(root := tmp_path / "d", EXACT)
    approve(client, job := statistics_job(root, ["mentions"], "seeds=[0, 1]"))

    def query(seed, word):
        fields = {"step": "mentions", "transfer_id": fingerprint(job.public[seed].transfer)}
        return ask(client, job.runs[seed], STEP, word=word, **fields)

    first = query(0, "lamp")[ARRAYS]["counts"].data
    assert_refused(query(1, "sofa"), PolicyError, code="second_query")
    assert query(1, "lamp")[ARRAYS]["counts"].data == first


def test_shape_that_depends_on_the_data_is_a_counted_and_generic_refusal(tmp_path):
    client, query = approved_client(tmp_path / "d", NOISY)
    assert_refused(query(word="absent"), DataError, code="withheld", key=None)
    assert len(list(read_jsonl(client / "state" / REFUSALS_FILE))) == 1
    assert not charges(client)


def test_repeated_requests_get_the_same_noise_and_one_charge(tmp_path):
    client, query = approved_client(tmp_path / "d", NOISY)
    variants = {}, {"request_id": "new"}, {"set": "test"}, {"noise_multiplier": 0}
    assert len({query(**fields)[ARRAYS]["counts"].data for fields in variants}) == 1
    assert_refused(query(**{ROUND: 3}), ReleaseError, key="round")
    assert_refused(query(step="label_counts"), ReleaseError, key="step")
    assert len(charges(client)) == 1


@pytest.mark.parametrize(
    ("policy", "overrides"),
    [
        (f"{EXACT}\nstatistics = []", ["privacy.statistics=[{name='label_counts'}]"]),
        # The mechanism adds class sums to a job that lists no statistic.
        (
            f"{NOISY}\nmechanism.name = 'gaussian'\nstatistics = [{{name = 'mentions'}}]",
            [SECURE, "privacy.epsilon=1", "privacy.spare_clients=0"],
        ),
    ],
)
def test_job_gets_no_statistic_that_the_policy_leaves_out(tmp_path, policy, overrides):
    client = deploy(root := tmp_path / "d", policy)
    with raises(PolicyError, key="privacy.statistics"):
        approve(client, submit(root, *overrides))


def test_masked_clients_cannot_be_given_different_parameters(tmp_path, monkeypatch):
    """Peers that count the word "None" instead of the default would hide nobody."""

    def contribute(client, fields):
        extra = {} if client.config.name == "a" else {"word": "None"}
        return serve_step(client, fields | extra)

    deploy(root := tmp_path / "d", EXACT)
    job = statistics_job(root, ["mentions"], SECURE, "run.max_retries=0")
    monkeypatch.setattr("clients.app.serve_step", contribute)
    with raises(QuorumError):
        run_job(root, job)
    assert [event["client"] for event in events(server_run(root, job), key="word")] == ["b", "c"]


@pytest.mark.slow
@pytest.mark.parametrize("secure", [[], [SECURE, "privacy.spare_clients=0"]])
def test_statistics_of_all_seeds_compose_to_the_reported_epsilon(tmp_path, secure):
    client = deploy(root := tmp_path / "d", TRUSTING)
    names = ["label_counts", "mentions"]
    job = statistics_job(root, names, "privacy.epsilon=8", "seeds=[0, 1]", *secure)
    for seed in (0, 1):
        run_job(root, job, seed)
    accountant = PLDAccountant(value_discretization_interval=1e-3)
    entries = [entry for entry in read_ledger(client / "state/ledger.jsonl") if entry["arrays"]]
    assert len(entries) == 6
    for entry in entries:
        accountant.compose(GaussianDpEvent(entry["event"]["noise"]))
        assert entry["epsilon_spent"] == pytest.approx(accountant.get_epsilon(1e-5), abs=1e-3)
    assert 2.99 < entries[-1]["epsilon_spent"] <= 3
