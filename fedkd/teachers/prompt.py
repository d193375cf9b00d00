"""A teacher that prompts a local language model with private few-shot examples."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Any, Literal

import numpy as np
import torch
from pydantic import Field

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import modification_stamp
from fedkd._utils.imports import import_optional
from fedkd._utils.remote_files import fetch_input
from fedkd.errors import ModelError
from fedkd.models.base import MaxLength
from fedkd.models.hf import tokenization
from fedkd.models.hf.hub import resolve_model_dir
from fedkd.models.hf.loading import GGUF_SUFFIX, InferenceConfig, load_config, load_tokenizer
from fedkd.models.inputs import eval_batches
from fedkd.models.runtime import default_device, use_hardware
from fedkd.teachers.base import TeacherContext
from fedkd.teachers.language_model import PromptedTeacher

_GENERATIVE = ("ForCausalLM", "LMHeadModel", "ForConditionalGeneration")


class CausalLMTeacher(InferenceConfig, PromptedTeacher):
    """A local causal language model that classifies texts by few-shot prompting.

    Its predictions can leak the private examples in the prompt.
    """

    relative_cost = 3
    is_self_contained = True

    model: Literal["prompt"] = "prompt"
    name: str = Field(description="Hub ID, directory or GGUF file of a causal language model.")
    shots_per_class: Annotated[int, Field(ge=0)] = Field(
        4, description="Private few-shot examples per class. Predictions can leak these examples."
    )
    max_length: MaxLength = 128

    @property
    def num_shots(self) -> int:
        """Number of private few-shot examples per class."""
        return self.shots_per_class

    def files(self) -> Iterable[Path]:
        """Return the model's GGUF file or directory."""
        return (_locate(self.name),)

    def check(self, texts: Sequence[str], context: TeacherContext) -> Sequence[str]:
        """Raise :class:`ModelError` if few-shot examples are missing or prediction fails."""
        if self.shots_per_class and not context.examples:
            message = "$key is $value, but the client has no private samples. Set it to 0."
            raise ModelError(message, key="teacher.shots_per_class", value=self.shots_per_class)
        return super().check(texts, context)

    def verbalizer_probs(
        self, texts: Sequence[str], words: Sequence[str], context: TeacherContext
    ) -> Float64Array:
        """Return next-token probabilities normalized over ``words``, shape (num_texts, num_words).

        Raises:
            ModelError: If two words share their first token or the prompt is too long.
        """
        path = _locate(self.name)
        lm = load_causal_lm(
            path, (modification_stamp(path), default_device()), self.name, self.inference
        )
        examples = self._truncate(lm, [text for text, _ in context.examples])
        shots = [
            f"{self.format_example(text)} {words[label]}\n\n"
            for text, (_, label) in zip(examples, context.examples, strict=True)
        ]
        prefix = lm.encode(self.format_instruction(words) + "".join(shots))
        return lm.next_token_probs(
            prefix,
            [lm.encode(self.format_example(text)) for text in self._truncate(lm, texts)],
            lm.first_token_ids(self.format_example(""), words),
            self.batch_size,
        )

    def _truncate(self, lm: CausalLM, texts: Sequence[str]) -> list[str]:
        tokens = tokenization.tokenize(lm.tokenizer, texts, self.max_length)
        decode = lm.tokenizer.decode
        return [
            decode(tokens.batch(np.array([row]))["input_ids"][0], skip_special_tokens=True)
            if size == self.max_length
            else texts[row]
            for row, size in enumerate(tokens.lengths)
        ]


