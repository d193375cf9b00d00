"""Tests of the teacher that queries a language model through an HTTP endpoint."""

from __future__ import annotations

from pathlib import Path
from threading import Event
from typing import Any

import numpy as np
import pytest

from fedkd.errors import ModelError
from fedkd.teachers import endpoint
from fedkd.teachers.base import TeacherContext, query_teacher
from fedkd.teachers.endpoint import EndpointTeacher, top_logprobs_to_probs
from tests.errors import raises
from tests.fake_endpoint import Reply, listing, serve

CONTEXT = TeacherContext(("bad", "good"))
GOOD = listing(good=0.6, bad=0.2, the=0.1)


def teacher(url: str, **settings: Any) -> EndpointTeacher:
    kwargs = {"calibrate": False, "backoff": 0.001} | settings
    return EndpointTeacher(url=url, name="any-model", **kwargs)


@pytest.mark.parametrize(
    ("top_probs", "spread", "expected"),
    [
        ({" good": 0.6, " bad": 0.2}, True, (0.25, 0.75)),
        ({" Go": 0.5, "od": 0.1, "\n": 0.1, " b": 0.25}, True, (1 / 3, 2 / 3)),
        ({" good": 0.6, " the": 0.1}, False, (0, 1)),
        ({" good": 0.6, " the": 0.3}, True, (0.1 / 0.7, 0.6 / 0.7)),
        ({" good": 0.6, " the": 0.1}, True, (0.1 / 0.7, 0.6 / 0.7)),
        ({" the": 0.9}, True, (0, 0)),
    ],
    ids=["both", "prefixes", "missing dropped", "remaining mass", "capped mass", "neither"],
)
def test_top_logprobs_are_converted_to_class_probabilities(
    top_probs: dict[str, float], spread: bool, expected: tuple[float, float]
) -> None:
    logs = {token: float(np.log(value)) for token, value in top_probs.items()}
    np.testing.assert_allclose(
        top_logprobs_to_probs(logs, ("bad", "good"), spread_tail=spread), expected
    )


def test_endpoint_predictions_are_calibrated_and_cached(tmp_path: Path) -> None:
    def respond(prompt: str, number: int) -> Reply:
        return listing(good=0.6, bad=0.2) if "fine" in prompt else listing(good=0.6, bad=0.3)

    context = TeacherContext(CONTEXT.class_names, cache_dir=tmp_path)
    with serve(respond) as server:
        plain = query_teacher(teacher(server.url), ["a fine day"], context)[0]
        np.testing.assert_allclose(plain, [[0.25, 0.75]])
        calibrated = query_teacher(teacher(server.url, calibrate=True), ["a fine day"], context)[0]
        np.testing.assert_allclose(
            calibrated, [[0.25 * 2 / 3, 0.75 / 3]] / np.float64(5 / 12), atol=1e-3
        )
        assert [prompt.count("a fine day") for prompt in server.prompts] == [1, 0, 0, 0]
    sent = {k: v for k, v in server.requests[0].items() if k != "key"}
    assert sent == {
        "model": "any-model",
        "prompt": "Choose the label of each text: bad, good.\n\nText: a fine day\nLabel:",
        "max_tokens": 1,
        "temperature": 0,
        "logprobs": 20,
    }


@pytest.mark.parametrize(
    "fault",
    [(503, {}, {}), (429, {"Retry-After": "0"}, {}), (500, {}, b"<html>")],
    ids=["unavailable", "rate limited", "server error"],
)
def test_endpoint_retries_transient_errors(fault: Reply) -> None:
    with serve(lambda prompt, number: GOOD if number > 2 else fault) as server:
        predictions, _ = query_teacher(teacher(server.url, max_retries=2), ["a day"], CONTEXT)
    np.testing.assert_allclose(predictions, [[0.25, 0.75]])
    assert len(server.prompts) == 3


@pytest.mark.parametrize(
    ("reply", "code", "num_requests"),
    [
        ((503, {}, {}), "endpoint_failed", 2),
        ((401, {}, {}), "endpoint_failed", 1),
        ((400, {}, {"error": "too long"}), "no_logprobs", 1),
        ((200, {}, {"choices": [{"text": " good"}]}), "no_logprobs", 1),
        ((200, {}, b"good, I think"), "no_logprobs", 1),
        (listing(the=0.9), "no_logprobs", 1),
    ],
    ids=["unavailable", "unauthorized", "bad request", "no logprobs", "not JSON", "no class word"],
)
def test_endpoint_failure_raises_without_leaking_url(
    reply: Reply, code: str, num_requests: int
) -> None:
    status = str(reply[0]) if code == "endpoint_failed" else ()
    with serve(lambda prompt, number: reply) as server:
        with raises(ModelError, code=code, mentions=status) as caught:
            query_teacher(teacher(server.url, max_retries=1), ["a day"], CONTEXT)
        assert "127.0.0.1" not in f"{caught.value} {vars(caught.value)}"
        assert len(server.prompts) == num_requests


def test_endpoint_teacher_abstains_on_rejected_text() -> None:
    with serve(lambda prompt, n: (400, {}, {}) if "long" in prompt else GOOD) as server:
        predictions, _ = query_teacher(teacher(server.url), ["a day", "a long day"], CONTEXT)
    np.testing.assert_allclose(predictions, [[0.25, 0.75], [0, 0]])


def test_endpoint_raises_on_timeout_or_connection_error() -> None:

    def respond(prompt: str, number: int) -> Reply:
        Event().wait(0.1)
        return GOOD

    with (
        serve(respond) as server,
        raises(ModelError, code="endpoint_failed", mentions="ReadTimeout"),
    ):
        query_teacher(teacher(server.url, max_retries=1, timeout=0.02), ["a day"], CONTEXT)
    with raises(ModelError, code="endpoint_failed", mentions="ConnectError"):
        query_teacher(teacher(server.url, max_retries=1), ["a day"], CONTEXT)


def test_endpoint_respects_rate_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []
    monkeypatch.setattr(endpoint.time, "sleep", waits.append)
    with serve(lambda prompt, number: GOOD) as server:
        query_teacher(teacher(server.url, requests_per_minute=120), ["a day", "a night"], CONTEXT)
    assert waits == [0.5, 0.5]


def test_endpoint_reads_api_key_from_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    with serve(lambda prompt, number: GOOD) as server:
        keyed = teacher(server.url, api_key_env="TEST_API_KEY")
        with raises(ModelError, key="teacher.api_key_env", value="TEST_API_KEY"):
            query_teacher(keyed, ["a day"], CONTEXT)
        monkeypatch.setenv("TEST_API_KEY", "secret")
        query_teacher(keyed, ["a day"], CONTEXT)
    assert [request["key"] for request in server.requests] == ["Bearer secret"]
