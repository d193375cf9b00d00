"""A simulated client that is asked one message at a time."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from flwr.app import RecordDict

from clients.app import app
from fedkd._utils.files import read_json, read_rows, write_json
from fedkd.deploy.certificates import make_node_key
from fedkd.engines.inline import InlineGrid
from fedkd.experiment.prepare import prepare_run
from fedkd.privacy.ledger import comparable_fields
from fedkd.privacy.policy import write_policy
from fedkd.protocol.messages import refusal_reason, request_content
from fedkd.protocol.receipts import NODE_KEY_FILE, detach_receipt, verify_receipt
from fedkd.protocol.release import fingerprint
from fedkd.run_directory import RunDirectory
from fedkd.scenario.privacy import PrivacyPolicy
from server.requests import Request, ledger_entry
from tests.system.small import small

Ask = Callable[..., RecordDict]


@pytest.fixture(scope="session")
def prepared(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    """A run folder with four clients that nobody has asked anything; copied for each test."""
    teacher = {"model": "bow", "epochs": 1}
    out = tmp_path_factory.mktemp("prepared")
    return prepare_run(small(out, teacher=teacher, method=[{"name": "cross-entropy"}]), 0)


@pytest.fixture
def folder(prepared: RunDirectory, tmp_path: Path) -> RunDirectory:
    """A run folder of the test's own."""
    return RunDirectory(shutil.copytree(prepared.root, tmp_path / "run", symlinks=True))


def send(run_folder: Path, message_type: str, request: str = "", **fields: Any) -> RecordDict:
    """Send one message to the first client of a run and return the reply's content."""
    grid = InlineGrid(app, 1, {"seed": 0, "run-folder": str(run_folder)})
    (node,) = grid.get_node_ids()
    values = {
        "request_id": request or message_type,
        "attempt": 0,
        "set": "transfer",
        "start": 0,
        "stop": 50,
        **fields,
    }
    message = grid.create_message(request_content(values), message_type, node, "")
    (reply,) = grid.send_and_receive([message])
    return reply.content


@pytest.fixture
def ask(folder: RunDirectory) -> Ask:
    """Send one message to the first client and return the reply's content."""
    texts = read_rows(folder.public / "transfer.jsonl")["text"]
    return partial(send, folder.root.resolve(), transfer_id=fingerprint(texts))


@dataclass(frozen=True)
class DeployedClient:
    """A client on real machines, whose runs share a root, asked in this process."""

    state: Path
    prepared: RunDirectory

    def __post_init__(self) -> None:
        """Give it a node key."""
        self.state.parent.mkdir(parents=True, exist_ok=True)
        public = make_node_key(self.state.parent / NODE_KEY_FILE, "food")
        (self.state.parent / "node.pub").write_bytes(public)

    def home(self, run: str) -> Path:
        """The client's folder of a run, ``CONFIGURATION/SEED``, made where it is missing."""
        home = self.state / run
        if not home.exists():
            shutil.copytree(self.prepared.client(0), home)
            changes = {"deployed": True, "public_dir": str(self.prepared.public.resolve())}
            changes["seed"] = int(home.name)
            write_json(home / "client.json", read_json(home / "client.json") | changes)
        return home

    def ask(self, run: str, message_type: str, request: str = "", **fields: Any) -> RecordDict:
        """Send one message of a run and return the reply's content, signed as it must be."""
        place = self.state.parent / "runs" / run / "clients" / "0000"
        place.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):  # trials ask twice at once
            place.symlink_to(self.home(run))
        texts = read_rows(self.prepared.public / "transfer.jsonl")["text"]
        values = {"transfer_id": fingerprint(texts), **fields}
        content = send(place.parents[1], message_type, request, **values)
        if refusal_reason(content) is None:
            receipt = detach_receipt(content)
            entry = ledger_entry(Request("food", message_type, request or message_type), content)
            assert verify_receipt(self.state.parent / "node.pub", comparable_fields(entry), receipt)
        return content

    def protect(self, run: str, **terms: Any) -> None:
        """Give the client a policy for a run."""
        write_policy(self.home(run), PrivacyPolicy(**terms))


@pytest.fixture(scope="session")
def trained(prepared: RunDirectory, tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    """The same run folder after the first client has trained its teacher; never changed."""
    folder = tmp_path_factory.mktemp("trained") / "run"
    shutil.copytree(prepared.root, folder, symlinks=True)
    assert refusal_reason(send(folder, "train.teacher")) is None
    (folder / "clients" / "0000" / "ledger.jsonl").unlink()
    return RunDirectory(folder)


@pytest.fixture
def deployed(trained: RunDirectory, tmp_path: Path) -> DeployedClient:
    """A client on real machines that has its teacher, and that nobody has asked anything."""
    return DeployedClient(tmp_path / "state", trained)
