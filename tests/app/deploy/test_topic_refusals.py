"""Validation of data, settings and requests in a topic modeling deployment."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from clients.teachers.topic_client import TopicClient
from fedkd.app.run.task_type import make_plan
from fedkd.errors import (
    DataError,
    DeployError,
    FedkdError,
    ModelError,
    PolicyError,
    ReleaseError,
)
from fedkd.federation.protocol.messages import parse_metrics
from fedkd.topics.config import MAX_VOCAB_SIZE
from tests.app.deploy.federation import allow, init_deployment, set_policy
from tests.app.deploy.jobs import approve, submit
from tests.app.deploy.topic_deployment import (
    NAMES,
    make_topic_deployment,
    seed_dir,
    set_data,
    topic_scenario,
)
from tests.end_to_end.small import write_scenario
from tests.errors import codes, raises
from tests.topics.requests import send_array, send_words, take

DOCUMENTS = ["alpha beta gamma delta epsilon"] * 9


@pytest.mark.parametrize(
    ("lines", "settings", "error", "fields"),
    [
        (["alpha beta gamma delta epsilon zeta"] * 4, "", DataError, {"key": "topics.num_topics"}),
        (["alpha beta"] * 9, "", DataError, {"key": "topics.num_topics"}),
        (["", " "], "", DataError, {"code": "bad_rows"}),
        (DOCUMENTS, 'encoder = "lsa:900"', ModelError, {"key": "topics.encoder"}),
        (DOCUMENTS, 'encoder = "no/such"', ModelError, {"value": "no/such"}),
    ],
    ids=["too-few-documents", "too-few-words", "empty-texts", "lsa-too-large", "unknown-encoder"],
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


def test_deployed_client_rejects_unapproved_requests_and_pins_one_vocabulary(
    topic_deployment: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the limit, a server could count the private documents that contain any word."""
    folder = topic_deployment / "clients" / "client-0"
    set_policy(folder, allow("exact_statistics") + "\nstatistics = [{ name = 'word_answers' }]")
    approve(folder)
    client = seed_dir(folder)
    monkeypatch.setattr(TopicClient, "train", lambda *_: {"num_samples": 1.0})
    with raises(ReleaseError, key="vocabulary", value=0):
        take(client, "train")
    too_many = "\n".join(map(str, range(MAX_VOCAB_SIZE + 1))).encode()
    for words in (too_many, b"a\na", b"\xff"):
        with raises(ReleaseError, key="vocabulary"):
            send_words(client, words)
    with raises(ReleaseError, key="words.shape"):
        send_words(client, b"")
    with raises(ReleaseError, key="sha256"):
        send_words(client, b"a\nzeta", sha256="0" * 64)
    send_words(client, b"a\nzeta")
    for name in ("topic_summary", "topics", "evaluate"):
        with raises(ReleaseError, code="out_of_order", value="train"):
            take(client, name)
    for _ in range(2):
        send_words(client, b"a\nzeta")
        assert parse_metrics(take(client, "train")) == {"num_samples": 1.0}
    with raises(PolicyError, key="vocabulary"):
        send_words(client, b"b\nzeta")
    # The job has one round, one set of soft labels and no word queries.
    with raises(ReleaseError, key="round", value=1):
        take(client, "train", 1)
    for index in (0, 1):
        with raises(ReleaseError, key="round", value=index):
            send_array(client, "student_topics", index, np.ones((2, 2), np.float16))
    for name, index in (("codistill", 1), ("topic_summary_2", 0), ("word_answers", 0)):
        with raises(ReleaseError, key="step", value=name):
            take(client, name, index)


def test_approval_counts_the_queries_of_the_accepted_steps(topic_deployment: Path) -> None:
    client = topic_deployment / "clients" / "client-0"
    job = submit(topic_deployment, "algorithm.rounds=2")
    per_round = 2 * len(job.public[0].transfer)
    set_policy(client, f"max_queries = {per_round - 1}")
    with raises(PolicyError, key="max_queries"):
        approve(client, job)
    set_policy(client, f"max_queries = {per_round}")
    notes = [n for n in approve(client, job) if "kind" in getattr(n, "details", ())]
    state = {note.details["kind"]: note.code for note in notes}
    assert state["word_counts"] == state["topics"] == "release"
    assert state["codistill"] == state["codistilled_topics"] == "step_declined"


def test_job_cannot_lower_the_vocabulary_threshold_of_the_policy(topic_deployment: Path) -> None:
    client = topic_deployment / "clients" / "client-0"
    job = submit(topic_deployment, "topics.vocabulary.min_client_df=1")
    with raises(PolicyError, key="topics.vocabulary.min_client_df", value=1):
        approve(client, job)
    set_policy(client, "approval.min_client_df = 1")
    approve(client, job)


@pytest.mark.parametrize(
    ("topics", "method", "fields"),
    [
        ({"centralized": True}, {"name": "topics"}, {"key": "topics.centralized"}),
        ({}, {"name": "knot"}, {"value": "knot"}),
    ],
)
def test_unsupported_topic_scenarios_cannot_be_deployed(
    tmp_path: Path, topics: dict[str, Any], method: dict[str, Any], fields: dict[str, str]
) -> None:
    with raises(FedkdError, **fields):
        scenario = topic_scenario(tmp_path / "runs", topics=topics, method=[method])
        file = write_scenario(tmp_path / "s.toml", scenario)
        init_deployment(tmp_path / "deployment", NAMES, "localhost", 8443, file)


def test_remote_plan_skips_partition_and_baselines(tmp_path: Path) -> None:
    run = {"output_dir": str(tmp_path), "backend": "remote"}
    plan = make_plan(topic_scenario(tmp_path, run=run, topics={"baselines": ["lda"]}))
    assert plan.data[0][1].startswith("remote")
    assert plan.clients == ()
    assert "baselines_skipped" in codes(plan.warnings)
    with raises(DeployError, key="topics.centralized"):
        make_plan(topic_scenario(tmp_path, run=run, topics={"centralized": True}))


def test_student_with_more_topics_than_public_documents_is_rejected(tmp_path: Path) -> None:
    data = {"source": "generated:topics", "transfer": {"from": "train", "max_samples": 60}}
    topics = {"student": {"num_topics": 61}}
    folder = make_topic_deployment(
        tmp_path, topic_scenario(tmp_path, data=data, topics=topics), None
    )
    with raises(DataError, key="topics.student.num_topics", value=61):
        submit(folder)


def test_consent_to_predictions_does_not_release_private_words(topic_deployment: Path) -> None:
    client = topic_deployment / "clients" / "client-0"
    set_policy(client, "allow = ['predictions', 'word_counts']")
    with raises(PolicyError, key="allow.topic_summary"):
        approve(client)
    set_policy(client, "allow = ['predictions', 'topic_summary']")
    with raises(PolicyError, key="allow.word_counts"):
        approve(client)
    approve(client, submit(topic_deployment, "topics.vocabulary.strategy=public"))
    assert not take(seed_dir(client), "word_counts").arrays["words"].size
