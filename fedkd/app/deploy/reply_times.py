"""Delay a deployed client's replies and automatic approvals, whose time epsilon does not cover.

No reply or refusal that may have read private data is sent within ``min_reply_seconds``. Slower
ones wait for a randomly shifted grid whose steps double, up to ten minutes. The key exchange of
secure aggregation and the receipts for arrays or a generator read none, and are sent at once.

This relies on one record being unable to trigger extra work:

- DP-SGD takes a fixed number of passes. Non-finite gradients are masked without a branch, subnormal
  numbers are flushed to zero, and records are featurized once, so their length does not affect the
  steps. Its hyperparameters are bounded.
- Each cell is tokenized once, whichever words a schema looks for. A schema cannot repeat a word,
  and its spellings and formats are bounded. A received student is evaluated without subnormal
  numbers.
- A deployed client charges DP-SGD, or all approved labels of PATE, when training starts. An
  interrupted training resumes at no further cost, even in a new job.

This is no formal guarantee. Time still shows the rough size of the data, and averaging many slow
replies narrows it down. PATE's sub-teachers stop early, depending on their data, and DP-SGD's time
grows with a person's number of records. Crashes are not delayed.
"""

import math
import secrets
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from flwr.app import Message

from fedkd.algorithms import full_job_schedule
from fedkd.errors import FedkdError
from fedkd.federation.agreement import is_approved
from fedkd.federation.client_config import read_client_config
from fedkd.federation.deployment_settings import read_client_settings
from fedkd.federation.privacy.config import PrivacyPolicy, get_mechanism
from fedkd.federation.privacy.policy import read_client_policy, read_policy
from fedkd.federation.protocol.fields import GENERATOR_FIELD
from fedkd.federation.protocol.messages import parse_request
from fedkd.federation.protocol.request_fields import CheckedFields
from fedkd.federation.requests import REQUESTS, SEND

MAX_STEP_SECONDS = 600.0  # Doubling a long training would run into the server's time limit.
# These never read private data. Other message types are delayed, including new ones.
_PUBLIC_MESSAGES = {
    message_type
    for kind in ("secagg_keys", "secagg_shares", "secagg_unmask")
    for message_type in REQUESTS[kind].message_types
}


def round_up(elapsed: float, minimum: float, phase: float) -> float:
    """Return when to send a reply that was ready after ``elapsed`` seconds.

    All fast replies take ``minimum``. Slower ones wait for the next point of a grid whose steps
    double, up to ten minutes.

    Args:
        elapsed: Time spent on the request, in seconds.
        minimum: The shortest reply time, in seconds. It must be positive.
        phase: Offset of the grid, from 0 to 1. A secret, random one keeps the server from sizing a
            job so that one record decides between two steps.

    Example:
        >>> [round_up(seconds, 1.0, phase=0.0) for seconds in (0.01, 0.9, 2.1, 3.1)]
        [1.0, 1.0, 4.0, 4.0]
    """
    if elapsed <= minimum:
        return minimum
    if elapsed > MAX_STEP_SECONDS:
        return MAX_STEP_SECONDS * (math.ceil(elapsed / MAX_STEP_SECONDS - phase) + phase)
    return float(minimum * 2 ** (math.ceil(math.log2(elapsed / minimum) - phase) + phase))


@contextmanager
def coarse_reply_time(state: Path, run_folder: str, message: Message) -> Iterator[None]:
    """Wait after the block if its run uses DP, whether it ends in a reply, a refusal or an error.

    Args:
        state: The client's state directory.
        run_folder: The run that the request names, which is untrusted.
        message: The request, which is also untrusted.
    """
    is_public = message.metadata.message_type in _PUBLIC_MESSAGES
    minimum = 0.0 if is_public else _min_reply_seconds(state, run_folder, message)
    with _coarse_time(minimum):
        yield


@contextmanager
def coarse_approval_time(folder: Path) -> Iterator[None]:
    """Wait after the block if a client's own policy uses DP, since approving reads its records."""
    uses_dp = _uses_dp(read_client_policy(folder))
    with _coarse_time(read_client_settings(folder).min_reply_seconds if uses_dp else 0.0):
        yield


@contextmanager
def _coarse_time(minimum: float) -> Iterator[None]:
    start = time.monotonic()
    try:
        yield
    finally:
        if minimum:
            elapsed = time.monotonic() - start
            time.sleep(
                max(0, round_up(elapsed, minimum, secrets.SystemRandom().random()) - elapsed)
            )


def _min_reply_seconds(state: Path, run_folder: str, message: Message) -> float:
    """Return the client's setting if the request may read private data under DP, or else 0."""
    run = "/".join(run_folder.split("/")[-2:])
    with suppress(FedkdError):  # The handler then refuses the request without reading any data.
        policy = read_policy(state / run) if is_approved(state, run) else None
        if policy is None or not _uses_dp(policy) or _only_stores(state / run, policy, message):
            return 0.0
    return read_client_settings(state.parent).min_reply_seconds


def _only_stores(folder: Path, policy: PrivacyPolicy, message: Message) -> bool:
    """Tell whether a request delivers a generator, or arrays that the approved schedule lists.

    A student does not count. The final one is evaluated on the test set, and building any may use
    the cache of private features.
    """
    if message.metadata.message_type != SEND:
        return False
    with suppress(Exception):  # A malformed request is delayed, and its handler refuses it.
        config = read_client_config(folder)
        if config.declared_samples is None:  # The gate would count the private rows instead.
            return False
        fields = CheckedFields(parse_request(message.content))
        name = str(fields["input"])
        if name == GENERATOR_FIELD:
            return True
        slot = full_job_schedule(config, policy).input(name, int(fields["input_round"]))
        return not slot.is_student
    return False


def _uses_dp(policy: PrivacyPolicy) -> bool:
    return bool(policy.epsilon or get_mechanism(policy).unit)
