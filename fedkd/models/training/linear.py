"""Full-batch L-BFGS for linear classifiers on frozen features, with any differentiable loss.

For n samples, K outputs and initial weights W₀, the objective is::

    mean loss + λ s² / 2n · ‖W − W₀‖²,    λ = l2_strength / K

where s² is the mean squared norm of the features, so that their scale does not matter. This is a
Gaussian prior whose variance grows with K, since telling more classes apart takes larger weights.
A warm start is the mean of the prior, so it is not forgotten.
"""

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from scipy import sparse
from torch import Tensor, nn

from fedkd._utils.arrays import Int64Array
from fedkd._utils.gradient_steps import count_steps
from fedkd.errors import Notice
from fedkd.models.base import Classifier
from fedkd.models.bow.sparse_layer import BIAS_FEATURE
from fedkd.models.featurized import ModelInputs
from fedkd.models.head import LinearProbe
from fedkd.models.shallow import (
    MAX_LBFGS_ITERATIONS,
    MAX_LBFGS_PARAMETERS,
    DenseClassifier,
    DenseNetwork,
    ShallowModel,
)
from fedkd.models.training.checkpoints import copy_weights
from fedkd.models.training.feature_matrices import (
    feature_matrix,
    multiply,
    root_mean_square_norm,
    transpose,
)

HISTORY_SIZE = 5
ITERATIONS_PER_EPOCH = 4  # between checks for convergence and early stopping
TOLERANCE = 0.001  # converged if an epoch adds less than this fraction to the total decrease
TOLERANCE_CHANGE = 1e-15  # PyTorch also compares it with the squared norm of the first gradient
PATIENCE = 2  # epochs
SCALING = 1.1
MAX_SCALINGS = 7  # at most doubles the logits, since a validation set can be tiny
SINGLE_CLASS_ODDS = 1000
MAX_LINE_SEARCH_EVALUATIONS = 10
FIRST_LOGIT_CHANGE = 1.0  # the largest one, at the first trial of the first line search
ROUNDING_ERROR = 1e-5  # of float32 gradients, relative to the largest
MAX_CHUNK_LOGITS = 2**18  # the logits of a chunk, and the loss's temporaries, stay in the CPU cache


def fit_single_class(classifier: Classifier, label: Int64Array) -> bool:
    """If all labels, shape (num_samples,), are equal, make a classifier always predict that class.

    Returns:
        Whether it did, so that there is nothing to train. Pretrained networks are left alone.
    """
    classes = np.unique(label)
    if len(classes) != 1 or classes[0] < 0 or not isinstance(classifier, DenseClassifier):
        return False
    weight, bias = (p.detach().zero_() for p in classifier.as_dense().layers[-1].parameters())
    bias[classes[0]] = math.log(SINGLE_CLASS_ODDS * max(1, len(weight) - 1))
    return True


