"""Tests for multi-round topic distillation, which initializes teachers from the student."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import Context, Message

from clients.app import app
from fedkd._utils.files import hash_directory, read_json
from fedkd.app.run.runner import run_scenario
from fedkd.app.run.task_type import make_plan
from fedkd.errors import FedkdError, PolicyError, ReleaseError, ScenarioError
from fedkd.federation.multi_round import sample_names
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.protocol.messages import (
    Failure,
    description_content,
    metrics_content,
    parse_description,
    parse_metrics,
    parse_release,
    parse_request,
    refusal_content,
    release_content,
)
from fedkd.federation.run_directory import RunDirectory
from tests.end_to_end.small import PowerCutError, power_cut
from tests.end_to_end.small import run as run_without_report
from tests.errors import codes, events, raises
from tests.federation.step_requests import request_stage
from tests.topics.requests import send_array, take
from tests.topics.small_run import small_topics
from tests.wire import expand

NAMES = ("client-0", "client-1", "client-2")


def run(out: Path, rounds: dict[str, Any], **kwargs: Any) -> RunDirectory:
    return run_scenario(small_topics(out, algorithm=rounds), **kwargs).seeds[0]


def outcome(folder: RunDirectory) -> list[Any]:
    """Return a run's results, except for byte counts, which include repeated requests."""
    result = read_json(folder.result)
    rounds = [{**metrics, "bytes": 0} for metrics in result["rounds"]]
    return [result["hashes"], result["methods"], result["baselines"], rounds]


