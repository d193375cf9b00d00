"""A client downloads a finished job's student from an untrusted server."""

from __future__ import annotations

import base64
import hashlib
import shutil
from types import SimpleNamespace

import httpx
import pytest
import safetensors.torch

from fedkd.app.deploy import fetch
from fedkd.app.deploy.approval.decisions import reject_job
from fedkd.errors import DeployError, PolicyError, ReleaseError
from fedkd.models.safe_load import pack_weights, weights_hash
from tests.deploy.outages import Federation
from tests.errors import raises

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """A job in which client b paid for its statistics, but missed the generator and student."""
    with pytest.MonkeyPatch.context() as patch:
        federation = Federation(tmp_path_factory.mktemp("fetch"), patch, "dp")
        federation.at_stage("send-student", lambda: federation.offline.add("b"))
        assert federation.work() == "completed"
    return federation


@pytest.fixture
def client(finished, tmp_path):
    folder = shutil.copytree(finished.root / "clients/b", tmp_path / "b", symlinks=True)
    assert not list(folder.glob("state/*/0/student"))
    return folder


@pytest.fixture
def download(finished, client, monkeypatch):
    """Return a function that fetches the student from a server that may edit each chunk."""

    def run(edit=dict):
        def reply(request):
            index = int(request.url.path.rpartition("/")[2])
            return httpx.Response(
                200, json=edit(fetch.read_student_chunk(finished.run.root, index))
            )

        http = httpx.Client(base_url="https://server", transport=httpx.MockTransport(reply))
        monkeypatch.setattr(fetch, "connect", lambda *_: SimpleNamespace(http=http))
        return list(fetch.fetch_students(client, finished.id))

    return run


def with_weights(finished, change):
    weights = safetensors.torch.load(pack_weights(finished.run.root / "student"))
    data = safetensors.torch.save({name: change(tensor) for name, tensor in weights.items()})
    block = base64.b64encode(data).decode()
    forged = {"block": block, "size": len(data), "sha256": hashlib.sha256(data).hexdigest()}
    return lambda fields: fields | forged


def test_student_arrives_in_chunks_for_free_even_after_a_policy_change(
    finished, client, download, monkeypatch
):
    ledger = (client / "state/ledger.jsonl").read_bytes()
    (client / "policy.toml").write_text("epsilon = 2")
    size = len(pack_weights(finished.run.root / "student"))
    monkeypatch.setattr(fetch, "CHUNK_BYTES", size // 3)
    (student,) = download()
    assert weights_hash(student) == weights_hash(finished.run.root / "student")
    assert download() == [student]
    assert (client / "state/ledger.jsonl").read_bytes() == ledger
    with raises(PolicyError, key="student"):
        download(with_weights(finished, lambda tensor: tensor + 1))


def test_forged_students_are_refused(finished, client, download):
    for edit, expected in (
        (lambda fields: fields | {"sha256": "0" * 64}, {"key": "sha256"}),
        (lambda fields: fields | {"structure": "0" * 64}, {"key": "structure"}),
        (lambda fields: fields | {"size": 10**12}, {"key": "size"}),
        (lambda fields: fields | {"size": "large"}, {"code": "invalid_field"}),
        (lambda fields: fields | {"block": ""}, {"key": "start"}),
        (
            with_weights(finished, lambda tensor: tensor.repeat_interleave(2)),
            {"code": "tensor_shape"},
        ),
        (with_weights(finished, lambda tensor: tensor * float("nan")), {"code": "not_finite"}),
    ):
        with raises(ReleaseError, **expected):
            download(edit)
        assert not list(client.glob("state/*/0/student"))
    with raises(DeployError, code="malformed"):
        download(lambda fields: [fields])
    assert download()


def test_only_an_approved_job_is_fetched(finished, client, download):
    reject_job(client, finished.id)
    with raises(DeployError, code="not_approved"):
        download()
