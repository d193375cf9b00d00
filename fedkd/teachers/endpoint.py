"""A language model behind an OpenAI-compatible server as a teacher: vLLM, llama.cpp, TGI."""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

import httpx
import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import append_jsonl, read_jsonl
from fedkd.errors import ModelError, expected
from fedkd.scenario.base import PositiveFloat, PositiveInt
from fedkd.teachers.base import TeacherContext
from fedkd.teachers.language_model import PromptedTeacher

RETRYABLE_STATUS_CODES = {
    408,
    409,
    425,
    429,
}  # statuses after which it is worth asking again, beside 5xx
FATAL_STATUS_CODES = {401, 403, 404, 405}  # that hold for every text


class EndpointTeacher(PromptedTeacher):
    """A completion server of the client's own, asked for the log-probabilities of the next word.

    It is sent public texts alone. What it answered is kept, so that no text is paid for twice.
    """

    sends_texts = True

    model: Literal["endpoint"] = "endpoint"
    url: str = Field(description="address up to the version, 'http://localhost:8000/v1'")
    name: str = Field(description="what the server calls the model")
    api_key_env: str | None = Field(
        None, description="environment variable that holds the server's key"
    )
    top_logprobs: PositiveInt = Field(
        20, description="likeliest words that the server lists; some allow 5"
    )
    missing_labels: Literal["spread", "drop"] = Field(
        "spread",
        description="labels whose word is not listed share what the list leaves, each at most as "
        "much as its last word; or get nothing",
    )
    timeout: PositiveFloat = Field(60.0, description="seconds that an answer may take")
    max_retries: Annotated[int, Field(ge=0)] = Field(
        4, description="how often a text is asked again"
    )
    backoff: PositiveFloat = Field(1.0, description="seconds before that, doubled each time")
    requests_per_minute: PositiveFloat | None = Field(None, description="most requests a minute")

    def estimate_seconds(self, num_texts: int) -> float:
        """Return the least time in which it can be asked about so many texts."""
        return (
            0.0 if self.requests_per_minute is None else 60 * num_texts / self.requests_per_minute
        )

    def verbalizer_probs(
        self, texts: Sequence[str], words: Sequence[str], context: TeacherContext
    ) -> Float64Array:
        """Return the shares of the words in what the server lists, (texts, words).

        Raises:
            ModelError: the server cannot be reached, or answers no text.
        """
        store = self._store(words, context)
        known = {entry["prompt"]: entry["top"] for entry in _kept(store)}
        shares = np.zeros((len(texts), len(words)))
        with httpx.Client(timeout=self.timeout, headers=self._headers()) as client:
            for row, text in enumerate(texts):
                prompt = self.format_instruction(words) + self.format_example(text)
                if prompt not in known:
                    answer = self._ask(client, prompt)
                    known[prompt] = _listed(answer)
                    if known[prompt] and store is not None:
                        entry = {"prompt": prompt, "top": known[prompt], "tokens": _tokens(answer)}
                        append_jsonl(store, entry)
                shares[row] = top_logprobs_to_probs(
                    known[prompt], words, spread_tail=self.missing_labels == "spread"
                )
        if len(texts) and not shares.any():
            relation = "list log-probabilities, and words of the labels among them"
            remedy = "top_logprobs = 5, or verbalizer = { label = 'its word' }"
            raise ModelError(expected("endpoint's model", self.name, relation, remedy))
        return shares

    def describe_usage(self, texts: Sequence[str], context: TeacherContext) -> str:
        """Return how many requests and tokens the answers to these texts have taken."""
        words = self.verbalize(context.class_names)
        prompts = {self.format_instruction(words) + self.format_example(text) for text in texts}
        kept = (entry for entry in _kept(self._store(words, context)) if entry["prompt"] in prompts)
        tokens = {entry["prompt"]: entry["tokens"] for entry in kept}
        return f"{len(tokens)} requests and {sum(tokens.values())} tokens at an endpoint"

    def _store(self, words: Sequence[str], context: TeacherContext) -> Path | None:
        """Return the file of what the server has answered to prompts that begin like these."""
        if context.cache_dir is None:
            return None
        asked = self.model_dump_json(include={"url", "name", "top_logprobs"})
        name = hashlib.sha256(f"{asked}{self.format_instruction(words)}".encode()).hexdigest()[:16]
        return context.cache_dir / f"endpoint-{name}.jsonl"

    def _headers(self) -> dict[str, str]:
        if self.api_key_env is None:
            return {}
        if not os.environ.get(self.api_key_env):
            remedy = f"export {self.api_key_env}=…, on the client's machine"
            raise ModelError(
                expected(
                    "teacher.api_key_env",
                    self.api_key_env,
                    "be a variable of the environment",
                    remedy,
                )
            )
        return {"Authorization": f"Bearer {os.environ[self.api_key_env]}"}

    def _ask(self, client: httpx.Client, prompt: str) -> Any:
        """Return what the server answers for a prompt, which may be nonsense.

        Raises:
            ModelError: it cannot be reached, or will answer no text. Neither address nor key is
                named, for the reason goes to the federation's server.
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
                asked_to_wait = reply.headers.get("retry-after", "")
                wait = float(asked_to_wait) if asked_to_wait.isdecimal() else wait
            if attempt < self.max_retries:
                time.sleep(wait)
        raise ModelError(
            expected("endpoint's model", self.name, f"answer ({reason})", "the server's own log")
        )


def top_logprobs_to_probs(
    top_logprobs: Mapping[str, float], words: Sequence[str], *, spread_tail: bool
) -> Float64Array:
    """Return the share of each word among the next tokens that a server lists, (words,).

    A token counts for the word that it alone begins, whatever its case.

    Args:
        top_logprobs: log-probabilities of the likeliest tokens.
        words: those of the labels.
        spread_tail: whether words that are not listed share the probability of all other tokens, each
            at most as much as the last one of the list.
    """
    shares = np.zeros(len(words))
    for token, log_probability in top_logprobs.items():
        start = token.strip().casefold()
        begun = [i for i, word in enumerate(words) if start and word.casefold().startswith(start)]
        if len(begun) == 1:
            shares[begun[0]] += np.exp(log_probability)
    missing = shares == 0
    if not spread_tail or missing.all() or not missing.any():
        return shares / (shares.sum() or 1)
    probs = np.exp(list(top_logprobs.values()))
    shares[missing] = min(max(1 - probs.sum(), 0) / missing.sum(), probs.min())
    return np.asarray(shares / shares.sum(), np.float64)


def _content(reply: httpx.Response) -> Any:
    try:
        return reply.json()
    except ValueError:
        return reply.text


def _kept(store: Path | None) -> Iterable[dict[str, Any]]:
    return () if store is None else read_jsonl(store)


def _tokens(response: Any) -> int:
    """Return the tokens that a server says an answer has taken, 0 where it says nothing."""
    try:
        return max(0, int(response["usage"]["total_tokens"]))
    except (KeyError, TypeError, ValueError):
        return 0


def _listed(response: Any) -> dict[str, float]:
    """Return the listed tokens in either form that servers use; {} for anything else."""
    try:
        found = response["choices"][0]["logprobs"]
        if "content" in found:  # llama.cpp
            tokens = {t["token"]: t["logprob"] for t in found["content"][0]["top_logprobs"]}
        else:
            tokens = found["top_logprobs"][0]
        values = {str(token): float(value) for token, value in tokens.items()}
    except (KeyError, IndexError, TypeError, ValueError, AttributeError):
        return {}
    return values if all(value <= 0.01 for value in values.values()) else {}
