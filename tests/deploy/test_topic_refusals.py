"""Deployments of topic models: what is refused, and when."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from clients.client import load_client
from clients.topics.client import TopicClient, load_topic_client
from fedkd.deploy.init import init_deployment
from fedkd.deploy.layout import prepare_client_dirs, prepare_server_dirs
from fedkd.errors import (
    DataError,
    DeployError,
    FedkdError,
    ModelError,
    PolicyError,
    ReleaseError,
    ScenarioError,
)
from fedkd.protocol.messages import Fields
from fedkd.protocol.release import fingerprint
from fedkd.run_directory import RunDirectory
from fedkd.task import make_plan
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.protocol.encoding import MAX_VOCAB_SIZE
from tests.deploy.topic_deployment import NAMES, deployment_of, home, scenario_for, set_data
from tests.system.small import write_scenario


@pytest.mark.parametrize(
    ("lines", "settings", "told"),
    [
        (["alpha beta gamma delta epsilon zeta"] * 4, "", "number of private documents, 4"),
        (["alpha beta"] * 9, "", "number of different words in private documents, 2"),
        (["", " "], "", "no text: 1, 2"),
        (["alpha beta gamma delta epsilon"] * 9, 'encoder = "lsa:900"', "topics.encoder='lsa:900'"),
        (["alpha beta gamma delta epsilon"] * 9, 'encoder = "no/such"', "no/such"),
    ],
)
def test_what_cannot_be_learned_from_is_told_at_once(
    with_topics: Path, lines: list[str], settings: str, told: str
) -> None:
    client = with_topics / "clients" / "client-0"
    (client / "own.csv").write_text("text,more\n" + "".join(f"{line},1\n" for line in lines))
    set_data(client, "own.csv")
    file = client / "client.toml"
    file.write_text(f"{file.read_text()}\n{settings}\n")
    with pytest.raises((DataError, ModelError), match=told):
        prepare_client_dirs(client)
    assert not home(client).exists()


def test_a_table_of_the_other_kind_and_an_unfit_policy_are_refused(with_topics: Path) -> None:
    client = with_topics / "clients" / "client-0"
    (client / "policy.toml").write_text("epsilon = 3\nmechanism = { name = 'gaussian' }\n")
    with pytest.raises(PolicyError, match="be 'none' for topic models"):
        prepare_client_dirs(client)
    (client / "policy.toml").write_text("")
    file = client / "client.toml"
    before = file.read_text()
    file.write_text(f'{before}\n[teacher]\nmodel = "bow"\n')
    with pytest.raises(DeployError, match=r"client\.toml=.\[teacher\]. to be \[topics\]"):
        prepare_client_dirs(client)
    file.write_text(before)
    (client / "scenario.toml").write_text((client / "scenario.toml").read_text() + "\nbroken")
    with pytest.raises(ScenarioError):
        prepare_client_dirs(client)


def test_real_client_does_for_its_scenario_alone_and_learns_few_lists_of_words(
    with_topics: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else a server could count, for any words, how many private documents hold one of them."""
    folder = with_topics / "clients" / "client-0"
    prepare_client_dirs(folder)
    client = load_topic_client(load_client(home(folder)))
    monkeypatch.setattr(TopicClient, "_fit", lambda *asked: {"num_samples": 1.0})

    def fields(word: str, round_: int = 0) -> Fields:
        words = Vocabulary((*word.split("\n"), "zeta"))
        return {"vocabulary": f"{word}\nzeta", "vocabulary_id": words.id, "round": round_}

    for alone in (fields("a", 1), {**fields("a"), "beta": "topics of the server's own"}):
        with pytest.raises(ReleaseError, match="begins without others"):
            client.train(alone)
    with pytest.raises(ReleaseError, match="round=1 to be one that this client has agreed to"):
        client.learn_from_consensus(fields("a", 1))
    with pytest.raises(ReleaseError, match="be at most 65535 words"):
        client.train(fields("\n".join(map(str, range(MAX_VOCAB_SIZE)))))
    for word in "abca":
        assert client.train(fields(word)) == {"num_samples": 1.0}
    with pytest.raises(PolicyError, match="one of the first 3"):
        client.train(fields("d"))
    with pytest.raises(ReleaseError, match="agreed scenario"):
        client.release_summary(
            fields("a")
            | {"temperature": 9.0, "soft_label": "bn"}
            | {"transfer_id": fingerprint(client.client.public_texts("transfer"))}
        )


def test_documents_that_changed_after_training_are_refused(
    with_topics: Path, dealt: RunDirectory
) -> None:
    client = with_topics / "clients" / "client-0"
    prepare_client_dirs(client)
    trained = home(client) / "topics" / "0123456789ab-0" / "metrics.json"
    trained.parent.mkdir(parents=True)
    trained.write_text("{}")
    prepare_client_dirs(client)
    file = client / "client.toml"
    before = file.read_text()
    file.write_text(before.replace("num_topics = 5", "num_topics = 6"))
    with pytest.raises(DataError, match=r"changed after the teacher was trained.*topics\.json"):
        prepare_client_dirs(client)
    file.write_text(before)
    set_data(client, str(dealt.client(1) / "private.jsonl"))
    with pytest.raises(DataError, match=r"changed after the teacher was trained.*private\.jsonl"):
        prepare_client_dirs(client)


@pytest.mark.parametrize(
    ("topics", "method", "told"),
    [
        (
            {"centralized": True},
            {"name": "topics"},
            "topics.centralized=True to be false in a deployment",
        ),
        ({}, {"name": "knot"}, "be 'topics' beside"),
    ],
)
def test_scenarios_that_cannot_be_deployed_are_told(
    tmp_path: Path, topics: dict[str, Any], method: dict[str, Any], told: str
) -> None:
    file = write_scenario(
        tmp_path / "s.toml", scenario_for(tmp_path / "runs", topics=topics, method=[method])
    )
    with pytest.raises(FedkdError, match=told):
        init_deployment(tmp_path / "made", NAMES, "localhost", 8443, file)
    assert not (tmp_path / "made").exists()


def test_the_plan_says_what_real_machines_would_do(tmp_path: Path) -> None:
    run = {"output_dir": str(tmp_path), "backend": "remote"}
    plan = make_plan(scenario_for(tmp_path, run=run, topics={"baselines": ["lda"]}))
    assert plan.data[0] == ("engine", "remote: every client on its own machine")
    assert "3 clients with documents of their own" in str(plan)
    assert plan.clients == ()
    assert plan.warnings[-1].startswith("companions (lda)")
    with pytest.raises(DeployError, match=r"topics\.centralized"):
        make_plan(scenario_for(tmp_path, run=run, topics={"centralized": True}))


def test_a_student_with_more_topics_than_public_documents_is_told(tmp_path: Path) -> None:
    data = {"source": "generated:topics", "transfer": {"max_samples": 60}}
    topics = {"student": {"num_topics": 61}}
    folder = deployment_of(tmp_path, scenario_for(tmp_path, data=data, topics=topics), None)
    with pytest.raises(DataError, match=r"topics\.student\.num_topics=61"):
        prepare_server_dirs(folder / "server")
