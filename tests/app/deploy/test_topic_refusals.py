"""Validation of data, settings and requests in a topic modeling deployment."""

from pathlib import Path

import pytest

from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.consent import BUILT_IN_ENTRIES
from fedkd.errors import (
    DataError,
    DeployError,
    FedkdError,
    ModelError,
    PolicyError,
    ReleaseError,
    ScenarioError,
)
from tests.app.deploy.federation import allow, init_deployment, set_policy
from tests.app.deploy.jobs import approve, details, submit
from tests.app.deploy.topic_deployment import (
    NAMES,
    make_topic_deployment,
    seed_dir,
    set_data,
    topic_scenario,
)
from tests.end_to_end.small import write_scenario
from tests.errors import raises
from tests.topics.requests import send_words, take

DOCUMENTS = ["alpha beta gamma delta epsilon"] * 9
CLUSTERS = "algorithm.name=topic-clusters", "topics={}"


@pytest.mark.parametrize(
    ("lines", "settings", "error", "fields"),
    [
        (["", " "], "", DataError, {"code": "bad_rows"}),
        (DOCUMENTS, 'inputs = "combined"', ScenarioError, {"key": "topics.teacher.inputs"}),
        (DOCUMENTS, 'encoder = "no/such"', ModelError, {"value": "no/such"}),
    ],
    ids=["empty-texts", "no-encoder", "unknown-encoder"],
)
def test_client_preparation_rejects_unusable_data_or_encoder(
    topic_deployment: Path,
    lines: list[str],
    settings: str,
    error: type[FedkdError],
    fields: dict[str, str],
) -> None:
    client = topic_deployment / "clients" / "client-0"
    (client / "local.csv").write_text("text,more\n" + "".join(f"{line},1\n" for line in lines))
    set_data(client, "local.csv")
    file = client / "client.toml"
    file.write_text(f"{file.read_text()}\n{settings}\n")
    with raises(error, **fields):
        approve(client)
    assert not seed_dir(client).exists()


def test_topic_client_rejects_privacy_mechanism_and_teacher_table(
    topic_deployment: Path,
) -> None:
    client = topic_deployment / "clients" / "client-0"
    (client / "policy.toml").write_text(
        "epsilon = 3\nmechanism = { name = 'pate', num_teachers = 2 }\n"
    )
    with raises(PolicyError, key="mechanism", value="pate"):
        approve(client)
    set_policy(client)
    file = client / "client.toml"
    before = file.read_text()
    file.write_text(f'{before}\n[teacher]\nmodel = "bow"\n')
    with raises(DeployError, key="teacher"):
        approve(client)


@pytest.mark.slow
def test_deployed_client_rejects_unapproved_requests_and_pins_one_vocabulary(
    topic_deployment: Path,
) -> None:
    """Without the limit, a server could count the private documents that contain any word."""
    folder = topic_deployment / "clients" / "client-0"
    approve(folder)
    client = seed_dir(folder)
    with raises(ReleaseError, key="vocabulary", value=0):
        take(client, "topic_teacher")
    for words in (b"a\na", b"a\n<b>"):
        with raises(ReleaseError, key="vocabulary"):
            send_words(client, words)
    with raises(ReleaseError, key="idf.shape"):
        send_words(client, "\n".join(map(str, range(221))).encode())
    with raises(ReleaseError, key="sha256"):
        send_words(client, b"a\nzeta", sha256="0" * 64)
    for _ in range(2):
        send_words(client, b"a\nzeta")
        take(client, "topic_teacher")
    with raises(PolicyError, key="vocabulary"):
        send_words(client, b"b\nzeta")
    with raises(ReleaseError, key="round", value=1):
        take(client, "word_probabilities", 1)
    with raises(PolicyError, key="allow.cluster_sums"):
        take(client, "cluster_counts")
    for name in ("center_sums", "topic_posteriors", "word_answers"):
        with raises(ReleaseError, key="step", value=name):
            take(client, name)