@pytest.fixture(scope="module")
def two_rounds(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    return run(tmp_path_factory.mktemp("two"), {"rounds": 2})


def test_result_and_report_include_per_round_metrics(two_rounds: RunDirectory) -> None:
    result = read_json(two_rounds.result)
    first, last = result["rounds"]
    student = result["methods"]["topics/size"]
    assert last["students"]["topics/size"] == {
        name: student[name] for name in ("npmi", "diversity", "perplexity")
    }
    assert first["students"] != last["students"] and set(last["clients"]) == set(NAMES)
    sent = sum(count["up"] + count["down"] for count in result["bytes"].values())
    assert first["bytes"] + last["bytes"] == sent and min(first["bytes"], last["bytes"]) > 0
    page = (two_rounds.root.parent / "report.html").read_text("utf-8")
    for text in ("<dd>2</dd>", 'id="rounds-npmi', 'id="rounds-perplexity'):
        assert text in page


# These messages fall in the co-distillation, prediction and evaluation stages of round 2.
@pytest.mark.parametrize("message", [63, 76, pytest.param(87, marks=pytest.mark.slow)])
@pytest.mark.slow
def test_run_resumed_in_second_round_matches_uninterrupted_run(
    message: int, two_rounds: RunDirectory, tmp_path: Path
) -> None:
    with pytest.raises(PowerCutError):
        run(tmp_path, {"rounds": 2}, on_message=power_cut(message))
    folder = RunDirectory(small_topics(tmp_path, algorithm={"rounds": 2}).folder(0))
    assert folder.topics_checkpoint(0).is_file() and not folder.topics_checkpoint(1).is_file()
    assert outcome(run(tmp_path, {"rounds": 2})) == outcome(two_rounds)


def test_clients_are_sampled_per_round_from_seed(tmp_path: Path) -> None:
    rounds = {"rounds": 3, "clients_per_round": 2}
    folder = run_without_report(small_topics(tmp_path, algorithm=rounds))
    sampled = [frozenset(sample_names(NAMES, 2, 0, index)) for index in range(3)]
    assert len(set(sampled)) > 1, "the test needs different clients in different rounds"
    history = read_json(folder.result)["rounds"]
    for index, metrics in enumerate(history):
        assert set(metrics["clients"]) == sampled[index]
    assert (folder.root / "student").resolve().is_relative_to(folder.root / "rounds" / "2")
    queried = {
        e["client"] for e in folder.records("ledger") if e["request"].startswith("word_counts")
    }
    assert queried == set(NAMES), "all clients contribute to the vocabulary"


def test_codistillation_is_independent_of_earlier_local_models(
    two_rounds: RunDirectory, tmp_path: Path
) -> None:
    models = []
    for name in ("present", "late"):
        client_dir = tmp_path / name / "clients" / "0000"
        shutil.copytree(two_rounds.client(0), client_dir)
        shutil.copytree(two_rounds.public, tmp_path / name / "public")
        for trained in (client_dir / "topics").iterdir():
            if name == "late" or trained.name.endswith("-1"):
                shutil.rmtree(trained)
        shutil.rmtree(client_dir / "steps")
        take(client_dir, "codistill", 1)
        (model,) = (client_dir / "topics").glob("*-1")
        models.append(hash_directory(model, "model"))
    assert models[0] == models[1]
    with raises(ReleaseError, key="round", value=1):
        take(client_dir, "train", 1)
    with raises(ReleaseError, key="round", value=2):
        take(client_dir, "codistill", 2)
    narrow = np.ones((6, 3), np.float16)
    with raises(PolicyError, key="student_topics"):
        send_array(client_dir, "student_topics", 1, narrow)
    shutil.rmtree(client_dir / "inputs" / "1")
    for key, beta in (("arrays", narrow * np.nan), ("beta.shape", np.ones((7, 3), np.float16))):
        with raises(ReleaseError, key=key):
            send_array(client_dir, "student_topics", 1, beta)
    send_array(client_dir, "student_topics", 1, narrow)
    with raises(ReleaseError, key="beta"):
        take(client_dir, "codistill", 1)
    write_policy(client_dir, PrivacyPolicy(allow=["defaults", "-codistillation"]))
    with raises(PolicyError, key="allow.codistillation"):
        take(client_dir, "codistill", 1)


def test_client_refusing_codistillation_keeps_first_round_predictions(tmp_path: Path) -> None:
    override = [{"clients": ["client-1"], "allow": ["defaults", "-codistillation"]}]
    scenario = small_topics(tmp_path, algorithm={"rounds": 2}, privacy={"override": override})
    folder = run_without_report(scenario)
    first, last = read_json(folder.result)["rounds"]
    unchanged = [name for name in NAMES if first["clients"][name] == last["clients"][name]]
    assert unchanged == ["client-1"]
    asked = {e["client"] for e in folder.records("ledger") if e["kind"] == "codistill"}
    assert asked == {"client-0", "client-2"}
    assert not list(folder.transfer_predictions.glob("client-1/round-1-*"))
    assert events(folder, code="consensus_refused", clients=["client-1"])


def test_late_client_joins_next_round(tmp_path: Path) -> None:
    def late_app(message: Message, context: Context) -> Message:
        content = message.content.config_records["request"]
        if "round_number" not in content and context.node_config["partition-id"] == 2:
            raise RuntimeError("offline")
        return app(message, context)

    clients = {"count": 3, "quorum": 2}
    scenario = small_topics(tmp_path, algorithm={"rounds": 2}, clients=clients)
    folder = run_without_report(scenario, client_app=late_app)  # type: ignore[arg-type]
    first, last = read_json(folder.result)["rounds"]
    assert set(last["clients"]) - set(first["clients"]) == {"client-2"}
    kinds = [e["kind"] for e in folder.records("ledger") if e["client"] == "client-2"]
    assert list(dict.fromkeys(kinds))[:3] == ["describe", "send", "codistill"]
    assert "train" not in kinds, "a late client is initialized from the student's topics"


@pytest.mark.usefixtures("blank_charts")
def test_client_changing_num_topics_between_rounds_is_excluded(tmp_path: Path) -> None:
    """Its stored predictions would mix chunks with five topics and chunks with three."""

    rounds_seen = set()

    def inconsistent_app(message: Message, context: Context) -> Message:
        reply, fields = app(message, context), parse_request(message.content)
        if context.node_config["partition-id"] != 2:
            return reply
        stage, index = request_stage(message)
        rounds_seen.add(index)
        match stage, 1 in rounds_seen:
            case "topics", False if fields.get("start"):
                content = refusal_content(Failure("DataError: not now", "DataError"))
            case "query.describe", True:  # It declines co-distillation.
                content = description_content(parse_description(reply.content) | {"steps": "train"})
            case "train", True:
                content = metrics_content(parse_metrics(reply.content) | {"num_topics": 3})
            case "topics", True:
                release = parse_release(expand(reply.content), str(fields["request_id"]))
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
    scenario = small_topics(tmp_path, algorithm={"rounds": 2}, clients=clients)
    folder = run_scenario(scenario, client_app=inconsistent_app).seeds[0]  # type: ignore[arg-type]
    assert [set(r["clients"]) for r in read_json(folder.result)["rounds"]] == [set(NAMES[:2])] * 2
    assert "num_topics_changed" in codes(folder.warnings())


@pytest.mark.slow
def test_client_without_vocabulary_budget_stays_excluded_after_resume(tmp_path: Path) -> None:
    """Word counts are requested only once, so the exclusion must be checkpointed."""

    def exhausted_app(message: Message, context: Context) -> Message:
        last = context.node_config["partition-id"] == 2
        if last and request_stage(message)[0] == "word_counts":
            return Message(
                refusal_content(Failure("BudgetError: all is spent", "BudgetError")),
                reply_to=message,
            )
        return app(message, context)

    def run_in(name: str, **kwargs: Any) -> RunDirectory:
        clients = {"count": 3, "quorum": 2}
        scenario = small_topics(tmp_path / name, algorithm={"rounds": 2}, clients=clients)
        return run_scenario(scenario, client_app=exhausted_app, **kwargs).seeds[0]  # type: ignore[arg-type]

    uninterrupted = run_in("whole")
    assert [set(r["clients"]) for r in read_json(uninterrupted.result)["rounds"]] == [
        set(NAMES[:2])
    ] * 2
    for message in (24, 50):  # in the first and in the second round
        with pytest.raises(PowerCutError):
            run_in(str(message), on_message=power_cut(message))
        assert outcome(run_in(str(message))) == outcome(uninterrupted)


@pytest.mark.slow
def test_rounds_stop_early_when_coherence_plateaus(tmp_path: Path) -> None:
    folder = run(tmp_path, {"rounds": 9, "patience": 1})
    rounds = read_json(folder.result)["rounds"]
    assert 1 < len(rounds) < 9
    assert events(folder, code="early_stopping", num_rounds=len(rounds))
    last = folder.root / "rounds" / str(len(rounds) - 1)
    assert (folder.root / "student").resolve().is_relative_to(last)


def test_planned_upload_scales_with_rounds_per_client(tmp_path: Path) -> None:
    plan = make_plan(small_topics(tmp_path, algorithm={"rounds": 3, "clients_per_round": 2}))
    assert "rounds" in dict(plan.releases)
    single_round = make_plan(small_topics(tmp_path)).clients
    sampled = [frozenset(sample_names(NAMES, 2, 0, index)) for index in range(3)]
    for client, baseline in zip(plan.clients, single_round, strict=True):
        assert client.sent_bytes == baseline.sent_bytes * sum(
            client.name in names for names in sampled
        )


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"algorithm": {"samples_per_round": 9}}, "algorithm.samples_per_round"),
        ({"algorithm": {"revisit_epochs": 0}}, "algorithm.revisit_epochs"),
        (
            {
                "algorithm": {"patience": 1},
                "topics": {"centralized": True},
                "clients": {"count": 1},
            },
            "algorithm.patience",
        ),
        (
            {"algorithm": {"clients_per_round": 1}, "clients": {"count": 3, "quorum": 2}},
            "clients.quorum",
        ),
        ({"algorithm": {"rounds": 2}, "privacy": {"max_queries": 799}}, "privacy.max_queries"),
        (
            {"algorithm": {"rounds": 2}, "privacy": {"allow": []}},
            "privacy.allow.predictions",
        ),
    ],
)
def test_plan_rejects_unsupported_round_settings(
    changes: dict[str, Any], key: str, tmp_path: Path
) -> None:
    with raises(FedkdError, key=key) as caught:
        make_plan(small_topics(tmp_path, **changes))
    assert isinstance(caught.value, ScenarioError | PolicyError)
