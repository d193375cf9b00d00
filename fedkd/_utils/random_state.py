"""Give a block of code its own state of the global generators of Python, NumPy and PyTorch.

fedkd passes generators explicitly, but a plugin may call ``np.random.rand`` or ``torch.randn``. Its
numbers must not depend on what else has run in the process, because that differs between a run in
one process, one on Ray, and a resumed one.
"""

import random
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import numpy as np


@contextmanager
def own_random_state(seed: int | None = None) -> Iterator[None]:
    """Restore the global generators on exit, including those of the GPUs that PyTorch has set up.

    Args:
        seed: Seeds all of them for the block, from 0 to 2**64 - 1. With None, they just continue.

    Example:
        >>> with own_random_state():
        ...     inside = random.random()
        >>> inside == random.random()
        True
    """
    import torch  # noqa: PLC0415  # slow to import

    num_gpus = torch.cuda.device_count() if torch.cuda.is_initialized() else 0  # type: ignore[no-untyped-call]  # untyped in PyTorch
    with ExitStack() as undo, torch.random.fork_rng(range(num_gpus), device_type="cuda"):
        undo.callback(random.setstate, random.getstate())
        undo.callback(np.random.set_state, np.random.get_state(legacy=False))
        if seed is not None:
            random.seed(seed)
            np.random.seed(seed if seed < 2**32 else divmod(seed, 2**32))  # words of 32 bits
            torch.default_generator.manual_seed(seed)
            if num_gpus:  # Before CUDA is initialized, the seed could take effect after the block.
                torch.cuda.manual_seed_all(seed)
        yield