@dataclass(frozen=True)
class CausalLM:
    """A causal language model and its tokenizer, run on the GPU if available."""

    tokenizer: Any
    module: Any

    def encode(self, text: str) -> list[int]:
        """Return the token IDs of a text, without special tokens."""
        ids: list[int] = self.tokenizer(text, add_special_tokens=False)["input_ids"]
        return ids

    def first_token_ids(self, prefix: str, words: Sequence[str]) -> Int64Array:
        """Return the first token ID of each word after ``prefix``. The IDs must be distinct."""
        start = len(self.encode(prefix))
        first = [self.encode(f"{prefix} {word}")[start] for word in words]
        clashes = [word for word, token in zip(words, first, strict=True) if first.count(token) > 1]
        if clashes:
            message = "The class words $value start with the same token. Choose others with $key."
            raise ModelError(message, key="teacher.verbalizer", value=clashes)
        return np.array(first, np.int64)

    def next_token_probs(
        self, prefix: list[int], sequences: list[list[int]], token_ids: Int64Array, batch_size: int
    ) -> Float64Array:
        """Return next-token probabilities over ``token_ids``, shape (num_sequences, num_tokens).

        All sequences continue ``prefix``, whose key-value cache is computed once. They are padded
        on the right, which causal attention ignores.
        """
        lengths = np.array([len(row) for row in sequences], np.int64)
        limit = getattr(self.module.config, "max_position_embeddings", None)
        needed = len(prefix) + int(lengths.max(initial=0))
        if limit is not None and needed > limit:
            raise ModelError(
                f"The prompt has $value tokens, but the model's context length is {limit}.",
                value=needed,
                code="prompt_too_long",
                hint="Lower `shots_per_class` or `max_length`.",
            )
        device, probs = self.module.device, np.zeros((len(sequences), len(token_ids)))
        with use_hardware(self.module, "teacher.batch_size"), torch.inference_mode():
            prefix_cache = None
            if prefix:
                prefix_cache = self.module(torch.tensor([prefix], device=device)).past_key_values
            for batch in eval_batches(np.arange(len(sequences)), lengths, batch_size):
                last = lengths[batch] - 1
                ids = torch.zeros((len(batch), int(last.max()) + 1), dtype=torch.int64)
                for i, row in enumerate(batch):
                    ids[i, : lengths[row]] = torch.tensor(sequences[row])
                past = copy.deepcopy(prefix_cache)
                if past is not None:
                    past.batch_repeat_interleave(len(batch))
                ends, end = np.unique(last, return_inverse=True)
                logits = self.module(
                    ids.to(device),
                    past_key_values=past,
                    logits_to_keep=torch.from_numpy(ends).to(device),
                ).logits
                chosen = logits[torch.arange(len(batch)), torch.from_numpy(end)][:, token_ids]
                probs[batch] = torch.softmax(chosen.cpu().double(), dim=-1).numpy()
        return probs


def _locate(name: str) -> Path:
    path = fetch_input(name)
    if path.suffix != GGUF_SUFFIX:
        return resolve_model_dir(name)
    if not path.is_file():
        raise ModelError(
            "The file $value in $key does not exist.",
            key="teacher.name",
            value=name,
            code="missing_file",
        )
    for package in ("gguf", "accelerate"):
        import_optional(package, "gguf")
    return path


@lru_cache(maxsize=1)
def load_causal_lm(path: Path, version: object, name: str, options: InferenceConfig) -> CausalLM:
    """Load a causal language model from a directory or GGUF file, or raise :class:`ModelError`.

    ``version`` only invalidates the cache, and ``name`` is used in error messages.
    """
    config = load_config(path, name)
    kind = (config.architectures or ["ForCausalLM"])[0]  # GGUF files list no architectures
    if config.is_encoder_decoder or not kind.endswith(_GENERATIVE):
        raise ModelError(
            f"$key must be a causal language model, but $value is a {kind}.",
            key="teacher.name",
            value=name,
            hint="Try HuggingFaceTB/SmolLM2-135M-Instruct, or `model = 'frozen'` for a classifier.",
            code="not_causal_lm",
        )
    module = options.load_on_device("AutoModelForCausalLM", path, name, config)
    return CausalLM(load_tokenizer(path, name), module)
