"""Every algorithm goes on without an absent client, finishes with what it has, and says so."""

import re
from collections import Counter
from pathlib import Path

import pytest

from fedkd._utils.files import read_arrays, read_json
from fedkd._utils.plugins import load_plugins
from fedkd.algorithms import ALGORITHMS, MultiRound
from server.requests import parse_round_index
from tests.app.deploy import hospitals
from tests.app.deploy.federation import allow, init_deployment, set_policy
from tests.app.deploy.outages import JOBS, TEACHING, Federation
from tests.app.deploy.reviews import configure
from tests.errors import events
from tests.topics.synthetic import themed_texts

pytestmark = pytest.mark.slow
PLUGIN = "short-anchored"
TIMEOUT = 10_000  # far above the other pauses of a job
WEEK = 7 * 24 * 3600
HALF = "algorithm.client_fraction=0.5"
POLICY = allow(
    *("exact_statistics", "student_evaluation", "anchored_rounds", "validation", "codistillation"),
    *("fd.class_means", "fedproto.mean_embeddings", "fedproto.adopt_prototypes"),
    *("no-exchange.train_alone", f"{PLUGIN}.correct"),
)
TOPICS = """
name = "topics"
clients.count = 4
[topics]
vocabulary.max_size = 50
student.num_topics = 2
"""
SETTINGS = {
    "anchored": ["algorithm.bounded=false"],
    "votes": ["privacy.epsilon=1"],
    "topic-distillation": [
        "data.transfer.source='public.csv'",
        "topics.student={num_topics=2, hidden_sizes=[4], epochs=1}",
    ],
}


def deploy_topics(folder, policy):
    (file := folder / "topics.toml").write_text(TOPICS)
    init_deployment(root := folder / "deployment", hospitals.NAMES, "localhost", 8443, file)
    themed_texts({"ice": 30, "sun": 30}, seed=9).to_csv(root / "server/public.csv", index=False)
    for seed, name in enumerate(hospitals.NAMES):
        client = root / "clients" / name
        themed_texts({"ice": 15, "sun": 15}, seed=seed).to_csv(client / "texts.csv", index=False)
        teacher = {"num_topics": 2, "hidden_sizes": [4], "epochs": 1}
        configure(client, data={"path": "texts.csv"}, topics=teacher)
        set_policy(client, policy)
    return root


@pytest.fixture
def deploy(tmp_path, monkeypatch):
    """Return a function that has four sites approve an algorithm, with a quorum of three."""
    load_plugins([Path(__file__).parents[3] / "examples/short_anchored.py"])

    def approve(name, *overrides):
        kind = ALGORITHMS.find(name)
        settings = [f"algorithm.name='{name}'", *SETTINGS.get(name, ()), *overrides]
        if kind.trains_topics:
            policy = allow("cluster_sums")
            monkeypatch.setitem(JOBS, name, (policy, *settings))
            return Federation(tmp_path, monkeypatch, name, TIMEOUT, deploy_topics)
        if issubclass(kind, MultiRound):
            settings.append("algorithm.rounds=3")
        if not kind.has_student:
            settings.append("algorithm.epochs=1")
            monkeypatch.setattr("tests.app.deploy.outages.SMALL", ())
            scenario = re.sub("(?m)^(student|transfer).*", "", hospitals.SCENARIO)
            monkeypatch.setattr(hospitals, "SCENARIO", scenario)
        # Some algorithms prescribe their loss.
        monkeypatch.setattr(hospitals, "SCENARIO", hospitals.SCENARIO.replace("method =", "#"))
        monkeypatch.setitem(JOBS, name, (TEACHING if name == "votes" else POLICY, *settings))
        return Federation(tmp_path, monkeypatch, name, TIMEOUT)

    return approve


def leave(federation, names, pattern):
    """Take clients offline for good, at the first request whose ID matches."""

    def on_request(name, request):
        if re.search(pattern, request):
            federation.offline.update(names)

    federation.on_request = on_request


def named_absent(federation):
    """Return the clients that the first lines of the job's status name as missing."""
    warnings = events(federation.run, code="missing_replies")
    shown = [event for event in warnings if event["warning"] in federation.job.shortfall]
    return {client for event in shown for client in event.get("clients", ())}


