"""Calling a user's module as a classifier, and inspecting its layers by a forward pass."""

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import torch
from safetensors.torch import save_model
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from fedkd._utils.arrays import AnyArray, Int64Array
from fedkd._utils.files import write_json
from fedkd.data.types.array import OUT_OF_RANGE, is_in_range
from fedkd.errors import ArgumentError, ArgumentTypeError
from fedkd.models.base import DEFAULT_BATCH_SIZE
from fedkd.models.determinism import fork_rng
from fedkd.models.device import module_device
from fedkd.models.featurized import LazyRows, even_batches
from fedkd.models.hardware import is_out_of_memory
from fedkd.models.modules.copying import copy_module, isolated
from fedkd.models.serialization import WEIGHTS_FILE
from fedkd.models.training.evaluation import EVAL_BATCH_SIZE

logger = logging.getLogger(__name__)

TRANSFORMER_STUDENT = "`{'model': 'transformer', 'name': DIRECTORY_OR_HUB_ID}`"
TOLERANCE = 1e-5


@dataclass(frozen=True)
class RawInputs:
    """Texts, or a numeric array of shape (num_samples, ...), that need no featurizer."""

    values: list[str] | AnyArray | LazyRows
    lengths: None = None

    def __len__(self) -> int:
        return len(self.values)

    def batch(self, indices: Int64Array) -> Any:
        """Return a copy of the samples at ``indices``.

        Args:
            indices: Sample indices, shape (batch_size,).
        """
        values = self.values
        return [values[i] for i in indices] if isinstance(values, list) else values[indices]


def to_batch(module: nn.Module, batch: Any, key: str) -> Any:
    """Return a list of texts as it is, and copy an array to a tensor on the module's device."""
    if not isinstance(batch, list):
        batch = np.asarray(batch)
        if not is_in_range(batch).all():
            message = f"The inputs of $key contain {OUT_OF_RANGE}."
            raise ArgumentError(message, key=key, code="not_finite")
        batch = torch.from_numpy(batch.copy())
        like = next(module.parameters(), torch.empty(0))
        batch = batch.to(like.device, like.dtype if batch.is_floating_point() else None)
    return batch


def call_module(module: nn.Module, batch: Any, key: str) -> Any:
    """Return a module's output for a list of texts or an array, which is moved to its device."""
    batch = to_batch(module, batch, key)
    try:
        return module(batch)
    except (TypeError, AttributeError, RuntimeError) as error:
        if is_out_of_memory(error):
            raise
        by_name = TRANSFORMER_STUDENT if key == "student" else "its pipeline, directory or Hub ID"
        hint = f"For texts, tokenize in `forward`. For a Transformers model, pass {by_name}."
        hint = hint if isinstance(batch, list) else f"The batch is {batch.dtype}, {batch.shape}."
        has_floats = isinstance(batch, Tensor) and batch.is_floating_point()
        embeds = any(isinstance(part, nn.Embedding | nn.EmbeddingBag) for part in module.modules())
        if has_floats and embeds:
            hint += " Pass token IDs as an integer `torch.tensor`: NumPy rows are read as a table."
        if "device" in str(error):
            hint += f" The module is on {module_device(module)}, which `run.device`, "
            hint += "FEDKD_DEVICE or the `device` of `distill` can change."
        raise ArgumentTypeError("$key failed: $value.", key=key, value=error, hint=hint) from error


def forward(module: nn.Module, batch: Any, key: str) -> Tensor:
    """Like :func:`call_module`, but require logits of shape (batch_size, num_classes)."""
    output = call_module(module, batch, key)
    logits = getattr(output, "logits", output)
    if not isinstance(logits, Tensor) or logits.shape[:-1] != (len(batch),):
        message = "$key must return logits of shape (batch_size, num_classes), got $value."
        raise ArgumentError(message, key=key, value=getattr(logits, "shape", type(logits).__name__))
    return logits


def split_batches(samples: Any, batch_size: int) -> Iterator[Any]:
    """Slice a list or an array into batches for inference, of at most ``batch_size`` samples."""
    for rows in even_batches(np.arange(len(samples)), min(batch_size, EVAL_BATCH_SIZE)):
        yield samples[int(rows[0]) : int(rows[-1]) + 1]


def eval_logits(module: nn.Module, inputs: Any, key: str, batch_size: int) -> Tensor:
    """Return a module's logits in evaluation mode, and refuse outputs that are probabilities."""
    batches = split_batches(inputs, batch_size)
    with evaluation_mode(module), torch.no_grad():
        logits = torch.cat([forward(module, batch, key).cpu().double() for batch in batches])
    if logits.min() >= 0 and (logits.sum(dim=1) - 1).abs().max() < 5e-3:
        message = "$key must return logits, but it returns probabilities. Remove its softmax."
        raise ArgumentError(message, key=key, code="not_logits")
    return logits


