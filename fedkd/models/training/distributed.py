"""Data-parallel training on several devices of one machine, with Accelerate.

The calling process is rank 0: it alone validates, checkpoints and reports progress. The other ranks
receive a copy of its training step and repeat each call to it, on their share of the batch.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from typing import Any

import cloudpickle  # type: ignore[import-untyped]
import torch
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from accelerate.utils import patch_environment

from fedkd._utils.registry import load_plugins, loaded_plugins
from fedkd._utils.runtime import current_runtime, use_runtime
from fedkd.errors import ModelError
from fedkd.models.determinism import fork_rng
from fedkd.models.runtime import num_threads, use_hardware, worker_environment

Step = Callable[..., None]


@contextmanager
def replicate(step: Step, module: torch.nn.Module, count: int) -> Iterator[Step]:
    """Yield a function that calls ``step(*arguments, accelerator)`` in ``count`` processes.

    Raises:
        ModelError: If a training process dies, for example because it is out of memory.
    """
    kind = next(module.parameters()).device.type
    key = "model.num_devices"
    runtime = current_runtime().model_copy(update={"threads": max(1, num_threads() // count)})
    with socket.create_server(("127.0.0.1", 0)) as probe:
        group = {"world_size": count, "master_port": probe.getsockname()[1]}

    def call(*arguments: Any) -> None:
        for pipe in pipes:  # Dropout seeds come from the random state that is checkpointed.
            pipe.send((int(torch.randint(2**62, ())), arguments))
        step(*arguments, accelerator)

    with ExitStack() as stack:
        pipes = [_start_worker(rank, count, stack) for rank in range(1, count)]
        try:
            for rank, pipe in enumerate(pipes, 1):
                pipe.send(loaded_plugins())
                pipe.send_bytes(cloudpickle.dumps((step, module, runtime, group | {"rank": rank})))
                pipe.recv()  # fail now if it cannot start, instead of waiting at the rendezvous
            stack.callback(torch.set_num_threads, torch.get_num_threads())
            torch.set_num_threads(min(torch.get_num_threads(), runtime.threads or 1))
            with _join(kind, group | {"rank": 0}) as accelerator:
                yield call
                for pipe in pipes:  # NCCL expects all ranks to leave the group together
                    pipe.close()
        except (EOFError, ConnectionError, RuntimeError) as error:
            if not any(pipe.poll(1) for pipe in pipes):  # only a dead worker's pipe is readable
                raise
            message = "A training process died, possibly out of memory. Lower $key or `batch_size`."
            raise ModelError(message, key=key, value=count, code="worker_died") from error


def _start_worker(rank: int, count: int, stack: ExitStack) -> Connection:
    ours, theirs = Pipe()
    env = os.environ | worker_environment(rank, count) | {"PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-P", "-m", __name__, str(theirs.fileno())]
    with theirs:
        process = subprocess.Popen(command, pass_fds=[theirs.fileno()], env=env)
    stack.callback(stack.enter_context(process).kill)
    return stack.enter_context(ours)


@contextmanager
def _join(device_type: str, group: dict[str, int]) -> Iterator[Accelerator]:
    """Join the process group (NCCL or gloo). Each process sees its own GPU as the first one."""
    local = {"local_rank": 0, "local_world_size": group["world_size"], "master_addr": "127.0.0.1"}
    AcceleratorState._reset_state(True)  # a singleton, which would keep an earlier process group
    with patch_environment(**group, **local, omp_num_threads=torch.get_num_threads()):
        accelerator = Accelerator(cpu=device_type == "cpu", mixed_precision="no")
    try:
        yield accelerator
    finally:
        accelerator.state.destroy_process_group()
        AcceleratorState._reset_state(True)


def _serve(pipe: Connection) -> None:
    plugins = pipe.recv()
    load_plugins(plugins, copies=plugins)
    step, module, runtime, group = pipe.recv()
    device = next(module.train().parameters()).device
    pipe.send("ready")
    with use_runtime(runtime), _join(device.type, group) as accelerator:
        while True:
            seed, arguments = pipe.recv()
            with use_hardware(module, "batch_size"), fork_rng(seed, device):
                step(*arguments, accelerator)


if __name__ == "__main__":
    with suppress(EOFError, KeyboardInterrupt):
        _serve(Connection(int(sys.argv[1])))
