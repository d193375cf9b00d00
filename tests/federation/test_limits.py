"""The limits that `check` and a client's review demand are enough for the whole run."""

import pytest

from fedkd.app.run.run_files import prepare_run
from fedkd.app.run.task_type import make_plan
from fedkd.errors import PolicyError
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.privacy.ledger import Ledger, read_ledger
from fedkd.results.seed_result import read_result
from tests.algorithms.anchored.skewed_federation import CLIENTS, SECURE, skewed
from tests.app.deploy import hospitals
from tests.app.deploy.federation import set_policy
from tests.app.deploy.jobs import approve, details, review, run_job, submit
from tests.app.deploy.reviews import deploy_reviews
from tests.app.deploy.topic_deployment import make_topic_deployment, topic_scenario
from tests.app.prepare import scenarios
from tests.end_to_end.small import run
from tests.errors import events, raises
from tests.topics.small_run import clustered_topics, small_topics

LELP = {"name": "lelp", "splitter": "pca"}
CONSENSUS = {"name": "consensus", "rounds": 3}
VOTES = {
    "privacy.epsilon": 1,
    "privacy.statistics_only": False,
    "algorithm.rounds": 2,
    "student.epochs": 2,
    "run.baselines": False,
}
CASES = {
    "plain": {},
    "evaluated": {"clients": CLIENTS | {"evaluate_student": True}},
    "secure": {"privacy": SECURE},
    "secure-12": {"privacy": SECURE, "clients": {"count": 12}},
    "declining": {
        "privacy": {
            "override": [{"clients": [0], "allow": ["defaults", "-anchored_rounds", "-validation"]}]
        }
    },
    "consensus": {"algorithm": CONSENSUS},
    "lelp": {"method": [LELP]},
    "only-predictions": {"privacy": {"override": [{"clients": [0], "allow": ["predictions"]}]}},
    "one-shot": {
        "algorithm": {"name": "one-shot"},
        "method": [LELP | {"weights": "bias"}, {"name": "knot", "weights": "bias"}],
    },
}
CONSENT = "allow = ['defaults', 'exact_statistics', 'anchored_rounds', 'validation']\n"
JOB = "algorithm.rounds=2", "clients.evaluate_student=false"
# The statistics, four validations, and 400 queries for an independent and two anchored teachers.
JOB_QUERIES = 1 + 4 + 3 * 400


def limited(out, case, **limits):
    tables = CASES[case]
    return skewed(out, **tables | {"privacy": tables.get("privacy", {}) | limits})


def demanded(scenario) -> dict[str, int]:
    return dict(dict(make_plan(scenario).releases)["limits"].details)


@pytest.mark.usefixtures("small_clusters")
def test_every_round_counts(tmp_path):
    assert demanded(skewed(tmp_path, algorithm={"rounds": 5}))["max_queries"] == 1 + 7 + 5 * 300


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
@pytest.mark.usefixtures("small_clusters")
def test_one_less_than_demanded_is_refused(tmp_path, case):
    for key, limit in demanded(limited(tmp_path, case)).items():
        with raises(PolicyError, key=f"privacy.{key}", value=limit - 1):
            make_plan(limited(tmp_path, case, **{key: limit - 1}))


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_demanded_limits_cover_all_rounds(tmp_path, monkeypatch, case):
    # A blend with student 0 gives the longest run.
    monkeypatch.setattr("fedkd.calibration.selection.Selector.needs_first", lambda *_: True)
    limits = demanded(limited(tmp_path, case))
    folder = run(limited(tmp_path, case, **limits))
    declined = {"allow.test_predictions", "allow.test_metrics"}  # which only baselines need
    assert {event["key"] for event in events(folder, event="unusable reply")} <= declined
    assert len(read_result(folder).rounds) == (0 if case == "one-shot" else 3)
    ledgers = [Ledger(file).refresh() for file in folder.clients.glob("*/ledger.jsonl")]
    # After independent teachers, the last anchored round of the schedule is not needed.
    unused = 300 if case in ("declining", "only-predictions", "lelp") else 0
    unused += case in ("declining", "only-predictions")  # Their blend cannot be validated.
    assert max(ledger.samples_released for ledger in ledgers) == limits["max_queries"] - unused
    assert max(ledger.bytes_sent for ledger in ledgers) > limits["max_bytes"] / 2