def fit_linear(
    classifier: Classifier,
    inputs: ModelInputs,
    loss: Callable[[Tensor, Tensor], Tensor],
    indices: Int64Array,
    settings: ShallowModel,
    *,
    val_loss_fn: Callable[[], float],
) -> tuple[list[float], int, tuple[str, ...]] | None:
    """Fit a linear classifier in place, until it converges or its validation loss stops falling.

    Args:
        classifier: The classifier to train.
        inputs: The featurized dataset.
        loss: Maps logits and sample indices to the mean batch loss.
        indices: The samples to train on, shape (num_train,).
        settings: The L2 penalty and ``max_steps``, a limit on the iterations that replaces early
            stopping. The objective then takes the place of the validation loss.
        val_loss_fn: Computes the validation loss.

    Returns:
        The loss before training and after each epoch, the index of the kept weights' loss, and
        warnings. None if L-BFGS does not apply or found nothing better than the initial weights,
        which are then unchanged, so that the caller can fall back to minibatches.
    """
    network = _linear_network(classifier)
    if network is None:
        return None
    solver = _Solver(network, inputs, loss, indices, settings.l2_strength)

    def evaluate() -> float:
        return solver.objective if settings.max_steps else val_loss_fn()

    objectives = [solver.objective]
    losses = [evaluate()]
    if not math.isfinite(objectives[0] + losses[0]):
        return None
    best = 0
    weights = copy_weights(classifier.module)
    warnings: tuple[str, ...] = ()
    limit = settings.max_steps or MAX_LBFGS_ITERATIONS
    for done in range(0, limit, ITERATIONS_PER_EPOCH):
        solver.run(min(ITERATIONS_PER_EPOCH, limit - done))
        objectives.append(solver.objective)
        losses.append(evaluate())
        if losses[-1] < losses[best]:
            best = len(losses) - 1
            weights = copy_weights(classifier.module)
        gain = objectives[-2] - objectives[-1]
        is_converging = gain > TOLERANCE * (objectives[0] - objectives[-1])  # False for NaN
        if not is_converging or len(losses) > best + PATIENCE:
            break
    else:
        if limit >= MAX_LBFGS_ITERATIONS:  # a lower limit is meant to stop early
            message = f"L-BFGS did not converge in {limit} iterations. Try `solver = 'sgd'`."
            warnings = (Notice(message, code="solver_not_converged"),)
    classifier.module.load_state_dict(weights, strict=False)
    if not best:
        return None
    if not settings.max_steps:
        losses[best] = _undo_shrinkage(network, val_loss_fn, losses[best])
    return losses, best, warnings


def _undo_shrinkage(network: DenseNetwork, val_loss_fn: Callable[[], float], loss: float) -> float:
    """Scale up the logits while that lowers the validation ``loss``, and return its new value.

    The regularization that is best for accuracy leaves a classifier underconfident.
    """
    weights = [weight.detach() for weight in network.layers.parameters()]
    for _ in range(MAX_SCALINGS):
        torch._foreach_mul_(weights, SCALING)
        if not (scaled_loss := val_loss_fn()) < loss:
            torch._foreach_div_(weights, SCALING)
            break
        loss = scaled_loss
    return loss


def _linear_network(classifier: Classifier) -> DenseNetwork | None:
    """Return a classifier as one linear layer, or None if it is deeper or too large for L-BFGS."""
    # The solver centers the features, which takes a bias. The head of a causal model has none.
    if isinstance(classifier, LinearProbe) and classifier.bias is not None:
        return DenseNetwork(nn.Sequential(classifier), classifier.features)
    if not isinstance(classifier, DenseClassifier):
        return None
    network = classifier.as_dense()
    size = sum(weight.numel() for weight in network.layers.parameters())
    return network if len(network.layers) == 1 and size <= MAX_LBFGS_PARAMETERS else None


class _LBFGS(torch.optim.LBFGS):
    """PyTorch's L-BFGS, without the import of ``torch._dynamo``, which takes seconds."""

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        self.param_groups.append(self.defaults | param_group)


