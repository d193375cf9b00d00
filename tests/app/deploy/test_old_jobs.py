"""Jobs that fedkd 0.5.0 stored stay readable, but never run without a feature that they need."""

from __future__ import annotations

import hashlib
import json

import pytest

from clients.client import load_client
from fedkd._utils.files import read_json, write_json
from fedkd.errors import DeployError
from fedkd.federation.protocol.job import Job
from tests.app.deploy.jobs import approve, submit
from tests.app.deploy.reviews import deploy_reviews
from tests.errors import raises

LABEL_SET = {"classes": {"any": 0}, "groups": [0, 0]}


@pytest.fixture
def approved_run(tmp_path):
    client = deploy_reviews(tmp_path / "d")
    job = submit(tmp_path / "d")
    approve(client, job)
    return client / "state" / job.id / "0"


@pytest.mark.parametrize("label_sets", [{}, {"a": LABEL_SET}])
def test_stored_job_keeps_its_id(approved_run, label_sets):
    job = read_json(approved_run.parent / "job.json")
    job["public"]["0"]["label_sets"] = label_sets
    stored = json.dumps(job, indent=1).encode()
    assert Job.from_bytes(stored).id == hashlib.sha256(stored).hexdigest()[:16]


def test_run_that_was_approved_with_a_label_set_is_refused(approved_run):
    file = approved_run / "client.json"
    write_json(file, read_json(file) | {"label_set": None})
    assert load_client(approved_run).config.name == "a"
    write_json(file, read_json(file) | {"label_set": LABEL_SET})
    with raises(DeployError, code="outdated_job"):
        load_client(approved_run)


def test_run_that_was_approved_with_a_pool_does_not_draw_other_queries(approved_run):
    (approved_run / "texts/pool.jsonl").touch()
    with raises(DeployError, code="outdated_job"):
        load_client(approved_run)
