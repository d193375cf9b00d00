"""Classifiers that predict within-class clusters (as in LELP) and sum them per class."""

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedkd._utils.arrays import Int64Array
from fedkd._utils.files import write_json
from fedkd._utils.model_records import read_record
from fedkd.models.base import Classifier
from fedkd.models.output_layout import OutputLayout
from fedkd.models.serialization import CARD, update_readme, write_classifier_readme
from fedkd.models.upgrade import pickled_classes

if TYPE_CHECKING:
    from torch import Tensor, nn

LAYOUT_FILE = "subclasses.json"


@dataclass(frozen=True)
class MarginalizedClassifier:
    """Wrapper that converts ``inner``'s logits for within-class clusters to class logits."""

    num_classes: int
    inner: Classifier
    layout: OutputLayout

    @property
    def module(self) -> nn.Module:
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
        # This file comes first, since it tells a transformer that its outputs are not the classes.
        write_json(folder / LAYOUT_FILE, {"labels": list(class_names)} | asdict(self.layout))
        self.inner.save(folder, self.layout.output_names(class_names))
        write_classifier_readme(folder, class_names)
        update_readme(folder, {"Subclasses": describe_layout(self.layout)}, {})


def describe_layout(layout: OutputLayout) -> str:
    """Return model card text on converting LELP pseudo-subclass outputs to class probabilities."""
    tau = layout.temperature
    if tau == 1 and layout.num_heads == 1:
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
    """Return a saved student's classes and output layout; None without LELP pseudo-subclasses.

    Raises:
        ModelError: If the layout file is corrupt.
    """
    return read_record(folder / LAYOUT_FILE, _parse_layout)


def _parse_layout(content: dict[str, Any]) -> tuple[tuple[str, ...], OutputLayout]:
    if content.get("label_head"):
        raise ValueError("`label_head` was removed, so train this student again")
    layout = OutputLayout(
        int(content["num_heads"]), int(content["num_subclasses"]), float(content["temperature"])
    )
    return tuple(str(name) for name in content["labels"]), layout


if not TYPE_CHECKING:
    __getattr__ = pickled_classes("fedkd.models.class_logits", "ClassLogits")
