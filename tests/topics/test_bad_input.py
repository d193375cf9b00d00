"""Tests for invalid topic scenarios and clients with unusable data."""

from __future__ import annotations

import json

import numpy as np
import pytest

from fedkd._utils.files import read_json, read_rows
from fedkd.app.run.run_files import prepare_run
from fedkd.app.run.runner import run_scenario
from fedkd.app.run.task_type import make_plan
from fedkd.errors import FedkdError, QuorumError, ScenarioError
from tests.errors import events, raises
from tests.topics.small_run import small_topics


def test_clients_with_unusable_data_are_excluded(tmp_path):
    override = [{"clients": [1], "num_topics": 5000}]
    teacher = {"num_topics": 5, "hidden_sizes": [12], "epochs": 1, "override": override}
    clients = {"count": 6, "quorum": 2, "partition": {"by": "iid"}}
    scenario = small_topics(tmp_path, topics={"teacher": teacher}, clients=clients)
    folder = prepare_run(scenario, 0)
    private = folder.client(2) / "private.jsonl"
    labels = read_rows(private)["label"]
    out_of_vocabulary = [{"text": f"zz{i} yy{i}", "label": label} for i, label in enumerate(labels)]
    private.write_text(
        "".join(json.dumps(row) + "\n" for row in out_of_vocabulary), encoding="utf-8"
    )
    fewer, narrower = (next(folder.client(n).glob("private-*.npy")) for n in (3, 4))
    np.save(fewer, np.zeros((3, 16), np.float16))
    np.save(narrower, np.zeros((len(np.load(narrower)), 8), np.float16))
    run_scenario(scenario)
    result = read_json(folder.result)
    assert set(result["baselines"]) == {"teacher/client-0", "teacher/client-5"}
    assert events(folder, code="no_words_contributed", clients=["client-2"])
    assert events(folder, client="client-1", key="num_topics")
    assert events(folder, client="client-2", key="num_topics")
    assert events(folder, client="client-3", code="stale_embeddings")
    assert events(folder, client="client-4", key="embedding_dim")


def test_run_fails_if_too_few_teachers_train(tmp_path):
    teacher = {"num_topics": 5, "epochs": 1, "override": [{"clients": [1], "num_topics": 5000}]}
    with raises(QuorumError, key="clients.quorum", value=2):
        run_scenario(small_topics(tmp_path, topics={"teacher": teacher}))


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"method": [{"name": "topics", "alpha": 1.2}]}, "method.0.alpha"),
        ({"method": [{"name": "topics", "temperature": 0}]}, "method.0.temperature"),
        ({"method": [{"name": "knot"}]}, "method.0.name"),
        ({"method": [{"name": "topics"}, {"name": "topics"}]}, "method.1"),
        ({"method": [{"name": "topics", "teh": 1}]}, "method.0.teh"),
        ({"topics": {"student": {"num_topics": 1}}}, "topics.student.num_topics"),
        ({"topics": {"student": {"hidden_sizes": []}}}, "topics.student.hidden_sizes"),
        (
            {
                "data": {
                    "source": "generated:topics",
                    "transfer": {"from": "train", "max_samples": 5000},
                }
            },
            "data.transfer.max_samples",
        ),
        ({"clients": {"partition": {"by": "source"}}}, "clients.partition.by"),
        ({"clients": {"count": 2}, "topics": {"centralized": True}}, "clients.count"),
        ({"privacy": {"mechanism": {"name": "dp-sgd"}}}, "privacy.mechanism"),
    ],
)
def test_invalid_topic_scenario_is_rejected(tmp_path, changes, key):
    with raises(ScenarioError, key=key):
        run_scenario(small_topics(tmp_path, **changes))


def test_plan_reports_clients_with_too_few_documents(tmp_path):
    teacher = {
        "num_topics": 5,
        "hidden_sizes": [12],
        "override": [{"clients": [1], "num_topics": 700}],
    }
    clients = {"count": 3, "quorum": 2, "partition": {"by": "iid"}}
    plan = make_plan(small_topics(tmp_path, topics={"teacher": teacher}, clients=clients))
    (warning,) = (notice for notice in plan.warnings if notice.code == "client_excluded")
    assert warning.details == {"client": "client-1"}
    with raises(QuorumError, key="topics.teacher.num_topics", value=700):
        make_plan(small_topics(tmp_path, topics={"teacher": teacher}))


@pytest.mark.parametrize(
    ("topics", "key"), [(5000, "topics.student.num_topics"), (150, "topics.public_fraction")]
)
def test_plan_rejects_student_with_too_many_topics(tmp_path, topics, key):
    data = {"source": "generated:topics", "transfer": {"from": "train", "max_samples": 100}}
    with raises(FedkdError, key=key):
        make_plan(small_topics(tmp_path, data=data, topics={"student": {"num_topics": topics}}))
