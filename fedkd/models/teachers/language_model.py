"""Prompts, the scoring rule and contextual calibration, shared by all language model teachers.

A class scores the probability that the reply starts with its whole answer (its label or its letter)
and does not go on to spell a longer answer, as "10" does after "1".
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from string import ascii_uppercase
from typing import Any, Literal

import numpy as np
from pydantic import Field, field_validator

from fedkd._utils.arrays import Float64Array
from fedkd.errors import ModelError, Notice, ScenarioError, closest
from fedkd.models.teachers.base import (
    MIN_MASS,
    PretrainedTeacher,
    TeacherContext,
    require_predictions,
)

CONTENT_FREE_INPUTS = ("N/A", "", "[MASK]")  # from Zhao et al. (ICML 2021)
PROB_FLOOR = 1e-4
LOW_LABEL_MASS = 0.01  # below this, the model is evidently not replying with a label


class PromptedTeacher(PretrainedTeacher):
    """Base class for language models that classify by completing a prompt."""

    verbalizer: dict[str, str] = Field(
        {}, description="Maps class names to words used in the prompt, as in { pos = 'positive' }."
    )
    instruction: str = Field(
        "Choose the label of each text: {labels}.\n\n",
        description="Instruction that starts the prompt. {labels} expands to the possible labels.",
    )
    template: str = Field(
        "Text: {text}\nLabel:", description="Prompt for each {text}, to be completed with a label."
    )
    choices: Literal["auto", "labels", "letters"] = Field(
        "auto",
        description="Whether the model replies with a label or its letter (a number above 26 "
        "classes). 'auto' uses letters for non-Latin labels and, in a chat, ones that begin alike.",
    )
    chat: bool = Field(
        False, description="Send the prompt as a user message, using the model's chat template."
    )
    calibrate: bool = Field(
        True, description="Remove the language model's class bias by contextual calibration."
    )

    @field_validator("template")
    @classmethod
    def _check_template(cls, template: str) -> str:
        if template.count("{text}") != 1:
            message = "$key must contain the placeholder {text} exactly once, but it is $value."
            raise ScenarioError(message, key="template", value=template)
        return template

    def verbalize(self, class_names: Sequence[str]) -> list[str]:
        """Return a distinct label for each class, or raise :class:`ModelError`."""
        key = "teacher.verbalizer"
        for name in sorted(self.verbalizer.keys() - set(class_names)):
            message = f"$key contains $value, but the classes are {', '.join(class_names)}."
            raise ModelError(message, key=key, value=name, suggestion=closest(name, class_names))
        labels = [self.verbalizer.get(name, name).strip() for name in class_names]
        if len(set(labels) - {""}) < len(labels):
            message = "$key must give each class its own nonempty label, but the labels are $value."
            raise ModelError(message, key=key, value=labels)
        return labels

    @abstractmethod
    def score(
        self, texts: Sequence[str], context: TeacherContext
    ) -> tuple[Float64Array, list[Notice]]:
        """Return unnormalized answer probabilities, shape (num_texts, num_classes), and warnings.

        A row of zeros means no prediction.
        """

    def predict_proba(self, texts: Sequence[str], context: TeacherContext) -> Float64Array:
        """Return class probabilities whose rows sum to the probability of any valid answer.

        Calibration computes p'(c|x) ∝ p(c|x) / p(c|content-free input) (Zhao et al., ICML 2021).
        """
        mass, _ = self.score([*texts, *(CONTENT_FREE_INPUTS if self.calibrate else ())], context)
        mass, neutral = np.split(mass, [len(texts)])
        bias = _normalize(_normalize(neutral).sum(axis=0))
        probs = _normalize(mass / (bias + PROB_FLOOR) if bias.all() else mass)
        # Long labels are improbable, but their ratios are still a prediction.
        return np.asarray(probs * np.clip(mass.sum(axis=1, keepdims=True), 2 * MIN_MASS, 1))

    def check(self, texts: Sequence[str], context: TeacherContext) -> Sequence[str]:
        """Score the shortest, median and longest text, and warn if the model ignores the labels."""
        ordered = sorted(texts, key=len)
        mass, warnings = self.score([ordered[i] for i in (0, len(texts) // 2, -1)], context)
        require_predictions(self, mass)
        total = float(mass.sum(axis=1).max())
        if total < LOW_LABEL_MASS:
            text = f"The language model puts only {total:.1g} of its probability on the labels. "
            text += "Change `instruction`, `verbalizer`, `choices` or `chat`."
            warnings.append(Notice(text, code="low_label_mass", shareable=True, mass=total))
        return warnings

    def answers(self, class_names: Sequence[str]) -> list[str]:
        """Return the reply that stands for each class: its label, letter or number."""
        labels = self.verbalize(class_names)
        count = len(class_names)
        few = count <= len(ascii_uppercase)
        # APIs cannot continue from a part of a character, or from a given start of a chat reply.
        multibyte = max("".join(labels)) > "ÿ"
        alike = self.chat and few and len({label[:3].lower() for label in labels}) < count
        if self.choices == "letters" or (self.choices == "auto" and (multibyte or alike)):
            return [ascii_uppercase[i] if few else str(i + 1) for i in range(count)]
        return labels

    def spellings(self, class_names: Sequence[str]) -> dict[str, int]:
        """Map each answer, also in lowercase and capitalized, to its class index."""
        exact = {answer: i for i, answer in enumerate(self.answers(class_names))}
        words = [answer for answer in exact if len(answer) > 1]  # "a" is not the choice "A"
        return {v: exact[word] for word in words for v in (word.lower(), word.capitalize())} | exact

    def format_prompts(self, texts: Sequence[str], context: TeacherContext) -> list[str]:
        """Return each text's prompt: the instruction, the few-shot examples and the text."""
        labels = self.verbalize(context.class_names)
        answers = self.answers(context.class_names)
        start = self.instruction
        kind = "label"
        if answers != labels:
            labels = [f"{answer} ({label})" for answer, label in zip(answers, labels, strict=True)]
            kind = "letter" if answers[0] == "A" else "number"
            start = start if "{labels}" in start else "Labels: {labels}.\n" + start
        if self.chat or kind != "label":
            start = f"Reply with the {kind} only. {start}"
        start = start.replace("{labels}", ", ".join(labels))
        template = self.template.rstrip(" ")  # tokenizers attach a space to the next word
        for text, label in context.examples:
            start += f"{template.replace('{text}', text)}{self.separator}{answers[label]}\n\n"
        return [start + template.replace("{text}", text) for text in texts]

    @property
    def separator(self) -> str:
        """The space before an answer, which is omitted after a newline or a full-width colon."""
        return "" if self.template.endswith(("\n", "\N{FULLWIDTH COLON}")) else " "


def class_mass(
    replies: Mapping[tuple[Any, ...], tuple[int, float]], num_classes: int
) -> Float64Array:
    """Sum ``{tokens: (class, probability)}`` by class, crediting only the longest matching answer.

    >>> class_mass({("1",): (0, 0.75), ("1", "0"): (1, 0.5)}, 2).tolist()
    [0.25, 0.5]
    """
    mass = np.zeros(num_classes)
    for tokens, (label, prob) in replies.items():
        mass[label] += prob
        if shorter := [tokens[:n] for n in range(len(tokens)) if tokens[:n] in replies]:
            mass[replies[shorter[-1]][0]] -= prob
    return mass.clip(min=0)


def _normalize(mass: Float64Array) -> Float64Array:
    return np.asarray(mass / mass.sum(axis=-1, keepdims=True).clip(min=1e-300))
