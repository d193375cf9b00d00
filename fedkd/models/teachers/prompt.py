"""A teacher that prompts a local language model with private few-shot examples."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from inspect import signature
from itertools import takewhile
from pathlib import Path
from typing import Annotated, Any, Literal

import numpy as np
import torch
from pydantic import Field

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import modification_stamp
from fedkd._utils.heartbeat import ACTIVITY
from fedkd._utils.imports import require
from fedkd._utils.progress import track
from fedkd._utils.runtime import default_device
from fedkd.errors import ModelError, Notice
from fedkd.models.hf.hub import auxiliary_files, resolve_model_dir
from fedkd.models.hf.loading import (
    GGUF_SUFFIX,
    InferenceConfig,
    load_config,
    load_tokenizer,
    token_limit,
)
from fedkd.models.inputs import eval_batches
from fedkd.models.runtime import use_hardware
from fedkd.models.teachers.base import TeacherContext, require_file
from fedkd.models.teachers.language_model import PromptedTeacher, class_mass

_GENERATIVE = ("ForCausalLM", "LMHeadModel", "ForConditionalGeneration")
_KEY_VALUE_CACHES = {"DynamicCache", "DynamicLayer", "DynamicSlidingWindowLayer"}
_MARGIN = 4  # tokens that a truncated text may gain when it is tokenized again in the prompt
_CHUNK_SIZE = 256  # texts whose prompts are tokenized at once


class CausalLMTeacher(InferenceConfig, PromptedTeacher):
    """A local causal or encoder-decoder language model that classifies texts by few-shot prompting.

    Its predictions can leak the private examples in the prompt.
    """

    relative_cost = 3
    is_self_contained = True

    model: Literal["prompt"] = "prompt"
    name: str = Field(description="Hub ID, directory or GGUF file of a language model.")
    shots_per_class: Annotated[int, Field(ge=0)] = Field(
        4, description="Private few-shot examples per class. Predictions can leak these examples."
    )

    @property
    def num_shots(self) -> int:
        """Number of private few-shot examples per class."""
        return self.shots_per_class

    def files(self) -> Iterable[Path]:
        """Return the model's GGUF file or directory, and an adapter's base model."""
        path = _locate(self.name)
        return (path, *auxiliary_files(path))

    def check(self, texts: Sequence[str], context: TeacherContext) -> Sequence[str]:
        """Raise :class:`ModelError` if few-shot examples are missing or prediction fails."""
        if self.shots_per_class and not context.examples:
            message = "$key is $value, but the client has no private samples. Set it to 0."
            raise ModelError(message, key="teacher.shots_per_class", value=self.shots_per_class)
        return super().check(texts, context)

    def score(
        self, texts: Sequence[str], context: TeacherContext
    ) -> tuple[Float64Array, list[Notice]]:
        """Return answer probabilities, shape (num_texts, num_classes), and truncation warnings.

        Raises:
            ModelError: If the tokenizer cannot distinguish the labels or the prompt is too long.
        """
        path = _locate(self.name)
        version = *map(modification_stamp, self.files()), default_device()
        lm = load_causal_lm(path, version, self.name, self.inference)
        if self.chat and not lm.tokenizer.chat_template:
            message = "$key must be false, because the model $value has no chat template."
            raise ModelError(message, key="teacher.chat", value=self.name)
        answers = self._encode_answers(lm, context)
        context, limit = self._fit_examples(lm, context, max(map(len, answers)))
        short = [lm.truncate(text, limit) for text in texts]
        mass = []
        with use_hardware(lm.module, "teacher.batch_size"), torch.inference_mode():
            for start in track(range(0, len(texts), _CHUNK_SIZE), "prompting"):
                prompts = self.format_prompts(short[start : start + _CHUNK_SIZE], context)
                ids = [lm.encode_prompt(prompt, chat=self.chat) for prompt in prompts]
                for row in lm.answer_probs(ids, list(answers), self.batch_size):
                    replies = {a: (answers[a], prob) for a, prob in zip(answers, row, strict=True)}
                    mass.append(class_mass(replies, len(context.class_names)))
        notice = Notice(f"Texts are cut to {limit} tokens in the prompt.", "truncated_prompt")
        return np.array(mass), [notice] if short != list(texts) else []

    def _encode_answers(self, lm: CausalLM, context: TeacherContext) -> dict[tuple[int, ...], int]:
        """Map the tokens of each spelling, as they are after a prompt, to its class index."""
        prompt = self.format_prompts(["text"], context)[0][-100:]
        space = self.separator
        if lm.module.config.is_encoder_decoder:
            prompt = space = ""
        elif self.chat:
            prompt = lm.render_chat("text")
            space = " " if lm.render_chat("text", "A").startswith(prompt + " ") else ""
        before = lm.encode(prompt)
        exact = self.answers(context.class_names)
        answers: dict[tuple[int, ...], int] = {}
        for text, label in self.spellings(context.class_names).items():
            ids = lm.encode(prompt + space + text)
            ids = ids[len(before) :] if ids[: len(before)] == before else lm.encode(space + text)
            known = ids and lm.tokenizer.unk_token_id not in ids
            if not (known and answers.setdefault(tuple(ids), label) == label) and text in exact:
                message = "The model's tokenizer cannot represent $value. Reword it with $key."
                raise ModelError(message, key="teacher.verbalizer", value=text)
        return answers

    def _fit_examples(
        self, lm: CausalLM, context: TeacherContext, answer_length: int
    ) -> tuple[TeacherContext, int]:
        """Truncate the few-shot examples, and return the number of tokens left for a text."""
        size = token_limit(lm.tokenizer, lm.module.config.get_text_config(), None)

        def fit(length: int) -> tuple[TeacherContext, int]:
            examples = tuple((lm.truncate(text, length), y) for text, y in context.examples)
            fitted = replace(context, examples=examples)
            used = len(lm.encode_prompt(self.format_prompts([""], fitted)[0], chat=self.chat))
            return fitted, size - used - answer_length - _MARGIN

        share = self.max_length or max(fit(0)[1] // (len(context.examples) + 1) - _MARGIN, 16)
        fitted, left = fit(share)
        if left < share:
            message = f"The prompt needs $value tokens, but the model's context length is {size}."
            hint = "Lower `shots_per_class` or `max_length`."
            raise ModelError(message, value=size - left + share, code="prompt_too_long", hint=hint)
        return fitted, self.max_length or left


@dataclass(frozen=True)
class CausalLM:
    """A model with a causal decoder, and its tokenizer."""

    tokenizer: Any
    module: Any

    def encode(self, text: str) -> list[int]:
        """Return the token IDs of a text, without special tokens."""
        return list(self.tokenizer.encode(text, add_special_tokens=False, verbose=False))

    def truncate(self, text: str, length: int) -> str:
        """Keep the first ``length`` tokens of a text."""
        ids = self.encode(text)
        return text if len(ids) <= length else str(self.tokenizer.decode(ids[:length]))

    def render_chat(self, prompt: str, reply: str = "") -> str:
        """Apply the chat template to a user message and, if given, the assistant's reply."""
        turns = [{"role": "user", "content": prompt}, {"role": "assistant", "content": reply}]
        options = {"tokenize": False, "add_generation_prompt": not reply, "enable_thinking": False}
        return str(self.tokenizer.apply_chat_template(turns if reply else turns[:1], **options))

    def encode_prompt(self, prompt: str, *, chat: bool) -> list[int]:
        """Tokenize with the model's special tokens, except any that would end a decoder's text."""
        if chat:
            return self.encode(self.render_chat(prompt))
        encoded = self.tokenizer(prompt, return_special_tokens_mask=True, verbose=False)
        ids = list(encoded["input_ids"])
        special = encoded["special_tokens_mask"]
        while len(ids) > 1 and special[len(ids) - 1] and not self.module.config.is_encoder_decoder:
            ids.pop()
        return ids or [self.tokenizer.eos_token_id]

    def answer_probs(
        self, prompts: list[list[int]], answers: Sequence[tuple[int, ...]], batch_size: int
    ) -> Float64Array:
        """Return p(answer | prompt) by teacher forcing, shape (num_prompts, num_answers)."""
        # A pass over a stem scores every answer that leaves it at its last token or later.
        stems: dict[tuple[int, ...], list[int]] = {}
        for column, answer in sorted(enumerate(answers), key=lambda item: -len(item[1])):
            stem = next((s for s in stems if s[: len(answer) - 1] == answer[:-1]), answer[:-1])
            stems.setdefault(stem, []).append(column)
        probs = np.zeros((len(prompts), len(answers)))
        shared = self._prefill(prompts, None)
        # With many stems, caching each text saves more than batching different texts.
        for group in np.split(np.arange(len(prompts)), len(prompts) if len(stems) > 2 else 1):
            cache = None if shared is None else self._prefill([prompts[i] for i in group], shared)
            rows = [(i, stem) for i in group for stem in stems]
            lengths = np.array([len(prompts[i]) + len(stem) for i, stem in rows])
            for indices in eval_batches(np.arange(len(rows)), lengths, batch_size):
                batch = [rows[index] for index in indices]
                outputs = self._logits([(prompts[i], stem) for i, stem in batch], cache)
                for (i, stem), logits in zip(batch, outputs, strict=True):
                    steps = logits.float().log_softmax(-1).cpu().numpy()
                    for column in stems[stem]:
                        answer = answers[column]
                        probs[i, column] = np.exp(float(steps[range(len(answer)), answer].sum()))
                ACTIVITY.report()
        return probs

    def _prefill(self, prompts: list[list[int]], cache: Any) -> Any:
        """Extend a key-value cache to the prompts' common prefix. Return None if there is none."""
        start = 0 if cache is None else cache.get_seq_length()
        columns = zip(*(prompt[start:-1] for prompt in prompts), strict=False)
        ids = [column[0] for column in takewhile(lambda column: len(set(column)) == 1, columns)]
        if not ids or self.module.config.is_encoder_decoder:
            return cache
        output = self._forward([ids], copy.deepcopy(cache), use_cache=True, logits_to_keep=1)
        cache = getattr(output, "past_key_values", None)
        # Recurrent and convolutional states cannot reliably be continued by several tokens.
        kinds = {type(part).__name__ for part in (cache, *getattr(cache, "layers", ()))}
        return cache if kinds <= _KEY_VALUE_CACHES and cache is not None else None

    def _logits(self, rows: list[tuple[list[int], tuple[int, ...]]], cache: Any) -> list[Any]:
        """Return the logits after each prompt and each token of its stem."""
        if self.module.config.is_encoder_decoder:
            forced = self.module.generation_config.forced_bos_token_id  # BART's <s>
            first = [] if forced is None else [forced]
            labels = self._pad([[*first, *stem, 0] for _, stem in rows])
            mask = self._pad([[1] * len(prompt) for prompt, _ in rows])
            output = self._forward([p for p, _ in rows], None, attention_mask=mask, labels=labels)
            return list(output.logits[:, len(first) :])
        start = 0 if cache is None else cache.get_seq_length()
        cache = copy.deepcopy(cache)
        if cache is not None:
            cache.batch_repeat_interleave(len(rows))
        ids = [[*prompt[start:], *stem] for prompt, stem in rows]
        spans = [torch.arange(len(stem) + 1) + len(prompt) - start - 1 for prompt, stem in rows]
        keep = torch.unique(torch.cat(spans))
        logits = self._forward(ids, cache, use_cache=start > 0, logits_to_keep=keep).logits
        if logits.shape[1] != len(keep):  # the model ignored logits_to_keep
            logits = logits[:, keep]
        return [logits[i, torch.searchsorted(keep, span)] for i, span in enumerate(spans)]

    def _forward(self, ids: list[list[int]], cache: Any, **options: Any) -> Any:
        if "logits_to_keep" not in signature(self.module.forward).parameters:
            options.pop("logits_to_keep", None)
        past = {} if cache is None else {"past_key_values": cache}
        return self.module(input_ids=self._pad(ids), **past, **options)

    def _pad(self, rows: list[list[int]]) -> torch.Tensor:
        """Pad on the right, which a causal decoder ignores."""
        width = max(map(len, rows))
        device = self.module.device
        return torch.tensor([row + [0] * (width - len(row)) for row in rows], device=device)


