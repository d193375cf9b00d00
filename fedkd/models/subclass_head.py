"""Classifiers that predict within-class clusters (as in LELP) and sum them per class."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from fedkd._utils.arrays import Int64Array
from fedkd._utils.files import read_json, write_json
from fedkd.models.base import Classifier
from fedkd.models.serialization import (
    CARD,
    corrupt_model_error,
    update_readme,
    write_classifier_readme,
)

LAYOUT_FILE = "subclasses.json"


@dataclass(frozen=True)
class OutputLayout:
    """Layout of a classifier's outputs, flattened from (num_heads, num_classes, num_subclasses).

    Attributes:
        num_heads: Number of subclass heads. Teachers with different subclasses need separate heads.
        num_subclasses: Number of subclasses per class.
        temperature: Training temperature τ of the softmax over all subclasses of a head.
        label_head: Whether separate class logits precede the subclass logits.
    """

    num_heads: int = 1
    num_subclasses: int = 1
    temperature: float = 1.0
    label_head: bool = False

    @property
    def outputs_per_class(self) -> int:
        """Number of output logits per class."""
        return self.num_heads * self.num_subclasses + self.label_head

    def num_outputs(self, num_classes: int) -> int:
        """Return the total number of output logits for ``num_classes`` classes."""
        return num_classes * self.outputs_per_class

    def subclass_logits(self, outputs: Tensor) -> Tensor:
        """Extract LELP pseudo-subclass logits, shape (batch, heads, classes, subclasses).

        Args:
            outputs: The network's outputs, shape (batch_size, num_classes * outputs_per_class).
        """
        num_classes = outputs.shape[1] // self.outputs_per_class
        logits = outputs[:, num_classes * self.label_head :]
        return logits.reshape(outputs.shape[0], self.num_heads, num_classes, self.num_subclasses)

    def class_logits(self, outputs: Tensor) -> Tensor:
        """Return class logits, shape (batch_size, num_classes).

        Without a separate class head, these are τ log Σ_s exp(f_s/τ) of the subclass logits f,
        averaged over heads. For one head, this sums the subclass probabilities at temperature τ.

        Args:
            outputs: The network's outputs, shape (batch_size, num_classes * outputs_per_class).
        """
        if self.label_head:
            return outputs[:, : outputs.shape[1] // self.outputs_per_class]
        scores = (self.subclass_logits(outputs) / self.temperature).logsumexp(dim=3)
        return self.temperature * scores.mean(dim=1)

    def output_names(self, class_names: Sequence[str]) -> tuple[str, ...]:
        """Name each logit after its class, or ``class/head.index`` for a LELP pseudo-subclass."""
        subclasses = tuple(
            f"{name}/{head}.{index}"
            for head in range(self.num_heads)
            for name in class_names
            for index in range(self.num_subclasses)
        )
        return (*class_names, *subclasses) if self.label_head else subclasses


DEFAULT_LAYOUT = OutputLayout()


@dataclass(frozen=True)
class MarginalizedClassifier:
    """Wrapper that converts ``inner``'s logits for within-class clusters to class logits."""

    num_classes: int
    inner: Classifier
    layout: OutputLayout

    @property
    def module(self) -> torch.nn.Module:
        """The PyTorch module of the wrapped classifier."""
        return self.inner.module

    def featurize(self, inputs: Sequence[Any]) -> Any:
        """Featurize texts with the wrapped classifier."""
        return self.inner.featurize(inputs)

    def logits(self, inputs: Any, indices: Int64Array) -> Tensor:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes).

        Args:
            inputs: Output of :meth:`featurize`.
            indices: The batch, as indices into ``inputs``, shape (batch_size,).
        """
        return self.layout.class_logits(self.inner.logits(inputs, indices))

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the wrapped classifier and the mapping from its logits to classes."""
        self.inner.save(folder, self.layout.output_names(class_names))
        write_json(folder / LAYOUT_FILE, {"labels": list(class_names)} | asdict(self.layout))
        write_classifier_readme(folder, class_names)
        update_readme(folder, {"Subclasses": describe_layout(self.layout)}, {})


def describe_layout(layout: OutputLayout) -> str:
    """Return model card text on converting LELP pseudo-subclass outputs to class probabilities."""
    tau = layout.temperature
    if layout.label_head:
        rule = "ignore the outputs named `class/…`"
    elif tau == 1 and layout.num_heads == 1:
        rule = "sum the probabilities of the outputs named `class/…` for each class"
    else:
        mean = "" if layout.num_heads == 1 else ", averaged over heads"
        rule = (
            f"compute each class logit as {tau:g} · log Σ exp(f / {tau:g}) of its outputs f{mean}"
        )
    return str(
        CARD["subclasses"].format(count=layout.num_subclasses, heads=layout.num_heads, rule=rule)
    )


def read_layout(folder: Path) -> tuple[tuple[str, ...], OutputLayout] | None:
    """Return a saved student's classes and output layout; None without LELP pseudo-subclasses."""
    file = folder / LAYOUT_FILE
    if not file.is_file():
        return None
    try:
        metadata = read_json(file)
        layout = OutputLayout(
            int(metadata["num_heads"]),
            int(metadata["num_subclasses"]),
            float(metadata["temperature"]),
            bool(metadata["label_head"]),
        )
        return tuple(str(name) for name in metadata["labels"]), layout
    except (ValueError, KeyError, TypeError) as error:
        raise corrupt_model_error(LAYOUT_FILE, file, repr(error)) from error
