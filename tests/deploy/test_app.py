"""What is sent to a server: which run is to start, and no code."""

from __future__ import annotations

import io
import tomllib
import zipfile
from pathlib import Path

import pytest

from fedkd._flower.control import Node, SuperLinkControl
from fedkd.deploy.submit import build_app_bundle, require_nodes, run_remote
from fedkd.errors import DeployError, FedkdError, QuorumError
from tests.system.small import small


def test_no_code_is_sent() -> None:
    with zipfile.ZipFile(io.BytesIO(build_app_bundle())) as bundle:
        assert set(bundle.namelist()) == {"pyproject.toml", ".info/CONTENT"}
        project = tomllib.loads(bundle.read("pyproject.toml").decode())
    assert "dependencies" not in project["project"]
    assert set(project["tool"]["flwr"]["app"]["config"]) == {"seed", "run-folder", "code"}


class Nodes(SuperLinkControl):
    """A control interface with nodes of our choice."""

    def nodes(self) -> list[Node]:
        return [
            Node(number, status, b"")
            for number, status in enumerate(("online", "offline", "registered"))
        ]


def test_too_few_nodes_are_told_before_anything_is_sent() -> None:
    require_nodes(Nodes(None), 1)
    with pytest.raises(QuorumError, match=r"nodes online=1.*quorum=2 \(3 are registered\)"):
        require_nodes(Nodes(None), 2)


def test_server_that_is_not_there(tmp_path: Path) -> None:
    with pytest.raises(FedkdError, match="be the authority's certificate"):
        run_remote(small(tmp_path), "localhost:1", tmp_path / "ca.crt", tmp_path / "token")
    with pytest.raises(DeployError, match="read HOST:PORT"):
        run_remote(small(tmp_path), "localhost", tmp_path / "ca.crt", tmp_path / "token")
