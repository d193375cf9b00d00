"""Checkpoints from which interrupted training resumes exactly. A teacher's are private data."""

import hashlib
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from time import monotonic
from typing import Any
from zipfile import ZipFile

import torch
from torch import Tensor, nn

from fedkd._utils.files import atomic_open
from fedkd._utils.remote_files import fetch, publish
from fedkd.models.bow.sparse_layer import SparseEmbeddingBag
from fedkd.models.device import module_device, resting_device

logger = logging.getLogger(__name__)

# A checkpoint is four times the size of the trained weights, with the best ones and Adam's moments.
MIN_INTERVAL = 300.0  # seconds; models that train faster than this never write a checkpoint
MAX_OVERHEAD = 0.05  # fraction of the training time spent on saving
_STAGE: ContextVar[tuple[Path, Any, list[Path]] | None] = ContextVar("stage", default=None)


@contextmanager
def checkpointing(folder: Path, inputs: Callable[[], object]) -> Iterator[None]:
    """Checkpoint the block's training loops in ``folder/checkpoints`` until the block succeeds.

    The ``repr`` of ``inputs()`` must identify their data and loss: other checkpoints are ignored.
    """
    files: list[Path] = []
    with _STAGE.set((folder / "checkpoints", inputs, files)):
        yield
    for file in filter(Path.exists, files):
        file.unlink()
        publish(file)


class Checkpoint:
    """The weights, optimizer and random state of a training loop inside :func:`checkpointing`.

    The ``repr`` of ``name`` must distinguish the loop from others that share the directory.
    """

    def __init__(self, name: object, module: nn.Module, optimizer: Any) -> None:
        self._module = module
        self._optimizer = optimizer
        self._due = monotonic() + MIN_INTERVAL
        device = next(module.parameters()).device.type
        self._generators: list[Any] = [torch]
        if device in ("cuda", "mps"):
            self._generators.append(getattr(torch, device))
        self._file: Path | None = None
        stage = _STAGE.get()
        if stage is not None:
            folder, inputs, files = stage
            parts = name, (inputs(), device)
            stem, self._key = (hashlib.sha256(repr(part).encode()).hexdigest() for part in parts)
            repeats = sum(file.name.startswith(stem) for file in files)
            self._file = fetch(folder / f"{stem}-{repeats}.pt")
            files.append(self._file)

    def restore(self, initial: Any) -> Any:
        """Load the checkpoint and return its loop variables, or ``initial`` if none is usable."""
        if self._file is None or not self._file.is_file():
            return initial
        try:
            with ZipFile(self._file) as archive:  # torch.load skips the checksums
                is_intact = archive.testzip() is None
            key, weights, optimizer, random, variables = torch.load(self._file, "cpu")
        except Exception:  # a corrupt file can raise any exception
            is_intact = False
        if not is_intact or key != self._key:
            logger.warning("Ignoring the corrupt or outdated checkpoint %s.", self._file)
            return initial
        logger.info("Resuming training from a checkpoint.")
        self._module.load_state_dict(weights, strict=False)
        self._optimizer.load_state_dict(optimizer)
        for generator, state in zip(self._generators, random, strict=True):
            generator.set_rng_state(state)
        return variables

    def save(self, variables: object) -> None:
        """Save the state with the loop's variables (tensors and built-in types), if it is due."""
        if self._file is None:
            return
        start = monotonic()
        if start < self._due:
            return
        random = [generator.get_rng_state() for generator in self._generators]
        weights = copy_weights(self._module)
        optimizer = self._optimizer.state_dict()
        with atomic_open(self._file, 0o600) as file:
            torch.save((self._key, weights, optimizer, random, variables), file)
        publish(self._file)
        self._due = start + max(MIN_INTERVAL, (monotonic() - start) / MAX_OVERHEAD)


def copy_weights(module: nn.Module) -> Mapping[str, Tensor]:
    """Copy a module's state, except for frozen parameters such as LoRA's base model.

    The copy stays on a GPU that has room for it, and is on the CPU otherwise.
    """
    dense = (layer for layer in module.modules() if not isinstance(layer, SparseEmbeddingBag))
    frozen = {p for layer in dense for p in layer.parameters(recurse=False) if not p.requires_grad}
    state = {name: x for name, x in module.state_dict(keep_vars=True).items() if x not in frozen}
    device = module_device(module)
    if device.type != "cpu":
        device = resting_device(device, sum(x.nbytes for x in state.values()))
    return {name: x.detach().to(device, copy=True) for name, x in state.items()}
