"""Collect garbage rarely, like ``tune_gc``, in every Python process that a test starts.

Flower's and Ray's executables and ``python -c`` bypass fedkd's entry points, and would spend a
third of their time collecting garbage during imports. This module must not import fedkd unasked,
because some tests check that a process works without it.
"""

import atexit
import gc
import os

gc.set_threshold(500_000)
atexit.register(gc.freeze)

if "TEST_SECRETS_SEED" in os.environ:
    import seeded_secrets

    seeded_secrets.install()
