"""KNOT: distillation by weighted optimal transport (Bhardwaj et al., COLING 2022)."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from tempfile import TemporaryFile
from typing import Annotated, Literal, Self

import numpy as np
import torch
from pydantic import Field, model_validator
from torch import Tensor

from fedkd._utils.arrays import Float32Array
from fedkd.aggregation import barycenter
from fedkd.aggregation.means import mixture
from fedkd.errors import expected
from fedkd.methods.base import Method, Targets, check_logits, cross_entropy
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.scenario.base import PositiveFloat, PositiveInt
from fedkd.scenario.config import Geometry, Solver
from fedkd.transport.ground_cost import LabelSpace
from fedkd.transport.solver import EntropicTransport, Transport, build_transport

MAX_IN_MEMORY_FLOATS = (
    2**26
)  # float32 numbers, 256 MiB: more of the teachers' answers than that stay on disk


@dataclass(frozen=True)
class TeacherBatch:
    """The distributions to which a batch is transported.

    Attributes:
        prepared: distributions as the transport prepared them, (n, teachers, width) float32.
        weights: what each of them counts, (n, teachers) float32.
        indices: which of the n rows belong to the batch, (batch,) int64.
    """

    prepared: Tensor
    weights: Tensor
    indices: Tensor


@dataclass(frozen=True, kw_only=True)
class TransportTargets(Targets):
    """Targets from which the student is a transport cost away.

    Attributes:
        transport: closed form or solver under the ground cost.
        teachers: returns the distributions for the transfer rows of a batch.
    """

    transport: Transport
    teachers: Callable[[Tensor], TeacherBatch]

    @property
    def warnings(self) -> tuple[str, ...]:
        """The notes, and how many solves of the loss stopped before their tolerance."""
        tally = self.transport.stats if isinstance(self.transport, EntropicTransport) else None
        if tally is None or not tally.unconverged:
            return self.notes
        return (
            *self.notes,
            f"{tally.unconverged} of {tally.solved} transport solves stopped before the tolerance",
        )


class KNOT(Method):
    """Move the student's label distribution s to the teachers' p_k, paying the ground cost.

    ``objective``:

    - ``sum``: (1/B) Σ_x Σ_k w_k OT(s, p_k), as the published code does it
    - ``mixture``: (1/B) Σ_x OT(s, Σ_k w_k p_k), as the paper's abstract states it (default)
    - ``barycenter``: cross-entropy to the teachers' Wasserstein barycenter, debiased for any cost

    ``ce_weight`` is the weight λ of an added −Σ p̄ log s, which keeps a gradient where s_c → 0.
    """

    name: Literal["knot"] = "knot"
    objective: Literal["sum", "mixture", "barycenter"] = Field(
        "mixture", description="transport to each teacher, to their mixture, or to their barycenter"
    )
    geometry: Geometry | None = Field(None, description="replaces labels.geometry")
    relative_reg: PositiveFloat = Field(
        0.05, description="regularization, a share of the largest cost"
    )
    max_iter: PositiveInt = Field(200, description="most steps of one solve")
    tolerance: PositiveFloat = Field(
        1e-2, description="L1 error of a marginal at which a solve stops"
    )
    solver: Solver = Field("auto", description="auto takes a closed form where the cost has one")
    debias: bool = Field(
        False, description="subtract what Sinkhorn charges for staying where one is"
    )
    reach: PositiveFloat | None = Field(
        None, description="mass moves this far, a share of the largest cost; what is beyond is lost"
    )
    ce_weight: Annotated[float, Field(ge=0)] = Field(
        0.0, description="share of cross-entropy added"
    )

    @model_validator(mode="after")
    def _check_objective(self) -> Self:
        if self.objective != "sum" and not self.normalize_weights:
            raise ValueError(
                expected(
                    "normalize_weights",
                    False,
                    f"be true for objective = {self.objective!r}, which mixes distributions",
                    "objective = 'sum'",
                )
            )
        if self.objective == "barycenter" and self.solver != "auto":
            raise ValueError(
                expected(
                    "solver",
                    self.solver,
                    "be 'auto' for objective = 'barycenter', which has its own",
                    "dropping it",
                )
            )
        special = "debias" if self.debias else "reach" if self.reach is not None else None
        if special and (self.objective == "barycenter" or self.solver == "geomloss_compat"):
            relation = "be absent for objective = 'barycenter' and for geomloss_compat"
            raise ValueError(expected(special, getattr(self, special), relation, "removing it"))
        return self

    @property
    def default_key(self) -> str:
        """``knot/<objective>/<weights>``, then what of geometry and transport is set."""
        extras = (
            self.geometry,
            "geomloss" if self.solver == "geomloss_compat" else None,
            "debiased" if self.debias else None,
            None if self.reach is None else f"reach-{self.reach:g}",
        )
        return "/".join(("knot", self.objective, self.weights, *(e for e in extras if e)))

    @property
    def secure_aggregation_conflict(self) -> str | None:
        """None for the mixture; the other objectives need each teacher's distribution."""
        if self.objective == "mixture":
            return None
        return f"objective {self.objective!r} transports to, or from, each teacher"

    @property
    def uses_teacher_mean(self) -> bool:
        """Whether it transports to the mixture."""
        return self.objective == "mixture"

    @property
    def label_geometry(self) -> Geometry | None:
        """The geometry named here, if any."""
        return self.geometry

    @property
    def uses_ground_cost(self) -> bool:
        """Always: it is what transport costs."""
        return True

    def build_targets(self, predictions: TeacherPredictions, space: LabelSpace) -> Targets:
        """Return the mixture or the barycenter, and with the mixture what transport leads to."""
        if self.geometry is not None and space.geometry != self.geometry:
            raise ValueError(
                expected(
                    "space.geometry",
                    space.geometry,
                    f"equal {self.geometry!r}",
                    "build_label_space(..., geometry=method.label_geometry)",
                )
            )
        if self.objective == "barycenter":
            return self._barycenters(predictions, space)
        transport = build_transport(
            space,
            solver=self.solver,
            epsilon=self.relative_reg,
            iterations=self.max_iter,
            tolerance=self.tolerance,
            debias=self.debias,
            reach=self.reach,
        )
        probs = mixture(predictions, self.weights, normalize=self.normalize_weights)
        if self.objective == "mixture":
            prepared = transport.prepare(torch.from_numpy(probs)[:, None])
            weights = torch.ones(predictions.num_samples, 1)
        else:
            prepared, weights = self._prepare_teachers(predictions, transport)
        return TransportTargets(
            probs=torch.from_numpy(probs),
            transport=transport,
            teachers=lambda rows: TeacherBatch(prepared, weights, rows),
        )

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the batch mean of the objective.

        Its gradient in s is the dual potential f (envelope theorem, Cuturi and Doucet 2014): no
        step of a solver is unrolled.
        """
        check_logits(logits, targets)
        if not isinstance(targets, TransportTargets) or not len(logits):
            return cross_entropy(logits, targets.probs[indices])
        student, batch = torch.softmax(logits, dim=1), targets.teachers(indices)
        total = targets.transport.total_cost(student, batch.prepared, batch.weights, batch.indices)
        loss = total / len(logits)
        if self.ce_weight:
            loss = loss + self.ce_weight * cross_entropy(logits, targets.probs[indices])
        return loss

    def _prepare_teachers(
        self, predictions: TeacherPredictions, transport: Transport
    ) -> tuple[Tensor, Tensor]:
        """Return each teacher's prepared distributions and weights, row by row."""
        prepared: Float32Array | None = None
        weights = np.empty((predictions.num_samples, len(predictions.clients)), np.float32)
        start = 0
        for probs, shares in self.iter_chunks(predictions):
            block = transport.prepare(torch.from_numpy(probs)).numpy().transpose(1, 0, 2)
            if prepared is None:
                prepared = _allocate(predictions, block.shape[1:])
            rows = slice(start, start + len(block))
            prepared[rows], weights[rows], start = block, shares.T, rows.stop
        assert prepared is not None
        return torch.from_numpy(prepared), torch.from_numpy(weights)

    def _barycenters(self, predictions: TeacherPredictions, space: LabelSpace) -> Targets:
        cost = torch.as_tensor(space.cost, dtype=torch.float64)
        epsilon = self.relative_reg * (float(cost.max()) or 1.0)
        probs, unconverged = barycenter.cached_barycenters(predictions, self.weights, cost, epsilon)
        notes = (f"{unconverged} of {predictions.num_samples} barycenters had not settled",)
        return Targets(probs, notes=notes if unconverged else ())


def _allocate(predictions: TeacherPredictions, shape: Sequence[int]) -> Float32Array:
    """Return space for such an array a row: in memory, or in a file without a name if it is much.

    The system reads of that file what a batch needs, and drops it with the array.
    """
    whole = (predictions.num_samples, *shape)
    if math.prod(whole) <= MAX_IN_MEMORY_FLOATS:
        return np.empty(whole, np.float32)
    with TemporaryFile(dir=predictions.folder) as file:
        return np.memmap(file, np.float32, "w+", shape=whole)
