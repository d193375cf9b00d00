"""A minimal local Hugging Face Hub that serves one model."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from urllib.parse import urlsplit

COMMIT = "c0ffee" * 6 + "c0de"


@contextmanager
def serve_hub(name: str, folder: Path) -> Iterator[tuple[str, list[str]]]:
    """Serve a model directory; yield the Hub URL and the list of downloaded files."""
    files = {
        file.relative_to(folder).as_posix(): file.read_bytes()
        for file in folder.rglob("*")
        if file.is_file()
    }
    sent: list[str] = []
    entries = [
        {"type": "file", "path": path, "size": len(content), "oid": _sha1(content)}
        for path, content in files.items()
    ]
    routes = {
        f"/api/models/{name}/revision/main": {"id": name, "sha": COMMIT},
        f"/api/models/{name}/tree/{COMMIT}": entries,
        f"/api/models/{name}/tree/main": entries,
    }

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = urlsplit(self.path).path
            file = path.removeprefix(f"/{name}/resolve/{COMMIT}/")
            content = json.dumps(routes[path]).encode() if path in routes else files.get(file)
            self.send_response(404 if content is None else 200)
            content = content or b"{}"
            self.send_header("Content-Length", str(len(content)))
            self.send_header("ETag", f'"{_sha1(content)}"')
            self.send_header("X-Repo-Commit", COMMIT)
            self.end_headers()
            if self.command == "GET":
                sent.extend([file] if file in files else [])
                self.wfile.write(content)

        do_HEAD = do_GET  # noqa: N815

        def log_message(self, *arguments: object) -> None:
            """Disable request logging."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = Thread(target=server.serve_forever, daemon=True)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}", sent
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


def _sha1(content: bytes) -> str:
    return hashlib.sha1(content, usedforsecurity=False).hexdigest()
