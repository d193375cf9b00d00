"""What a distillation method is: a way to make targets, and a loss against them.

A method is one class. This one can be pasted as it stands into a file, ``majority.py``::

    from typing import Annotated, Literal

    import numpy as np
    import torch
    from pydantic import Field
    from torch import Tensor

    from fedkd.aggregation.chunks import weighted_sum
    from fedkd.methods.base import Method, Targets, concat_chunks
    from fedkd.protocol.predictions import TeacherPredictions
    from fedkd.transport.ground_cost import LabelSpace


    class Majority(Method):
        name: Literal["majority"] = "majority"
        smoothing: Annotated[float, Field(ge=0, lt=1)] = 0.1

        def build_targets(self, predictions: TeacherPredictions, space: LabelSpace) -> Targets:
            shares = []
            for probs, weights in self.iter_chunks(predictions):
                votes = np.eye(predictions.num_classes)[probs.argmax(axis=2)]  # (teachers, rows, labels)
                shares.append(weighted_sum(weights, votes))
            return Targets((1 - self.smoothing) * concat_chunks(shares) + self.smoothing / predictions.num_classes)

        def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
            errors = torch.softmax(logits, dim=1) - targets.probs[indices]
            return errors.square().sum(dim=1).mean()  # Brier's score

Without ``loss`` it would be cross-entropy to the targets. A scenario uses it with ::

    plugins = ["majority.py"]

    [[method]]
    name = "majority"
    smoothing = 0.2
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, fields, replace
from typing import Any, Self

import numpy as np
import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn import functional

from fedkd._utils.arrays import Float32Array, FloatArray
from fedkd.aggregation.chunks import iter_chunks
from fedkd.aggregation.weights import WeightingScheme
from fedkd.errors import expected
from fedkd.models.base import Classifier
from fedkd.models.subclass_head import DEFAULT_LAYOUT, OutputLayout
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.protocol.release import ReleaseKind
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.scenario.base import BaseConfig
from fedkd.scenario.config import Geometry
from fedkd.subclass.assignment import SubclassConfig
from fedkd.subclass.query import FollowUpKind, FollowUpQuery
from fedkd.transport.ground_cost import LabelSpace


@dataclass(frozen=True)
class Targets:
    """What a student learns from, row i for transfer row i.

    A method whose loss reads more than one distribution a row extends this class.

    Attributes:
        probs: what all teachers answer together, (rows, labels) float32.
        layout: how many outputs of the student stand for a label.
        notes: what the user should know about these targets.
    """

    probs: Tensor
    layout: OutputLayout = DEFAULT_LAYOUT
    notes: tuple[str, ...] = ()

    @property
    def warnings(self) -> tuple[str, ...]:
        """What to tell the user once the student is trained."""
        return self.notes

    def to(self, device: torch.device) -> Self:
        """Return the same targets with their tensors where the student's logits are."""
        values: dict[str, Any] = {f.name: getattr(self, f.name) for f in fields(self)}
        for name, value in values.items():
            values[name] = value.to(device) if isinstance(value, torch.Tensor) else value
        return replace(self, **values)


