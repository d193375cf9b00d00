"""A teacher served by an OpenAI-compatible API, such as vLLM, llama.cpp or TGI."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

import httpx
import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Float64Array
from fedkd._utils.remote_files import fetch, publish
from fedkd.cache.keys import digest
from fedkd.cache.texts import cached_results, read_results
from fedkd.errors import ModelError
from fedkd.scenario.base import PositiveFloat, PositiveInt
from fedkd.teachers.base import TeacherContext
from fedkd.teachers.language_model import PromptedTeacher

RETRYABLE_STATUS_CODES = {408, 409, 425, 429}  # in addition to 5xx
FATAL_STATUS_CODES = {401, 403, 404, 405}  # every other request would fail too


class EndpointTeacher(PromptedTeacher):
    """A zero-shot teacher that queries a completions API for next-token log-probabilities.

    Only public texts are sent. Responses are cached so that no text is paid for twice.
    """

    sends_texts = True

    model: Literal["endpoint"] = "endpoint"
    url: str = Field(description="Base URL of the API, such as 'http://localhost:8000/v1'.")
    name: str = Field(description="Model name to send in API requests.")
    api_key_env: str | None = Field(
        None, description="Name of the environment variable that contains the API key."
    )
    top_logprobs: PositiveInt = Field(
        20, description="Number of most likely tokens to request. Some servers allow at most 5."
    )
    missing_labels: Literal["spread", "drop"] = Field(
        "spread",
        description="Handling of classes missing from the top tokens: 'spread' splits the leftover "
        "probability among them, capped at that of the last top token; 'drop' gives them 0.",
    )
    timeout: PositiveFloat = Field(60.0, description="Timeout of each API request in seconds.")
    max_retries: Annotated[int, Field(ge=0)] = Field(
        4, description="Maximum number of retries of an API request after transient errors."
    )
    backoff: PositiveFloat = Field(1.0, description="Retry delay in seconds, doubled each time.")
    requests_per_minute: PositiveFloat | None = Field(None, description="API request rate limit.")

    def estimate_seconds(self, num_texts: int) -> float:
        """Return the minimum time for ``num_texts`` requests under the rate limit."""
        return 60 * num_texts / self.requests_per_minute if self.requests_per_minute else 0.0

    def verbalizer_probs(
        self, texts: Sequence[str], words: Sequence[str], context: TeacherContext
    ) -> Float64Array:
        """Return next-token probabilities normalized over ``words``, shape (num_texts, num_words).

        Raises:
            ModelError: If the endpoint is unreachable or gives no usable response for any text.
        """
        prompts = [self.format_instruction(words) + self.format_example(text) for text in texts]
        responses, spread = self._responses(prompts, context), self.missing_labels == "spread"
        probs = np.zeros((len(texts), len(words)))
        for row, prompt in enumerate(prompts):
            top = json.loads(responses[prompt] or "{}").get("top", {})
            probs[row] = top_logprobs_to_probs(top, words, spread_tail=spread)
        if len(texts) and not probs.any():
            raise ModelError(
                "The endpoint model $value returned no log-probabilities for any class word.",
                value=self.name,
                code="no_logprobs",
                hint="Try `top_logprobs = 5`, or choose other words with `verbalizer`.",
            )
        return probs

    def describe_usage(self, texts: Sequence[str], context: TeacherContext) -> str:
        """Describe the number of requests and tokens used for these texts."""
        words = self.verbalize(context.class_names)
        prompts = {self.format_instruction(words) + self.format_example(text) for text in texts}
        cached = read_results(self._file(context.cache_dir), prompts) if context.cache_dir else {}
        tokens = sum(json.loads(response)["tokens"] for response in cached.values())
        return f"{len(cached)} requests and {tokens} tokens at an endpoint"

    def _file(self, cache_dir: Path) -> Path:
        key = digest([self.url, self.name, self.top_logprobs])
        return fetch(cache_dir / "responses" / f"{key}.sqlite")

    def _responses(self, prompts: Sequence[str], context: TeacherContext) -> dict[str, bytes]:
        """Return each prompt's response as JSON, or empty if it was unusable."""
        with httpx.Client(timeout=self.timeout, headers=self._headers()) as client:

            def ask(prompt: str) -> bytes:
                top = _parse_logprobs(body := self._request(client, prompt))
                response = {"top": top, "tokens": _token_count(body)}
                return json.dumps(response).encode() if top else b""

            if context.cache_dir is None:
                return {prompt: ask(prompt) for prompt in dict.fromkeys(prompts)}
            file = self._file(context.cache_dir)
            try:
                return cached_results(file, prompts, lambda chunk: map(ask, chunk), chunk_size=1)
            finally:
                publish(file)

    def _headers(self) -> dict[str, str]:
        if self.api_key_env is None:
            return {}
        if not os.environ.get(self.api_key_env):
            message = "The environment variable $value named by $key is not set on the client."
            raise ModelError(message, key="teacher.api_key_env", value=self.api_key_env)
        return {"Authorization": f"Bearer {os.environ[self.api_key_env]}"}

    def _request(self, client: httpx.Client, prompt: str) -> Any:
        """Request a completion, with retries, and return the unvalidated response body.

        Errors omit the URL and API key because they may be forwarded to the federation's server.
        """
        request = {"model": self.name, "prompt": prompt, "max_tokens": 1, "temperature": 0}
        reason = ""
        for attempt in range(self.max_retries + 1):
            if self.requests_per_minute is not None:
                time.sleep(60 / self.requests_per_minute)
            wait = self.backoff * 2**attempt
            try:
                reply = client.post(
                    f"{self.url.rstrip('/')}/completions",
                    json={**request, "logprobs": self.top_logprobs},
                )
            except httpx.TransportError as error:
                reason = type(error).__name__
            else:
                reason = f"status {reply.status_code}"
                if reply.status_code in FATAL_STATUS_CODES:
                    break
                if reply.status_code < 500 and reply.status_code not in RETRYABLE_STATUS_CODES:
                    return _content(reply)
                retry_after = reply.headers.get("retry-after", "")
                wait = float(retry_after) if retry_after.isdecimal() else wait
            if attempt < self.max_retries:
                time.sleep(wait)
        raise ModelError(
            f"The request to the endpoint model $value failed ({reason}).",
            value=self.name,
            code="endpoint_failed",
            hint="Check the endpoint's log.",
        )


