"""What ``fedkd predict`` shows of a classifier or a topic model, as lines or as columns."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from rich.cells import cell_len

from fedkd._utils.arrays import AnyArray
from fedkd.app.run.saved_students import is_topic_model
from fedkd.calibration.decisions import ABSTAINED, as_probability
from fedkd.data.types.base import Inputs
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.errors import DataError
from fedkd.results.formatting import pad
from fedkd.text import sanitize

if TYPE_CHECKING:
    from fedkd.topics.topic_model import TopicModel

# ruff: noqa: PLC0415  # Topic models import PyTorch.

UNSURE = "(unsure)"


@dataclass(frozen=True)
class ClassPredictor:
    """A classifier's answers."""

    model: TrainedClassifier

    def format(self, inputs: Inputs, names: Sequence[str], *, header: bool) -> list[str]:
        """Return ``label  probability  text or name`` for each sample.

        For a continuous target, each line starts with the expected value.

        Args:
            inputs: The samples.
            names: What identifies each sample to the user.
            header: Whether column titles come first.
        """
        model = self.model
        probs = replace(model, reference=None).output_probabilities(inputs)
        chosen = model.rule.decide(probs)
        labels = [UNSURE if k == ABSTAINED else model.class_names[k] for k in chosen]
        chosen = np.where(chosen == ABSTAINED, probs.argmax(axis=1), chosen)
        columns = {"prediction": labels}
        if model.bins is not None:
            expected = [f"{value:.6g}" for value in probs @ model.bins.values]
            columns = {"expected value": expected, "bin": labels}
        columns["probability"] = [f"{row[k]:.3f}" for row, k in zip(probs, chosen, strict=True)]
        lines = list(map(sanitize, names))
        if header:
            lines.insert(0, "input")
        for title, values in reversed(columns.items()):
            cells = [title, *values] if header else values
            width = max(map(cell_len, cells))
            lines = [f"{pad(cell, width)}  {line}" for cell, line in zip(cells, lines, strict=True)]
        return lines

    def tabulate(self, inputs: Inputs) -> dict[str, AnyArray]:
        """Return the columns of the label, any expected value and each class's probability."""
        model = self.model
        probs = replace(model, reference=None).output_probabilities(inputs)
        columns = {"prediction": model.decide(probs)}
        if model.bins is not None:
            columns["expected_value"] = probs @ model.bins.values
        columns |= {f"probability_{name}": probs[:, i] for i, name in enumerate(model.class_names)}
        return columns

    def check(self, inputs: Inputs, parts: Mapping[str, Inputs]) -> Sequence[str]:
        """Return warnings about each of the ``parts``, which are the ``inputs`` by file."""
        return self.model.check_coverage(parts)


@dataclass(frozen=True)
class TopicPredictor:
    """A topic model's answers."""

    model: TopicModel

    def format(self, texts: Inputs, names: Sequence[str], *, header: bool) -> list[str]:
        """Return the largest topics of each text, in lines that name their own fields."""
        from fedkd.topics.topic_model import format_predictions

        return format_predictions(self.model, texts)

    def tabulate(self, texts: Inputs) -> dict[str, AnyArray]:
        """Return the largest topic's words and each topic's proportion, numbered from 1."""
        proportions = self.model.text_proportions(texts)
        columns = {f"topic_{number}": column for number, column in enumerate(proportions.T, 1)}
        return {"prediction": self.model.name_largest(proportions), **columns}

    def check(self, texts: Inputs, parts: Mapping[str, Inputs]) -> Sequence[str]:
        """Return warnings about the texts of all files together."""
        from fedkd.topics.topic_model import check_new_texts

        return check_new_texts("the input", texts)


def load_predictor(folder: Path, abstain_below: float | None) -> ClassPredictor | TopicPredictor:
    """Load a saved student.

    Args:
        folder: Its directory.
        abstain_below: The threshold of a classifier's rule ``abstain``, if not its saved rule.

    Raises:
        DataError: If there is a threshold, but the student is a topic model.
    """
    if not is_topic_model(folder):
        model = TrainedClassifier.load(folder)
        if abstain_below is not None:
            threshold = as_probability("--abstain-below", abstain_below)
            model = model.with_rule("abstain", threshold=threshold)
        return ClassPredictor(model)
    if abstain_below is not None:
        message = "$key only applies to classifiers, but this is a topic model."
        raise DataError(message, key="--abstain-below", value=abstain_below, hint="Omit it.")
    from fedkd.topics.topic_model import load_topic_model

    return TopicPredictor(load_topic_model(folder))