def _locate(name: str) -> Path:
    if Path(name).suffix != GGUF_SUFFIX:
        return resolve_model_dir(name)
    path = require_file(name, "teacher.name")
    require("gguf")
    return path


@lru_cache(maxsize=1)
def load_causal_lm(path: Path, version: object, name: str, options: InferenceConfig) -> CausalLM:
    """Load a language model and its tokenizer.

    Args:
        path: A model directory or GGUF file.
        version: Any value that changes with the files. It only invalidates the cache.
        name: The model's configured name, for error messages.
        options: Precision, quantization and device placement.

    Raises:
        ModelError: If the model cannot be loaded or is not generative.
    """
    config = load_config(path, name)
    kind = (config.architectures or ["ForCausalLM"])[0]  # GGUF files list no architectures
    if not kind.endswith(_GENERATIVE):
        raise ModelError(
            f"$key must be a generative language model, but $value is a {kind}.",
            key="teacher.name",
            value=name,
            hint="Try HuggingFaceTB/SmolLM2-135M-Instruct, or `model = 'frozen'` for a classifier.",
            code="not_causal_lm",
        )
    auto_class = "AutoModelForSeq2SeqLM" if config.is_encoder_decoder else "AutoModelForCausalLM"
    module = options.load_on_device(auto_class, path, name, config)
    return CausalLM(load_tokenizer(path, name), module)
