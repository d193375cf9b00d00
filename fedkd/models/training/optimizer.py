"""The optimizer shared by all classifiers."""

import math
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.adamw import adamw

from fedkd.models.bow.sparse_layer import SparseEmbeddingBag

EMBEDDING_LR_SCALE = 100.0
BETAS = (0.9, 0.999)
EPSILON = 1e-8
# In float16, Adam's second moment is zero for gradients below 0.005, so steps are divided by this.
FLOAT16_EPSILON = 1e-3


def _can_fuse(parameter: Tensor) -> bool:
    """Tell whether the fused kernel can update a parameter. It reads memory as one gapless block.

    A slice of a larger tensor has gaps, which a new tensor of its shape lacks.
    """
    is_dense = (
        parameter.is_contiguous() or torch.empty_like(parameter).stride() == parameter.stride()
    )
    return is_dense and parameter.device.type in ("cpu", "cuda", "mps")


def _dense_gradient(parameter: Tensor) -> Tensor:
    """Return a parameter's gradient in its own memory layout, even for ``sparse=True`` layers."""
    gradient = parameter.grad
    assert gradient is not None
    if gradient.is_sparse or gradient.stride() != parameter.stride():
        return torch.empty_like(parameter).copy_(gradient.to_dense())
    return gradient


class _AdamW:
    """PyTorch's functional AdamW, with the interface that ``torch.GradScaler`` needs.

    ``torch.optim.AdamW`` imports ``torch._dynamo``, which takes longer than training most teachers,
    and its bookkeeping doubles the cost of a small model's update.
    """

    def __init__(self, groups: list[dict[str, Any]], weight_decay: float) -> None:
        self.param_groups = groups
        self._weight_decay = weight_decay
        self._parameters = [p for group in groups for p in group["params"]]
        self._fused = all(map(_can_fuse, self._parameters))
        self._step_supports_amp_scaling = self._fused  # skips overflows without synchronizing
        has_float16 = any(p.dtype == torch.float16 for p in self._parameters)
        self._epsilon = FLOAT16_EPSILON if has_float16 else EPSILON
        self._state: dict[Tensor, tuple[Tensor, ...]] = {}
        self.damped: list[Tensor] = []  # see `Optimizer.damp_rare_inputs`

    def state_dict(self) -> list[tuple[Tensor, ...] | None]:
        return [self._state.get(p) for p in self._parameters]

    def load_state_dict(self, state: list[tuple[Tensor, ...] | None]) -> None:
        for p, saved in zip(self._parameters, state, strict=True):
            if saved is not None:
                for tensor, value in zip(self._state_of(p), saved, strict=True):
                    tensor.copy_(value)

    def _state_of(self, p: Tensor) -> tuple[Tensor, ...]:
        """Return a parameter's first moment, second moment and step count."""
        if p not in self._state:
            count = torch.zeros((), dtype=torch.float32, device=p.device if self._fused else "cpu")
            self._state[p] = torch.zeros_like(p), torch.zeros_like(p), count
        return self._state[p]

    def step(self) -> None:
        for weight in self.damped:
            _, second_moment, _ = self._state_of(weight)
            assert weight.grad is not None
            norms = torch.linalg.vector_norm(weight.grad, dim=1, keepdim=True)
            second_moment.addcmul_(norms, norms, value=(1 - BETAS[1]) / weight.shape[1])
        for group in self.param_groups:
            parameters = [p for p in group["params"] if p.grad is not None]
            if not parameters:
                continue
            first, second, counts = map(list, zip(*map(self._state_of, parameters), strict=True))
            adamw(
                parameters,
                list(map(_dense_gradient, parameters)),
                first,
                second,
                [],
                counts,
                fused=self._fused,
                grad_scale=getattr(self, "grad_scale", None),  # both are set by the scaler
                found_inf=getattr(self, "found_inf", None),
                amsgrad=False,
                beta1=BETAS[0],
                beta2=BETAS[1],
                lr=group["lr"],
                weight_decay=self._weight_decay,
                eps=self._epsilon,
                maximize=False,
            )


