"""Tests of the teacher that queries a language model through an HTTP endpoint."""

from __future__ import annotations

from pathlib import Path
from threading import Barrier, Event
from typing import Any

import numpy as np
import pytest

from fedkd.errors import ModelError
from fedkd.models.teachers import endpoint
from fedkd.models.teachers.base import TeacherContext, query_teacher
from fedkd.models.teachers.endpoint import EndpointTeacher, search_answers
from tests.errors import codes, raises
from tests.fake_endpoint import Reply, listing, serve

CONTEXT = TeacherContext(("bad", "good"))
GOOD = listing(good=0.6, bad=0.2, the=0.1)


def teacher(url: str, **settings: Any) -> EndpointTeacher:
    kwargs = {"calibrate": False} | settings
    return EndpointTeacher(url=url, name="any-model", **kwargs)


@pytest.mark.parametrize(
    ("top", "expected"),
    [
        ({"good": 0.4, "Good": 0.2, "bad": 0.2}, (0.2, 0.6)),
        ({"good": 0.6, "the": 0.3}, (0.1, 0.6)),
        ({"good": 0.6, "the": 0.05}, (0.05, 0.6)),
    ],
    ids=["both", "remaining mass", "capped mass"],
)
def test_endpoint_reports_true_mass_of_labels(top, expected) -> None:
    with serve(lambda *_: listing(**top)) as server:
        probs = teacher(server.url).predict_proba(["a"], CONTEXT)
    np.testing.assert_allclose(probs, [expected])


def test_search_scores_digits_after_a_space_and_nested_labels() -> None:
    tree = {"": {" ": 0.8, " 10": 0.1, "": 0.1}, " ": {"1": 0.5, "2": 0.25}, " 1": {"0": 0.25}}
    mass = search_answers(tree.__getitem__, {"1": 0, "2": 1, "10": 2})
    np.testing.assert_allclose(mass, [0.3, 0.2, 0.2])


def test_endpoint_continues_labels_that_begin_alike() -> None:
    first, second = listing(very=0.8, good=0.1), listing(good=0.75, bad=0.125)
    context = TeacherContext(("very bad", "good", "very good"))
    with serve(lambda prompt, _: second if prompt.endswith(" very") else first) as server:
        probs = teacher(server.url).predict_proba(["a"], context)
    np.testing.assert_allclose(probs, [[0.1, 0.1, 0.6]])
    assert len(server.prompts) == 2


@pytest.mark.parametrize("stray", ["a", "anger"])
def test_stray_token_is_not_a_prediction(stray: str) -> None:
    with (
        serve(lambda *_: listing(**{"<think>": 0.99, stray: 0.001})) as server,
        raises(ModelError, code="low_label_mass", mentions="<think>"),
    ):
        teacher(server.url).check(["a"], TeacherContext(("anger", "joy")))


def test_chat_route_follows_the_generated_reply() -> None:
    steps = [{"Go": 0.6, "Ba": 0.2}, {"od": 0.5, "ne": 0.4}]
    tops = [[{"token": t, "logprob": np.log(p)} for t, p in step.items()] for step in steps]
    body = {"choices": [{"logprobs": {"content": [t[0] | {"top_logprobs": t} for t in tops]}}]}
    with serve(lambda *_: (200, {}, body)) as server:
        probs = teacher(server.url, chat=True, extra_body={"seed": 1}).predict_proba(["a"], CONTEXT)
    np.testing.assert_allclose(probs, [[0.2, 0.3]])
    assert [(r["logprobs"], r["top_logprobs"], r["seed"]) for r in server.requests] == [(1, 20, 1)]


def test_chinese_labels_are_lettered_or_refused() -> None:
    context = TeacherContext(("消极", "积极"))
    with serve(lambda *_: listing(A=0.1, a=0.2, B=0.3, **{"\ufffd": 0.3})) as server:
        probs = teacher(server.url, instruction="").predict_proba(["好"], context)
        with raises(ModelError, code="split_characters"):
            teacher(server.url, choices="labels").check(["好"], context)
    np.testing.assert_allclose(probs, [[0.1, 0.3]])
    assert "B (积极)" in server.prompts[0]


def test_concurrent_requests_keep_their_order() -> None:
    barrier = Barrier(3, timeout=60)

    def respond(prompt: str, number: int) -> Reply:
        barrier.wait()
        return listing(good=prompt.count("!") / 10, bad=0.1)

    with serve(respond) as server:
        probs = teacher(server.url, max_retries=0).predict_proba(["!!!", "!", "!!"], CONTEXT)
    np.testing.assert_allclose(probs[:, 1], [0.3, 0.1, 0.2])


def test_proxy_is_used_for_remote_hosts_only(monkeypatch: pytest.MonkeyPatch) -> None:
    with serve(lambda *_: (502, {}, {})) as proxy, serve(lambda *_: GOOD) as server:
        monkeypatch.setenv("http_proxy", proxy.url.removesuffix("/v1"))
        monkeypatch.setenv("no_proxy", "")
        for host in ("127.0.0.1", "localhost"):
            query_teacher(teacher(server.url.replace("127.0.0.1", host)), ["a"], CONTEXT)
        assert not proxy.requests
        with raises(ModelError, code="endpoint_failed", mentions=["502", "NO_PROXY"]):
            query_teacher(teacher("http://llm.invalid/v1", max_retries=0), ["a"], CONTEXT)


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
        ((400, {}, {"error": "too long"}), "request_rejected", 1),
        ((200, {}, {"choices": [{"text": " good", "logprobs": None}]}), "no_logprobs", 1),
        ((200, {}, b"good, I think"), "no_logprobs", 1),
        (listing(the=0.9), "low_label_mass", 1),
    ],
    ids=[
        "unavailable",
        "unauthorized",
        "bad request",
        "no logprobs",
        "not JSON",
        "no class word",
    ],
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
    rejected = 400, {}, {"error": {"message": "over 512 tokens"}}
    with serve(lambda prompt, n: rejected if "long" in prompt else GOOD) as server:
        warnings = teacher(server.url).check(["a day", "a long day", "a long night"], CONTEXT)
        assert codes(warnings) == ["request_rejected"]
        assert "400" in warnings[0] and "over 512 tokens" in warnings[0]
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
    with (
        serve(lambda *_: (401, {}, b"bad key secret")) as server,
        raises(ModelError, mentions="bad key ***"),
    ):
        query_teacher(teacher(server.url, api_key_env="TEST_API_KEY"), ["a day"], CONTEXT)