class _Solver:
    """Minimizes the module's objective, a few iterations at a time, updating the layer in place.

    Args:
        network: The result of :func:`_linear_network`.
        inputs: The featurized dataset.
        loss: Maps logits and sample indices to the mean batch loss.
        indices: The samples to train on, shape (num_train,).
        l2_strength: Strength of the L2 penalty.

    Attributes:
        objective: The current value of the objective.
    """

    def __init__(
        self,
        network: DenseNetwork,
        inputs: ModelInputs,
        loss: Callable[[Tensor, Tensor], Tensor],
        indices: Int64Array,
        l2_strength: float,
    ) -> None:
        (layer,) = network.layers
        assert isinstance(layer, nn.Linear)
        self._loss = loss
        self._num_samples = len(indices)
        self._weight = layer.weight.detach().T
        self._bias = layer.bias.detach()
        self._initial_weight = self._weight.clone(memory_format=torch.contiguous_format)
        self._initial_bias = self._bias.clone()
        num_chunks = math.ceil(len(indices) * layer.out_features / MAX_CHUNK_LOGITS)
        self._rows = torch.from_numpy(indices).tensor_split(min(num_chunks, len(indices)))
        matrices = [feature_matrix(network, inputs, rows.numpy()) for rows in self._rows]
        self._initial_logits = [self._initial_bias] * len(matrices)
        if self._initial_weight.any():
            self._initial_logits = [
                multiply(matrix, self._initial_weight) + self._bias for matrix in matrices
            ]
        self._scale = root_mean_square_norm(matrices)  # The basis preserves norms.
        self._basis = None
        # Projecting takes as long as 15 products. Its shorter vectors make up for that only if the
        # history of L-BFGS is larger than the data.
        history_size = HISTORY_SIZE * layer.weight.numel()
        if sparse.issparse(matrices[0]) and history_size > sum(matrix.nnz for matrix in matrices):
            self._basis = _update_basis(sparse.vstack(matrices, format="csr"))
            matrices = [_project(matrix, self._basis) for matrix in matrices]
        self._matrices = [(matrix, transpose(matrix, layer.out_features)) for matrix in matrices]
        # Centering speeds up convergence, because embeddings share a large common component.
        sums = [torch.as_tensor(matrix.sum(0)) for matrix in matrices]
        self._mean = torch.stack(sums).sum(dim=0) / len(indices)
        self._penalty = l2_strength / layer.out_features / len(indices)
        # Under a softmax, two classes have opposite gradients, so one column can stand for both.
        self._signs = None
        if layer.out_features == 2 and self._has_opposite_errors():
            self._signs = self._mean.new_tensor([[1, -1]]) / math.sqrt(2)
        num_columns = layer.out_features if self._signs is None else 1
        # The change of the weights on standardized features. The last row is that of the bias.
        self._update = self._mean.new_zeros(len(self._mean) + 1, num_columns)
        self._optimizer = _LBFGS(
            [self._update],
            history_size=HISTORY_SIZE,
            line_search_fn="strong_wolfe",
            tolerance_grad=0,  # Absolute tolerances do not suit a million sparse features.
            tolerance_change=TOLERANCE_CHANGE,
        )
        self._last = self._update.clone(), *self._evaluate()
        self.objective = self._last[1]

    def run(self, num_iterations: int) -> None:
        """Continue for ``num_iterations``, or until the line search makes no progress."""
        if not self._optimizer.state:
            self._iterate(1, self._first_learning_rate())
            num_iterations -= 1
        if num_iterations:
            self._iterate(num_iterations, 1.0)
        self.objective = self._closure()
        change = self._update[:-1]
        if self._basis is not None:
            change = multiply(self._basis, change)
        change = self._expand(change)
        self._weight.copy_(torch.add(self._initial_weight, change, alpha=1 / self._scale))
        self._bias.copy_(
            self._initial_bias + self._expand(self._bias_change(self._update)[None])[0]
        )

    def _expand(self, columns: Tensor) -> Tensor:
        """Map shape (num_rows, num_columns) to one column per output."""
        return columns if self._signs is None else columns * self._signs

    def _has_opposite_errors(self) -> bool:
        """Whether each sample's gradients for two outputs cancel at the initial weights."""
        for rows, initial in zip(self._rows, self._initial_logits, strict=True):
            _, errors = self._errors(initial.expand(len(rows), 2).clone(), rows)
            if not errors.sum(dim=1).abs().max() <= ROUNDING_ERROR * errors.abs().max():
                return False
        return True

    def _errors(self, logits: Tensor, rows: Tensor) -> tuple[float, Tensor]:
        """Return some samples' part of the mean loss, and its gradient in their ``logits``."""
        with torch.enable_grad():
            loss = self._loss(logits.requires_grad_(), rows) * (len(rows) / self._num_samples)
        return float(loss.detach()), torch.autograd.grad(loss, logits)[0]

    def _iterate(self, num_iterations: int, learning_rate: float) -> None:
        max_eval = num_iterations + MAX_LINE_SEARCH_EVALUATIONS
        group = self._optimizer.param_groups[0]
        group.update(max_iter=num_iterations, max_eval=max_eval, lr=learning_rate)
        state = self._optimizer.state[self._update]
        earlier = state.get("n_iter", 0)
        self._optimizer.step(self._closure)  # type: ignore[no-untyped-call]
        count_steps(state["n_iter"] - earlier - 1)  # The call itself has counted as one step.

    def _first_learning_rate(self) -> float:
        """Return the learning rate at which the first step changes the logits noticeably.

        PyTorch's first step has an L1 norm of at most 1. With many features and a good warm start,
        that changes the objective by less than its rounding error, and the line search gives up.
        """
        gradient = self._last[2]
        shift = self._bias_change(gradient)
        changes = (multiply(matrix, gradient[:-1]) for matrix, _ in self._matrices)
        logits = (self._expand(change / self._scale + shift) for change in changes)
        largest = max(float(change.abs().max()) for change in logits)
        norm = float(gradient.abs().sum())
        return FIRST_LOGIT_CHANGE * max(1.0, norm) / largest if largest else 1.0

    def _bias_change(self, update: Tensor) -> Tensor:
        return BIAS_FEATURE * update[-1] - self._mean @ update[:-1] / self._scale

    def _closure(self) -> float:
        # Each `step` starts with the point at which the previous one has ended.
        if not torch.equal(self._last[0], self._update):
            self._last = self._update.clone(), *self._evaluate()
        _, objective, self._update.grad = self._last
        return objective

    def _evaluate(self) -> tuple[float, Tensor]:
        """Return the objective at the current update, and its gradient."""
        update = self._update
        shift = self._bias_change(update)
        gradient = self._penalty * update
        objective = float(gradient.flatten() @ update.flatten()) / 2
        weight_gradient = gradient[:-1]
        bias_gradient = torch.zeros_like(shift)
        chunks = zip(self._rows, self._matrices, self._initial_logits, strict=True)
        for rows, (matrix, transposed), initial in chunks:
            change = torch.add(shift, multiply(matrix, update[:-1]), alpha=1 / self._scale)
            loss, errors = self._errors(initial + self._expand(change), rows)
            if self._signs is not None:
                errors = errors @ self._signs.T
            objective += loss
            weight_gradient.add_(multiply(transposed, errors), alpha=1 / self._scale)
            bias_gradient += errors.sum(dim=0)
        weight_gradient.addmm_(self._mean[:, None], bias_gradient[None], alpha=-1 / self._scale)
        gradient[-1].add_(bias_gradient, alpha=BIAS_FEATURE)
        return objective, gradient


