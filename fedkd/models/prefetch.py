"""Loading of batches ahead of time, and copies that do not make the host wait for a GPU."""

import multiprocessing
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from fedkd._utils.arrays import AnyArray, Int64Array
from fedkd._utils.compute_settings import default_device
from fedkd.models.hardware import num_threads

LoadFunction = Callable[[Int64Array], AnyArray]
MAX_WORKERS = 8
PREFETCH_FACTOR = 2  # batches per worker
MIN_LOADING_SECONDS = 0.25  # about the cost of starting the workers
MAX_PENDING_VALUES = 2**22  # results that wait on the device, 16 MiB in float32


def num_workers() -> int:
    """Return the number of loader workers: one per thread, unless the model needs the only core."""
    threads = num_threads()
    return 0 if threads == 1 and default_device().type == "cpu" else min(threads, MAX_WORKERS)


def load_batches(load: LoadFunction, batches: Sequence[Int64Array]) -> Iterator[AnyArray]:
    """Yield ``load(batch)`` in order, switching to background workers if loading is slow.

    The results, errors and global random state do not depend on the number of workers.

    Args:
        load: A deterministic function of sample indices, shape (batch_size,).
        batches: The indices of each batch.
    """
    seconds = 0.0
    for done, batch in enumerate(batches):
        is_slow = seconds >= MIN_LOADING_SECONDS and len(batches) > 2 * done
        if is_slow and (count := num_workers()):
            # A daemonic process may not have children, and only Linux forks safely.
            can_fork = sys.platform == "linux" and not multiprocessing.current_process().daemon
            yield from (_in_processes if can_fork else _in_threads)(load, batches[done:], count)
            return
        start = time.perf_counter()
        values = load(batch)
        seconds += time.perf_counter() - start
        yield values


@dataclass
class _Batches(Dataset[AnyArray | Exception]):
    load: LoadFunction
    batches: Sequence[Int64Array]

    def __len__(self) -> int:
        return len(self.batches)

    def __getitem__(self, index: int) -> AnyArray | Exception:
        try:
            return self.load(self.batches[index])
        except Exception as error:  # If raised, only its type and traceback would arrive.
            return error


def _in_processes(
    load: LoadFunction, batches: Sequence[Int64Array], count: int
) -> Iterator[AnyArray]:
    loader = DataLoader(
        _Batches(load, batches),
        batch_size=None,
        num_workers=count,
        prefetch_factor=PREFETCH_FACTOR,
        multiprocessing_context="fork",  # shares memory maps, and does not rerun the user's script
        collate_fn=lambda values: values,  # Tensors would overflow a container's small /dev/shm.
        generator=torch.Generator(),  # The global one belongs to dropout.
    )
    for values in loader:
        if isinstance(values, Exception):
            raise values
        yield values


def _in_threads(
    load: LoadFunction, batches: Sequence[Int64Array], count: int
) -> Iterator[AnyArray]:
    """Load in threads, which overlap while Pillow decodes and resizes without the GIL."""
    pending: deque[Future[AnyArray]] = deque()
    with ThreadPoolExecutor(count) as threads:
        for batch in batches:
            pending.append(threads.submit(load, batch))
            if len(pending) > PREFETCH_FACTOR * count:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()


def to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Copy a tensor of any shape to a device. For CUDA, pinned memory lets the host continue."""
    if device.type == "cuda" and tensor.is_cpu:
        return tensor.pin_memory().to(device, non_blocking=True)
    return tensor.to(device)


def collect_rows(results: Iterable[tuple[Int64Array, Tensor]], out: AnyArray) -> None:
    """Set ``out[indices] = rows`` for each result, waiting for a GPU only once per many batches.

    Args:
        results: Indices, shape (batch_size,), and rows on any device, shape (batch_size, dim).
        out: The destination, shape (num_samples, dim).
    """
    pending: list[tuple[Int64Array, Tensor]] = []
    size = 0
    for indices, rows in results:
        # A view, such as the first token's state, would keep the whole activation in memory.
        pending.append(
            (indices, rows.to(torch.promote_types(rows.dtype, torch.float32), copy=True))
        )
        size += rows.numel()
        if size >= MAX_PENDING_VALUES:
            _flush(pending, out)
            size = 0
    _flush(pending, out)


def _flush(pending: list[tuple[Int64Array, Tensor]], out: AnyArray) -> None:
    if pending:
        indices, rows = zip(*pending, strict=True)
        out[np.concatenate(indices)] = torch.cat(rows).cpu().numpy()
        pending.clear()
