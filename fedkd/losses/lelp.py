"""LELP: distillation with pseudo-subclasses (Loo et al., 2024, arXiv 2409.20449)."""

from dataclasses import dataclass, field
from typing import Self

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.arrays import Float64Array, FloatArray, check_shape, softmax
from fedkd.errors import ArgumentError
from fedkd.losses._inputs import (
    Reduction,
    TensorLike,
    as_float,
    as_probs,
    as_targets,
    as_tensor,
    broadcast,
    check_positive,
    reduce,
    should_check,
)
from fedkd.losses.kd import TemperedLoss, entropy, soften, tempered_cross_entropy
from fedkd.losses.subclass.assignment import SubclassConfig, fit_bases, stack_scores
from fedkd.losses.subclass.basis import Basis, head_directions, project_out


@dataclass
class SubclassProjection:
    """Split each class into pseudo-subclasses by PCA of one teacher's embeddings.

    This produces the subclass targets of :func:`lelp_loss` (Loo et al., 2024, sections 3.1 and
    3.2). Classes with few samples get fewer subclasses, and the unused ones have probability 0.

    Attributes:
        num_subclasses: Number of subclasses per class.
        beta: Softmax temperature of the standardized PCA scores.
        seed: Seed of the random rotation that evens out the variances of the PCA axes.

    Example:
        >>> embeddings, labels = torch.randn(40, 8), torch.arange(40) % 2
        >>> SubclassProjection(3).fit(embeddings, labels).transform(embeddings).shape
        torch.Size([40, 2, 3])
    """

    num_subclasses: int = 5
    beta: float = 0.25
    seed: int = 0
    _bases: list[Basis] = field(default_factory=list, init=False, repr=False, compare=False)

    def fit(
        self, embeddings: TensorLike, targets: TensorLike, head_weight: TensorLike | None = None
    ) -> Self:
        """Fit a PCA to each class's teacher embeddings to define its LELP pseudo-subclasses.

        Args:
            embeddings: Inputs of the teacher's last layer, shape (num_samples, dim).
            targets: Probabilities, shape (num_samples, num_classes), or integer class indices.
            head_weight: Weight of that layer, shape (num_classes, dim). If given, the directions
                that the class probabilities already describe are projected out, as in the paper.

        Raises:
            ValueError: If shapes mismatch, an input is not finite or ``dim`` is too small.
        """
        check_positive(num_subclasses=self.num_subclasses, beta=self.beta)
        features, targets = _as_matrix("embeddings", embeddings), as_tensor("targets", targets)
        (num_samples, dim), num_classes = features.shape, 1
        check_shape("targets", targets.shape, (max(1, num_samples), *targets.shape[1:2]))
        directions = np.zeros((0, dim))
        if head_weight is not None:
            head = _as_matrix("head_weight", head_weight, dim)
            directions, num_classes = head_directions(head), max(2, len(head))
        elif targets.dim() == 2:
            num_classes = targets.shape[1]
        elif not targets.is_floating_point():
            num_classes = max(1, int(targets.max()) + 1)
        if self.num_subclasses > dim - len(directions):
            message = f"$key is $value, but only {dim - len(directions)} dimensions are available."
            raise ArgumentError(message, key="num_subclasses", value=self.num_subclasses)
        like = torch.empty(0, num_classes, dtype=torch.float64)
        membership = as_targets(targets, like, check=True).numpy()
        split = SubclassConfig(self.num_subclasses, self.beta, seed=self.seed)
        self._directions = directions
        self._bases = fit_bases(project_out(features, directions), membership, split, "")
        return self

    def transform[Embeddings: (Tensor, FloatArray)](self, embeddings: Embeddings) -> Embeddings:
        """Return p(pseudo-subclass | class), shape (num_samples, num_classes, num_subclasses).

        Args:
            embeddings: The teacher's embeddings, shape (num_samples, embedding_dim).

        Raises:
            ValueError: If :meth:`fit` has not been called, or an argument is invalid.
        """
        if not self._bases:
            raise ArgumentError("Call `fit` before `transform`.", code="not_fitted")
        features = _as_matrix("embeddings", embeddings, self._directions.shape[1])
        features = project_out(features, self._directions)
        scores = [basis.scores(features) for basis in self._bases]
        probs = softmax(stack_scores(scores, self.num_subclasses), self.beta)
        if isinstance(embeddings, Tensor):
            return embeddings.new_tensor(probs, dtype=torch.result_type(embeddings, 1.0))
        return probs

    def fit_transform[Embeddings: (Tensor, FloatArray)](
        self, embeddings: Embeddings, targets: TensorLike, head_weight: TensorLike | None = None
    ) -> Embeddings:
        """Call ``fit(embeddings, targets, head_weight)``, and then ``transform(embeddings)``."""
        return self.fit(embeddings, targets, head_weight).transform(embeddings)


