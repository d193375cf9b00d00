"""Reproducible secrets for tests. A deployed client has no switch that makes its noise predictable.

Successive secrets still differ, so a test that noise is fresh fails if a client reuses one.
"""

import os
import random
import re
import secrets
import sys
from contextlib import contextmanager
from functools import cache, wraps
from pathlib import Path

from fedkd.federation.privacy.keystream import NoiseKey

SEED_VARIABLE = "TEST_SECRETS_SEED"  # Set it to seed the processes that a test starts, too.
_PACKAGES = ("fedkd.", "clients.", "server.")
_JOB_ID = re.compile(r"\b[0-9a-f]{16}(?=/\d)")  # in the name of a run
WITH_SECRET = NoiseKey.with_secret
_sources = []


def install():
    """Let fedkd's calls of ``secrets`` draw from the innermost :func:`seeded` block, if any."""
    secrets.token_bytes = _redirect(secrets.token_bytes, random.Random.randbytes)
    secrets.randbelow = _redirect(secrets.randbelow, random.Random.randrange)
    NoiseKey.stream = _without_job_id(NoiseKey.stream)
    # A simulation draws, stores and reads its secrets as usual, but its scores are those of
    # `run.seeded_noise`, whatever a test is called. The fixture `secret_noise` undoes this.
    NoiseKey.with_secret = lambda key, *_: key
    if seed := os.getenv(SEED_VARIABLE):
        # Each service works in a directory of its own.
        _sources.append(_streams(lambda: f"{seed} {Path.cwd().name}"))
    else:
        # A restarted client that repeated its noise would pass for one that had stored its reply.
        os.register_at_fork(after_in_child=_sources.clear)


@contextmanager
def seeded(seed):
    """Derive the secrets of a block from a string."""
    _sources.append(_streams(lambda: seed))
    try:
        yield
    finally:
        del _sources[-1:]


def _streams(get_seed):
    """Give each module its own generator, so that drawing more masks does not change the noise."""
    return cache(lambda module: random.Random(f"{get_seed()} {module}"))


def _redirect(original, draw):
    def replacement(*args, **kwargs):
        caller = sys._getframe(1).f_globals.get("__name__", "")
        if _sources and caller.startswith(_PACKAGES):
            return draw(_sources[-1](caller), *args)
        return original(*args, **kwargs)

    return replacement


def _without_job_id(stream):
    """Keep a job's ID, which depends on the time of its submission, out of the noise."""

    @wraps(stream)
    def replacement(key, request, purpose):
        return stream(key, _JOB_ID.sub("job", request), purpose)

    return replacement
