"""A teacher served by an OpenAI-compatible API, such as vLLM, llama.cpp or TGI."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from threading import Lock
from typing import Annotated, Any, Literal
from urllib.request import getproxies, proxy_bypass

import httpx
import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Float64Array
from fedkd._utils.cache.keys import digest
from fedkd._utils.cache.texts import cached_results, read_results
from fedkd._utils.progress import Progress
from fedkd._utils.remote_files import call_on_driver
from fedkd.config import PositiveFloat, PositiveInt
from fedkd.errors import ModelError, Notice
from fedkd.models.teachers.base import TeacherContext
from fedkd.models.teachers.language_model import (
    LOW_LABEL_MASS,
    PROB_FLOOR,
    PromptedTeacher,
    class_mass,
)

BACKOFF_SECONDS = 1.0  # before the first retry, and twice as long before each further one
RETRYABLE_STATUS_CODES = {408, 409, 425, 429}  # in addition to 5xx
REJECTED_STATUS_CODES = {400, 413, 422}  # may concern only one text, such as a long one
BRANCH_TOLERANCE = 0.02  # no request is spent on a smaller relative change of a class's score
_PARTIAL = "\N{REPLACEMENT CHARACTER}"  # a token that is only a part of a character
_RATE_LIMIT = Lock()


class EndpointTeacher(PromptedTeacher):
    """A zero-shot teacher that queries a completions or chat API for token log-probabilities.

    Only public texts are sent. Responses are cached so that no text is paid for twice.
    """

    cpu_only = True
    sends_texts = True

    model: Literal["endpoint"] = "endpoint"
    url: str = Field(
        pattern="^https?://.",
        description="Base URL of the API, such as 'http://localhost:8000/v1'.",
    )
    name: str = Field(description="Model name to send in API requests.")
    api_key_env: str | None = Field(
        None, description="Name of the environment variable that contains the API key."
    )
    top_logprobs: PositiveInt = Field(
        20, description="Number of most likely tokens to request. Some servers allow at most 5."
    )
    timeout: PositiveFloat = Field(60.0, description="Timeout of each API request in seconds.")
    max_retries: Annotated[int, Field(ge=0)] = Field(
        4, description="Maximum number of retries of an API request after transient errors."
    )
    requests_per_minute: PositiveFloat | None = Field(None, description="API request rate limit.")
    max_concurrency: PositiveInt = Field(4, description="Maximum number of simultaneous requests.")
    extra_body: dict[str, Any] = Field({}, description="Additional fields of each API request.")

    def estimate_seconds(self, num_texts: int) -> float:
        """Return the minimum time for ``num_texts`` requests under the rate limit."""
        return 60 * num_texts / self.requests_per_minute if self.requests_per_minute else 0.0

    def score(
        self, texts: Sequence[str], context: TeacherContext
    ) -> tuple[Float64Array, list[Notice]]:
        """Return answer probabilities, shape (num_texts, num_classes), and why any are missing.

        Raises:
            ModelError: If the endpoint is unreachable or gives no usable response for any text.
        """
        prompts = self.format_prompts(texts, context)
        results, errors = self._query_all(prompts, context)
        mass = np.zeros((len(texts), len(context.class_names)))
        for row, prompt in zip(mass, prompts, strict=True):
            result = json.loads(results[prompt] or "{}")
            if not result:
                continue
            row[:] = result["mass"]
            top = result["top"]
            if not row.all() and row.sum() < LOW_LABEL_MASS:
                problem = f"put only {row.sum():.1g} of its probability on the labels"
                problem += f" and started its reply with {max(top, key=top.get)!r}"
                hint = "Change `instruction`, `choices` or `chat`, and turn off any reasoning mode."
                errors.append(self._error(problem, "low_label_mass", hint))
                row[:] = 0
            elif not row.all():  # unlisted classes split the rest, up to the last top token
                row[row == 0] = min(max(1 - sum(top.values()), 0) / sum(row == 0), *top.values())
        if errors and not mass.any():
            raise errors[0]
        return mass, [Notice(f"Some texts get no prediction. {e}", str(e.code)) for e in errors[:1]]

    def describe_usage(self, texts: Sequence[str], context: TeacherContext) -> str:
        """Describe the number of requests and tokens used for these texts."""
        file = self._file(context)
        prompts = self.format_prompts(texts, context)
        cached = call_on_driver(read_results, file, prompts) if file else {}
        usage = [tokens for result in cached.values() for tokens in json.loads(result)["usage"]]
        return f"{len(usage)} requests and {sum(usage)} tokens at an endpoint"

    def _file(self, context: TeacherContext) -> Path | None:
        answers = self.answers(context.class_names)
        key = digest([self.url, self.name, self.top_logprobs, self.chat, self.extra_body, answers])
        return context.cache_dir and context.cache_dir / "responses" / f"{key}.sqlite"

    def _query_all(
        self, prompts: Sequence[str], context: TeacherContext
    ) -> tuple[dict[str, bytes], list[ModelError]]:
        """Return each prompt's result as JSON (empty if it failed), and one error of each kind."""
        file = self._file(context)
        spellings = self.spellings(context.class_names)
        errors: dict[str | None, ModelError] = {}

        def query(prompt: str) -> bytes:
            try:
                return b"" if "endpoint_failed" in errors else self._query(http, prompt, spellings)
            except ModelError as error:  # raised later, so that the rest of the chunk is cached
                errors.setdefault(error.code, error)
                return b""

        def query_chunk(chunk: Sequence[str]) -> Iterator[bytes]:
            for result in pool.map(query, chunk):
                progress.advance()
                yield result

        # An explicit transport ignores the proxy variables, but still reads SSL_CERT_FILE.
        direct = httpx.HTTPTransport() if _is_loopback(self.url) else None
        with (
            httpx.Client(timeout=self.timeout, headers=self._headers(), transport=direct) as http,
            ThreadPoolExecutor(self.max_concurrency) as pool,
            Progress("endpoint", len(prompts)) as progress,
        ):
            if file:
                results = cached_results(file, prompts, query_chunk, 8 * self.max_concurrency)
            else:
                results = dict(zip(prompts, query_chunk(prompts), strict=True))
        if "endpoint_failed" in errors:
            raise errors["endpoint_failed"]
        return results, list(errors.values())

    def _query(self, client: httpx.Client, prompt: str, spellings: Mapping[str, int]) -> bytes:
        tops: dict[str, dict[str, float]] = {}
        usage: list[int] = []

        def next_tokens(start: str) -> dict[str, float] | None:
            # A chat reply cannot be continued, so only the steps of the greedy reply are known.
            if start not in tops and not (self.chat and start):
                body = self._complete(client, prompt + start, max(map(len, spellings)))
                steps = _parse_logprobs(body)
                if not steps:
                    hint = f"Try `chat = {str(not self.chat).lower()}`, or another server."
                    problem = f"returned no log-probabilities at {self._route}"
                    raise self._error(problem, "no_logprobs", hint)
                tops.update({start + reply: top for reply, top in steps.items()})
                usage.append(_token_count(body))
            return tops.get(start)

        mass = search_answers(next_tokens, spellings)
        unseen = "".join(answer for answer, label in spellings.items() if not mass[label])
        if not unseen.isascii() and any(_PARTIAL in "".join(top) for top in tops.values()):
            hint = "Set `choices = 'letters'`."
            raise self._error("splits the labels' characters into bytes", "split_characters", hint)
        return json.dumps({"mass": mass.tolist(), "top": tops[""], "usage": usage}).encode()

    @property
    def _route(self) -> str:
        return "/chat/completions" if self.chat else "/completions"

    def _complete(self, client: httpx.Client, prompt: str, max_tokens: int) -> Any:
        request: dict[str, Any] = {"model": self.name, "temperature": 0}
        if self.chat:
            request |= {"messages": [{"role": "user", "content": prompt}], "max_tokens": max_tokens}
            request |= {"logprobs": True, "top_logprobs": self.top_logprobs}
        else:
            request |= {"prompt": prompt, "max_tokens": 1, "logprobs": self.top_logprobs}
        body = self._post(client, request | self.extra_body)
        if not _parse_logprobs(body) and _PARTIAL in str(body):
            # llama.cpp omits them if it samples a partial character. A grammar does not alter them.
            return self._post(client, request | self.extra_body | {"grammar": "root ::= [!-~]"})
        return body

    def _headers(self) -> dict[str, str]:
        if self.api_key_env is None:
            return {}
        if not os.environ.get(self.api_key_env):
            message = "The environment variable $value named by $key is not set on the client."
            raise ModelError(message, key="teacher.api_key_env", value=self.api_key_env)
        return {"Authorization": f"Bearer {os.environ[self.api_key_env]}"}

    def _post(self, client: httpx.Client, request: dict[str, Any]) -> Any:
        """Send a request, with retries, and return the unvalidated response body."""
        url = httpx.URL(self.url.rstrip("/") + self._route)
        for attempt in range(self.max_retries + 1):
            if self.requests_per_minute is not None:
                with _RATE_LIMIT:
                    time.sleep(60 / self.requests_per_minute)
            wait = BACKOFF_SECONDS * 2**attempt
            status = 0
            try:
                reply = client.post(url, json=request)
            except httpx.RequestError as error:
                reason = f"{type(error).__name__}: {error}"
            else:
                if reply.is_success:
                    with suppress(ValueError):
                        return reply.json()
                    return reply.text
                status = reply.status_code
                retry_after = reply.headers.get("retry-after", "")
                reason = f"status {status}: {reply.text}"
                if status < 500 and status not in RETRYABLE_STATUS_CODES:
                    break
                wait = float(retry_after) if retry_after.isdecimal() else wait
            if attempt < self.max_retries:
                time.sleep(wait)
        if self.api_key_env:  # some servers quote an invalid key
            reason = reason.replace(os.environ[self.api_key_env].strip(), "***")
        hint = "Check `url`, `name` and `chat`." if status in (0, 404, 405) else None
        proxied = getproxies().keys() & {url.scheme, "all"} and not proxy_bypass(url.host)
        if proxied and not _is_loopback(self.url):
            hint = "The request went through a proxy. Add the host to NO_PROXY to bypass it."
        code = "request_rejected" if status in REJECTED_STATUS_CODES else "endpoint_failed"
        raise self._error(f"failed at {self._route} ({' '.join(reason.split())[:300]})", code, hint)

    def _error(self, problem: str, code: str, hint: str | None) -> ModelError:
        """Build an error for the operator. Deployed clients never send a ModelError's text."""
        message = f"The endpoint model $value {problem}."
        return ModelError(message, value=self.name, code=code, hint=hint)


