"""A language model behind a server: its probabilities, and what happens when it fails."""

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
from tests.fake_endpoint import Reply, listing, serve

HOME = TeacherContext(("bad", "good"))
GOOD = listing(good=0.6, bad=0.2, the=0.1)


def teacher(url: str, **settings: Any) -> EndpointTeacher:
    given = {"calibrate": False, "backoff": 0.001} | settings
    return EndpointTeacher(url=url, name="any-model", **given)


@pytest.mark.parametrize(
    ("listed", "spread", "shares"),
    [
        ({" good": 0.6, " bad": 0.2}, True, (0.25, 0.75)),
        ({" Go": 0.5, "od": 0.1, "\n": 0.1, " b": 0.25}, True, (1 / 3, 2 / 3)),
        ({" good": 0.6, " the": 0.1}, False, (0, 1)),
        ({" good": 0.6, " the": 0.3}, True, (0.1 / 0.7, 0.6 / 0.7)),
        ({" good": 0.6, " the": 0.1}, True, (0.1 / 0.7, 0.6 / 0.7)),
        ({" the": 0.9}, True, (0, 0)),
    ],
    ids=["both", "beginnings", "dropped", "all that is left", "at most the last", "neither"],
)
def test_shares_of_the_labels_words(
    listed: dict[str, float], spread: bool, shares: tuple[float, float]
) -> None:
    logs = {token: float(np.log(value)) for token, value in listed.items()}
    np.testing.assert_allclose(
        top_logprobs_to_probs(logs, ("bad", "good"), spread_tail=spread), shares
    )


def test_answers_are_right_calibrated_and_asked_for_once(tmp_path: Path) -> None:
    def answer(prompt: str, number: int) -> Reply:
        return listing(good=0.6, bad=0.2) if "fine" in prompt else listing(good=0.6, bad=0.3)

    home = TeacherContext(HOME.class_names, cache_dir=tmp_path)
    with serve(answer) as server:
        plain = query_teacher(teacher(server.url), ["a fine day"], home)[0]
        np.testing.assert_allclose(plain, [[0.25, 0.75]])
        calibrated = query_teacher(teacher(server.url, calibrate=True), ["a fine day"], home)[0]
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
    ids=["down", "busy", "broken"],
)
def test_a_passing_fault_is_asked_again(fault: Reply) -> None:
    with serve(lambda prompt, number: GOOD if number > 2 else fault) as server:
        answers, _ = query_teacher(teacher(server.url, max_retries=2), ["a day"], HOME)
    np.testing.assert_allclose(answers, [[0.25, 0.75]])
    assert len(server.prompts) == 3


@pytest.mark.parametrize(
    ("reply", "words"),
    [
        ((503, {}, {}), "status 503"),
        ((401, {}, {}), "status 401"),
        ((400, {}, {"error": "too long"}), "list log-probabilities"),
        ((200, {}, {"choices": [{"text": " good"}]}), "list log-probabilities"),
        ((200, {}, b"good, I think"), "list log-probabilities"),
        (listing(the=0.9), "words of the labels among them"),
    ],
    ids=["down", "no key", "refused", "no log-probabilities", "nonsense", "other words"],
)
def test_an_endpoint_that_answers_nothing_is_an_error(reply: Reply, words: str) -> None:
    with serve(lambda prompt, number: reply) as server:
        with pytest.raises(ModelError, match=words) as caught:
            query_teacher(teacher(server.url, max_retries=1), ["a day"], HOME)
        assert "127.0.0.1" not in str(caught.value)
        assert len(server.prompts) == (2 if words == "status 503" else 1)


def test_one_text_without_an_answer_is_absent() -> None:
    with serve(lambda prompt, n: (400, {}, {}) if "long" in prompt else GOOD) as server:
        answers, _ = query_teacher(teacher(server.url), ["a day", "a long day"], HOME)
    np.testing.assert_allclose(answers, [[0.25, 0.75], [0, 0]])


def test_slow_and_unreachable_servers_are_given_up() -> None:

    def answer(prompt: str, number: int) -> Reply:
        Event().wait(0.1)
        return GOOD

    with serve(answer) as server, pytest.raises(ModelError, match="ReadTimeout"):
        query_teacher(teacher(server.url, max_retries=1, timeout=0.02), ["a day"], HOME)
    with pytest.raises(ModelError, match="ConnectError"):
        query_teacher(teacher(server.url, max_retries=1), ["a day"], HOME)


def test_requests_keep_to_the_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []
    monkeypatch.setattr(endpoint.time, "sleep", waits.append)
    with serve(lambda prompt, number: GOOD) as server:
        query_teacher(teacher(server.url, requests_per_minute=120), ["a day", "a night"], HOME)
    assert waits == [0.5, 0.5]


def test_the_key_comes_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    with serve(lambda prompt, number: GOOD) as server:
        keyed = teacher(server.url, api_key_env="OWN_KEY")
        with pytest.raises(ModelError, match="export OWN_KEY="):
            query_teacher(keyed, ["a day"], HOME)
        monkeypatch.setenv("OWN_KEY", "secret")
        query_teacher(keyed, ["a day"], HOME)
    assert [request["key"] for request in server.requests] == ["Bearer secret"]