class Method(BaseConfig):
    """One ``[[method]]`` of a scenario, validated; its fields are the keys of that table.

    ``normalize_weights = false`` is what KNOT's published code does.
    """

    name: str
    weights: WeightingScheme = Field("size", description="how much each teacher counts on a row")
    normalize_weights: bool = Field(True, description="make a row's weights sum to one")
    display_name: str | None = Field(
        None, description="name in results, instead of one made from keys"
    )
    aggregation: AggregationConfig | None = Field(
        None, description="keys of [aggregation] that differ for this method"
    )

    @abstractmethod
    def build_targets(self, predictions: TeacherPredictions, space: LabelSpace) -> Targets:
        """Return the targets of every transfer row.

        Args:
            predictions: the teachers' answers, to be read in blocks: they may be larger than memory.
            space: the labels and the ground cost between them, in :attr:`label_geometry`.
        """

    def ensemble(self, predictions: TeacherPredictions, space: LabelSpace) -> Float32Array | None:
        """Return what all teachers together answer, (rows, labels): the consensus in the targets.

        It is asked for the test set, where clients release probabilities and answer no follow-up
        question. None for a method that needs more, unless it replaces this.
        """
        if self.release_kinds != ("probabilities",) or self.follow_up_queries(predictions, space):
            return None
        # What is measured and sent down as a digest has to be probabilities.
        method = self.model_copy(update={"normalize_weights": True})
        return method.build_targets(predictions, space).probs.numpy()

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the scalar loss of a batch: cross-entropy, unless a method has its own.

        Args:
            logits: the student's outputs, (batch, outputs), float32 or float64.
            targets: what :meth:`build_targets` returned, on the device of the logits.
            indices: which transfer rows the batch holds, (batch,) int64, on the CPU.
        """
        check_logits(logits, targets)
        return cross_entropy(logits, targets.probs[indices])

    def iter_chunks(
        self, predictions: TeacherPredictions
    ) -> Iterator[tuple[Float32Array, Float32Array]]:
        """Yield probabilities (teachers, rows, labels) and weights (teachers, rows), in order."""
        return iter_chunks(predictions, self.weights, normalize=self.normalize_weights)

    @property
    def key(self) -> str:
        """The name under which results are kept, unique within a scenario."""
        if self.display_name or self.aggregation is None:
            return self.display_name or self.default_key
        differences = self.aggregation.model_dump(exclude_unset=True).items()
        return "/".join((self.default_key, *(f"{key}-{value}" for key, value in differences)))

    @property
    def default_key(self) -> str:
        """The name and the weights, if those are not the default."""
        return self.name if self.weights == "size" else f"{self.name}/{self.weights}"

    @property
    def label_geometry(self) -> Geometry | None:
        """The geometry of the ground cost that it needs; None takes the scenario's."""
        return None

    @property
    def uses_ground_cost(self) -> bool:
        """Whether it matters to it how far apart labels are, as it does to transport."""
        return self.label_geometry is not None

    @property
    def tuning_candidates(self) -> tuple[Method, ...]:
        """The settings among which held-out transfer rows choose; usually itself alone."""
        return (self,)

    @property
    def secure_aggregation_conflict(self) -> str | None:
        """Why the weighted mean Σ_k w_k p_k does not suffice; None where it does."""
        return "it reads the answer of each teacher"

    @property
    def min_components(self) -> int:
        """How many principal axes the server looks for in the embeddings that teachers send."""
        return 1

    @property
    def uses_teacher_mean(self) -> bool:
        """Whether the teachers' mean is what it learns from; a robust center can replace that."""
        return True

    @property
    def one_output_per_class(self) -> bool:
        """Whether its student is like any classifier, and can begin as one that was trained."""
        return True

    @property
    def release_kinds(self) -> tuple[ReleaseKind, ...]:
        """The kinds of release that it needs from every teacher, probabilities first."""
        return ("probabilities",)

    @property
    def planned_follow_ups(self) -> tuple[tuple[FollowUpKind, SubclassConfig], ...]:
        """What :meth:`follow_up_queries` will ask, as far as it is known before any answer."""
        return ()

    def follow_up_queries(
        self, predictions: TeacherPredictions, space: LabelSpace
    ) -> tuple[FollowUpQuery, ...]:
        """Return what else to ask the clients, once their probabilities are in the intake."""
        return ()

    def auxiliary_module(
        self, predictions: TeacherPredictions, space: LabelSpace, student: Classifier
    ) -> nn.Module | None:
        """Return what is trained along with the student and thrown away; usually nothing.

        The module maps the input of the student's last layer (batch, width) and row numbers
        (batch,) to a scalar that is added to the loss.
        """
        return None

    @property
    def pretrain_auxiliary(self) -> bool:
        """Whether the auxiliary module is trained first, by itself, and the loss after it."""
        return False


def concat_chunks(chunks: Iterable[FloatArray]) -> Tensor:
    """Return consecutive blocks (rows, ...) as one float32 tensor."""
    return torch.from_numpy(np.concatenate([block.astype(np.float32) for block in chunks]))


def check_logits(logits: Tensor, targets: Targets) -> None:
    """Raise ValueError unless ``logits`` are float32 or float64 (batch, outputs)."""
    outputs = targets.layout.num_outputs(targets.probs.shape[1])
    if logits.dim() != 2 or logits.shape[1] != outputs:
        raise ValueError(
            expected(
                "logits.shape",
                tuple(logits.shape),
                f"be (batch, {outputs})",
                "a student with as many outputs",
            )
        )
    if logits.dtype not in (torch.float32, torch.float64):
        raise ValueError(
            expected("logits.dtype", str(logits.dtype), "be float32 or float64", "logits.float()")
        )


def cross_entropy(logits: Tensor, probs: Tensor) -> Tensor:
    """Return the batch mean of −Σ_c p_c log s_c; 0 for an empty batch."""
    if not len(logits):
        return logits.sum()
    return functional.cross_entropy(logits, probs.to(logits.dtype))
