"""A stored job keeps its ID, which ledgers and approvals refer to, also with a removed field."""

import hashlib
import json

import pytest

from fedkd._utils.files import read_json
from fedkd.federation.client_settings import ClientDataConfig
from fedkd.federation.protocol.job import Job
from tests.app.deploy.jobs import approve, submit
from tests.app.deploy.reviews import deploy_reviews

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


def test_settings_that_data_versions_hash_keep_their_text():
    data = ClientDataConfig(input_type="table", group_column="patient", on_bad_rows="drop")
    expected = '{"on_bad_rows":"drop","input_type":"table","group_column":"patient"}'
    assert data.model_dump_json(exclude_defaults=True) == expected
