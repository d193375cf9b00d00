"""Collect garbage rarely, like ``tune_gc``, in every Python process that a test starts.

Flower's and Ray's executables and ``python -c`` bypass fedkd's entry points, and would spend a
third of their time collecting garbage during imports. This module must not import fedkd unasked,
because some tests check that a process works without it.
"""

import atexit
import gc
import os
import sys
import time

gc.set_threshold(500_000)
atexit.register(lambda: "triton" in sys.modules or gc.freeze())

if "TEST_SECRETS_SEED" in os.environ:
    import seeded_secrets

    seeded_secrets.install()

if "TEST_GPU_STAND_IN" in os.environ:
    from tests.gpu import fake_cuda

    fake_cuda.install(os.environ["TEST_GPU_STAND_IN"])


def poll_sooner(seconds, sleep=time.sleep):
    """Shorten the three seconds for which Flower waits before it looks for messages again."""
    caller = sys._getframe(1).f_globals.get("__name__")
    if caller in ("flwr.supernode.start_client_internal", "flwr.superlink.grid.http_grid"):
        seconds = min(seconds, float(os.environ["TEST_FLOWER_POLL_SECONDS"]))
    sleep(seconds)


if "TEST_FLOWER_POLL_SECONDS" in os.environ:
    time.sleep = poll_sooner