def search_answers(
    next_tokens: Callable[[str], Mapping[str, float] | None], spellings: Mapping[str, int]
) -> Float64Array:
    """Score whole answers by a best-first search over the tokens that can spell them.

    Args:
        next_tokens: Maps the start of a reply to the probabilities of its most likely next tokens.
            If it returns None, the classes with this start get at least an equal share of it.
        spellings: The class index of each answer.

    Returns:
        The probability of each class, shape (num_classes,), or 0 if its tokens are not listed.
    """
    found: dict[tuple[str, ...], tuple[int, float]] = {}
    pending: list[tuple[float, tuple[str, ...]]] = [(1.0, ())]
    mass, estimate = np.zeros((2, max(spellings.values()) + 1))
    while pending:
        pending.sort()
        prob, tokens = pending.pop()
        start = "".join(tokens).removeprefix(" ")
        labels = list({i for s, i in spellings.items() if s.startswith(start) and s != start})
        if not labels or prob < BRANCH_TOLERANCE * mass[labels].min():
            continue
        top = next_tokens("".join(tokens)) if prob >= PROB_FLOOR else None
        if top is None and len(start) > 1 and start not in spellings:
            estimate[labels] += prob / len(labels)
        if top is None:
            top = {}
        for token in filter(None, top):
            longer = (*tokens, token)
            pending.append((prob * top[token], longer))
            answer = "".join(longer).removeprefix(" ")
            if answer in spellings:
                found[longer] = spellings[answer], prob * top[token]
        mass = class_mass(found, len(mass))
    return np.maximum(mass, estimate if found else 0)


