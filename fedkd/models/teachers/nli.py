"""A zero-shot teacher based on natural language inference (Yin et al., EMNLP 2019)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Literal

import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Float64Array
from fedkd._utils.progress import track
from fedkd.errors import ModelError
from fedkd.models.base import MaxLength
from fedkd.models.hf import hub, loading
from fedkd.models.runtime import use_hardware
from fedkd.models.teachers.base import TeacherContext
from fedkd.models.teachers.language_model import VerbalizedTeacher


class NLITeacher(loading.InferenceConfig, VerbalizedTeacher):
    """An NLI model, run by the zero-shot classification pipeline of Transformers."""

    relative_cost = 3
    is_self_contained = True

    model: Literal["nli"] = "nli"
    name: str = Field(description="Hub ID or directory of a natural language inference model.")
    hypothesis_template: str = Field(
        "This example is {}.",
        pattern=r"^[^{}]*\{\}[^{}]*$",
        description="Hypothesis that a text entails if it has the label {}.",
    )
    max_length: MaxLength = None

    def files(self) -> Iterable[Path]:
        """Return the model's files."""
        return hub.model_files(self.name)

    def predict_proba(self, texts: Sequence[str], context: TeacherContext) -> Float64Array:
        """Return the softmax of the entailment logits, shape (num_texts, num_classes).

        Raises:
            ModelError: If the model has no entailment class.
        """
        labels = self.verbalize(context.class_names)
        folder = hub.resolve_model_dir(self.name)
        config = loading.load_config(folder, self.name)
        config.label2id = {str(name): i for i, name in config.id2label.items()}
        if not any(name.lower().startswith("entail") for name in config.label2id):
            message = "$key must be an NLI model, but $value has no class named 'entailment'."
            hint = "Try facebook/bart-large-mnli, or correct `id2label` in its config.json."
            raise ModelError(message, key="teacher.name", value=self.name, hint=hint)
        tokenizer = loading.load_tokenizer(folder, self.name)
        tokenizer.model_max_length = loading.token_limit(tokenizer, config, self.max_length)
        config.pad_token_id = tokenizer.pad_token_id
        model = self.load_on_device("AutoModelForSequenceClassification", folder, self.name, config)
        device = None if hasattr(model, "hf_device_map") else model.device
        order = sorted(range(len(texts)), key=lambda row: -len(texts[row]))
        probs = np.zeros((len(texts), len(labels)))
        with loading.quiet_transformers(), use_hardware(model, "teacher.batch_size"):
            pipeline = loading.import_transformers().ZeroShotClassificationPipeline(
                model=model, tokenizer=tokenizer, device=device, batch_size=self.batch_size
            )
            inputs = (texts[row] or " " for row in order)  # the pipeline rejects empty texts
            results = pipeline(inputs, labels, hypothesis_template=self.hypothesis_template)
            for row, result in zip(track(order, "zero-shot"), results, strict=True):
                probs[row, [labels.index(label) for label in result["labels"]]] = result["scores"]
        return probs
