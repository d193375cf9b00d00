"""What a distillation method is: a way to make targets, and a loss against them.

A method is one class. This one can be pasted as it stands into a file, ``majority.py``::

    from typing import Annotated, Literal

    import numpy as np
    import torch
    from pydantic import Field
    from torch import Tensor

    from fedkd.aggregation.blocks import weighted_sum
    from fedkd.methods.base import Method, Targets, stack
    from fedkd.protocol.intake import Intake
    from fedkd.transport.ground_cost import LabelSpace


    class Majority(Method):
        name: Literal["majority"] = "majority"
        smoothing: Annotated[float, Field(ge=0, lt=1)] = 0.1

        def targets(self, intake: Intake, space: LabelSpace) -> Targets:
            shares = []
            for probs, weights in self.read_blocks(intake):
                votes = np.eye(intake.labels)[probs.argmax(axis=2)]  # (teachers, rows, labels)
                shares.append(weighted_sum(weights, votes))
            return Targets((1 - self.smoothing) * stack(shares) + self.smoothing / intake.labels)

        def loss(self, logits: Tensor, targets: Targets, rows: Tensor) -> Tensor:
            errors = torch.softmax(logits, dim=1) - targets.probs[rows]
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

from fedkd.aggregation.blocks import read_blocks
from fedkd.aggregation.weights import Scheme
from fedkd.arrays import Float32Array, FloatArray
from fedkd.errors import expected
from fedkd.models.base import Classifier
from fedkd.models.subclass_head import PLAIN, OutputLayout
from fedkd.protocol.intake import Intake
from fedkd.protocol.release import ReleaseKind
from fedkd.scenario.base import Frozen
from fedkd.scenario.tables import Geometry
from fedkd.scenario.targets import Combination
from fedkd.subclass.assignment import Split
from fedkd.subclass.question import FollowUpKind, Question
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
    layout: OutputLayout = PLAIN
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


class Method(Frozen):
    """One ``[[method]]`` of a scenario, validated; its fields are the keys of that table.

    ``normalise_weights = false`` is what KNOT's published code does.
    """

    name: str
    weights: Scheme = Field("size", description="how much each teacher counts on a row")
    normalise_weights: bool = Field(True, description="make a row's weights sum to one")
    label: str | None = Field(None, description="name in results, instead of one made from keys")
    combination: Combination | None = Field(
        None, alias="targets", description="keys of [targets] that differ for this method"
    )

    @abstractmethod
    def targets(self, intake: Intake, space: LabelSpace) -> Targets:
        """Return the targets of every transfer row.

        Args:
            intake: the teachers' answers, to be read in blocks: they may be larger than memory.
            space: the labels and the ground cost between them, in :attr:`label_geometry`.
        """

    def ensemble(self, intake: Intake, space: LabelSpace) -> Float32Array | None:
        """Return what all teachers together answer, (rows, labels): the consensus in the targets.

        It is asked for the test set, where parties release probabilities and answer no follow-up
        question. None for a method that needs more, unless it replaces this.
        """
        if self.release_kinds != ("probabilities",) or self.follow_ups(intake, space):
            return None
        # What is measured and sent down as a digest has to be probabilities.
        method = self.model_copy(update={"normalise_weights": True})
        return method.targets(intake, space).probs.numpy()

    def loss(self, logits: Tensor, targets: Targets, rows: Tensor) -> Tensor:
        """Return the scalar loss of a batch: cross-entropy, unless a method has its own.

        Args:
            logits: the student's outputs, (batch, outputs), float32 or float64.
            targets: what :meth:`targets` returned, on the device of the logits.
            rows: which transfer rows the batch holds, (batch,) int64, on the CPU.
        """
        check_logits(logits, targets)
        return cross_entropy(logits, targets.probs[rows])

    def read_blocks(self, intake: Intake) -> Iterator[tuple[Float32Array, Float32Array]]:
        """Yield probabilities (teachers, rows, labels) and weights (teachers, rows), in order."""
        return read_blocks(intake, self.weights, normalise=self.normalise_weights)

    @property
    def key(self) -> str:
        """The name under which results are kept, unique within a scenario."""
        if self.label or self.combination is None:
            return self.label or self.default_key
        differences = self.combination.model_dump(exclude_unset=True).items()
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
    def reads_ground_cost(self) -> bool:
        """Whether it matters to it how far apart labels are, as it does to transport."""
        return self.label_geometry is not None

    @property
    def tuning_candidates(self) -> tuple[Method, ...]:
        """The settings among which held-out transfer rows choose; usually itself alone."""
        return (self,)

    @property
    def secure_sum_obstacle(self) -> str | None:
        """Why the weighted mean Σ_k w_k p_k does not suffice; None where it does."""
        return "it reads the answer of each teacher"

    @property
    def least_axes(self) -> int:
        """How many principal axes the server looks for in the embeddings that teachers send."""
        return 1

    @property
    def learns_from_mean(self) -> bool:
        """Whether the teachers' mean is what it learns from; a robust centre can replace that."""
        return True

    @property
    def one_output_a_label(self) -> bool:
        """Whether its student is like any classifier, and can begin as one that was trained."""
        return True

    @property
    def release_kinds(self) -> tuple[ReleaseKind, ...]:
        """The kinds of release that it needs from every teacher, probabilities first."""
        return ("probabilities",)

    @property
    def planned_follow_ups(self) -> tuple[tuple[FollowUpKind, Split], ...]:
        """What :meth:`follow_ups` will ask, as far as it is known before any answer."""
        return ()

    def follow_ups(self, intake: Intake, space: LabelSpace) -> tuple[Question, ...]:
        """Return what else to ask the parties, once their probabilities are in the intake."""
        return ()

    def auxiliary_module(
        self, intake: Intake, space: LabelSpace, student: Classifier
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


def stack(blocks: Iterable[FloatArray]) -> Tensor:
    """Return consecutive blocks (rows, ...) as one float32 tensor."""
    return torch.from_numpy(np.concatenate([block.astype(np.float32) for block in blocks]))


def check_logits(logits: Tensor, targets: Targets) -> None:
    """Raise ValueError unless ``logits`` are float32 or float64 (batch, outputs)."""
    outputs = targets.layout.outputs(targets.probs.shape[1])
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
