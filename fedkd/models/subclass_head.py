"""Classifiers with several outputs for each label, which are summed into one answer."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from fedkd._utils.arrays import Int64Array
from fedkd.errors import ModelError, expected
from fedkd.models.base import Classifier
from fedkd.models.serialization import read_metadata, update_readme, write_classifier_readme

LAYOUT_FILE = "subclasses.json"
_README = """This student was trained on {count} subclasses of each label ({heads} sets of them).
fedkd answers for the labels; with plain transformers, {rule} yourself."""


@dataclass(frozen=True)
class OutputLayout:
    """How a classifier's outputs are read: (heads, labels, subclasses), flattened in that order.

    Attributes:
        num_heads: each has subclasses of its own, as those of one teacher are not those of another.
        num_subclasses: S, those of a label.
        temperature: τ at which all subclasses of a head were trained as one distribution.
        label_head: whether the labels have outputs of their own, which come first.
    """

    num_heads: int = 1
    num_subclasses: int = 1
    temperature: float = 1.0
    label_head: bool = False

    @property
    def outputs_per_class(self) -> int:
        """How many outputs stand for one label."""
        return self.num_heads * self.num_subclasses + self.label_head

    def num_outputs(self, num_classes: int) -> int:
        """Return how many outputs a classifier of so many labels has."""
        return num_classes * self.outputs_per_class

    def subclass_logits(self, outputs: Tensor) -> Tensor:
        """Return subclass logits f (batch, heads, labels, subclasses) of outputs (batch, all)."""
        labels = outputs.shape[1] // self.outputs_per_class
        inside = outputs[:, labels * self.label_head :]
        return inside.reshape(outputs.shape[0], self.num_heads, labels, self.num_subclasses)

    def class_logits(self, outputs: Tensor) -> Tensor:
        """Return label logits a (batch, labels): the label head's, else τ log Σ_s exp(f/τ).

        The latter is a mean over heads. For one head softmax(a/τ) is Σ_s softmax(f/τ): a label is
        as likely as its subclasses together, at the temperature at which they were trained.
        """
        if self.label_head:
            return outputs[:, : outputs.shape[1] // self.outputs_per_class]
        scores = (self.subclass_logits(outputs) / self.temperature).logsumexp(dim=3)
        return self.temperature * scores.mean(dim=1)

    def output_names(self, class_names: Sequence[str]) -> tuple[str, ...]:
        """Return a name for each output."""
        subclasses = tuple(
            f"{name}/{head}.{number}"
            for head in range(self.num_heads)
            for name in class_names
            for number in range(self.num_subclasses)
        )
        return (*class_names, *subclasses) if self.label_head else subclasses


DEFAULT_LAYOUT = OutputLayout()


@dataclass(frozen=True)
class MarginalizedClassifier:
    """A classifier of subclasses that answers for labels, as its layout says.

    Attributes:
        num_classes: number of labels.
        inner: the classifier of subclasses.
        layout: which of its outputs belong to which label.
    """

    num_classes: int
    inner: Classifier
    layout: OutputLayout

    @property
    def module(self) -> torch.nn.Module:
        """The weights of the classifier of subclasses."""
        return self.inner.module

    def featurize(self, texts: Sequence[str]) -> Any:
        """Return the texts featurized."""
        return self.inner.featurize(texts)

    def logits(self, inputs: Any, indices: Tensor | Int64Array) -> Tensor:
        """Return logits (batch, labels) of the given row numbers."""
        return self.layout.class_logits(self.inner.logits(inputs, indices))

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Write the classifier of subclasses and, beside it, how its outputs belong together."""
        if len(class_names) != self.num_classes:
            raise ModelError(
                expected(
                    "label_names", list(class_names), f"hold {self.num_classes} names", "one each"
                )
            )
        self.inner.save(folder, self.layout.output_names(class_names))
        facts = {"labels": list(class_names)} | asdict(self.layout)
        (folder / LAYOUT_FILE).write_text(
            json.dumps(facts, indent=2, ensure_ascii=False) + "\n", encoding="utf-8"
        )
        write_classifier_readme(folder, read_metadata(folder).kind, class_names)
        update_readme(folder, {"Subclasses": describe_layout(self.layout)}, {})


def describe_layout(layout: OutputLayout) -> str:
    """Say for a model card how a reader of all outputs comes to the labels."""
    tau = layout.temperature
    if layout.label_head:
        rule = "leave out the outputs `label/…`"
    elif tau == 1 and layout.num_heads == 1:
        rule = "add up the probabilities of `label/…`"
    else:
        mean = "" if layout.num_heads == 1 else ", the mean over the sets,"
        rule = f"make a label's logit {tau:g} · log Σ exp(f / {tau:g}) of its outputs f{mean}"
    return _README.format(count=layout.num_subclasses, heads=layout.num_heads, rule=rule)


def read_layout(folder: Path) -> tuple[tuple[str, ...], OutputLayout] | None:
    """Return label names and layout of a saved student, or None where it has plain labels."""
    file = folder / LAYOUT_FILE
    if not file.is_file():
        return None
    try:
        facts = json.loads(file.read_text(encoding="utf-8"))
        layout = OutputLayout(
            int(facts["num_heads"]),
            int(facts["num_subclasses"]),
            float(facts["temperature"]),
            bool(facts["label_head"]),
        )
        return tuple(str(name) for name in facts["labels"]), layout
    except (ValueError, KeyError, TypeError) as error:
        raise ModelError(
            expected(LAYOUT_FILE, str(file), f"describe subclasses ({error!r})", "saving it anew")
        ) from error
