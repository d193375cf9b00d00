"""``fedkd push`` with the real Hugging Face client and a local fake Hub."""

from __future__ import annotations

import base64
import json
import shutil
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import huggingface_hub.constants
import pytest

from fedkd.app.experiment.results import find_student_dir
from fedkd.app.report.export.model_cards import privacy_metadata, write_model_cards
from fedkd.app.report.results import load_results
from fedkd.app.tasks.task_type import task_from_results
from fedkd.errors import DataError, FedkdError, ModelError
from fedkd.federation.privacy.guarantee import Guarantee
from fedkd.federation.privacy.ledger import LEDGER_FILE
from fedkd.federation.privacy.ledger_comparison import ClientTotals
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.serialization import update_readme
from tests.errors import raises, run_cli
from tests.models.conftest import LABELS, make, sentences
from tests.test_cli import fedkd


class Hub(ThreadingHTTPServer):
    """A fake Hub that records created repositories and uploaded files."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), HubHandler)
        self.address = f"http://127.0.0.1:{self.server_port}"
        self.created: list[dict[str, object]] = []
        self.private = True
        self.files: dict[str, bytes] = {}


class HubHandler(BaseHTTPRequestHandler):
    server: Hub

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        url = f"{self.server.address}/owner/reviews"
        response: dict[str, object] = {"errors": [], "warnings": []}
        if self.path == "/api/repos/create":
            self.server.created.append(json.loads(body))
            response = {"url": url}
        elif self.path == "/api/models/owner/reviews/preupload/main":
            paths = [file["path"] for file in json.loads(body)["files"]]
            response = {
                "files": [
                    {"path": p, "uploadMode": "regular", "shouldIgnore": False} for p in paths
                ]
            }
        elif self.path == "/api/models/owner/reviews/commit/main":
            lines = [json.loads(line) for line in body.splitlines()]
            sent = [line["value"] for line in lines if line["key"] == "file"]
            self.server.files |= {f["path"]: base64.b64decode(f["content"]) for f in sent}
            response = {"commitUrl": f"{url}/commit/1", "commitOid": "1", "hookOutput": ""}
        self.reply(response)

    def do_GET(self) -> None:
        self.reply({"id": "owner/reviews", "private": self.server.private})

    def reply(self, response: dict[str, object]) -> None:
        content = json.dumps(response).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, format: str, *args: object) -> None:
        """Suppress request logging."""


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    with Hub() as server:
        Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setattr(huggingface_hub.constants, "ENDPOINT", server.address)
        monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setenv("HF_TOKEN", "hf_of_a_test")
        yield server
        server.shutdown()


@pytest.fixture
def model(tmp_path: Path) -> Path:
    """A saved model, in the layout shared by teachers and students."""
    from fedkd.models.bow.model import BagOfWords

    texts, _ = sentences(20)
    make(BagOfWords(num_features=64, epochs=1), texts).save(tmp_path / "model", LABELS)
    (tmp_path / "model" / "predictions.npz").write_bytes(b"of one run")
    return tmp_path / "model"


def write_student_card(model: Path) -> None:
    guarantee = {"unit": "record", "epsilon": 1.0, "delta": 1e-5}
    metadata = {"license": "mit", "differential_privacy": guarantee}
    update_readme(model, {"Training": "by knot", "Privacy": "ε = 1"}, metadata)


def test_push_uploads_model_files_privately_without_run_artifacts(hub: Hub, model: Path) -> None:
    write_student_card(model)
    dry_run = fedkd("push", "model", "hub:owner/reviews", "--dry-run", cwd=model.parent)
    assert (dry_run.returncode, hub.created, hub.files) == (0, [], {})
    result = fedkd("push", "model", "hub:owner/reviews", cwd=model.parent)
    assert result.returncode == 0, result.stderr
    assert f"{hub.address}/owner/reviews" in result.stdout
    assert [created["visibility"] for created in hub.created] == ["private"]
    assert set(hub.files) == {"README.md", "fedkd.json", "model.safetensors"}
    for name, content in hub.files.items():
        assert content == (model / name).read_bytes()
        assert f"{len(content):,}  {name}" in dry_run.stdout
    assert "predictions" not in dry_run.stdout
    assert not dry_run.stderr


def test_push_warns_about_clients_without_a_privacy_guarantee(
    completed_run: RunDirectory, tmp_path: Path
) -> None:
    run = shutil.copytree(completed_run.root.parent, tmp_path / "run", symlinks=True)
    write_model_cards(load_results(run), task_from_results(run).load_metrics(run))
    result = fedkd("push", "run", "hub:owner/moods", "--dry-run", cwd=tmp_path)
    names = ", ".join(sorted(load_results(run)[0].clients))
    assert names in result.stderr


@pytest.mark.parametrize("metadata", [None, {}, "private", {"unprotected_clients": []}])
def test_push_warns_if_the_card_states_no_guarantee(model: Path, metadata: object) -> None:
    write_student_card(model)
    update_readme(model, {}, {"differential_privacy": metadata})
    result = fedkd("push", "model", "hub:owner/reviews", "--dry-run", cwd=model.parent)
    assert result.returncode == 0
    assert "differential_privacy" in result.stderr


def test_push_warns_if_the_ledgers_were_lost_since_the_last_report(
    completed_run: RunDirectory, tmp_path: Path
) -> None:
    run = shutil.copytree(completed_run.root.parent, tmp_path / "run", symlinks=True)
    results = load_results(run)
    summary = task_from_results(run).load_metrics(run)
    write_student_card(find_student_dir(run, None))
    for ledger in run.rglob(LEDGER_FILE):
        ledger.unlink()
    write_model_cards(results, summary)
    result = fedkd("push", "run", "hub:owner/moods", "--dry-run", cwd=tmp_path)
    assert "differential_privacy" in result.stderr


def test_privacy_metadata_covers_all_clients_of_a_large_federation() -> None:
    def totals(client: str, guarantee: Guarantee) -> ClientTotals:
        return ClientTotals(client, 1, 1, 10, 100, "", (), guarantee, guarantee, "")

    clients = [totals(f"client-{i}", Guarantee("client", 1e-5, 1.0)) for i in range(40)]
    weaker = totals("last", Guarantee("record", 1e-6, 3.0))
    assert privacy_metadata([*clients, weaker]) == {"unit": "record", "epsilon": 3, "delta": 1e-5}
    unprotected = totals("last", Guarantee())
    assert privacy_metadata([*clients, unprotected]) == {"unprotected_clients": ["last"]}


def test_push_rejects_non_student_models_and_invalid_targets(hub: Hub, model: Path) -> None:
    with raises(ModelError, key="RUN", value=str(model)):
        run_cli("push", model, "hub:owner/reviews")
    write_student_card(model)
    (model / "fedkd.json").unlink()
    with raises(DataError, code="no_completed_run"):
        run_cli("push", model, "hub:owner/reviews")
    with raises(FedkdError, key="target"):
        run_cli("push", model, "owner/reviews")
    assert (hub.created, hub.files) == ([], {})


def test_push_to_a_public_repository_requires_the_public_flag(hub: Hub, model: Path) -> None:
    write_student_card(model)
    hub.private = False
    with raises(FedkdError, code="public_repository", value="owner/reviews"):
        run_cli("push", model, "hub:owner/reviews")
    assert hub.files == {}
    assert fedkd("push", "model", "hub:owner/reviews", "--public", cwd=model.parent).returncode == 0


def test_push_reports_an_unreachable_hub(hub: Hub, model: Path) -> None:
    write_student_card(model)
    hub.shutdown()
    hub.server_close()
    with raises(FedkdError, key="hub", value=hub.address):
        run_cli("push", model, "hub:owner/reviews")
