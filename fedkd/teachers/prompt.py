"""A language model on the client's own disk as a teacher, shown a few of its private rows."""

from __future__ import annotations

import copy
import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Any, Literal

import numpy as np
import torch
from pydantic import Field

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.imports import import_optional
from fedkd.errors import ModelError, expected
from fedkd.models.determinism import default_device
from fedkd.models.hf import tokenization
from fedkd.models.hf.loading import (
    GGUF_SUFFIX,
    load_config,
    load_model,
    load_tokenizer,
    resolve_model_dir,
)
from fedkd.models.inputs import eval_batches
from fedkd.scenario.base import PositiveInt
from fedkd.teachers.base import TeacherContext
from fedkd.teachers.language_model import PromptedTeacher

_GENERATIVE = ("ForCausalLM", "LMHeadModel", "ForConditionalGeneration")


class CausalLMTeacher(PromptedTeacher):
    """A causal language model that reads private examples, then says the word for a text's label.

    What it answers can give away the examples in its prompt.
    """

    relative_cost = 3

    model: Literal["prompt"] = "prompt"
    name: str = Field(description="folder or hub name of a causal language model, or a GGUF file")
    shots_per_class: Annotated[int, Field(ge=0)] = Field(
        4, description="private rows of each label in the prompt; answers can give them away"
    )
    max_length: PositiveInt = Field(128, description="longest text in tokens")
    batch_size: PositiveInt = Field(16, description="texts read at once")

    @property
    def num_shots(self) -> int:
        """How many private rows of each label stand in the prompt."""
        return self.shots_per_class

    def files(self) -> Iterable[Path]:
        """Return the GGUF file, or the folder."""
        return (_locate(self.name),)

    def content_hash(self, context: TeacherContext) -> str:
        """Return the sha256 of model, settings and the examples in the prompt."""
        examples = list(context.examples)
        return hashlib.sha256(f"{super().content_hash(context)}{examples}".encode()).hexdigest()

    def check(self, texts: Sequence[str], context: TeacherContext) -> Sequence[str]:
        """Raise :class:`ModelError` where it cannot answer, or there are no examples to show."""
        if self.shots_per_class and not context.examples:
            relation = "be private rows of this client, which has none"
            raise ModelError(
                expected(
                    "teacher.shots_per_class", self.shots_per_class, relation, "shots_per_class = 0"
                )
            )
        return super().check(texts, context)

    def verbalizer_probs(
        self, texts: Sequence[str], words: Sequence[str], context: TeacherContext
    ) -> Float64Array:
        """Return the shares of the words in the next token, (texts, words).

        Raises:
            ModelError: two words begin alike, or the prompt is longer than the model can read.
        """
        place = _locate(self.name)
        reader = load_causal_lm(place, place.stat().st_mtime_ns, self.name)
        examples = self._cut(reader, [text for text, _ in context.examples])
        shown = [
            f"{self.format_example(text)} {words[label]}\n\n"
            for text, (_, label) in zip(examples, context.examples, strict=True)
        ]
        prefix = reader.encode(self.format_instruction(words) + "".join(shown))
        return reader.next_token_probs(
            prefix,
            [reader.encode(self.format_example(text)) for text in self._cut(reader, texts)],
            reader.first_token_ids(self.format_example(""), words),
            self.batch_size,
        )

    def _cut(self, reader: CausalLM, texts: Sequence[str]) -> list[str]:
        """Return the texts as far as ``max_length`` go."""
        tokens = tokenization.tokenize(reader.tokenizer, texts, self.max_length)
        decode = reader.tokenizer.decode
        return [
            decode(tokens.batch(np.array([row]))["input_ids"][0], skip_special_tokens=True)
            if size == self.max_length
            else texts[row]
            for row, size in enumerate(tokens.lengths)
        ]