@contextmanager
def evaluation_mode(module: nn.Module) -> Iterator[None]:
    """Put a module in evaluation mode, and restore the mode of each of its layers afterward."""
    modes = {child: child.training for child in module.modules()}
    with suppress(NotImplementedError):  # An exported module has the mode that it was saved in.
        module.eval()
    try:
        yield
    finally:
        for child, mode in modes.items():
            child.training = mode


def check_registered(module: nn.Module, batch: Any, key: str) -> None:
    """Raise :class:`ArgumentError` if the logits depend on weights that no optimizer would get."""
    with evaluation_mode(module), fork_rng(0, module_device(module)), torch.enable_grad():
        # A tensor that each call creates anew, such as an LSTM's initial state, is not a weight.
        first, second = (_gradient_leaves(forward(module, batch, key)) for _ in range(2))
    unregistered = (first & second) - {*module.parameters(), *module.buffers()}
    if unregistered:
        raise ArgumentError(
            "$key uses weights of the shapes $value that are not among the module's "
            "`parameters()`, so they would be neither trained nor saved.",
            key=key,
            value=sorted(tuple(weight.shape) for weight in unregistered),
            code="unregistered_weights",
            hint="Reach every layer through `self`, and use `nn.ModuleList`, `nn.ModuleDict` or "
            "`nn.Parameter` instead of a list, dict or tensor. Call `requires_grad_(False)` on "
            "those that should stay fixed.",
        )


def _gradient_leaves(output: Tensor) -> set[Tensor]:
    """Return the tensors in which a backward pass from ``output`` would accumulate gradients."""
    nodes = set()
    pending = [output.grad_fn]
    while pending:
        node = pending.pop()
        if node is not None and node not in nodes:
            nodes.add(node)
            pending += [parent for parent, _ in node.next_functions]
    return {node.variable for node in nodes if hasattr(node, "variable")}


def _freeze_statistics(module: nn.Module) -> None:
    """Stop the updates of running statistics in each submodule whose parameters are all frozen."""
    if any(weight.requires_grad for weight in module.parameters()):
        for child in module.children():
            _freeze_statistics(child)
    elif list(module.parameters()):
        for layer in _normalization_layers(module):
            layer.eval()


def _normalization_layers(module: nn.Module) -> list[nn.Module]:
    """Return the batch and instance normalization layers, even those in TorchScript."""
    return [layer for layer in module.modules() if "running_mean" in layer._buffers]


@dataclass(frozen=True)
class ModuleClassifier:
    """Adapter from a user's PyTorch module to the ``Classifier`` protocol.

    Attributes:
        num_classes: Number of output logits.
        module: The module.
        max_batch_size: The most samples that it gets at once in inference. This is its
            ``batch_size`` in training, the only size that is known to fit in memory.
        uses_device: Whether it computes on the default device, instead of where it is.
    """

    error_key: ClassVar[str] = "student"

    num_classes: int
    module: nn.Module
    max_batch_size: int = field(default=DEFAULT_BATCH_SIZE, kw_only=True)
    uses_device: bool = field(default=False, kw_only=True)

    @property
    def takes_raw_inputs(self) -> bool:
        """Whether the module does its own preprocessing. That of a subclass reads typed inputs."""
        return type(self) is ModuleClassifier

    def featurize(self, inputs: Any) -> RawInputs:
        """Wrap the inputs without preprocessing, for a user-defined ``nn.Module`` student."""
        return inputs if isinstance(inputs, RawInputs) else RawInputs(inputs)

    @property
    def weights(self) -> dict[str, Tensor]:
        """The module's own parameters and buffers, named as if it were not compiled."""
        weights = dict(self.module.state_dict())
        _remove_compile_prefix(self.module, weights)
        return weights

    def load_weights(self, weights: Mapping[str, Tensor]) -> None:
        """Overwrite :attr:`weights` with tensors of the same shapes, and end in evaluation mode."""
        for name, tensor in self.weights.items():
            tensor.copy_(weights[name])
        # Some layers, such as LeViT's attention, cache values of the old weights until `train()`.
        self.module.train()
        self.module.eval()

    def logits(self, inputs: RawInputs, indices: Int64Array) -> Tensor:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes)."""
        self.set_normalization_modes(len(indices))
        return forward(self.module, inputs.batch(indices), self.error_key)

    def set_normalization_modes(self, batch_size: int) -> None:
        """In training, make the normalization layers that cannot train use running statistics.

        These are the frozen ones, and batch normalization on a single sample. A layer that the
        module's own ``train()`` keeps in evaluation mode stays there.
        """
        if not self.module.training:
            return
        layers = _normalization_layers(self.module)
        if any(layer.training for layer in layers):
            _freeze_statistics(self.module)
        for layer in layers:
            if vars(layer).pop("skipped_last_batch", False):
                layer.train()
            if batch_size == 1 and layer.training and isinstance(layer, _BatchNorm):
                layer.eval()
                vars(layer)["skipped_last_batch"] = True

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the weights for ``safetensors.torch.load_model``, and the class names."""
        folder.mkdir(parents=True, exist_ok=True)
        with self.module.register_state_dict_post_hook(_remove_compile_prefix):  # type: ignore[no-untyped-call]  # untyped in PyTorch
            save_model(self.module, str(folder / WEIGHTS_FILE))
        write_json(folder / "classes.json", {"class_names": list(class_names)})


