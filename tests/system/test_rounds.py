"""Rounds: clients learn from a digest of all answers, and answer again."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from flwr.app import Context, Message

from clients.app import app
from fedkd._utils.files import read_json, read_rows
from fedkd.errors import DataError, ScenarioError
from fedkd.models import classifier
from fedkd.models.mlp.network import parse_vectors
from fedkd.privacy.accountant import PrivacyEvent, epsilon_rdp
from fedkd.privacy.guarantee import guarantees_by_client
from fedkd.protocol.messages import parse_request
from fedkd.report.page import write_report
from fedkd.run_directory import RunDirectory
from fedkd.task import make_plan
from tests.system.rounds_loop import Member, fedmd
from tests.system.small import PowerCutError, power_cut, run, same_result, small

METHODS = [{"name": "cross-entropy"}]


def in_rounds(out, rounds: dict[str, Any], **changes: Any):
    run_ = {"output_dir": str(out), "chunk_size": 150}
    return small(out, method=METHODS, rounds=rounds, run=run_, **changes)


def course(folder: RunDirectory) -> list[Any]:
    """Return what each round came to; requests that were made twice count as bytes alone."""
    rounds = read_json(folder.result)["rounds"]
    return [{name: value for name, value in r.items() if name != "bytes"} for r in rounds]


def same_course(one: RunDirectory, two: RunDirectory) -> bool:
    """Whether two runs are the same in every round."""
    return same_result(one, two) and course(one) == course(two)


@pytest.fixture(scope="module")
def three(tmp_path_factory) -> RunDirectory:
    return run(in_rounds(tmp_path_factory.mktemp("three"), {"count": 3}))


def test_one_round_is_a_run_without_rounds(honest, tmp_path):
    folder = run(small(tmp_path, rounds={"count": 1}))
    assert same_result(honest, folder)
    assert not read_json(folder.result)["rounds"]


def test_clients_learn_from_each_other(three):
    rounds = read_json(three.result)["rounds"]
    alone, after = (
        np.array([client["accuracy"] for client in rounds[number]["clients"].values()])
        for number in (0, 2)
    )
    assert len(alone) == 4 and (after > alone).all()
    students = [figures["students"]["cross-entropy"]["accuracy"] for figures in rounds]
    assert students[2] > students[0]
    assert three.root.joinpath("student").resolve().is_relative_to(three.root / "rounds" / "2")


def test_a_client_keeps_the_model_that_suits_its_own_rows(three):
    result = read_json(three.result)
    for index, figures in enumerate(result["clients"].values()):
        personal = (three.client(index) / "personal").resolve()
        assert classifier.load_classifier(personal).num_classes == 7
        assert figures["local_test"]["personal_accuracy"] > figures["local_only"]["accuracy"]
        newest = personal == three.client(index) / "rounds/2/teacher"
        assert newest == (figures["local_test"]["personal_nll"] == figures["local_test"]["nll"])


def test_report_tells_what_the_clients_got_out_of_it(three):
    page = write_report(three.root.parent).read_text(encoding="utf-8")
    assert "No client was better alone." in page and "After the rounds" in page


def test_only_releases_come_up(three):
    kinds = {entry["kind"] for entry in three.records("ledger")}
    assert kinds == {"describe", "train", "codistill", "probabilities", "evaluate"}
    digests = [entry for entry in three.records("ledger") if entry["kind"] == "codistill"]
    assert len(digests) == 8 and all(entry["metric_names"] == ["num_samples"] for entry in digests)


# In the first round; while clients learn; answer in the second; learn and answer in the third.
@pytest.mark.parametrize("message", [12, 42, pytest.param(55, marks=pytest.mark.slow), 78, 100])
def test_killed_in_any_round_it_goes_on_to_the_same_end(message, three, tmp_path):
    scenario = in_rounds(tmp_path, {"count": 3})
    with pytest.raises(PowerCutError):
        run(scenario, tap=power_cut(message))
    assert not RunDirectory(scenario.folder(0)).done
    assert same_course(three, run(scenario))


def test_each_round_asks_about_other_rows(tmp_path):
    folder = run(
        in_rounds(
            tmp_path,
            {
                "count": 2,
                "samples_per_round": 70,
                "clients_per_round": 3,
                "consensus": "personalized",
            },
        )
    )
    rows = {
        (entry["request"].endswith("/round-1"), *entry["row_range"])
        for entry in folder.records("ledger")
        if entry["request"].startswith("predict/transfer")
    }
    assert rows == {(False, 0, 70), (True, 70, 140)}
    answered = [
        sorted(path.name for path in folder.at_round(number).transfer_predictions.iterdir())
        for number in (0, 1)
    ]
    assert [len(clients) for clients in answered] == [3, 3] and answered[0] != answered[1]


def test_absent_clients_count_with_their_last_answers(tmp_path):
    def few(name: str, **rounds: Any):
        return in_rounds(tmp_path / name, {"count": 3, "clients_per_round": 2} | rounds)

    kept, cut = few("kept", reuse_stale_predictions=True), few("cut", reuse_stale_predictions=True)
    folder, left_out = run(kept), run(few("left-out"))
    names = [
        [set(read_json(run_.at_round(n).checkpoint)["sizes"]) for n in range(3)]
        for run_ in (folder, left_out)
    ]
    drawn = names[1]
    assert names[0] == [drawn[0], drawn[0] | drawn[1], drawn[0] | drawn[1] | drawn[2]]
    assert names[0][2] > drawn[2]
    for client in names[0][2]:
        last = max(n for n in range(3) if client in drawn[n])
        now, then = (
            folder.at_round(n).transfer_predictions / client / "probs.npy" for n in (2, last)
        )
        assert now.read_bytes() == then.read_bytes()
    with pytest.raises(PowerCutError):
        run(cut, tap=power_cut(50))
    assert same_course(folder, run(cut))


def test_rounds_are_those_of_fedmd(tmp_path):
    settings = {"model": "mlp", "hidden_sizes": [8], "epochs": 3}
    scenario = small(
        tmp_path,
        data={"source": "generated:digits", "transfer": {"from": "transfer"}},
        labels={},
        clients={"count": 3},
        teacher=settings,
        student=settings,
        method=[{"name": "cross-entropy", "weights": "uniform"}],
        aggregation={"prior_correction": "none"},
        release={"encoding": "float32"},
        rounds={"count": 3, "digest_epochs": 2, "revisit_epochs": 2},
    )
    folder = run(scenario)
    members = []
    for index, name in enumerate(read_json(folder.root / "federation.json")["clients"]):
        home = folder.client(index)
        rows = read_rows(home / "private.jsonl")
        vectors, label = torch.from_numpy(parse_vectors(rows["text"])), torch.tensor(rows["label"])
        members.append(
            Member(name, classifier.load_classifier(home / "teacher").module, vectors, label)
        )
    public = torch.from_numpy(parse_vectors(read_rows(folder.public / "transfer.jsonl")["text"]))
    fedmd(members, public, seed=0, rounds=3, epochs=2, rate=0.005)
    for index, member in enumerate(members):
        ours = classifier.load_classifier(
            folder.client(index) / "rounds/2/teacher"
        ).module.state_dict()
        for name, tensor in member.network.state_dict().items():
            torch.testing.assert_close(ours[name], tensor, rtol=0, atol=1e-5)


PRIVATE = {"name": "dp-sgd", "noise_multiplier": 1.0, "steps": 5, "sample_rate": 0.1}
SMALL = {"model": "bow", "num_features": 512}  # DP-SGD reads every column


def spent(folder: RunDirectory) -> dict[str, float]:
    guarantees = guarantees_by_client(folder.records("ledger"))
    return {client: guarantee.epsilon_rdp for client, guarantee in guarantees.items()}


@pytest.mark.slow
def test_private_training_is_paid_for_each_time_or_once(tmp_path):
    costs = {}
    for name, rounds in {
        "one": {"count": 1},
        "first-round": {"count": 3, "private_training": "first-round"},
        "every-round": {"count": 3},
    }.items():
        privacy = {"mechanism": PRIVATE}
        costs[name] = spent(run(in_rounds(tmp_path / name, rounds, privacy=privacy, teacher=SMALL)))
    assert costs["first-round"] == costs["one"]
    event = PrivacyEvent("sampled-gaussian", PRIVATE["noise_multiplier"], 3 * PRIVATE["steps"], 0.1)
    assert set(costs["every-round"].values()) == {epsilon_rdp([event], 1e-5)}


def test_noise_on_answers_is_paid_for_in_every_round(tmp_path):
    privacy = {"mechanism": {"name": "gaussian", "noise_scale": 2.0}}
    override = [{"clients": ["work"], "allow_codistillation": False}]
    scenario = in_rounds(tmp_path, {"count": 2}, privacy=privacy | {"override": override})
    folder = run(scenario)
    both, once = (
        epsilon_rdp([PrivacyEvent("gaussian", 2.0 / 2**0.5, rows)], 1e-5) for rows in (300, 150)
    )
    costs = spent(folder)
    assert costs.pop("work") == pytest.approx(once), "it said the same again"
    assert list(costs.values()) == pytest.approx([both] * 3)
    page = write_report(scenario.folder()).read_text(encoding="utf-8")
    assert "What each round took" in page and "What each client got out of it" not in page


def test_cap_ends_the_rounds_that_it_does_not_pay_for(tmp_path):
    privacy = {"mechanism": PRIVATE}
    twice = spent(run(in_rounds(tmp_path / "two", {"count": 2}, privacy=privacy, teacher=SMALL)))
    capped = privacy | {"epsilon": max(twice.values()) + 1e-6}
    scenario = in_rounds(tmp_path / "four", {"count": 4}, privacy=capped, teacher=SMALL)
    folder = run(scenario)
    assert spent(folder) == twice
    assert len(read_json(folder.result)["rounds"]) == 2
    assert any("round 3" in warning for warning in folder.warnings())


def test_a_client_that_is_late_joins_the_next_round(tmp_path):
    def late(message: Message, context: Context) -> Message:
        first = "round_number" not in parse_request(message.content)
        if first and context.node_config["partition-id"] == 3:
            raise RuntimeError("still asleep")
        return app(message, context)

    clients = {"count": 4, "partition": {"by": "domain"}, "quorum": 3}
    scenario = in_rounds(tmp_path, {"count": 2}, clients=clients)
    folder = run(scenario, client_app=late)  # type: ignore[arg-type]
    present = [
        {path.name for path in folder.at_round(n).transfer_predictions.iterdir()} for n in (0, 1)
    ]
    (name,) = present[1] - present[0]
    assert name == "work" and len(present[1]) == 4
    requests = [e["request"] for e in folder.records("ledger") if e["client"] == name]
    assert requests[1:3] == [f"train/{name}/round-1", f"digest/{name}/0/round-1"]


def test_rounds_end_once_they_gain_nothing(tmp_path):
    until = {"metric": "agreement", "patience": 1}
    folder = run(in_rounds(tmp_path, {"count": 9, "early_stopping": until}))
    rounds = read_json(folder.result)["rounds"]
    assert 1 < len(rounds) < 9
    assert any(f"{len(rounds)} of 9 rounds" in warning for warning in folder.warnings())


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        (
            {"rounds": {"samples_per_round": 60}},
            "samples_per_round=60 to be at most 50: 3 rounds share 150",
        ),
        (
            {"rounds": {"client_fraction": 0.5}, "clients": {"count": 4, "quorum": 3}},
            "be at most the 2 clients that are drawn",
        ),
        (
            {"rounds": {"samples_per_round": 50, "reuse_stale_predictions": True}},
            "where every round asks about other rows",
        ),
        ({"rounds": {}, "method": [{"name": "lelp"}]}, "learn from probabilities alone"),
        ({"rounds": {}, "privacy": {"secure_aggregation": True}}, "secure_aggregation"),
        ({"rounds": {"early_stopping": {"metric": "server"}}}, "whose labeled rows it needs"),
        ({"rounds": {"early_stopping": {"metric": "coherence"}}}, "be another without .topics."),
    ],
)
def test_what_cannot_go_in_rounds_is_told_before_any_work(changes, reason, tmp_path):
    with pytest.raises((ScenarioError, DataError), match=reason):
        make_plan(small(tmp_path, **{"method": METHODS} | changes))