@dataclass(frozen=True)
class CausalLM:
    """A causal language model with its tokenizer, on the GPU where there is one."""

    tokenizer: Any
    module: Any
    name: str

    def encode(self, text: str) -> list[int]:
        """Return the ids of a text, without any that mark its ends."""
        ids: list[int] = self.tokenizer(text, add_special_tokens=False)["input_ids"]
        return ids

    def first_token_ids(self, prefix: str, words: Sequence[str]) -> Int64Array:
        """Return the token with which each word begins after some text, (words,).

        Raises :class:`ModelError` where two of them are the same.
        """
        start = len(self.encode(prefix))
        first = [self.encode(f"{prefix} {word}")[start] for word in words]
        alike = [word for word, token in zip(words, first, strict=True) if first.count(token) > 1]
        if alike:
            relation = "begin with different tokens"
            remedy = f"verbalizer = {{ '{alike[1]}' = 'a word that begins otherwise' }}"
            raise ModelError(expected("words of the labels", alike, relation, remedy))
        return np.array(first, np.int64)

    def next_token_probs(
        self, prefix: list[int], sequences: list[list[int]], token_ids: Int64Array, batch_size: int
    ) -> Float64Array:
        """Return how the next token's probability is shared by some tokens, (rows, words).

        The prefix is read once. Rows are padded on the right, where no token of theirs looks.

        Args:
            prefix: ids of what all rows begin with.
            sequences: ids of what follows it in each.
            token_ids: ids of the tokens to compare.
            batch_size: rows read at once.
        """
        lengths = np.array([len(row) for row in sequences], np.int64)
        longest = getattr(self.module.config, "max_position_embeddings", None)
        needed = len(prefix) + int(lengths.max(initial=0))
        if longest is not None and needed > longest:
            relation = f"fit the {longest} that the model can read"
            remedy = "fewer examples, or a smaller max_length"
            raise ModelError(expected("tokens of the prompt", needed, relation, remedy))
        device, shares = self.module.device, np.zeros((len(sequences), len(token_ids)))
        with torch.inference_mode():
            begun = None
            if prefix:
                begun = self.module(torch.tensor([prefix], device=device)).past_key_values
            for batch in eval_batches(np.arange(len(sequences)), lengths, batch_size):
                last = lengths[batch] - 1
                ids = torch.zeros((len(batch), int(last.max()) + 1), dtype=torch.int64)
                for place, row in enumerate(batch):
                    ids[place, : lengths[row]] = torch.tensor(sequences[row])
                past = copy.deepcopy(begun)
                if past is not None:
                    past.batch_repeat_interleave(len(batch))
                ends, end = np.unique(last, return_inverse=True)
                logits = self.module(
                    ids.to(device),
                    past_key_values=past,
                    logits_to_keep=torch.from_numpy(ends).to(device),
                ).logits
                chosen = logits[torch.arange(len(batch)), torch.from_numpy(end)][:, token_ids]
                shares[batch] = torch.softmax(chosen.double(), dim=-1).cpu().numpy()
        return shares


def _locate(name: str) -> Path:
    """Return a GGUF file as it is, and the folder of everything else."""
    path = Path(name).expanduser()
    if path.suffix != GGUF_SUFFIX:
        return resolve_model_dir(name)
    if not path.is_file():
        raise ModelError(expected("teacher.name", name, "be a file that exists", "its whole path"))
    for package in ("gguf", "accelerate"):
        import_optional(package, "gguf")
    return path


@lru_cache(maxsize=1)
def load_causal_lm(path: Path, mtime: int, name: str) -> CausalLM:
    """Return the model in a folder or a GGUF file.

    Args:
        path: the folder or file.
        mtime: when that was, so that a new version is opened anew.
        name: what messages call it.

    Raises:
        ModelError: it is broken, or no language model that says what comes next.
    """
    config = load_config(path, name)
    kind = (config.architectures or ["ForCausalLM"])[0]  # a GGUF file tells none
    if config.is_encoder_decoder or not kind.endswith(_GENERATIVE):
        relation = f"be a causal language model, such as a llama or GPT-2 (it is a {kind})"
        remedy = "HuggingFaceTB/SmolLM2-135M-Instruct, or model = 'frozen' for a classifier"
        raise ModelError(expected("teacher.name", name, relation, remedy))
    module = load_model("AutoModelForCausalLM", path, name, config).to(default_device())
    return CausalLM(load_tokenizer(path, name), module, name)
