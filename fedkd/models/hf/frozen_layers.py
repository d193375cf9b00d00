"""Freeze a pretrained encoder's lower layers, and compute them only once per text.

Training sends each text through the network several times. Frozen layers have no dropout, so their
output stays the same, and later passes start at the first layer that is trained.

The outputs are kept in memory by the one model that is being trained, and only until its training
ends. They are never saved, so no other party, round or prediction can read them.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from typing import Any

import torch
from torch import Tensor, nn

from fedkd._utils.resource_limits import memory_limit
from fedkd.models.device import module_device, resting_device
from fedkd.models.prefetch import to_device

MAX_CACHE_BYTES = 2**29  # 350,000 tokens of MiniLM
MAX_MEMORY_FRACTION = 1 / 32  # Several workers may share the machine.
# The path to the layers, by model type. Each of these layers passes only its hidden states, shape
# (batch_size, num_tokens, hidden_size), to the next. Others share weights (ALBERT), pass more (T5),
# or rearrange the tokens (XLNet, Longformer).
LAYER_PATHS = {"distilbert": "transformer.layer", "modernbert": "layers"} | dict.fromkeys(
    ("bert", "camembert", "deberta-v2", "electra", "mpnet", "roberta", "xlm-roberta"),
    "encoder.layer",
)
_ATTRIBUTE = "frozen_layers"
Batch = dict[str, Tensor]


class _ReachedTrainedLayers(Exception):  # noqa: N818
    """Ends a forward pass after the last frozen layer."""


class FrozenLayers:
    """The embeddings and lowest layers of an encoder, and their output for the texts in the cache.

    Args:
        module: A classifier of one of the model types in ``LAYER_PATHS``.
        count: The number of frozen layers, at least 1.
        precision: Returns the context in which the classifier predicts. Frozen layers always
            compute in it, since training and predictions share their outputs.
    """

    def __init__(self, module: Any, count: int, precision: Callable[[], Any]) -> None:
        self._module = module
        self._body = getattr(module, "backbone", module).base_model
        layers = self._body.get_submodule(LAYER_PATHS[module.config.model_type])
        self._frozen, self._trained = layers[:count], layers[count:]
        self._precision = precision
        self._cache: dict[bytes, Tensor] = {}
        self._returns_tuples = False

    @contextmanager
    def freeze(self) -> Iterator[None]:
        """Train only the upper layers, the pooler and the head until the block ends."""
        trained = set(self._trained.parameters())
        with ExitStack() as undo:
            for name, weight in self._body.named_parameters():
                if weight not in trained and not name.startswith("pooler."):
                    undo.callback(weight.requires_grad_, weight.requires_grad)
                    weight.requires_grad_(False)
            vars(self._module)[_ATTRIBUTE] = self
            undo.callback(vars(self._module).pop, _ATTRIBUTE)
            undo.callback(self._cache.clear)
            yield

    def fill_cache(self, batches: Iterable[Batch]) -> None:
        """Keep the outputs for as many of these batches as the cache has room for.

        Nothing is added later. An output's last bits depend on its batch, so training would
        otherwise not resume exactly from a checkpoint. For the same reason, a GPU's free memory
        only decides where the outputs are kept, and not how many.
        """
        width = self._module.config.hidden_size
        size = min(MAX_CACHE_BYTES, int(MAX_MEMORY_FRACTION * memory_limit()))
        device = resting_device(module_device(self._body), size)
        for batch in batches:
            size -= batch["input_ids"].numel() * width * torch.float32.itemsize
            if size < 0:
                break
            outputs = self._compute(batch).to(device)
            for (key, length), output in zip(_texts(batch), outputs, strict=True):
                self._cache[key] = output[:length]

    @contextmanager
    def skip(self, batch: Batch) -> Iterator[None]:
        """Make the frozen layers return their output for ``batch``, which is on the CPU."""
        cached = [self._cache.get(key) for key, _ in _texts(batch)]
        rows = [row for row in cached if row is not None]
        if len(rows) < len(cached):
            hidden = self._compute(batch)
        else:
            hidden = nn.utils.rnn.pad_sequence(rows, batch_first=True)
            hidden = to_device(hidden, module_device(self._body))
        output = (hidden, None) if self._returns_tuples else hidden
        with ExitStack() as undo:
            for layer in self._frozen:
                vars(layer)["forward"] = lambda *_, **__: output
                undo.callback(vars(layer).pop, "forward")
            yield

    def _compute(self, batch: Batch) -> Tensor:
        """Return the frozen layers' output, shape (batch_size, num_tokens, hidden_size)."""

        def stop(_: nn.Module, __: object, output: Any) -> None:
            self._returns_tuples = isinstance(output, tuple)
            outputs.append(output[0] if self._returns_tuples else output)
            raise _ReachedTrainedLayers

        outputs: list[Tensor] = []
        device = module_device(self._body)
        with ExitStack() as undo, torch.no_grad(), torch.autocast(device.type, enabled=False):
            for layer in self._body.modules():
                undo.callback(vars(layer).update, training=layer.training)
                vars(layer)["training"] = False
            undo.callback(self._frozen[-1].register_forward_hook(stop).remove)
            with self._precision(), suppress(_ReachedTrainedLayers):
                self._body(**{name: to_device(x, device) for name, x in batch.items()})
        return outputs[0]


def skip_frozen_layers(module: nn.Module, batch: Batch) -> AbstractContextManager[None]:
    """Return :meth:`FrozenLayers.skip` if the module is being trained with frozen layers."""
    frozen: FrozenLayers | None = vars(module).get(_ATTRIBUTE)
    return nullcontext() if frozen is None else frozen.skip(batch)


def _texts(batch: Batch) -> list[tuple[bytes, int]]:
    """Identify each text of a right-padded batch by its tokens and their types, and count them."""
    lengths = batch["attention_mask"].sum(dim=1).tolist()
    fields = torch.stack(list(batch.values()), dim=2).numpy()
    return [(row[:n].tobytes(), n) for row, n in zip(fields, lengths, strict=True)]
