"""Prompt templates, verbalizers and contextual calibration for language model teachers."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence

import numpy as np
from pydantic import Field, field_validator

from fedkd._utils.arrays import Float64Array
from fedkd.errors import ModelError, ScenarioError, closest
from fedkd.teachers.base import PretrainedTeacher, TeacherContext

CONTENT_FREE_INPUTS = ("N/A", "", "[MASK]")  # from Zhao et al. (ICML 2021)
PROB_FLOOR = 1e-4


class PromptedTeacher(PretrainedTeacher):
    """Base class for language models that classify by predicting a class word after a prompt."""

    instruction: str = Field(
        "Choose the label of each text: {labels}.\n\n",
        description="Instruction that starts the prompt. {labels} expands to the possible labels.",
    )
    template: str = Field(
        "Text: {text}\nLabel:", description="Prompt for each {text}, to be completed with a label."
    )
    verbalizer: dict[str, str] = Field(
        {}, description="Maps class names to words used in the prompt, as in { pos = 'positive' }."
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

    @abstractmethod
    def verbalizer_probs(
        self, texts: Sequence[str], words: Sequence[str], context: TeacherContext
    ) -> Float64Array:
        """Return next-token probabilities normalized over ``words``, shape (num_texts, num_words).

        A row of zeros means no prediction.
        """

    def predict_proba(self, texts: Sequence[str], context: TeacherContext) -> Float64Array:
        """Return class probabilities, with optional contextual calibration.

        Calibration computes p'(c|x) ∝ p(c|x) / p(c|content-free input) (Zhao et al., ICML 2021).
        """
        words = self.verbalize(context.class_names)
        probs = self.verbalizer_probs(texts, words, context)
        if not self.calibrate:
            return probs
        neutral = self.verbalizer_probs(CONTENT_FREE_INPUTS, words, context).mean(axis=0)
        probs = probs / (neutral + PROB_FLOOR)
        return np.asarray(probs / np.maximum(probs.sum(axis=1, keepdims=True), 1e-300), np.float64)

    def verbalize(self, class_names: Sequence[str]) -> list[str]:
        """Return the word that represents each class in the prompt."""
        for label in self.verbalizer:
            if label not in class_names:
                raise ModelError(
                    f"$key contains $value, but the classes are {', '.join(class_names)}.",
                    key="teacher.verbalizer",
                    value=label,
                    suggestion=closest(label, class_names),
                )
        return [self.verbalizer.get(label, label) for label in class_names]

    def format_instruction(self, words: Sequence[str]) -> str:
        """Return the prompt's instruction with the class words filled in."""
        return self.instruction.replace("{labels}", ", ".join(words))

    def format_example(self, text: str) -> str:
        """Insert a text into the prompt template."""
        return self.template.replace("{text}", text)
