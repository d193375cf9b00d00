"""The example that asks an OpenAI-compatible endpoint, against a mock on loopback."""

import json
import math
import re
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib import import_module
from pathlib import Path

import httpx
import numpy as np
import pytest

import fedkd

LABELS = ["billing", "delivery", "login"]
TEXTS = [f"{LABELS[i % 3]} ticket {i}" for i in range(90)]


class Endpoint(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        text = request["messages"][-1]["content"]
        is_limited = len(self.server.paid) == self.server.limit
        self.server.paid += [] if is_limited else [text]
        label = text.split()[0]
        other = LABELS[LABELS.index(label) - 1]
        shares = {label: 0.5, f" {label.title()}": 0.3, other: 0.1, "Sure": 0.05}
        top = [{"token": token, "logprob": math.log(p)} for token, p in shares.items()]
        logprobs = None if text.endswith("17") else {"content": [{"top_logprobs": top}]}
        self.send_response(429 if is_limited else 200)
        self.end_headers()
        self.wfile.write(json.dumps({"choices": [{"logprobs": logprobs}]}).encode())

    def log_message(self, *_):
        pass


def test_example_survives_a_rate_limit_and_a_refusal(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "examples")
    predict = import_module("chat_api_teacher").predict
    with HTTPServer(("127.0.0.1", 0), Endpoint) as server:
        server.paid, server.limit = [], 75
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setenv("OPENAI_BASE_URL", f"http://127.0.0.1:{server.server_port}/v1")
        monkeypatch.setenv("OPENAI_MODEL", "mock")
        monkeypatch.setenv("NO_PROXY", "127.0.0.1")
        monkeypatch.setenv("FEDKD_CACHE", str(tmp_path / "cache"))
        with pytest.raises(httpx.HTTPStatusError) as caught:
            fedkd.distill(predict, TEXTS)
        (version,) = re.findall(r"code_version='(\w+)'", " ".join(caught.value.__notes__))
        server.limit = None
        student = fedkd.distill(predict, TEXTS, code_version=version, prior_strength=0, epochs=1)
        server.shutdown()
    assert len(server.paid) == len(TEXTS) + 3  # the unfinished batch, which began after 72
    assert student.class_names == tuple(LABELS)
    np.testing.assert_allclose(student.soft_labels[0], [8 / 9, 0, 1 / 9], atol=1e-3)
    stored = [path for path in (tmp_path / "cache").rglob("*") if path.suffix == ".json"]
    assert stored and not (tmp_path / "cache").stat().st_mode & 0o077
    assert not any("ticket" in path.read_text() for path in stored)