@pytest.mark.slow
def test_approval_counts_the_queries_of_the_accepted_steps(topic_deployment: Path) -> None:
    client = topic_deployment / "clients" / "client-0"
    job = submit(topic_deployment)
    count = len(job.public[0].transfer) + 1  # The list of words counts as one.
    set_policy(client, f"max_queries = {count - 1}")
    with raises(PolicyError, key="max_queries"):
        approve(client, job)
    set_policy(client, f"max_queries = {count}")
    notes = [n for n in approve(client, job) if "kind" in getattr(n, "details", ())]
    state = {note.details["kind"]: note.code for note in notes}
    assert state["common_words"] == state["word_probabilities"] == "release"
    assert state["cluster_counts"] == "step_declined"


@pytest.mark.slow
def test_no_other_entry_allows_sums_per_cluster(topic_deployment: Path) -> None:
    client = topic_deployment / "clients" / "client-0"
    job = submit(topic_deployment, *CLUSTERS, "privacy.allow=['defaults', 'cluster_sums']")
    others = [entry for entry in BUILT_IN_ENTRIES if entry != "cluster_sums"]
    for policy in ("", allow(), f"allow = {others}"):
        set_policy(client, policy)
        with raises(PolicyError, key="allow.cluster_sums"):
            approve(client, job)
    set_policy(client, allow("cluster_sums"))
    kinds = details(approve(client, job), "release", "kind")
    assert kinds == {"describe", "common_words", "center_sums", "topic_word_counts"}


def test_job_cannot_lower_the_vocabulary_threshold_of_the_policy(topic_deployment: Path) -> None:
    client = topic_deployment / "clients" / "client-0"
    job = submit(topic_deployment, "topics.vocabulary.min_client_df=1")
    with raises(PolicyError, key="topics.vocabulary.min_client_df", value=1):
        approve(client, job)
    set_policy(client, "approval.min_client_df = 1")
    approve(client, job)


def test_centralized_scenario_cannot_be_deployed(tmp_path: Path) -> None:
    tables = {"data": {"source": "generated:topics"}, "clients": {"count": 1}}
    scenario = topic_scenario(
        tmp_path / "runs", topics={"centralized": True, "teacher": {}}, **tables
    )
    file = write_scenario(tmp_path / "s.toml", scenario)
    with raises(FedkdError, key="topics.centralized"):
        init_deployment(tmp_path / "deployment", NAMES[:1], "localhost", 8443, file)


def test_remote_plan_skips_the_partition(tmp_path: Path) -> None:
    run = {"output_dir": str(tmp_path), "backend": "remote"}
    plan = make_plan(topic_scenario(tmp_path, run=run))
    assert plan.data[0][1].startswith("remote")
    assert plan.clients == ()


def test_student_with_more_topics_than_public_documents_is_rejected(tmp_path: Path) -> None:
    data = {"source": "generated:topics", "transfer": {"from": "train", "max_samples": 60}}
    topics = {"student": {"num_topics": 61}}
    folder = make_topic_deployment(
        tmp_path, topic_scenario(tmp_path, data=data, topics=topics), None
    )
    with raises(ScenarioError, key="topics.student.num_topics", value=61):
        submit(folder)


@pytest.mark.slow
def test_consent_to_predictions_does_not_release_private_words(topic_deployment: Path) -> None:
    client = topic_deployment / "clients" / "client-0"
    set_policy(client, "allow = ['predictions', 'word_counts']")
    with raises(PolicyError, key="allow.topic_summary"):
        approve(client)
    set_policy(client, "allow = ['predictions', 'topic_summary']")
    with raises(PolicyError, key="allow.word_counts"):
        approve(client)
    approve(client, submit(topic_deployment, "topics.vocabulary.strategy=public"))
    with raises(ReleaseError, key="step"):
        take(seed_dir(client), "common_words")
