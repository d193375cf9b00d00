"""The program of the fork server: import what a run needs, then fork a worker per request.

It has no threads, so it is safe to fork. :mod:`.workers` starts it, and is the other end of its
socket. Importing this module must be quick, since Ctrl-C is only ignored after that.
"""

import gc
import os
import signal
import socket
import sys
from contextlib import suppress
from importlib import import_module
from multiprocessing.connection import Connection

from fedkd._utils.garbage_collection import tune_gc

_PRELOADED = (
    "torch",  # first, since its import inspects every module that is already loaded
    "fedkd.app.engines.local_worker",
    "fedkd.app.engines.inline",
    "fedkd.algorithms.anchored",
    "fedkd.models.tabular.mlp",
    "fedkd.models.tabular.mlp_classifier",
    "fedkd.models.tabular.network",
    "fedkd.models.tabular.estimator",  # It searches all modules, so it must precede a user's.
    "fedkd.models.bow.model",
    "fedkd.models.bow.network",
    "sklearn.ensemble",
    "sklearn.linear_model",
)


def main(driver: socket.socket, optional: list[str]) -> None:
    """Fork a worker for each pair of pipes that arrives, and send a byte when ready for more."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # On Ctrl-C, the driver ends its workers.
    _preload(optional)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # The system then reaps the workers.
    descriptors = _fork_workers(driver)
    if not descriptors:
        os._exit(0)  # None of the user's code has run here, and unloading PyTorch takes a second.
    driver.close()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    import_module("fedkd.app.engines.local_worker").serve(*map(Connection, descriptors))


def _fork_workers(driver: socket.socket) -> list[int]:
    """Return in each worker, with its pipes' descriptors, and in the server when it must end."""
    with suppress(OSError):  # The driver has died, or will find that no worker starts.
        while driver.send(b"!") and (descriptors := socket.recv_fds(driver, 1, 2)[1]):
            if os.fork() == 0:
                return descriptors
            for descriptor in descriptors:
                os.close(descriptor)
    return []


def _preload(optional: list[str]) -> None:
    gc.disable()
    for name in _PRELOADED:
        import_module(name)
    # Libraries ask whether there is a GPU. If that started CUDA, no forked worker could use it.
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"
    for name in optional:
        with suppress(ImportError):
            import_module(name)
    import_module("fedkd.app.engines.apps").simulated_client_app()
    import_module("fedkd.cache.keys").code_hash()  # Each worker would read all source files again.
    gc.freeze()  # A worker that scanned these objects would copy the pages that it shares.
    tune_gc()
    gc.enable()


if __name__ == "__main__":
    main(socket.socket(fileno=int(sys.argv[1])), sys.argv[2:])
