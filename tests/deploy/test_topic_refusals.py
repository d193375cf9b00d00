"""Validation of data, settings and requests in a topic modeling deployment."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from clients.client import load_client
from clients.topics.client import TopicClient, load_topic_client
from fedkd.app.tasks.task_type import make_plan
from fedkd.data.types.storage import fingerprint
from fedkd.errors import (
    DataError,
    DeployError,
    FedkdError,
    ModelError,
    PolicyError,
    ReleaseError,
)
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.topics.encoding import MAX_VOCAB_SIZE
from fedkd.topics.data.vocabulary import Vocabulary
from tests.deploy.federation import init_deployment, set_policy
from tests.deploy.jobs import approve, submit
from tests.deploy.topic_deployment import (
    NAMES,
    make_topic_deployment,
    seed_dir,
    set_data,
    topic_scenario,
)
from tests.errors import codes, raises
from tests.system.small import write_scenario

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


def test_deployed_client_rejects_unapproved_requests_and_limits_vocabularies(
    topic_deployment: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the limit, a server could count the private documents that contain any word."""
    folder = topic_deployment / "clients" / "client-0"
    approve(folder)
    client = load_topic_client(load_client(seed_dir(folder)))
    monkeypatch.setattr(TopicClient, "_fit", lambda *_: {"num_samples": 1.0})

    def fields(word: str, round_: int = 0) -> Fields:
        words = Vocabulary((*word.split("\n"), "zeta"))
        return {"vocabulary": f"{word}\nzeta", "vocabulary_id": words.id, "round": round_}

    for request in (fields("a", 1), {**fields("a"), "beta": "server-chosen topics"}):
        with raises(ReleaseError, key="round"):
            client.train(request)
    with raises(ReleaseError, key="round", value=1):
        client.learn_from_consensus(fields("a", 1))
    with raises(ReleaseError, key="vocabulary"):
        client.train(fields("\n".join(map(str, range(MAX_VOCAB_SIZE)))))
    for word in "abca":
        assert client.train(fields(word)) == {"num_samples": 1.0}
    with raises(PolicyError, key="vocabulary"):
        client.train(fields("d"))
    with raises(ReleaseError, key="query", value=None):
        client.release_summary(
            fields("a")
            | {"temperature": 9.0, "soft_label": "bn"}
            | {"transfer_id": fingerprint(client.client.public_inputs("transfer"))}
        )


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
    file = write_scenario(
        tmp_path / "s.toml", topic_scenario(tmp_path / "runs", topics=topics, method=[method])
    )
    with raises(FedkdError, **fields):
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
