"""The output layer of a classifier, its input features, and a linear probe on them."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor, nn

from fedkd._utils.arrays import Int64Array
from fedkd.models.featurized import ModelInputs


def output_layer(module: nn.Module) -> nn.Linear | None:
    """Return the last linear layer outside a Transformers backbone, which may follow its head."""
    prefix = f"{getattr(module, 'base_model_prefix', '')}."
    get_base_model = getattr(module, "get_base_model", None)  # unwraps a PEFT model
    base = module if get_base_model is None else get_base_model()
    named = base.named_modules()
    layers = [m for name, m in named if isinstance(m, nn.Linear) and not name.startswith(prefix)]
    return output_layer_among(layers)


def output_layer_among[LayerT: nn.Module](layers: Sequence[LayerT]) -> LayerT | None:
    """Return the layer that ``find_head`` saw being called last, or else the last one, if any."""
    return max(reversed(layers), key=lambda layer: "is_output" in vars(layer), default=None)


@contextmanager
def capture_inputs(layer: nn.Module) -> Iterator[list[Tensor]]:
    """Record the input of ``layer`` on each forward pass while the context is active."""
    captured: list[Tensor] = []
    handle = layer.register_forward_pre_hook(lambda _, inputs: captured.append(inputs[0]))
    try:
        yield captured
    finally:
        handle.remove()


def pool_features(features: Tensor, inputs: ModelInputs, indices: Int64Array) -> Tensor:
    """Reduce the captured inputs of an output layer to shape (batch_size, dim).

    Causal models apply their head to every token, so the last non-padding token is selected.

    Args:
        features: Captured inputs, shape (batch_size, dim) or (batch_size, num_tokens, dim).
        inputs: The featurized dataset, which has the sequence lengths.
        indices: The batch, as indices into ``inputs``, shape (batch_size,).
    """
    if features.ndim == 2 or inputs.lengths is None:
        return features
    last = torch.from_numpy(np.maximum(inputs.lengths[indices], 1) - 1)
    return features[torch.arange(len(features)), last.to(features.device)]


class LinearProbe(nn.Linear):
    """A stand-in for ``layer`` that standardizes its ``features``, shape (num_samples, dim).

    Pretrained features differ little between texts, so a plain layer would learn very slowly.

    Attributes:
        variance: The mean variance of the standardized features. It is far below 1 if they are
            nearly constant, because such features are not scaled up in full.
    """

    module = property(lambda self: self)

    def __init__(self, layer: nn.Linear, features: Tensor) -> None:
        super().__init__(layer.in_features, layer.out_features, layer.bias is not None)
        self.num_classes = layer.out_features
        device = layer.weight.device
        mean = features.mean(dim=0) * (layer.bias is not None)  # only a bias can absorb the mean
        std = (features - mean).square().mean(dim=0).sqrt()
        floor = 0.1 * features.abs().mean() + 1e-6  # or half-precision rounding would be amplified
        self.mean = mean.to(device)
        self.std = ((std + std.mean()) / 2 + floor).to(device)
        self.variance = float((std.to(device) / self.std).square().mean()) or 1.0
        for weight in self.to(device).parameters():
            weight.data *= 0.01  # not zero, which would keep the subclasses of a class identical

    def forward(self, features: Tensor) -> Tensor:
        """Map raw features, shape (batch_size, dim), to logits, shape (batch_size, num_classes)."""
        return super().forward((features - self.mean) / self.std)

    def features(self, inputs: ModelInputs, indices: Int64Array) -> Tensor:
        """Return the standardized features of ``indices``, shape (batch_size, dim), for L-BFGS."""
        return (inputs.batch(indices)["vectors"].to(self.mean.device) - self.mean) / self.std

    def logits(self, inputs: ModelInputs, indices: Int64Array) -> Tensor:
        """Return logits, shape (batch_size, num_classes), for ``indices``, shape (batch_size,)."""
        return torch.as_tensor(self(inputs.batch(indices)["vectors"].to(self.mean.device)))

    def copy_to(self, layer: nn.Linear) -> None:
        """Make ``layer`` compute the same logits, by folding in the standardization."""
        layer.weight.data = self.weight.data / self.std
        if layer.bias is not None:
            layer.bias.data = self.bias.data - layer.weight.data @ self.mean
