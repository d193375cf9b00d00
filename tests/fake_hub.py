"""A minimal Hugging Face Hub on the loopback interface, which serves one model and can fail."""

import hashlib
import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from urllib.parse import unquote, urlsplit

import huggingface_hub
import pytest

from fedkd.models.hf import hub as fedkd_hub


@dataclass
class FakeHub:
    """The state of the Hub.

    Attributes:
        name: The ID of its model.
        address: Its URL. As a proxy, it refuses every host.
        commits: The files of each commit.
        refs: The commit of each branch or tag.
        requests: The paths that have been requested.
        sent: The files that have been downloaded.
        status: An error code with which to answer all requests, if any.
        blocks_weights: Whether to refuse the download of weights, as a firewall might.
    """

    name: str
    address: str = ""
    commits: dict[str, dict[str, bytes]] = field(default_factory=dict)
    refs: dict[str, str] = field(default_factory=dict)
    requests: list[str] = field(default_factory=list)
    sent: list[str] = field(default_factory=list)
    status: int | None = None
    blocks_weights: bool = False

    def push(self, folder: Path | str, ref: str = "main") -> str:
        """Publish a directory as a new commit, and return its hash."""
        commit = _sha1(str(len(self.commits)).encode())
        files = (file for file in Path(folder).rglob("*") if file.is_file())
        self.commits[commit] = {f.relative_to(folder).as_posix(): f.read_bytes() for f in files}
        self.refs[ref] = commit
        return commit

    def answer(self, method: str, path: str) -> tuple[int, bytes, dict[str, str]]:
        """Return the status, body and headers of the response to a request."""
        self.requests.append(path)
        route = path.removeprefix("/api/models").removeprefix(f"/{self.name}/")
        if self.status or route.startswith("/"):
            return self.status or 404, b"{}", {}
        kind, revision, *parts = map(unquote, route.split("/"))
        commit = self.refs.get(revision, revision)
        if commit not in self.commits:
            return 404, b"{}", {"X-Error-Code": "RevisionNotFound"}
        files = self.commits[commit]
        if kind == "revision":
            return 200, json.dumps({"id": self.name, "sha": commit}).encode(), {}
        if kind == "tree":
            entries = [
                {"type": "file", "path": name, "size": len(content), "oid": _sha1(content)}
                for name, content in files.items()
            ]
            return 200, json.dumps(entries).encode(), {}
        file = "/".join(parts)
        if method == "GET" and self.blocks_weights and file.endswith(".safetensors"):
            return 403, b"", {}
        self.sent += [file] * (method == "GET")
        return 200, files[file], {"ETag": f'"{_sha1(files[file])}"', "X-Repo-Commit": commit}


@contextmanager
def serve_hub(name: str, folder: Path | str) -> Iterator[FakeHub]:
    """Serve a model directory as the branch ``main``."""
    hub = FakeHub(name)
    hub.push(folder)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            status, content, headers = hub.answer(self.command, urlsplit(self.path).path)
            self.send_response(status)
            for key, value in (headers | {"Content-Length": str(len(content))}).items():
                self.send_header(key, value)
            self.end_headers()
            if self.command == "GET":
                self.wfile.write(content)

        do_HEAD = do_GET  # noqa: N815

        def do_CONNECT(self) -> None:
            hub.requests.append("CONNECT")
            self.send_error(403)

        def log_message(self, *arguments: object) -> None:
            """Disable request logging."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    hub.address = f"http://127.0.0.1:{server.server_port}"
    thread = Thread(target=server.serve_forever, args=(0.01,), daemon=True)
    thread.start()
    try:
        yield hub
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


def connect(patch: pytest.MonkeyPatch, address: str, cache: Path) -> None:
    """Point the Hub's client at a URL and a cache, as in a new process."""
    constants = huggingface_hub.constants
    template = address + "/{repo_id}/resolve/{revision}/{filename}"
    patch.setattr(constants, "ENDPOINT", address)
    patch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
    patch.setattr(constants, "HF_HUB_CACHE", str(cache))
    patch.setattr(constants, "HF_HUB_OFFLINE", False)
    restart()


def restart() -> None:
    """Forget what this process has learned from the Hub."""
    fedkd_hub.download_model.cache_clear()
    fedkd_hub._verified_snapshots.clear()
    huggingface_hub.close_session()


def _sha1(content: bytes) -> str:
    return hashlib.sha1(content, usedforsecurity=False).hexdigest()
