"""What teachers that are language models share: a template, a word for each label, calibration."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence

import numpy as np
from pydantic import Field, field_validator

from fedkd._utils.arrays import Float64Array
from fedkd.errors import ModelError, expected, one_of
from fedkd.teachers.base import PretrainedTeacher, TeacherContext

CONTENT_FREE_INPUTS = ("N/A", "", "[MASK]")  # the texts without content of Zhao et al.
PROB_FLOOR = 1e-4


class PromptedTeacher(PretrainedTeacher):
    """A language model that is asked for the word after a prompt, which names the text's label."""

    instruction: str = Field(
        "Choose the label of each text: {labels}.\n\n", description="how the prompt begins"
    )
    template: str = Field(
        "Text: {text}\nLabel:", description="how a text is shown, up to the word for its label"
    )
    verbalizer: dict[str, str] = Field(
        {}, description="word for each label that it is not called by, { pos = 'positive' }"
    )
    calibrate: bool = Field(
        True, description="divide answers by those to texts without content, and so its prior out"
    )

    @field_validator("template")
    @classmethod
    def _check_template(cls, template: str) -> str:
        if template.count("{text}") != 1:
            remedy = "'Text: {text}\\nLabel:'"
            raise ValueError(expected("template", template, "hold {text} once", remedy))
        return template

    @abstractmethod
    def verbalizer_probs(
        self, texts: Sequence[str], words: Sequence[str], context: TeacherContext
    ) -> Float64Array:
        """Return how likely each word comes next, (texts, words), as shares of their sum.

        A row of zeros has no answer.
        """

    def predict_proba(self, texts: Sequence[str], context: TeacherContext) -> Float64Array:
        """Return label probabilities, calibrated by texts without content (Zhao et al., ICML 2021).

        p'(c|x) ∝ p(c|x) / p(c|no content)
        """
        words = self.verbalize(context.class_names)
        probs = self.verbalizer_probs(texts, words, context)
        if not self.calibrate:
            return probs
        neutral = self.verbalizer_probs(CONTENT_FREE_INPUTS, words, context).mean(axis=0)
        probs = probs / (neutral + PROB_FLOOR)
        return np.asarray(probs / np.maximum(probs.sum(axis=1, keepdims=True), 1e-300), np.float64)

    def verbalize(self, class_names: Sequence[str]) -> list[str]:
        """Return the word for each label; raises :class:`ModelError` for a label that is none."""
        for label in self.verbalizer:
            if label not in class_names:
                remedy = one_of(label, class_names)
                raise ModelError(
                    expected("teacher.verbalizer", label, "be one of the labels", remedy)
                )
        return [self.verbalizer.get(label, label) for label in class_names]

    def format_instruction(self, words: Sequence[str]) -> str:
        """Return how the prompt begins."""
        return self.instruction.replace("{labels}", ", ".join(words))

    def format_example(self, text: str) -> str:
        """Return a text in the template."""
        return self.template.replace("{text}", text)
