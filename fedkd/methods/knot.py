"""KNOT: distillation by weighted optimal transport (Bhardwaj et al., COLING 2022).

Cross-entropy treats all wrong classes alike. KNOT instead minimizes the cost of moving the
student's probability mass to where the teachers have theirs. The *ground cost* gives the price of
each move between two classes, so predicting four stars instead of five can cost less than
predicting one.

This module has the method's settings, and builds its targets. The other parts are:

- the teachers' weights w_k: :func:`fedkd.aggregation.weights.scheme_weights`
- the ground cost: :mod:`fedkd.transport.ground_cost`
- the loss and its gradient: :mod:`fedkd.losses.knot`
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from tempfile import TemporaryFile
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal, Self

import numpy as np
from pydantic import Field, model_validator

from fedkd._utils.arrays import Float32Array, Float64Array, FloatArray
from fedkd._utils.disk import (
    reserve_space,
)
from fedkd.aggregation.chunks import iter_chunks
from fedkd.aggregation.ensemble import Ensemble
from fedkd.aggregation.means import mixture
from fedkd.config import PositiveFloat, PositiveInt
from fedkd.errors import ArgumentError, Notice, ScenarioError, rescope_error_key
from fedkd.losses.knot_objectives import default_ce_weight
from fedkd.methods.base import (
    Method,
    Requirements,
    Targets,
    TunableMixin,
    concat_chunks,
    cross_entropy,
)
from fedkd.methods.kd import KD
from fedkd.models.featurized import take_rows
from fedkd.transport.ground_cost import Geometry, LabelSpace
from fedkd.transport.solver_choice import CLOSED_FORM, SINKHORN, Solver, choose_solver

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from fedkd.transport.base import Transport

MAX_IN_MEMORY_FLOATS = 2**26  # 256 MiB of float32; larger targets are memory-mapped
TEMPERATURE_GRID = (2.0, 1.0, 4.0)  # the first is used if tuning is skipped
SINKHORN_TOLERANCE = 1e-2  # on the L1 error of the marginals
MIN_TEACHERS_FOR_MAJORITY = 3
# The least regularization of the barycenters from which the `sum` objective starts. Unlike the
# loss, the barycenter has no solver in the log domain, so smaller values could underflow.
MIN_START_REG = 0.01


@dataclass(frozen=True, kw_only=True)
class TransportTargets(Targets):
    """Targets for an optimal transport loss.

    Attributes:
        transport: Solver that computes the transport cost.
        teachers: The ``prepared`` and ``weights`` arguments of :meth:`Transport.total_cost`. They
            stay on the CPU if the solver runs there, or if they are memory-mapped.
        soft_probs: Targets of the cross-entropy term, which are ``probs`` at its temperature.
        ce_weight: Weight of the cross-entropy term.
    """

    transport: Transport
    teachers: tuple[Tensor, Tensor]
    soft_probs: Tensor
    ce_weight: float = 0.0

    def to(self, device: torch.device) -> Self:
        """Return a copy on ``device``. ``teachers`` stays behind if large or solved on the CPU."""
        moved = replace(super().to(device), transport=self.transport.to(device))
        prepared, weights = self.teachers
        if self.transport.needs_cpu or prepared.numel() > MAX_IN_MEMORY_FLOATS:
            return moved
        return replace(moved, teachers=(prepared.to(device), weights.to(device)))

    @property
    def warnings(self) -> tuple[str, ...]:
        """Warnings from building the targets, plus one if over 0.1% of solves did not converge."""
        from fedkd.transport.solver import EntropicTransport  # noqa: PLC0415

        stats = self.transport.stats if isinstance(self.transport, EntropicTransport) else None
        if stats is None or stats.unconverged <= 1e-3 * stats.solved:
            return self.notes
        text = (
            f"{stats.unconverged} of {stats.solved} transport solves did not converge. "
            "Increase `max_iter` or `relative_reg`."
        )
        return (*self.notes, Notice(text, code="sinkhorn_not_converged", count=stats.unconverged))


class KNOT(Method, TunableMixin):
    """Distillation with an optimal transport loss between classes (Bhardwaj et al., 2022).

    For student probabilities s and teacher probabilities p_k, ``objective`` selects the loss:

    - ``sum``: Σ_k w_k OT(s, p_k), as in the reference implementation. The student starts from a
      cross-entropy fit to the barycenter, or it could collapse to one class.
    - ``mixture``: OT(s, Σ_k w_k p_k), as in the paper's abstract (default)
    - ``barycenter``: cross-entropy to the teachers' Wasserstein barycenter

    ``ce_weight`` adds a cross-entropy term, whose gradient does not vanish as s_c → 0. That term
    is standard distillation at a ``temperature``, which is selected without labels on held-out
    transfer samples. The transport term always compares the unsoftened probabilities.
    """

    quick_tuning: ClassVar[bool] = True

    name: Literal["knot"] = "knot"
    objective: Literal["sum", "mixture", "barycenter"] = Field(
        "mixture",
        description="Minimize the transport cost to each teacher (`sum`) or to their weighted mean "
        "(`mixture`), or the cross-entropy to their Wasserstein barycenter (`barycenter`).",
    )
    geometry: Geometry | None = Field(None, description="Ground cost; overrides `labels.geometry`.")
    relative_reg: PositiveFloat = Field(
        0.05, description="Entropic regularization, as a fraction of the largest ground cost."
    )
    max_iter: PositiveInt = Field(200, description="Maximum number of Sinkhorn iterations.")
    solver: Solver = Field(
        "auto",
        description="Transport solver. `auto` uses a closed form if any, else Sinkhorn. `pot` "
        "solves the unregularized problem exactly with POT, which is slower.",
    )
    ce_weight: Annotated[float, Field(ge=0)] | None = Field(
        None,
        description="Weight of a cross-entropy term added to the transport loss. The default is 1 "
        "for the `mixture` objective and 0 for the others.",
    )
    temperature: PositiveFloat | None = Field(
        None,
        description="Softmax temperature of the cross-entropy term. For the `mixture` objective, "
        "the default is tuned over 1, 2 and 4, or is 2 if the transfer set has fewer than 1,000 "
        "samples or the student is not `bow`, `mlp` or `encoder`. Otherwise it is 1.",
    )

    @model_validator(mode="after")
    def _check_objective(self) -> Self:
        if self.objective != "sum" and not self.normalize_weights:
            message = "$key can only be false with `objective = 'sum'`."
            raise ScenarioError(message, key="normalize_weights", value=False)
        if self.temperature not in (None, 1) and not self._ce_weight:
            raise ScenarioError(
                "$key is $value, but this loss has no cross-entropy term to apply it to.",
                key="temperature",
                value=self.temperature,
                hint="Remove it, or set a positive `ce_weight` with `mixture` or `sum`.",
            )
        return self

    @property
    def _ce_weight(self) -> float:
        """Weight of the cross-entropy to the teachers' mean, with the default filled in."""
        if self.ce_weight is None or self.objective == "barycenter":
            return default_ce_weight(self.objective)
        return self.ce_weight

    @property
    def tuning_candidates(self) -> tuple[Method, ...]:
        """One copy of this method per temperature to try, or itself if there is no choice."""
        if self.temperature is not None or self.objective != "mixture" or not self._ce_weight:
            return (self,)
        return tuple(self.model_copy(update={"temperature": value}) for value in TEMPERATURE_GRID)

    def trial_method(self, candidate: Method) -> Method:
        """Score a temperature without the transport term, whose solver can dominate the cost."""
        assert isinstance(candidate, KNOT)
        return KD(temperature=candidate.temperature, weights=self.weights, display_name=self.key)

    @property
    def shrinks(self) -> bool:
        """The setting ``shrinkage``. By default, only a calibrated `mixture` student has it."""
        is_default = self.objective == "mixture" and self.calibration != "none"
        return is_default if self.shrinkage is None else self.shrinkage

    @property
    def smooth_part(self) -> Method | None:
        """Standard distillation, which has the same minimum as the `mixture` objective."""
        if self.objective != "mixture":
            return None
        return KD(temperature=self.temperature or 1.0, weights=self.weights, display_name=self.key)

    @property
    def _default_key(self) -> str:
        """Default result name: ``knot/<objective>/<weights>`` and any transport options."""
        extras = (
            self.geometry,
            "pot" if self.solver == "pot" else None,
            None if self.temperature is None else f"temperature-{self.temperature:g}",
        )
        return "/".join(("knot", self.objective, self.weights, *(e for e in extras if e)))

    @property
    def requirements(self) -> Requirements:
        """The inputs KNOT needs: a class cost matrix, and per-teacher or averaged predictions."""
        return Requirements(
            predictions="mean" if self.objective == "mixture" else "individual",
            ground_cost=True,
            geometry=self.geometry,
        )

    def limitations(
        self, *, num_classes: int, num_teachers: int, has_hidden_layer: bool
    ) -> tuple[Notice, ...]:
        """Warn if an objective that acts like a median has too few teachers for a majority."""
        if self.objective == "mixture" or num_teachers >= MIN_TEACHERS_FOR_MAJORITY:
            return ()
        text = (
            f"{self.key}: the `{self.objective}` objective helps by outvoting a biased teacher, "
            f"which takes at least {MIN_TEACHERS_FOR_MAJORITY} teachers. Use the default objective."
        )
        return (Notice(text, code="no_majority", shareable=True, method=self.key),)

    def build_targets(self, predictions: Ensemble, space: LabelSpace) -> Targets:
        """Build optimal transport targets: the teachers' predictions or their barycenters."""
        import torch  # noqa: PLC0415

        from fedkd.losses.kd import soften  # noqa: PLC0415

        if self.objective == "barycenter":
            return self._barycenters(predictions, space)
        transport = self._transport(space)
        probs = mixture(predictions, self.weights, normalize=self.normalize_weights)
        if self.objective == "mixture":
            prepared = transport.prepare(torch.from_numpy(probs)[:, None])
            weights = torch.ones(predictions.num_samples, 1)
        else:
            prepared, weights = self._prepare_teachers(predictions, transport)
        mean = torch.from_numpy(probs)
        temperature = self.temperature or 1.0
        return TransportTargets(
            probs=mean,
            transport=transport,
            teachers=(prepared, weights),
            # Skip `soften` at temperature 1. It normalizes each row, which would undo
            # `normalize_weights = false`.
            soft_probs=mean if temperature == 1 else soften(mean, temperature),
            ce_weight=self._ce_weight,
        )

    def starting_targets(self, predictions: Ensemble, space: LabelSpace) -> Tensor | None:
        """Return the teachers' barycenters for the `sum` objective, and None for the others.

        The barycenters, shape (num_samples, num_classes), minimize that objective. Fitting them
        first keeps the student from collapsing to one class. A barycenter needs a symmetric cost,
        so an asymmetric one is averaged with its transpose.
        """
        if self.objective != "sum":
            return None
        symmetric = replace(space, cost=(space.cost + space.cost.T) / 2)
        changes = {"relative_reg": max(self.relative_reg, MIN_START_REG)}
        return self.model_copy(update=changes)._barycenters(predictions, symmetric).probs

    def ensemble(self, predictions: Ensemble, space: LabelSpace) -> Float32Array | None:
        """Return the teachers' mean for `mixture`, and their barycenter for the other two."""
        barycenters = self.starting_targets(predictions, space)
        return super().ensemble(predictions, space) if barycenters is None else barycenters.numpy()

    def combine_anchored(self, predictions: Ensemble, space: LabelSpace) -> Float32Array:
        """Combine anchored teachers, with an exact barycenter where the objective and cost allow.

        Anchored teachers differ only slightly. Entropic regularization would blur these differences
        into an average, which outvotes no one. Independent teachers keep the regularized
        barycenter, which is better calibrated.
        """
        exact = self._closed_form(space)
        if self.objective == "mixture" or exact is None:
            return super().combine_anchored(predictions, space)
        chunks = iter_chunks(predictions, self.weights)
        return concat_chunks(exact(p.swapaxes(0, 1), weights.T) for p, weights in chunks).numpy()

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the KNOT distillation loss, averaged over the batch.

        The gradient with respect to the student's probabilities is the dual potential (envelope
        theorem, Cuturi and Doucet, 2014), so solver iterations are not unrolled.

        Args:
            logits: Student outputs, shape (batch_size, num_classes).
            targets: Result of ``build_targets``, for the whole transfer set.
            indices: Transfer set indices of the batch, shape (batch_size,).
        """
        from fedkd.losses.knot import KnotBatch  # noqa: PLC0415

        if not isinstance(targets, TransportTargets) or not len(logits):
            return cross_entropy(logits, take_rows(targets.probs, indices))
        prepared, weights = targets.teachers
        rows = indices.to(prepared.device, non_blocking=prepared.is_cuda)
        soft_probs = take_rows(targets.soft_probs, indices)
        batch = KnotBatch(targets.transport, prepared, weights, rows, soft_probs)
        return batch.loss(logits, targets.ce_weight, self.temperature or 1.0)

    def describe_solver(
        self,
        space: LabelSpace,
        *,
        uses_loss: bool,
        has_independent_teachers: bool,
        has_anchored_teachers: bool,
    ) -> str:
        """Name the solver of the loss, and those of any barycenters."""
        solvers = []
        if uses_loss and self.objective != "barycenter":
            solvers.append(f"{choose_solver(space.cost, self.solver)} for the loss")
        general = "POT’s linear program" if self.solver == "pot" else SINKHORN
        needs_barycenters = self.objective == "barycenter" or (
            self.objective == "sum" and uses_loss
        )
        if has_independent_teachers and needs_barycenters:
            solvers.append(f"{general} for barycenters")
        if has_anchored_teachers and self.objective != "mixture":
            name = CLOSED_FORM if self._closed_form(space) else general
            solvers.append(f"{name} for barycenters of anchored updates")
        return ", ".join(solvers)

    def _transport(self, space: LabelSpace) -> Transport:
        from fedkd.transport.solver import build_transport  # noqa: PLC0415

        return build_transport(
            space.cost,
            solver=self.solver,
            epsilon=self.relative_reg,
            iterations=self.max_iter,
            tolerance=SINKHORN_TOLERANCE,
        )

    def _closed_form(
        self, space: LabelSpace
    ) -> Callable[[FloatArray, FloatArray], Float64Array] | None:
        """Return the function for exact barycenters, if the cost has one and `solver` allows it."""

        from fedkd.transport.barycenter import closed_form_barycenter  # noqa: PLC0415

        is_allowed = self.solver == "auto"
        return closed_form_barycenter(space.cost) if is_allowed else None

    def _prepare_teachers(
        self, predictions: Ensemble, transport: Transport
    ) -> tuple[Tensor, Tensor]:
        """Return solver-format teacher probabilities and weights, indexed [sample, teacher]."""
        import torch  # noqa: PLC0415

        prepared: Float32Array | None = None
        weights = np.empty((predictions.num_samples, predictions.num_teachers), np.float32)
        start = 0
        for probs, chunk_weights in self.iter_chunks(predictions):
            chunk = transport.prepare(torch.from_numpy(probs)).numpy()
            if prepared is None:
                prepared = _allocate(predictions, chunk.shape[1:])
            rows = slice(start, start + len(chunk))
            prepared[rows] = chunk
            weights[rows] = chunk_weights
            start = rows.stop
        assert prepared is not None
        return torch.from_numpy(prepared), torch.from_numpy(weights)

    def _barycenters(self, predictions: Ensemble, space: LabelSpace) -> Targets:
        import torch  # noqa: PLC0415

        from fedkd.aggregation.functional import chunked_barycenters  # noqa: PLC0415

        if not np.allclose(space.cost, space.cost.T, atol=1e-3 * space.cost.max()):
            raise ArgumentError("$key must be symmetric for barycenters.", key="cost")
        if predictions.soft_labels is not None:  # The rounds have combined the teachers.
            return Targets(torch.from_numpy(mixture(predictions)))
        cost = torch.as_tensor(space.cost, dtype=torch.float64)
        epsilon = 0.0 if self.solver == "pot" else self.relative_reg * (float(cost.max()) or 1.0)
        with rescope_error_key("epsilon", "relative_reg"):
            chunks = iter_chunks(predictions, self.weights)
            probs, count = chunked_barycenters(chunks, cost, epsilon)
        probs = probs.float()
        text = f"{count} of {predictions.num_samples} Wasserstein barycenters did not converge."
        notice = Notice(text, code="barycenter_not_converged", count=count)
        return Targets(probs, notes=(notice,) if count else ())


def _allocate(predictions: Ensemble, shape: Sequence[int]) -> Float32Array:
    """Allocate an array of shape (num_samples, *shape), backed by a temporary file if large."""
    full_shape = (predictions.num_samples, *shape)
    if math.prod(full_shape) <= MAX_IN_MEMORY_FLOATS:
        return np.empty(full_shape, np.float32)
    with TemporaryFile(dir=predictions.scratch_dir) as file:
        array = np.memmap(file, np.float32, "w+", shape=full_shape)
        reserve_space(file)
        return array