class Optimizer:
    """AdamW for dense parameters, combined with sparse SGD for embedding tables.

    A :class:`SparseEmbeddingBag` of dimension d uses 100 √d times the AdamW learning rate.

    Args:
        module: The module whose trainable parameters are updated.
        learning_rate: Initial learning rate of AdamW.
        weight_decay: Decoupled weight decay.
        scale_loss: Whether to use the dynamic loss scaling that float16 needs.
        lr_scales: Learning rate multipliers of individual dense parameters.
    """

    def __init__(
        self,
        module: nn.Module,
        learning_rate: float,
        weight_decay: float,
        *,
        scale_loss: bool = False,
        lr_scales: Mapping[nn.Parameter, float] = {},
    ) -> None:
        self._initial_lr = self._learning_rate = learning_rate
        self._weight_decay = weight_decay
        self._tables = [
            child for child in module.modules() if isinstance(child, SparseEmbeddingBag)
        ]
        for table in self._tables:
            table.reset_state()
        self._parameters = [p for p in module.parameters() if p.requires_grad]
        groups: list[Any] = [{"params": [p for p in self._parameters if p not in lr_scales]}]
        groups += [{"params": [p], "scale": scale} for p, scale in lr_scales.items()]
        self._adamw: Any = _AdamW(groups, weight_decay)
        self.scaler = torch.GradScaler(next(module.parameters()).device.type, enabled=scale_loss)

    def state_dict(self) -> tuple[Any, ...]:
        """Return the state for a checkpoint."""
        tables = [(table.sgd_state.squares, table.sgd_state.steps) for table in self._tables]
        return self._learning_rate, self._adamw.state_dict(), self.scaler.state_dict(), tables

    def load_state_dict(self, state: tuple[Any, ...]) -> None:
        """Restore the result of :meth:`state_dict`."""
        self._learning_rate, moments, scaler, tables = state
        self._adamw.load_state_dict(moments)
        self.scaler.load_state_dict(scaler)
        for table, values in zip(self._tables, tables, strict=True):
            table.sgd_state.squares, table.sgd_state.steps = values

    def damp_rare_inputs(self, weight: Tensor) -> None:
        """Add each unit's mean squared gradient to the second moments of all of its weights.

        Adam takes equally large steps for a category of five rows and for one of five thousand, so
        it fits the labels' noise in the rare ones. With a shared term in the denominator, a rare
        input's step grows with its evidence, as in SGD.

        Args:
            weight: A trained layer's weight, shape (num_units, num_inputs).
        """
        self._adamw.damped.append(weight)

    def zero_grad(self) -> None:
        """Reset the gradients."""
        for parameter in self._parameters:
            parameter.grad = None

    @torch.no_grad()
    def step(self) -> None:
        """Update all parameters that have a gradient."""
        for table in self._tables:
            rate = EMBEDDING_LR_SCALE * self._learning_rate * math.sqrt(table.weight.shape[1])
            table.sgd_step(rate, self._learning_rate * self._weight_decay)
        if self._parameters:
            for group in self._adamw.param_groups:
                group["lr"] = self._learning_rate * group.get("scale", 1)
            self.scaler.step(self._adamw)
            self.scaler.update()

    def cosine_anneal(self, step: int, steps: int) -> None:
        """Advance the cosine learning rate schedule after ``step`` out of ``steps`` steps."""
        now, before = (1 + math.cos(math.pi * done / steps) for done in (step, step - 1))
        self._learning_rate *= now / before

    def scale_lr(self, scale: float) -> None:
        """Set the learning rate to ``scale`` times its initial value."""
        self._learning_rate = self._initial_lr * scale


class ProximalSGD(Optimizer):
    """SGD on the loss plus μ/2 ‖w − w₀‖², the local solver of FedAvg (μ = 0) and FedProx.

    ``weights`` shares memory with the module's state and omits its frozen parameters.
    """

    def __init__(self, module: nn.Module, learning_rate: float) -> None:
        super().__init__(module, learning_rate, 0.0)
        trained = {*self._parameters, *(p for table in self._tables for p in table.parameters())}
        self.weights = {
            name: value.detach()
            for name, value in module.state_dict(keep_vars=True).items()
            if value in trained or not isinstance(value, nn.Parameter)
        }

    def reset(self, weights: Mapping[str, Tensor], mu: float = 0.0) -> None:
        """Load the global weights w₀. Call this before the first step of each round.

        Args:
            weights: The global weights, with the names and shapes of ``self.weights``.
            mu: Strength μ of FedProx's proximal term. 0 gives plain SGD.
        """
        loaded = self.weights.values()
        for name, value in self.weights.items():
            # The average of an integer buffer, such as position IDs, can be just below the integer.
            would_truncate = weights[name].is_floating_point() and not value.is_floating_point()
            value.copy_(weights[name].round() if would_truncate else weights[name])
        self._anchors = [(w, w.clone()) for w in loaded if mu and w.is_floating_point()]
        self._shrinkage = 1 - 1 / (1 + self._learning_rate * mu)

    @torch.no_grad()
    def step(self) -> None:
        """Take a proximal gradient step, which is stable for any μ."""
        for table in self._tables:
            table.sgd_step(EMBEDDING_LR_SCALE * self._learning_rate, 0.0, normalize=False)
        for parameter in self._parameters:
            if parameter.grad is not None:
                parameter.sub_(parameter.grad, alpha=self._learning_rate)
        for weight, anchor in self._anchors:
            weight.lerp_(anchor, self._shrinkage)
