"""What cannot be: clear errors before any work, or a client left out with the reason."""

from __future__ import annotations

import json

import numpy as np
import pytest

from fedkd._utils.files import read_json, read_rows
from fedkd.errors import FedkdError, QuorumError, ScenarioError
from fedkd.experiment.prepare import prepare_run
from fedkd.experiment.runner import run_scenario
from fedkd.task import make_plan
from tests.topics.small_run import small_topics


def test_clients_that_cannot_take_part_are_left_out_with_the_reason(tmp_path):
    override = [{"clients": [1], "num_topics": 5000}]
    teacher = {"num_topics": 5, "hidden_sizes": [12], "epochs": 1, "override": override}
    clients = {"count": 6, "quorum": 2, "partition": {"by": "iid"}}
    scenario = small_topics(tmp_path, topics={"teacher": teacher}, clients=clients)
    folder = prepare_run(scenario, 0)
    private = folder.client(2) / "private.jsonl"
    labels = read_rows(private)["label"]
    strange = [{"text": f"zz{i} yy{i}", "label": label} for i, label in enumerate(labels)]
    private.write_text("".join(json.dumps(row) + "\n" for row in strange), encoding="utf-8")
    fewer, narrower = (next(folder.client(n).glob("private-*.npy")) for n in (3, 4))
    np.save(fewer, np.zeros((3, 16), np.float16))
    np.save(narrower, np.zeros((len(np.load(narrower)), 8), np.float16))
    run_scenario(scenario)
    result = read_json(folder.result)
    assert set(result["baselines"]) == {"teacher/client-0", "teacher/client-5"}
    assert any("client-2 tells no word" in warning for warning in result["warnings"])
    reasons = {e["client"]: e["reason"] for e in folder.records("events") if "reason" in e}
    for client, reason in (
        ("client-1", "topics=5000"),
        ("client-2", "documents with words=0"),
        ("client-3", "private-"),
        ("client-4", "width of the text vectors"),
    ):
        assert reason in reasons[client]


def test_a_round_without_a_quorum_is_an_error(tmp_path):
    teacher = {"num_topics": 5, "epochs": 1, "override": [{"clients": [1], "num_topics": 5000}]}
    with pytest.raises(QuorumError, match="train"):
        run_scenario(small_topics(tmp_path, topics={"teacher": teacher}))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"method": [{"name": "topics", "alpha": 1.2}]}, r"method\.0\.alpha"),
        ({"method": [{"name": "topics", "temperature": 0}]}, r"method\.0\.temperature"),
        ({"method": [{"name": "knot"}]}, "be 'topics'"),
        ({"method": [{"name": "topics"}, {"name": "topics"}]}, "differ"),
        ({"method": [{"name": "topics", "teh": 1}]}, r"method\.0\.teh"),
        ({"topics": {"student": {"num_topics": 1}}}, "topics=1"),
        ({"topics": {"student": {"hidden_sizes": []}}}, r"topics\.student\.hidden_sizes"),
        ({"method": [{"name": "topics", "hidden_sizes": []}]}, r"method\.0\.hidden_sizes"),
        ({"method": [{"name": "topics", "word_loss": False}]}, "teachers would say nothing"),
        (
            {"data": {"source": "generated:topics", "transfer": {"max_samples": 5000}}},
            "max_samples=5000 to",
        ),
        ({"data": {"source": ["a", "b"]}}, "one topic corpus"),
        ({"clients": {"count": 2}, "topics": {"centralized": True}}, r"clients\.count=2"),
        ({"privacy": {"mechanism": {"name": "rounding", "decimals": 2}}}, r"privacy\.mechanism"),
    ],
)
def test_impossible_scenarios_are_refused_before_any_work(tmp_path, changes, message):
    with pytest.raises(ScenarioError, match=message):
        run_scenario(small_topics(tmp_path, **changes))


def test_the_plan_names_clients_that_would_be_left_out(tmp_path):
    teacher = {
        "num_topics": 5,
        "hidden_sizes": [12],
        "override": [{"clients": [1], "num_topics": 700}],
    }
    clients = {"count": 3, "quorum": 2, "partition": {"by": "iid"}}
    plan = make_plan(small_topics(tmp_path, topics={"teacher": teacher}, clients=clients))
    (warning,) = (line for line in plan.warnings if "client-1 would be left out" in line)
    assert "topics=700" in warning
    with pytest.raises(QuorumError, match="client-1 would be left out"):
        make_plan(small_topics(tmp_path, topics={"teacher": teacher}))


@pytest.mark.parametrize(
    ("topics", "message"), [(5000, "number of words"), (150, "public documents=100")]
)
def test_the_plan_refuses_a_student_with_more_topics_than_can_be_learned(tmp_path, topics, message):
    data = {"source": "generated:topics", "transfer": {"max_samples": 100}}
    with pytest.raises(FedkdError, match=message):
        make_plan(small_topics(tmp_path, data=data, topics={"student": {"num_topics": topics}}))
