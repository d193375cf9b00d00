"""The app bundle and the checks that precede a run submission."""

from __future__ import annotations

import io
import tomllib
import zipfile
from pathlib import Path

from fedkd._flower.control import Node, SuperLinkControl
from fedkd.deploy.submit import build_app_bundle, require_nodes, run_remote
from fedkd.errors import DeployError, QuorumError
from tests.errors import raises
from tests.system.small import small


def test_app_bundle_contains_no_code() -> None:
    with zipfile.ZipFile(io.BytesIO(build_app_bundle())) as bundle:
        assert set(bundle.namelist()) == {"pyproject.toml", ".info/CONTENT"}
        project = tomllib.loads(bundle.read("pyproject.toml").decode())
    assert "dependencies" not in project["project"]
    assert set(project["tool"]["flwr"]["app"]["config"]) == {"seed", "run-folder", "code"}


class FakeControl(SuperLinkControl):
    """A Control API stub with three nodes, one of them online."""

    def nodes(self) -> list[Node]:
        return [
            Node(node_id, status, b"")
            for node_id, status in enumerate(("online", "offline", "registered"))
        ]


def test_require_nodes_counts_only_online_nodes_toward_quorum() -> None:
    require_nodes(FakeControl(None), 1)
    with raises(QuorumError, key="clients.quorum", value=2):
        require_nodes(FakeControl(None), 2)


def test_run_remote_rejects_missing_ca_and_malformed_address(tmp_path: Path) -> None:
    with raises(DeployError, key="--ca"):
        run_remote(small(tmp_path), "localhost:1", tmp_path / "ca.crt", tmp_path / "token")
    with raises(DeployError, key="server", value="localhost", code=None):
        run_remote(small(tmp_path), "localhost", tmp_path / "ca.crt", tmp_path / "token")