def _update_basis(features: sparse.csr_array) -> sparse.csr_array:
    """Return orthonormal columns that span all rows of ``features``, shape (num_features, dim).

    Every gradient is a combination of the rows, so L-BFGS takes the same steps in this basis. The
    features that occur in only one sample, which most words do, share one column per sample. Each
    feature has exactly one entry, which is zero if no sample has it.
    """
    num_features = features.shape[1]
    counts = np.bincount(features.indices, minlength=num_features)
    common = np.flatnonzero(counts > 1)
    entries = np.flatnonzero((counts == 1).take(features.indices) & (features.data != 0))
    samples = np.searchsorted(features.indptr, entries, side="right")
    owners, owner = np.unique(samples, return_inverse=True)
    rare = features.data[entries].astype(np.float64)

    values = (counts > 1).astype(features.dtype)
    values[features.indices[entries]] = rare / np.sqrt(np.bincount(owner, rare * rare))[owner]
    columns = np.zeros(num_features, np.int32)
    columns[common] = np.arange(len(common))
    columns[features.indices[entries]] = len(common) + owner
    offsets = np.arange(num_features + 1, dtype=np.int32)
    shape = num_features, max(1, len(common) + len(owners))
    return sparse.csr_array((values, columns, offsets), shape=shape)


def _project(matrix: sparse.csr_array, basis: sparse.csr_array) -> sparse.csr_array:
    """Return ``matrix @ basis`` without summing duplicate entries, which takes most of its time."""
    values = matrix.data * basis.data.take(matrix.indices)
    arrays = values, basis.indices.take(matrix.indices), matrix.indptr
    return sparse.csr_array(arrays, shape=(matrix.shape[0], basis.shape[1]))
