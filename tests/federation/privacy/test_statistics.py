"""A statistic from one plugin file gets validation, noise, masks, ledger entries and a review."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from dp_accounting import get_sigma_gaussian

from clients import app
from clients.accounting import ClientAccountant
from fedkd._utils.files import read_arrays, read_json
from fedkd._utils.plugins import load_plugins
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.app.deploy.approval.review import describe_plan
from fedkd.app.run.task_type import make_plan
from fedkd.errors import FedkdError, PolicyError, QuorumError, ScenarioError
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.policy import check_statistics, merge_policies
from fedkd.federation.protocol.release import PrivacyCost
from fedkd.federation.releases import STATISTICS
from fedkd.federation.releases.statistic import Query
from tests.app.deploy.distributed_dp import charges, deploy
from tests.app.deploy.jobs import run_job, submit
from tests.cache.tiny import TOPICS, complete, tiny
from tests.end_to_end.dropouts import DropoutClients
from tests.end_to_end.small import run as run_scenario
from tests.errors import codes, events, raises

PLUGIN = str(Path(__file__).with_name("label_counts.py"))
LISTED = [{"name": "label_counts"}]


@pytest.fixture(autouse=True)
def declared():
    load_plugins([PLUGIN])
    return STATISTICS.find("label_counts")


def simulate(folder, changes=None, **privacy):
    settings = {"plugins": [PLUGIN], "run.baselines": False, "run.max_retries": 0}
    privacy = {"privacy": {"statistics": LISTED, **privacy}}
    return complete(tiny(folder, settings, privacy, changes or {}, public=True))


def total(run):
    return read_arrays(run.root / "statistics/label_counts.npz")


def true_counts(run, skip=()):
    clients = read_json(run.manifest)["clients"]
    return np.sum([info["label_counts"] for name, info in clients.items() if name not in skip], 0)


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
def test_exact_total_is_the_pooled_statistic(tmp_path, declared, secure):
    run = simulate(tmp_path, secure_aggregation=secure)
    assert total(run)["classes"].tolist() == true_counts(run).tolist()
    assert total(run)["_stddev"] == 0
    entries = [entry for entry in run.records("ledger") if entry["kind"] == "label_counts"]
    assert len(entries) == 3
    for entry in entries:
        assert set(entry["arrays"]) == ({"masked"} if secure else {"classes", "lengths"})
        assert declared.reveals in entry["description"] and entry["unit"] is None
    assert (run.client(0) / "teacher").exists()


@pytest.mark.parametrize(("secure", "num_honest"), [(False, 1), (True, 2)])
@pytest.mark.whole_run
def test_two_statistics_share_the_budget_and_get_its_noise(tmp_path, secure, num_honest):
    run = simulate(tmp_path, epsilon=4, secure_aggregation=secure)
    multiplier = get_sigma_gaussian(4, 1e-5) * 2**0.5  # for each of two releases
    expected = multiplier * 2**0.5 * (3 / num_honest) ** 0.5
    assert total(run)["_stddev"] == pytest.approx(expected, rel=0.01)
    assert total(run)["lengths"][1].std() == pytest.approx(expected, rel=0.15)  # truly all zero
    first, second = (e for e in read_ledger(run.client(0) / "ledger.jsonl") if e["event"])
    assert (first["kind"], second["kind"]) == ("class_sums", "label_counts")
    assert first["epsilon_spent"] < 3
    assert 3.99 < second["epsilon_spent"] <= 4


def test_check_describes_the_statistic_and_topic_models_refuse_it(tmp_path, declared):
    settings = {"plugins": [PLUGIN], "privacy": {"statistics": LISTED}}
    assert any(
        declared.reveals in text
        for _, text in make_plan(tiny(tmp_path, settings, public=True)).releases
    )
    with raises(FedkdError, key="privacy.statistics"):
        make_plan(tiny(tmp_path, settings, TOPICS, public=True))


def test_client_level_encoding_bounds_any_dataset(declared):
    statistic, query = declared(), Query(3, ())
    arrays = {"classes": np.full(3, 10**6), "lengths": np.ones((2, 200), int)}
    norm = np.linalg.norm(statistic.encode(arrays, query, client_level=True))
    assert 0.99 < norm / statistic.sent_sensitivity(query) <= 1


@pytest.mark.parametrize("secure", [False, True])
@pytest.mark.parametrize("change", [{"secret": np.ones(1, int)}, {"classes": np.ones(3)}])
@pytest.mark.whole_run
def test_undeclared_array_is_neither_sent_nor_charged(
    tmp_path, monkeypatch, declared, secure, change
):
    compute = declared.compute
    monkeypatch.setattr(declared, "compute", lambda *arguments: compute(*arguments) | change)
    with pytest.raises(QuorumError):
        simulate(tmp_path, epsilon=4, secure_aggregation=secure)
    ledgers = list(tmp_path.rglob("ledger.jsonl"))
    assert len(ledgers) == 4
    entries = [entry for file in ledgers for entry in read_ledger(file)]
    sent = {entry["kind"] for entry in entries if entry["arrays"] or entry["event"]}
    assert sent == {"class_sums"}  # The generator's statistic comes first.


@pytest.mark.whole_run
def test_server_rejects_a_malformed_statistic(tmp_path, monkeypatch):
    honest = app.serve_step

    def release(client, fields):
        reply = honest(client, fields)
        if int(client.folder.name):
            return reply
        return replace(reply, arrays={**reply.arrays, "classes": np.ones(9, np.int64)})

    monkeypatch.setattr(app, "serve_step", release)
    run = simulate(tmp_path, {"clients.quorum": 2})
    (event,) = events(run, error="ReleaseError", key="classes.shape")
    assert total(run)["classes"].tolist() == true_counts(run, [event["client"]]).tolist()


def inflate_first_client(monkeypatch):
    honest = app.serve_step

    def release(client, fields):
        reply = honest(client, fields)
        if fields["step"] not in client.policy.released_statistics:
            return reply
        huge = {name: np.full_like(array, 2**62) for name, array in reply.arrays.items()}
        return reply if int(client.folder.name) else replace(reply, arrays=huge)

    monkeypatch.setattr(app, "serve_step", release)


@pytest.mark.whole_run
def test_claiming_noise_does_not_lift_the_norm_limit(tmp_path, monkeypatch):
    honest, claim = ClientAccountant.release_cost, PrivacyCost(parameters={"noise_multiplier": 1e9})

    def account(gate, *arguments):
        return honest(gate, *arguments) if int(gate.client.folder.name) else claim

    monkeypatch.setattr(ClientAccountant, "release_cost", account)
    inflate_first_client(monkeypatch)
    run = simulate(tmp_path)
    assert total(run)["classes"].tolist() == true_counts(run, ["client-0"]).tolist()
    assert "noisy_statistic" in codes(run.warnings())


@pytest.mark.whole_run
def test_client_level_norm_limit_does_not_grow_with_the_size(tmp_path, monkeypatch):
    inflate_first_client(monkeypatch)
    arrays = total(simulate(tmp_path, epsilon=500, unit="client"))
    # Each client has norm √2 and about as much noise. Its 30 records would allow over 80.
    assert np.linalg.norm([*arrays["classes"], *arrays["lengths"].ravel()]) < 12


@pytest.mark.slow
def test_dropout_between_two_masked_statistics_does_not_waste_the_budget(tmp_path):
    privacy = {"statistics": LISTED, "epsilon": 4, "secure_aggregation": True}
    changes = {"clients.count": 5, "clients.quorum": 3, "run.max_retries": 0, "privacy": privacy}
    scenario = tiny(tmp_path, changes, {"plugins": [PLUGIN], "run.baselines": False}, public=True)
    run = run_scenario(scenario, client_app=DropoutClients({(0, LISTED[0]["name"]): 0}))
    left_out = [event["left_out"] for event in events(run, event="secure aggregation")]
    assert left_out == [[], ["client-0"]]
    assert sum(bool(entry["event"]) for entry in read_ledger(run.client(1) / "ledger.jsonl")) == 2


@pytest.mark.usefixtures("hard_labels")
def test_statistic_is_refused_under_a_mechanism_that_it_does_not_list(monkeypatch, declared):
    for name in ("hard-labels", "dp-sgd", "pate"):
        with raises(PolicyError, key="privacy.mechanism", value=name):
            check_statistics(
                PrivacyPolicy(statistics=LISTED, mechanism={"name": name}), deployed=False
            )
    monkeypatch.setattr(declared, "protected_by", frozenset({"noisy-sums"}))
    with raises(PolicyError, key="privacy.mechanism", value="none"):
        check_statistics(PrivacyPolicy(statistics=LISTED), deployed=False)


def test_policy_that_lists_statistics_refuses_others():
    own = PrivacyPolicy(statistics=[{"name": "class_sums"}])
    assert not merge_policies(own, PrivacyPolicy()).released_statistics
    with raises(PolicyError, key="privacy.statistics", value="label_counts"):
        merge_policies(own, PrivacyPolicy(statistics=LISTED))


@pytest.mark.parametrize("names", [["masked"], ["label_counts"] * 2, ["unknown"]])
def test_reserved_repeated_and_unknown_names_are_refused(tmp_path, names):
    with pytest.raises(ScenarioError):
        tiny(tmp_path, {"privacy": {"statistics": [{"name": name} for name in names]}}, public=True)


@pytest.mark.slow
@pytest.mark.parametrize("secure", ["false", "true"])
def test_deployed_client_reviews_the_statistic_and_stays_in_budget(tmp_path, declared, secure):
    client = deploy(root := tmp_path / "d", "epsilon = 3\nmax_unmasked_epsilon = 5")
    privacy = (
        f"privacy={{epsilon=8, secure_aggregation={secure}, statistics=[{{name='label_counts'}}]}}"
    )
    job = submit(root, "teacher.num_features=64", privacy, "privacy.spare_clients=0")
    lines = [line for line in describe_plan(JobPlan(client, job)) if declared.reveals in line]
    assert [line.details["kind"] for line in lines] == ["label_counts"]
    assert total(run_job(root, job))["_stddev"] > 0
    assert [entry["kind"] for entry in charges(client)] == ["class_sums", "label_counts"]
    assert charges(client)[-1]["epsilon_spent"] == pytest.approx(3, abs=0.01)


@pytest.mark.slow
def test_statistic_is_collected_once_in_a_secure_run_with_rounds(tmp_path):
    run = simulate(tmp_path, {"algorithm": {"rounds": 2}}, secure_aggregation=True)
    assert total(run)["classes"].tolist() == true_counts(run).tolist()
    assert sum(entry["kind"] == "label_counts" for entry in run.records("ledger")) == 3
