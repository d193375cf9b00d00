"""A local OpenAI-compatible completion server with scripted replies."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Lock, Thread
from typing import Any, BinaryIO

Reply = tuple[int, dict[str, str], Any]
TOKENS = 7  # token usage reported per completion


def listing(**tokens: float) -> Reply:
    """Return a completion with the given probabilities of space-prefixed first tokens."""
    top = {f" {token}": math.log(value) for token, value in tokens.items()}
    usage = {"total_tokens": TOKENS}
    return 200, {}, {"choices": [{"logprobs": {"top_logprobs": [top]}}], "usage": usage}


@dataclass
class FakeEndpoint:
    """The server's reply function, ``respond(prompt, request_number)``, and recorded traffic."""

    respond: Callable[[str, int], Reply]
    url: str = ""
    received: list[bytes] = field(default_factory=list)
    prompts: list[str] = field(default_factory=list)
    requests: list[dict[str, Any]] = field(default_factory=list)


@dataclass
class RecordingStream:
    """A stream wrapper that records all bytes read."""

    stream: BinaryIO
    chunks: list[bytes]

    def read(self, *size: int) -> bytes:
        self.chunks.append(self.stream.read(*size))
        return self.chunks[-1]

    def readline(self, *size: int) -> bytes:
        self.chunks.append(self.stream.readline(*size))
        return self.chunks[-1]

    def close(self) -> None:
        self.stream.close()

    closed = False


@contextmanager
def serve(respond: Callable[[str, int], Reply]) -> Iterator[FakeEndpoint]:
    """Run the server on a free local port for the duration of the context."""
    endpoint, lock = FakeEndpoint(respond), Lock()

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def setup(self) -> None:
            super().setup()
            self.rfile = RecordingStream(self.rfile, endpoint.received)  # type: ignore[assignment]

        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["content-length"])))
            endpoint.requests.append(request | {"key": self.headers["authorization"]})
            chat = self.path.endswith("/chat/completions")
            prompt = request["messages"][0]["content"] if chat else request["prompt"]
            with lock:
                endpoint.prompts.append(prompt)
                number = len(endpoint.prompts)
            status, headers, content = respond(prompt, number)
            data = content if isinstance(content, bytes) else json.dumps(content).encode()
            self.send_response(status)
            for name, value in (headers | {"Content-Length": str(len(data))}).items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(data)

        def log_message(self, *arguments: object) -> None:
            """Disable request logging."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    endpoint.url = f"http://127.0.0.1:{server.server_port}/v1"
    thread = Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield endpoint
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