def top_logprobs_to_probs(
    top_logprobs: Mapping[str, float], words: Sequence[str], *, spread_tail: bool
) -> Float64Array:
    """Convert top-token log-probabilities to a distribution over the class words.

    A token counts toward a word if it is a case-insensitive prefix of that word and no other.

    Args:
        top_logprobs: Log-probabilities of the most likely next tokens.
        words: The verbalizer word of each class.
        spread_tail: Whether to split the remaining probability among unmatched words, capped at
            the smallest listed probability.
    """
    mass = np.zeros(len(words))
    for token, log_probability in top_logprobs.items():
        start = token.strip().casefold()
        hits = [i for i, word in enumerate(words) if start and word.casefold().startswith(start)]
        if len(hits) == 1:
            mass[hits[0]] += np.exp(log_probability)
    missing = mass == 0
    if not spread_tail or missing.all() or not missing.any():
        return mass / (mass.sum() or 1)
    probs = np.exp(list(top_logprobs.values()))
    mass[missing] = min(max(1 - probs.sum(), 0) / missing.sum(), probs.min())
    return np.asarray(mass / mass.sum(), np.float64)


def _content(reply: httpx.Response) -> Any:
    try:
        return reply.json()
    except ValueError:
        return reply.text


def _token_count(response: Any) -> int:
    try:
        return max(0, int(response["usage"]["total_tokens"]))
    except (KeyError, TypeError, ValueError):
        return 0


def _parse_logprobs(response: Any) -> dict[str, float]:
    """Parse top log-probabilities in OpenAI or llama.cpp format. Return {} if malformed."""
    try:
        logprobs = response["choices"][0]["logprobs"]
        if "content" in logprobs:  # llama.cpp
            tokens = {t["token"]: t["logprob"] for t in logprobs["content"][0]["top_logprobs"]}
        else:
            tokens = logprobs["top_logprobs"][0]
        values = {str(token): float(value) for token, value in tokens.items()}
    except (KeyError, IndexError, TypeError, ValueError, AttributeError):
        return {}
    return values if all(value <= 0.01 for value in values.values()) else {}