class IsolatedClassifier(ModuleClassifier):
    """A module that remembers nothing from one batch to the next, not even that it failed."""

    def logits(self, inputs: RawInputs, indices: Int64Array) -> Tensor:
        """Return logits of shape (batch_size, num_classes), which are NaN if the module raises."""
        with isolated(self.module) as module:
            try:
                return forward(module, inputs.batch(indices), "student")
            except Exception as error:
                # Test rows are not clipped, so one can be outside an embedding table. Under DP, it
                # must not remove all other rows from the evaluation.
                logger.warning("The student failed on a test sample: %s", error)
                return torch.full((len(indices), self.num_classes), torch.nan)


def _remove_compile_prefix(module: nn.Module, weights: dict[str, Tensor], *_: object) -> None:
    """Name the weights as if neither the module nor its children were wrapped by the compiler."""
    for key in list(weights):
        weights[key.replace("_orig_mod.", "")] = weights.pop(key)


@torch.no_grad()
def find_head(module: nn.Module, samples: Any) -> nn.Sequential | None:
    """Return the linear layers with ReLUs between them in which a module ends, if it does.

    This also marks the last one for ``output_layer``, since layers may be defined in any order.
    """
    calls: list[tuple[nn.Linear, Tensor]] = []

    def record(layer: nn.Linear, inputs: tuple[Tensor, ...]) -> None:
        if inputs:
            calls.append((layer, inputs[0]))

    with ExitStack() as hooks:
        for child in module.modules():
            if isinstance(child, nn.Linear):
                hooks.enter_context(child.register_forward_pre_hook(record))
        expected = forward(module, samples, "forward").log_softmax(dim=1)
    called = [layer for layer, _ in calls]
    if called:
        vars(called[-1])["is_output"] = True
    for start, (_, features) in enumerate(calls):
        layers = called[start:]
        if all(_is_plain(layer) and called.count(layer) == 1 for layer in layers):
            head = nn.Sequential(*[part for layer in layers for part in (nn.ReLU(), layer)][1:])
            with suppress(RuntimeError):  # The layers' sizes do not match.
                if _is_close(head(features).log_softmax(dim=-1), expected):
                    return head
    return None


@torch.no_grad()
def find_row_mixing(module: nn.Module, samples: Any) -> list[str]:
    """Name the layers, or else "forward", through which samples affect each other in training.

    Privacy does not rest on this, since DP-SGD passes each record alone through an ``isolated``
    copy. But such a module would then not compute what it was designed to.
    """
    module = copy_module(module)
    module.train()
    _freeze_statistics(module)
    names = [
        f"{name} ({type(layer).__name__})"
        for name, layer in module.named_modules()
        if _uses_batch_statistics(layer)
    ]

    def first_logits(batch: Any) -> Tensor:
        with fork_rng(0, next(module.parameters()).device):  # the same dropout masks
            return forward(copy_module(module), batch, "forward")[0]

    repeated = samples.copy()
    repeated[1] = samples[0]
    if names or _is_close(first_logits(samples), first_logits(repeated)):
        return names
    return ["forward"]


def _uses_batch_statistics(layer: nn.Module) -> bool:
    """Whether a layer, in its current mode, normalizes by or keeps the statistics of a batch."""
    if isinstance(layer, _BatchNorm):
        return layer.training or layer.running_mean is None
    return layer.training and bool(vars(layer).get("track_running_stats"))


def _is_plain(layer: nn.Linear) -> bool:
    """Whether it is an ordinary trainable layer, whose per-sample gradients DP-SGD can derive."""
    return (
        type(layer) is nn.Linear
        and [name for name, _ in layer.named_parameters()] == ["weight", "bias"]
        and all(p.requires_grad and p.dtype == torch.float32 for p in layer.parameters())
        and not (layer._forward_hooks or layer._forward_pre_hooks)
    )


def _is_close(first: Tensor, second: Tensor) -> bool:
    return first.shape == second.shape and torch.allclose(first, second, atol=TOLERANCE)