@pytest.mark.long
@pytest.mark.parametrize("absent", ["b", "bc"])
@pytest.mark.parametrize("name", [*ALGORITHMS.built_in(), PLUGIN])
def test_every_algorithm_survives_an_outage(deploy, name, absent):
    kind = ALGORITHMS.find(name)
    has_rounds = issubclass(kind, MultiRound)
    is_sampled = has_rounds and name != "votes" and absent == "b"  # Votes cannot sample clients.
    federation = deploy(name, *[HALF] * is_sampled)
    leave(federation, absent, "round-2" if has_rounds else "round-2|^predict|^word_prob")

    state = federation.work(steps=2)
    assert federation.seconds < TIMEOUT
    if absent == "b":
        assert named_absent(federation) == {"b"}
        assert not events(federation.run, code="rounds_interrupted")
    else:
        assert state == "waiting"
        federation.sleep(WEEK)
        state = federation.work(steps=2)
    if absent == "bc" and not has_rounds:  # It has no student yet, so the coordinator decides.
        assert state == "waiting"
        federation.queue.resume(federation.job, federation.names, finish=True)
        state = federation.work(steps=2)

    assert state == "completed", federation.job.detail
    assert federation.job.shortfall
    assert (federation.run.root / "student" if kind.has_student else federation.run.arrays).exists()


@pytest.mark.parametrize(
    ("absent", "pattern", "numbers"),
    [("bcd", ".", ["1", "200"]), ("bc", "^predict", ["4"])],
    ids=["never-came", "left-after-statistics"],
)
def test_model_card_counts_the_clients_that_contributed(deploy, absent, pattern, numbers):
    federation = deploy("one-shot")
    leave(federation, absent, pattern)
    federation.work(steps=2)
    federation.queue.resume(federation.job, federation.names, finish=True)
    assert federation.work(steps=2) == "completed"
    card = (federation.run.root / "student/README.md").read_text()
    (line,) = (line for line in card.splitlines() if "private samples" in line)
    assert re.findall(r"\d+", line) == numbers


def teachers_by_round(federation):
    ledger = federation.run.records("ledger")
    requests = {e["request"] for e in ledger if re.match("predict|class_means", e["request"])}
    return Counter(parse_round_index(request) for request in requests)


@pytest.mark.parametrize("name", ["fedmd", "fd"])
def test_other_clients_replace_a_sample_that_leaves_entirely(deploy, name):
    federation = deploy(name, "algorithm.clients_per_round=2", "clients.quorum=2")
    leaving = []

    def on_request(client, request):
        if re.match("(predict|class_means).*round-2", request) and len(leaving) < 2:
            leaving.append(client)
            federation.offline.add(client)

    federation.on_request = on_request
    assert federation.work(steps=2) == "completed", federation.job.detail
    assert list(teachers_by_round(federation).values()) == [2, 2, 2]
    assert named_absent(federation) == set(leaving)


def test_client_that_returns_after_a_restart_takes_the_later_rounds(deploy):
    federation = deploy("fd")
    kills = ["kill"]

    def fault(host, file):
        if host == "server" and file.endswith("1/steps/class_means/clients.json") and kills:
            federation.offline.add("b")
            return kills.pop()
        return None

    federation.fault = fault
    federation.at_stage("class_means-2", federation.offline.clear)
    assert federation.work(steps=5) == "completed"
    assert federation.seconds < TIMEOUT
    assert teachers_by_round(federation)[2] == 3
    assert teachers_by_round(federation)[3] == 4


def test_secure_rounds_end_early_instead_of_summing_other_clients(deploy):
    federation = deploy("fd", "privacy.secure_aggregation=true")
    leave(federation, "b", "round-2")
    assert federation.work(steps=2) == "waiting"
    assert federation.seconds > TIMEOUT
    federation.sleep(WEEK)
    assert federation.work(steps=2) == "completed"
    assert [e["clients"] for e in events(federation.run, event="secure aggregation")] == [[*"abcd"]]
    assert events(federation.run, code="rounds_interrupted", num_rounds=1)
    assert read_arrays(federation.run.arrays)["class_means"].sum() == pytest.approx(2, abs=0.01)


def test_job_that_limits_influence_never_goes_on_without_its_quorum(deploy):
    federation = deploy("one-shot", "aggregation.robust='median'")
    leave(federation, "bc", "^predict")
    federation.work(steps=2)
    federation.queue.resume(federation.job, federation.names, finish=True)
    assert federation.work(steps=2) == "waiting"


def test_job_that_has_ended_early_keeps_its_student_if_the_clients_return(deploy):
    federation = deploy("fedmd")
    leave(federation, "abcd", "round-2")
    federation.work(steps=2)

    def fault(host, file):
        if file.endswith("result.json") and federation.offline:
            federation.on_request = lambda name, request: None
            federation.offline.clear()
            return "kill"
        return None

    federation.fault = fault
    federation.queue.resume(federation.job, federation.names, finish=True)
    assert federation.work(steps=4) == "completed"
    result = read_json(federation.run.result)
    assert len(result["rounds"]) == 2
    assert not result["client_evaluation"]["absent"]
