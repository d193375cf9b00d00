"""``fedkd push`` against a stand-in of the hub on this machine, spoken to by its own client."""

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

from fedkd.models.serialization import update_readme
from fedkd.report.export.model_cards import write_model_cards
from fedkd.report.results import load_results
from fedkd.run_directory import RunDirectory
from tests.models.conftest import LABELS, make, sentences
from tests.test_cli import fedkd


class Hub(ThreadingHTTPServer):
    """What the hub answers to a new model and one commit; keeps what it was sent."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Answers)
        self.address = f"http://127.0.0.1:{self.server_port}"
        self.created: list[dict[str, object]] = []
        self.private = True
        self.files: dict[str, bytes] = {}


class Answers(BaseHTTPRequestHandler):
    server: Hub

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        url = f"{self.server.address}/owner/reviews"
        answer: dict[str, object] = {"errors": [], "warnings": []}
        if self.path == "/api/repos/create":
            self.server.created.append(json.loads(body))
            answer = {"url": url}
        elif self.path == "/api/models/owner/reviews/preupload/main":
            asked = [file["path"] for file in json.loads(body)["files"]]
            answer = {
                "files": [
                    {"path": p, "uploadMode": "regular", "shouldIgnore": False} for p in asked
                ]
            }
        elif self.path == "/api/models/owner/reviews/commit/main":
            lines = [json.loads(line) for line in body.splitlines()]
            sent = [line["value"] for line in lines if line["key"] == "file"]
            self.server.files |= {f["path"]: base64.b64decode(f["content"]) for f in sent}
            answer = {"commitUrl": f"{url}/commit/1", "commitOid": "1", "hookOutput": ""}
        self.reply(answer)

    def do_GET(self) -> None:
        self.reply({"id": "owner/reviews", "private": self.server.private})

    def reply(self, answer: dict[str, object]) -> None:
        content = json.dumps(answer).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, format: str, *args: object) -> None:
        """Say nothing."""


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
    """A model as a client's teacher and a student are both saved."""
    from fedkd.models.bow.config import BagOfWords

    texts, _ = sentences(20)
    make(BagOfWords(num_features=64, epochs=1), texts).save(tmp_path / "model", LABELS)
    (tmp_path / "model" / "predictions.npz").write_bytes(b"of one run")
    return tmp_path / "model"


def complete(model: Path) -> None:
    update_readme(model, {"Training": "by knot", "Privacy": "none"}, {"license": "mit"})


def test_student_arrives_as_it_is_without_the_figures_of_its_run(hub: Hub, model: Path) -> None:
    complete(model)
    listed = fedkd("push", "model", "hub:owner/reviews", "--dry-run", cwd=model.parent)
    assert (listed.returncode, hub.created, hub.files) == (0, [], {})
    done = fedkd("push", "model", "hub:owner/reviews", cwd=model.parent)
    assert done.returncode == 0, done.stderr
    assert f"{hub.address}/owner/reviews" in done.stdout
    assert [created["visibility"] for created in hub.created] == ["private"]
    assert set(hub.files) == {"README.md", "fedkd.json", "model.safetensors"}
    for name, content in hub.files.items():
        assert content == (model / name).read_bytes()
        assert f"{len(content):,}  {name}" in listed.stdout
    assert "predictions" not in listed.stdout
    assert "no privacy guarantee" not in listed.stderr


def test_clients_without_a_guarantee_are_named_before_a_student_leaves(
    honest: RunDirectory, tmp_path: Path
) -> None:
    run = shutil.copytree(honest.root.parent, tmp_path / "run", symlinks=True)
    write_model_cards(load_results(run), {})
    told = fedkd("push", "run", "hub:owner/moods", "--dry-run", cwd=tmp_path)
    names = ", ".join(sorted(load_results(run)[0].clients))
    assert f"no privacy guarantee covers {names}: whoever has the student" in told.stderr


def test_nothing_leaves_but_students(hub: Hub, model: Path) -> None:
    refused = fedkd("push", "model", "hub:owner/reviews", cwd=model.parent)
    assert refused.returncode == 2 and "complete model card" in refused.stderr
    complete(model)
    (model / "fedkd.json").unlink()
    assert fedkd("push", "model", "hub:owner/reviews", cwd=model.parent).returncode == 2
    assert fedkd("push", "model", "owner/reviews", cwd=model.parent).returncode == 2
    assert (hub.created, hub.files) == ([], {})


def test_a_model_that_is_open_already_gets_no_private_student(hub: Hub, model: Path) -> None:
    complete(model)
    hub.private = False
    refused = fedkd("push", "model", "hub:owner/reviews", cwd=model.parent)
    assert refused.returncode == 2 and "open to everybody" in refused.stderr
    assert hub.files == {}
    assert fedkd("push", "model", "hub:owner/reviews", "--public", cwd=model.parent).returncode == 0


def test_a_hub_that_refuses_is_named_with_a_way_out(hub: Hub, model: Path) -> None:
    complete(model)
    hub.shutdown()
    hub.server_close()
    done = fedkd("push", "model", "hub:owner/reviews", cwd=model.parent)
    assert done.returncode == 2 and hub.address in done.stderr and "--dry-run" in done.stderr