def lelp_loss(
    logits: Tensor,
    targets: TensorLike,
    subclass_probs: TensorLike,
    *,
    temperature: float = 1.0,
    reduction: Reduction = "mean",
    validate_args: bool = True,
) -> Tensor:
    """Compute the LELP loss of a student with one output per class and subclass.

    With p^τ = softmax(log p / τ), the loss is τ² KL(p^τ ⊗ r ‖ softmax(f / τ)) (Loo et al., 2024,
    section 3). To predict, use the class logits a = τ logsumexp_s(f / τ). With one head per
    teacher, both are averaged over the heads.

    Args:
        logits: Student outputs f, shape (batch_size, num_classes, num_subclasses) or
            (batch_size, num_teachers, num_classes, num_subclasses).
        targets: Teacher probabilities p at temperature 1, broadcastable to
            (batch_size, num_classes), or integer class indices, shape (batch_size,).
        subclass_probs: Probabilities r from :class:`SubclassProjection`, shaped like ``logits``.
            Batch and teacher axes of size 1 are broadcast.
        temperature: Softmax temperature τ.
        reduction: ``mean`` or ``sum`` over samples, or ``none`` for shape (batch_size,).
        validate_args: Whether to check the values of tensors, which waits for their GPU.

    Raises:
        ValueError: If shapes mismatch, logits are not finite or targets are not probabilities.

    Example:
        >>> lelp_loss(torch.zeros(1, 2, 2), [[0.5, 0.5]], [[[1.0, 0.0], [0.0, 1.0]]])
        tensor(0.6931)
    """
    check_positive(temperature=temperature)
    check = should_check(logits, validate_args)
    logits = as_float("logits", logits, check=check)
    r = as_probs("subclass_probs", subclass_probs, logits, check=check)
    if logits.dim() not in (3, 4) or logits.dim() != r.dim():
        message = "$key and `subclass_probs` must both have 3 or 4 axes, but have shapes $value."
        hint = "Reshape flat outputs with `logits.unflatten(1, (num_classes, num_subclasses))`."
        raise ArgumentError(message, key="logits", value=(logits.shape, r.shape), hint=hint)
    check_shape("subclass_probs", r.shape, (*r.shape[:-2], *logits.shape[-2:]))
    r = broadcast("subclass_probs", r, logits.shape)
    if logits.dim() == 3:
        logits, r = logits[:, None], r[:, None]
    like = logits[:, 0, :, 0]
    probs = broadcast("targets", as_targets(targets, like, check=check), like.shape)
    p = soften(probs, temperature)
    q = p[:, None, :, None] * r / r.shape[1]
    within = (p * entropy(r).mean(dim=1)).sum(dim=1)
    losses = joint_cross_entropy(logits, q, temperature) - temperature**2 * (entropy(p) + within)
    return reduce(losses, reduction)


class LELPLoss(TemperedLoss):
    """The module form of :func:`lelp_loss`.

    Args:
        temperature: Softmax temperature τ.
        reduction: ``mean`` or ``sum`` over samples, or ``none``.
        validate_args: Whether to check the values of tensors, which waits for their GPU.

    Example:
        >>> LELPLoss()(torch.zeros(1, 2, 2), [[0.5, 0.5]], [[[1.0, 0.0], [0.0, 1.0]]])
        tensor(0.6931)
    """

    def forward(self, logits: Tensor, targets: TensorLike, subclass_probs: TensorLike) -> Tensor:
        """Compute :func:`lelp_loss`.

        Args:
            logits: Student logits, shape (batch_size, ..., num_classes, num_subclasses).
            targets: The teacher's class probabilities, as in :func:`lelp_loss`.
            subclass_probs: p(pseudo-subclass | class), from :class:`SubclassProjection`.
        """
        return lelp_loss(
            logits,
            targets,
            subclass_probs,
            temperature=self.temperature,
            reduction=self.reduction,
            validate_args=self.validate_args,
        )


def joint_cross_entropy(logits: Tensor, q: Tensor, temperature: float) -> Tensor:
    """Return each sample's LELP cross-entropy, using one softmax over all pseudo-subclasses.

    Args:
        logits: Student outputs, shape (batch_size, num_heads, num_classes, num_subclasses).
        q: Softened subclass targets with the shape of ``logits``.
        temperature: Softmax temperature.

    Returns:
        Losses of shape (batch_size,) (Loo et al., 2024).
    """
    losses = tempered_cross_entropy(logits.flatten(2), q.flatten(2), temperature, "none")
    return temperature**2 * losses.sum(dim=1)


def _as_matrix(key: str, value: TensorLike, dim: int | None = None) -> Float64Array:
    matrix = as_float(key, value, check=True)
    check_shape(key, matrix.shape, (len(matrix), dim or matrix.shape[-1]))
    return matrix.detach().cpu().double().numpy()