def _is_loopback(url: str) -> bool:
    host = httpx.URL(url).host
    try:
        return ip_address(host).is_loopback or ip_address(host).is_unspecified
    except ValueError:
        return host.rstrip(".").rpartition(".")[2] == "localhost"


def _token_count(response: Any) -> int:
    try:
        return max(0, int(response["usage"]["total_tokens"]))
    except (KeyError, TypeError, ValueError):
        return 0


def _parse_logprobs(response: Any) -> dict[str, dict[str, float]]:
    """Map each start of the reply to its next tokens' probabilities. Return {} if malformed."""
    steps: dict[str, dict[str, float]] = {}
    try:
        logprobs = response["choices"][0]["logprobs"]
        start = ""
        content = logprobs.get("content")
        if not content:  # the legacy completions format
            entries = [{"token": t, "logprob": p} for t, p in logprobs["top_logprobs"][0].items()]
            content = [{"top_logprobs": entries}]
        for step in content:
            top: dict[str, float] = {}
            for entry in step["top_logprobs"]:
                top[_token(entry)] = top.get(_token(entry), 0) + float(np.exp(entry["logprob"]))
            steps.setdefault(start, top)
            start += _token(step)
    except (KeyError, IndexError, TypeError, ValueError, AttributeError):
        return {}
    return steps if steps[""] and all(p <= 1.01 for t in steps.values() for p in t.values()) else {}


def _token(entry: Mapping[str, Any]) -> str:
    text = bytes(entry.get("bytes") or ()).decode(errors="replace") or str(entry.get("token", ""))
    return text.replace("▁", " ").replace("Ġ", " ")  # some servers list raw vocabulary entries
