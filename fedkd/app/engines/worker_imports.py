"""Imported by the fork server, so that its workers start with all that a default run needs."""

import atexit
import gc
import os
import signal
from importlib import import_module

from fedkd._utils.garbage_collection import ALLOCATIONS_PER_SCAN

signal.signal(signal.SIGINT, signal.SIG_IGN)  # On Ctrl-C, the driver ends its workers.
gc.disable()
for _name in (
    "torch",  # first, since its import inspects every module that is already loaded
    "fedkd.app.engines.local_worker",
    "fedkd.app.engines.inline",
    "fedkd.algorithms.anchored",
    "fedkd.models.tabular.mlp",
    "fedkd.models.tabular.mlp_classifier",
    "fedkd.models.tabular.network",
    "fedkd.models.tabular.estimator",
    "fedkd.models.bow.model",
    "fedkd.models.bow.classifier",
    "sklearn.ensemble",
    "sklearn.linear_model",
):
    import_module(_name)
import_module("fedkd.app.engines.apps").simulated_client_app()
import_module("fedkd.cache.keys").code_hash()  # Each worker would read all source files again.
gc.freeze()  # A worker that scanned these objects would copy the pages that it shares.
gc.set_threshold(ALLOCATIONS_PER_SCAN)
gc.enable()
atexit.register(os._exit, 0)  # Nothing is left to save, and unloading PyTorch takes a second.
