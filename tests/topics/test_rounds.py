"""Rounds of topic models: teachers start from the student's topics, and answer again."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import Context, Message

from clients.app import app
from clients.client import load_client
from clients.topics.client import load_topic_client
from fedkd._flower.serde import decode_content
from fedkd._utils.files import hash_directory, read_json
from fedkd.errors import FedkdError, PolicyError, ReleaseError, ScenarioError
from fedkd.experiment.runner import run_scenario
from fedkd.privacy.policy import write_policy
from fedkd.protocol.messages import (
    REFUSED,
    Failure,
    Fields,
    description_content,
    metrics_content,
    parse_metrics,
    parse_release,
    parse_request,
    refusal_content,
    release_content,
)
from fedkd.run_directory import RunDirectory
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.scenario.rounds import RoundsConfig
from fedkd.task import make_plan
from tests.system.small import PowerCutError, power_cut
from tests.topics.small_run import small_topics

NAMES = ("client-0", "client-1", "client-2")


def run(out: Path, rounds: dict[str, Any], **others: Any) -> RunDirectory:
    return run_scenario(small_topics(out, rounds=rounds), **others).seeds[0]


def outcome(folder: RunDirectory) -> list[Any]:
    """Return all that a run came to, but for its bytes: requests that are repeated count twice."""
    result = read_json(folder.result)
    rounds = [{**figures, "bytes": 0} for figures in result["rounds"]]
    return [result["hashes"], result["methods"], result["baselines"], rounds]


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    return run(tmp_path_factory.mktemp("two"), {"count": 2})


def test_result_and_page_show_the_course(two: RunDirectory) -> None:
    result = read_json(two.result)
    first, last = result["rounds"]
    student = result["methods"]["topics/size"]
    assert last["students"]["topics/size"] == {
        name: student[name] for name in ("npmi", "diversity", "perplexity")
    }
    assert first["students"] != last["students"] and set(last["clients"]) == set(NAMES)
    sent = sum(count["up"] + count["down"] for count in result["bytes"].values())
    assert first["bytes"] + last["bytes"] == sent and min(first["bytes"], last["bytes"]) > 0
    page = (two.root.parent / "report.html").read_text("utf-8")
    for text in ("<dt>Rounds</dt><dd>2</dd>", "NPMI after each round", "Perplexity after each"):
        assert text in page


# While clients learn the first student's topics, among their answers, and while they measure.
@pytest.mark.parametrize("message", [51, 64, pytest.param(75, marks=pytest.mark.slow)])
def test_killed_in_the_second_round_it_goes_on_to_the_same_end(
    message: int, two: RunDirectory, tmp_path: Path
) -> None:
    with pytest.raises(PowerCutError):
        run(tmp_path, {"count": 2}, tap=power_cut(message))
    folder = RunDirectory(small_topics(tmp_path, rounds={"count": 2}).folder(0))
    assert folder.topics_checkpoint(0).is_file() and not folder.topics_checkpoint(1).is_file()
    assert outcome(run(tmp_path, {"count": 2})) == outcome(two)


@pytest.mark.parametrize("keep", [False, True])
def test_clients_are_drawn_by_seed(keep: bool, tmp_path: Path) -> None:
    rounds = {"count": 3, "clients_per_round": 2, "reuse_stale_predictions": keep}
    folder = run(tmp_path, rounds)
    drawn = [
        RoundsConfig(clients_per_round=2).sample_clients(NAMES, 0, number) for number in range(3)
    ]
    assert len(set(drawn)) > 1, "or the seed tests nothing"
    course = read_json(folder.result)["rounds"]
    for number, figures in enumerate(course):
        counted = frozenset().union(*drawn[: number + 1]) if keep else drawn[number]
        assert set(figures["clients"]) == counted
    asked = {e["client"] for e in folder.records("ledger") if e["request"].startswith("vocabulary")}
    assert asked == set(NAMES), "the words are everybody's"


def digest_of(folder: RunDirectory) -> Fields:
    """Return the digest that the first client got in the second round."""
    found: list[Fields] = []

    def tap(direction: str, message: Message, data: bytes) -> None:
        if direction == "down" and message.metadata.message_type == "train.codistill":
            found.append(dict(decode_content(data).config_records["request"]))  # type: ignore[arg-type]

    run(folder.root.parents[2] / "again", {"count": 2}, tap=tap)
    return found[0]


def test_whoever_missed_rounds_begins_as_all_do(two: RunDirectory, tmp_path: Path) -> None:
    """A model of a later round is made of the digest and the private documents, of nothing else."""
    fields, models = digest_of(two), []
    for name in ("there", "late"):
        home = tmp_path / name / "clients" / "0000"
        shutil.copytree(two.client(0), home)
        shutil.copytree(two.public, tmp_path / name / "public")
        for trained in (home / "topics").iterdir():
            if name == "late" or trained.name.endswith("-1"):
                shutil.rmtree(trained)
        load_topic_client(load_client(home)).learn_from_consensus(fields)
        (model,) = (home / "topics").glob("*-1")
        models.append(hash_directory(model, "model"))
    assert models[0] == models[1]
    client = load_topic_client(load_client(home))
    with pytest.raises(ReleaseError, match="begins without others"):
        client.train(fields)
    with pytest.raises(ReleaseError, match="round=2 to be one that this client has agreed to"):
        client.learn_from_consensus({**fields, "round": 2})
    write_policy(home, PrivacyPolicy(allow_codistillation=False))
    with pytest.raises(PolicyError, match="allow_codistillation"):
        client.learn_from_consensus(fields)


def test_who_refuses_digests_answers_from_its_own_topics(tmp_path: Path) -> None:
    override = [{"clients": ["client-1"], "allow_codistillation": False}]
    scenario = small_topics(tmp_path, rounds={"count": 2}, privacy={"override": override})
    folder = run_scenario(scenario).seeds[0]
    first, last = read_json(folder.result)["rounds"]
    same = [name for name in NAMES if first["clients"][name] == last["clients"][name]]
    assert same == ["client-1"]
    digests = {
        e["client"]: e["metric_names"] for e in folder.records("ledger") if e["kind"] == "codistill"
    }
    assert "refused" in digests.pop("client-1") and len(digests) == 2
    assert not list(folder.transfer_predictions.glob("client-1/round-1-*")), (
        "it was not asked the same again"
    )
    assert any("client-1 learns from no digest" in warning for warning in folder.warnings())


def test_a_client_that_is_late_joins_the_next_round(tmp_path: Path) -> None:
    def late(message: Message, context: Context) -> Message:
        content = message.content.config_records["request"]
        if "round_number" not in content and context.node_config["partition-id"] == 2:
            raise RuntimeError("still asleep")
        return app(message, context)

    data = {"source": "generated:topics", "transfer": {"max_samples": 200, "delivery": "server"}}
    clients = {"count": 3, "quorum": 2}
    scenario = small_topics(tmp_path, rounds={"count": 2}, clients=clients, data=data)
    folder = run_scenario(scenario, client_app=late).seeds[0]  # type: ignore[arg-type]
    first, last = read_json(folder.result)["rounds"]
    assert set(last["clients"]) - set(first["clients"]) == {"client-2"}
    kinds = [e["kind"] for e in folder.records("ledger") if e["client"] == "client-2"]
    assert list(dict.fromkeys(kinds))[:3] == ["describe", "send_public_data", "codistill"]
    assert "train" not in kinds, "it begins with the student's topics"


def test_a_client_that_tells_of_other_topics_in_a_later_round_costs_its_own_answers(
    tmp_path: Path,
) -> None:
    """Half of its answers would be about five topics, and half about three."""

    def fickle(message: Message, context: Context) -> Message:
        reply, fields = app(message, context), parse_request(message.content)
        if context.node_config["partition-id"] != 2:
            return reply
        match message.metadata.message_type, "round_number" in fields:
            case "query.topics", False if fields.get("start"):
                content = refusal_content(Failure("DataError: not now", "DataError"))
            case "train.codistill", True:
                content = description_content({REFUSED: "no"})
            case "train.topics", True:
                content = metrics_content(parse_metrics(reply.content) | {"num_topics": 3})
            case "query.topics", True:
                release = parse_release(reply.content, str(fields["request_id"]))
                narrow = {
                    name: np.ascontiguousarray(release.arrays[name][:, :3])
                    for name in ("mean", "log_variance")
                }
                changed = replace(release, arrays={**release.arrays, **narrow})
                content = release_content(changed, str(fields["request_id"]))
            case _:
                return reply
        return Message(content, reply_to=message)

    clients = {"count": 3, "quorum": 2}
    scenario = small_topics(tmp_path, rounds={"count": 2}, clients=clients)
    folder = run_scenario(scenario, client_app=fickle).seeds[0]  # type: ignore[arg-type]
    assert [set(r["clients"]) for r in read_json(folder.result)["rounds"]] == [set(NAMES[:2])] * 2
    assert any("client-2 has answered for 5 topics" in text for text in folder.warnings())


def test_who_has_no_budget_for_words_is_out_of_all_rounds(tmp_path: Path) -> None:
    """Words are told before the first round alone, yet a run that was stopped knows who was out."""

    def spent(message: Message, context: Context) -> Message:
        last = context.node_config["partition-id"] == 2
        if last and message.metadata.message_type == "query.vocabulary":
            return Message(
                refusal_content(Failure("BudgetError: all is spent", "BudgetError")),
                reply_to=message,
            )
        return app(message, context)

    def work(name: str, **others: Any) -> RunDirectory:
        clients = {"count": 3, "quorum": 2}
        scenario = small_topics(tmp_path / name, rounds={"count": 2}, clients=clients)
        return run_scenario(scenario, client_app=spent, **others).seeds[0]  # type: ignore[arg-type]

    whole = work("whole")
    assert [set(r["clients"]) for r in read_json(whole.result)["rounds"]] == [set(NAMES[:2])] * 2
    with pytest.raises(PowerCutError):
        work("cut", tap=power_cut(40))
    assert outcome(work("cut")) == outcome(whole)


def test_rounds_end_once_coherence_gains_nothing(tmp_path: Path) -> None:
    folder = run(tmp_path, {"count": 9, "early_stopping": {"metric": "coherence"}})
    rounds = read_json(folder.result)["rounds"]
    assert 1 < len(rounds) < 9
    assert any(f"{len(rounds)} of 9 rounds" in warning for warning in folder.warnings())
    last = folder.root / "rounds" / str(len(rounds) - 1)
    assert (folder.root / "student").resolve().is_relative_to(last)


def test_check_tells_rounds_clients_and_price(tmp_path: Path) -> None:
    plan = make_plan(small_topics(tmp_path, rounds={"count": 3, "clients_per_round": 2}))
    (text,) = (sentence for subject, sentence in plan.releases if subject == "rounds")
    assert "in each of 3 rounds, with 2 of 3 clients" in text and "as a digest" in text
    one = make_plan(small_topics(tmp_path)).clients
    drawn = [
        RoundsConfig(clients_per_round=2).sample_clients(NAMES, 0, number) for number in range(3)
    ]
    for client, alone in zip(plan.clients, one, strict=True):
        assert client.sent_bytes == alone.sent_bytes * sum(client.name in names for names in drawn)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        (
            {"rounds": {"consensus": "personalized"}},
            r"rounds\.consensus='personalized' to be absent beside",
        ),
        ({"rounds": {"samples_per_round": 9}}, r"rounds\.samples_per_round=9 to be absent beside"),
        ({"rounds": {"private_training": "first-round"}}, r"rounds\.private_training="),
        (
            {"rounds": {"early_stopping": {}}},
            r"early_stopping\.metric='agreement' to be 'coherence'",
        ),
        (
            {"rounds": {"clients_per_round": 1}, "clients": {"count": 3, "quorum": 2}},
            "the 1 clients",
        ),
        (
            {"rounds": {"count": 2}, "privacy": {"max_queries": 799}},
            "max_queries=799 to be at least 8",
        ),
        (
            {"rounds": {"count": 2}, "privacy": {"allowed_requests": ["describe"]}},
            "privacy.allowed_requests",
        ),
    ],
)
def test_what_cannot_go_in_rounds_is_told_before_any_work(
    changes: dict[str, Any], reason: str, tmp_path: Path
) -> None:
    with pytest.raises(FedkdError, match=reason) as told:
        make_plan(small_topics(tmp_path, **changes))
    assert isinstance(told.value, ScenarioError | PolicyError)
