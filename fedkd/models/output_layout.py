"""The arrangement of class and subclass logits in a classifier's outputs."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class OutputLayout:
    """Layout of a classifier's outputs, flattened from (num_heads, num_classes, num_subclasses).

    Attributes:
        num_heads: Number of subclass heads. Teachers with different subclasses need separate heads.
        num_subclasses: Number of subclasses per class.
        temperature: Training temperature τ of the softmax over all subclasses of a head.
    """

    num_heads: int = 1
    num_subclasses: int = 1
    temperature: float = 1.0

    @property
    def outputs_per_class(self) -> int:
        """Number of output logits per class."""
        return self.num_heads * self.num_subclasses

    def num_outputs(self, num_classes: int) -> int:
        """Return the total number of output logits for ``num_classes`` classes."""
        return num_classes * self.outputs_per_class

    def subclass_logits(self, outputs: Tensor) -> Tensor:
        """Extract LELP pseudo-subclass logits, shape (batch, heads, classes, subclasses).

        Args:
            outputs: The network's outputs, shape (batch_size, num_classes * outputs_per_class).
        """
        num_classes = outputs.shape[1] // self.outputs_per_class
        return outputs.reshape(outputs.shape[0], self.num_heads, num_classes, self.num_subclasses)

    def class_logits(self, outputs: Tensor) -> Tensor:
        """Return class logits, shape (batch_size, num_classes).

        These are τ log Σ_s exp(f_s/τ) of the subclass logits f, averaged over heads.
        For one head, this sums the subclass probabilities at temperature τ.

        Args:
            outputs: The network's outputs, shape (batch_size, num_classes * outputs_per_class).
        """
        scores = (self.subclass_logits(outputs) / self.temperature).logsumexp(dim=3)
        return self.temperature * scores.mean(dim=1)

    def output_names(self, class_names: Sequence[str]) -> tuple[str, ...]:
        """Name each logit after its class, or ``class/head.index`` for a LELP pseudo-subclass."""
        return tuple(
            f"{name}/{head}.{index}"
            for head in range(self.num_heads)
            for name in class_names
            for index in range(self.num_subclasses)
        )


DEFAULT_LAYOUT = OutputLayout()
