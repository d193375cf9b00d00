"""Fixtures that send individual requests to a simulated or deployed client."""

import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from flwr.app import RecordDict

from clients.simulation.app import app
from fedkd._utils.files import read_json, write_json
from fedkd._utils.json_lines import read_rows
from fedkd.algorithms import job_schedule
from fedkd.app.deploy.certificates import make_node_key
from fedkd.app.engines.inline import InlineGrid
from fedkd.app.run.run_files import prepare_run
from fedkd.data.types.storage import fingerprint
from fedkd.federation.client_config import read_client_config
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.ledger import comparable_fields
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.protocol.messages import read_refusal, request_content
from fedkd.federation.protocol.receipts import NODE_KEY_FILE, detach_receipt, verify_receipt
from fedkd.federation.run_directory import RunDirectory
from server.requests import Request, ledger_entry
from tests.app.deploy.federation import set_policy
from tests.clients.simulated import set_algorithm
from tests.end_to_end.small import small
from tests.federation.step_requests import addressed
from tests.wire import expand

SendRequest = Callable[..., RecordDict]


@pytest.fixture(scope="session")
def prepared(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    """A shared, read-only run directory with four untrained clients. The first has every step."""
    teacher = {"model": "bow", "epochs": 1}
    out = tmp_path_factory.mktemp("prepared")
    folder = prepare_run(
        small(out, public=True, teacher=teacher, method=[{"name": "cross-entropy"}]), 0
    )
    set_algorithm(folder.client(0))
    return folder


@pytest.fixture
def run_dir(prepared: RunDirectory, tmp_path: Path) -> RunDirectory:
    """A writable copy of the prepared run directory."""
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
    message_type, values = addressed(message_type, values)
    message = grid.create_message(request_content(values), message_type, node, "")
    (reply,) = grid.send_and_receive([message])
    return expand(reply.content)


@pytest.fixture
def send_request(run_dir: RunDirectory) -> SendRequest:
    """Send one message to the first client and return the reply's content."""
    texts = read_rows(run_dir.public / "transfer.jsonl")["text"]
    return partial(send, run_dir.root.resolve(), transfer_id=fingerprint(texts))


@dataclass(frozen=True)
class DeployedClient:
    """An in-process client in deployment mode, whose runs share one state directory."""

    state: Path
    prepared: RunDirectory

    def __post_init__(self) -> None:
        """Generate the client's node key."""
        self.state.parent.mkdir(parents=True, exist_ok=True)
        public = make_node_key(self.state.parent / NODE_KEY_FILE, "food")
        (self.state.parent / "node.pub").write_bytes(public)
        set_policy(self.state.parent, "epsilon = 1e12")  # Only the policies of the runs limit it.

    def directory(self, run: str) -> Path:
        """Return the directory of a run (``CONFIGURATION/SEED``), creating it if needed."""
        client_dir = self.state / run
        if not client_dir.exists():
            shutil.copytree(self.prepared.client(0), client_dir)
            changes = {"deployed": True, "public_dir": str(self.prepared.public.resolve())}
            changes["seed"] = int(client_dir.name)
            write_json(client_dir / "client.json", read_json(client_dir / "client.json") | changes)
        return client_dir

    def request(self, run: str, message_type: str, request: str = "", **fields: Any) -> RecordDict:
        """Send a request, verify the reply's signed receipt and return the reply's content."""
        link = self.state.parent / "runs" / run / "clients" / "0000"
        link.parent.mkdir(parents=True, exist_ok=True)
        with suppress(FileExistsError):  # Race tests send concurrent requests.
            link.symlink_to(self.directory(run))
        texts = read_rows(self.prepared.public / "transfer.jsonl")["text"]
        values = {"transfer_id": fingerprint(texts), **fields}
        content = send(link.parents[1], message_type, request, **values)
        if read_refusal(content) is None:
            receipt = detach_receipt(content)
            step = job_schedule(read_client_config(link)).kinds.get(message_type)
            sent_type, _ = addressed(message_type, {})
            asked = Request("food", sent_type, request or message_type, step=step)
            entry = ledger_entry(asked, content)
            assert verify_receipt(self.state.parent / "node.pub", comparable_fields(entry), receipt)
        return content

    def set_policy(self, run: str, **settings: Any) -> None:
        """Write the client's privacy policy for a run."""
        write_policy(self.directory(run), PrivacyPolicy(**settings))


@pytest.fixture(scope="session")
def trained(prepared: RunDirectory, tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    """A shared, read-only run directory whose first client has a trained teacher."""
    run_dir = tmp_path_factory.mktemp("trained") / "run"
    shutil.copytree(prepared.root, run_dir, symlinks=True)
    assert read_refusal(send(run_dir, "train")) is None
    (run_dir / "clients" / "0000" / "ledger.jsonl").unlink()
    return RunDirectory(run_dir)


@pytest.fixture
def deployed(trained: RunDirectory, tmp_path: Path) -> DeployedClient:
    """A deployed client with a trained teacher and an empty ledger."""
    return DeployedClient(tmp_path / "state", trained)
