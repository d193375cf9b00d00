"""A coordinator must not tell two neighboring tables of a DP client apart, except through noise."""

import json

import pytest

from fedkd.app.deploy.approval.decisions import receive_job, review_job
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.data.types.storage import fingerprint
from fedkd.federation.protocol.job import Job
from fedkd.federation.protocol.messages import read_refusal
from fedkd.models.tabular.estimator import EstimatorClassifier
from tests.app.deploy.coordinator import FIXED_NOISE, ask, observe
from tests.app.deploy.jobs import approve
from tests.app.deploy.reviews import configure
from tests.app.deploy.wards import AGE, AUTOMATIC, DATA, WARD, deploy, offer

PATE = "epsilon = 5\nmechanism = { name = 'pate', num_teachers = 3, noise_scale = 50 }\n"
ROW = {"age": 30, "ward": 1, "id": "p0", "label": "good"}


def deploy_rows(root, rows, policy=FIXED_NOISE, **data):
    client = deploy(root, policy + AUTOMATIC)
    (client / "a.jsonl").write_text("\n".join(map(json.dumps, rows)))
    people = {"group_column": "id", "num_people": 50}
    configure(client, data=DATA | {"path": "a.jsonl"} | people | data)
    return client


def test_forged_classes_do_not_reveal_whether_a_bin_is_empty(tmp_path):
    edges, approved = [0, 10, 20, 30], []
    for name, extra in (("without", []), ("with", [ROW | {"label": 25}])):
        client = deploy_rows(tmp_path / name, [ROW | {"label": 5}] * 20 + extra)
        settings = DATA | {"path": "a.jsonl", "bins": edges}
        configure(client, data={k: v for k, v in settings.items() if k != "class_names"})
        job = offer(client).model_dump()
        data = {"source": "labeled.csv", "transfer": {"source": "public.csv"}}
        job["scenario"] |= {"data": data, "labels": {"bins": edges}}
        outcomes = []
        for classes in (["20 to 30", "decoy"], ["0 to 10", "10 to 20", "20 to 30"]):
            job["public"][0]["class_names"] = classes
            outcomes.append(receive_job(client, Job(**job).to_bytes()))
        approved.append(outcomes)
    assert approved == [[False, True], [False, True]]


@pytest.mark.parametrize(
    ("labels", "cells", "data"),
    [
        ([0, 1], {"label": "good"}, {}),
        ([1], {"label": 2}, {}),
        (["0", "1"], {"label": "1.0"}, {}),
        (["bad", "good"], {"label": {"nested": 1}}, {}),
        (["bad", "good"], {"id": ["p1", "p2"]}, {}),
        (["bad", "good"], {"rare": 1}, {"input_columns": ["age", "ward", "rare"]}),
    ],
    ids=["name-among-indices", "one-based", "spelling", "nested-label", "nested-id", "rare-key"],
)
def test_one_row_affects_neither_approval_nor_the_other_rows(tmp_path, labels, cells, data):
    common = [ROW | {"age": i, "label": labels[i % len(labels)]} for i in range(20)]
    seen = []
    for name, extra in (("without", []), ("with", [ROW | cells])):
        client = deploy_rows(tmp_path / name, common + extra, **data)
        job = offer(client)
        assert receive_job(client, job.to_bytes())
        private = JobPlan(client, job).private
        seen.append((list(private.inputs[:20]), private.label[:20].tolist(), private.group[:20]))
    assert seen[0] == seen[1]
    assert len(seen[0][0]) == 20


def test_operator_is_warned_about_labels_that_count_from_one(tmp_path):
    client = deploy_rows(tmp_path / "d", [ROW | {"label": 1 + i % 2} for i in range(20)])
    receive_job(client, (job := offer(client)).to_bytes())
    assert "one_based_labels" in [getattr(line, "code", "") for line in review_job(client, job.id)]


@pytest.mark.slow
@pytest.mark.parametrize("policy", [FIXED_NOISE, PATE], ids=["dp-sgd", "pate"])
def test_hostile_schema_and_groups_leave_the_replies_unchanged(tmp_path, policy):
    """The extra row is the only other person, and alone in hitting each trap of the schema."""
    fields = [
        AGE | {"constraints": {"required": True, "minimum": 0, "maximum": 1e308}},
        WARD,
        {"name": "dose", "type": "number", "typicalRange": [0, 1e-299]},
        {"name": "seen", "type": "date", "format": "%Y %j %z"},
        {"name": "notes", "type": "string", "freeText": True, "vocabulary": ["secret"]},
        {"name": "id", "type": "string", "constraints": {"enum": ["p1"]}},
    ]
    outlier = {"age": None, "ward": 7, "dose": -1e308, "seen": "0001 001 +2359", "id": "p1"}
    outlier |= {"notes": "secret \0", "label": "bad"}
    transcripts = []
    for name, extra in (("without", []), ("with", [outlier])):
        client = deploy_rows(tmp_path / name, [ROW] * 30 + extra, policy)
        public = (f"{i},1,0,2020-01-01,x" for i in range(60))
        server = client.parents[1] / "server"
        (server / "public.csv").write_text("\n".join(["age,ward,dose,seen,notes", *public]))
        job = offer(client, *fields)
        observed, seen = [receive_job(client, job.to_bytes())], []
        public_id = fingerprint(job.public[0].transfer)
        for kind in ("query.describe", "train", "predict_transfer", "evaluate"):
            observed += observe(ask(client, job.runs[0], kind, transfer_id=public_id), seen)
        assert len(seen) == 1
        transcripts.append(observed)
    assert transcripts[0] == transcripts[1]


def test_sub_teacher_that_cannot_be_saved_abstains(tmp_path, monkeypatch):
    client = deploy_rows(tmp_path / "d", [ROW], PATE)
    configure(client, teacher={"model": "sklearn", "estimator": "LogisticRegression"})
    job = offer(client)
    approve(client, job)
    monkeypatch.setattr(EstimatorClassifier, "save", lambda *_: 1 / 0)
    reply = ask(client, job.runs[0], "train", transfer_id=fingerprint(job.public[0].transfer))
    assert read_refusal(reply) is None