def voting(out, privacy):
    out.mkdir()
    return scenarios.hospitals(out, **VOTES | {f"privacy.{k}": v for k, v in privacy.items()})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("build", "privacy"),
    [
        (voting, {}),
        (small_topics, {"allow": ["predictions", "word_counts", "topic_summary"]}),
        (small_topics, {}),
        (clustered_topics, {}),
        (clustered_topics, SECURE),
    ],
    ids=["votes", "unrouted", "distillation", "clusters", "secure-clusters"],
)
def test_demanded_limits_cover_votes_and_topics(tmp_path, build, privacy):
    limits = demanded(build(tmp_path / "plan", privacy=privacy))
    for key, limit in limits.items():
        if limit == 1:  # Nothing lower is a valid limit.
            continue
        with raises(PolicyError, key=f"privacy.{key}"):
            make_plan(build(tmp_path / key, privacy=privacy | {key: limit - 1}))
    scenario = build(tmp_path / "run", privacy=privacy | limits)
    assert demanded(scenario) == limits
    folder = run(scenario)
    assert not any(events(folder, key=key) for key in limits)
    ledgers = [Ledger(file).refresh() for file in folder.clients.glob("*/ledger.jsonl")]
    assert max(ledger.samples_released for ledger in ledgers) == limits["max_queries"]


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [[0], [0, 1]])
def test_client_refuses_a_job_whose_schedule_exceeds_its_limit(tmp_path, seeds):
    required = len(seeds) * JOB_QUERIES
    root = hospitals.deploy(tmp_path, f"{CONSENT}max_queries = {required - 1}\n")
    client = root / "clients/a"
    assert details(review(client, *JOB, f"seeds={seeds}"), "refused", "key") == {"max_queries"}
    job = submit(root, *JOB, f"seeds={seeds}")
    with raises(PolicyError, key="max_queries", value=required - 1, mentions=str(required)):
        approve(client, job)
    set_policy(client, f"{CONSENT}max_queries = {required}\n")
    approve(client, job)


@pytest.mark.slow
def test_queries_count_against_later_jobs_but_not_twice_against_their_own(tmp_path):
    root = hospitals.deploy(tmp_path, f"{CONSENT}max_queries = {JOB_QUERIES}\n")
    client = root / "clients/a"
    job = submit(root, *JOB)
    assert not events(run_job(root, job), event="unusable reply")
    approve(client, job)
    used = open_budget(client / "state", "").ledger.samples_released
    with raises(PolicyError, key="max_queries", mentions=str(used + JOB_QUERIES)):
        approve(client, submit(root, *JOB))


def test_client_refuses_a_job_whose_replies_exceed_its_bytes(tmp_path):
    probabilities = 3 * 400 * 2 * 2  # three replies for two classes in float16, without framing
    root = hospitals.deploy(tmp_path, f"{CONSENT}max_bytes = {probabilities}\n")
    with raises(PolicyError, key="max_bytes", value=probabilities):
        approve(root / "clients/a", submit(root, *JOB))


@pytest.mark.slow
def test_client_that_allows_only_predictions_takes_part_and_sends_nothing_else(tmp_path):
    root = hospitals.deploy(tmp_path, CONSENT)
    client = root / "clients/a"
    set_policy(client, "allow = ['predictions']\nmax_queries = 400")
    run_job(root, submit(root, "algorithm.rounds=2"))
    entries = [e for e in read_ledger(client / "state/ledger.jsonl") if e["row_range"]]
    assert {(e["kind"], *e["arrays"]) for e in entries} == {("probabilities", "probs")}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["table", "text", "private text", "topics"])
def test_approval_counts_the_bytes_of_statistics_and_topics(tmp_path, kind):
    settings = ["privacy.statistics_only=true", "clients.evaluate_student=false"]
    if kind == "table":
        root = hospitals.deploy(tmp_path)
    elif kind == "topics":
        scenario = topic_scenario(tmp_path / "runs")
        root = make_topic_deployment(tmp_path, scenario, prepare_run(scenario, 0))
        settings = []
    else:
        deploy_reviews(root := tmp_path / "d")
        settings.append("data={transfer={from='synthetic', max_samples=100}}")
        settings += ["privacy.epsilon=3"] if kind == "private text" else []
    job = submit(root, *settings)
    client = root / "clients" / job.clients[0]
    set_policy(client, f"{CONSENT}max_bytes = {30_000 if kind == 'topics' else 2500}")
    with raises(PolicyError, key="max_bytes"):
        approve(client, job)
    set_policy(client, f"{CONSENT}max_bytes = 50_000_000")
    approve(client, job)
