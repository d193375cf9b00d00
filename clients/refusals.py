"""Convert client errors into refusals that do not leak private data.

This module decides what the server is told when a request fails. The policy itself is enforced in
:mod:`clients.gate`.

Policy, ledger and protocol errors are safe to disclose. Other errors can depend on private data,
so a server that provokes them could use them as a side channel. A deployed client logs them locally
and replies with a fixed message. After 100 such errors, it stops until its operator intervenes.
All failures of one step count as one, because its inputs cannot change between retries.
"""

import logging
import traceback
from collections import Counter
from contextlib import suppress
from dataclasses import replace

from flwr.app import Message

from fedkd._utils.disk import (
    disk_full_error,
    is_disk_error,
    raise_if_disk_full,
)
from fedkd._utils.files import read_json, write_json
from fedkd._utils.json_lines import append_jsonl, read_jsonl
from fedkd._utils.plugins import plugin_hash
from fedkd.data.types.storage import fingerprint
from fedkd.errors import DeployError, FedkdError, PolicyError
from fedkd.federation.client_config import REFUSALS_FILE
from fedkd.federation.protocol.messages import DISCLOSED_ERRORS, ROUND, Failure, parse_request
from fedkd.federation.protocol.request_fields import CheckedFields
from fedkd.federation.requests import STEP
from fedkd.models.hardware import note_out_of_memory

from .client import Client

logger = logging.getLogger(__name__)

ERROR_LOG_FILE = "errors.log"
_PLUGINS_FILE = "plugins.json"
MAX_REDACTED_REFUSALS = 100
# A step gets several attempts, because the cause may be transient, such as a lack of memory.
MAX_STEP_FAILURES = 10
REDACTED_MESSAGE = f"DataError: The request failed. See {ERROR_LOG_FILE} on the client."


def check_refusals(client: Client, step: str = "") -> None:
    """Raise :class:`PolicyError` to pause a deployed client, or one ``step``, that fails too often.

    Only failures whose details were withheld from the server count toward the limits.
    """
    if not client.config.deployed:
        return
    by_step = Counter(entry.get("step", "") for entry in read_jsonl(client.root / REFUSALS_FILE))
    num_others = by_step.pop("", 0)
    for subject, count, limit in (
        ("client", num_others + len(by_step), MAX_REDACTED_REFUSALS),
        ("client's step", by_step[step], MAX_STEP_FAILURES),
    ):
        if count >= limit:
            raise PolicyError(
                f"This {subject} is paused after $value failed requests.",
                code="too_many_refusals",
                value=count,
                hint=f"Its operator should read {ERROR_LOG_FILE} and run `fedkd check`.",
            )


def check_plugins_are_unchanged(client: Client) -> None:
    """Raise :class:`DeployError` unless a deployed client has the plugins that began its job.

    After an edit and a restart, new code would otherwise continue from the old code's weights.
    """
    if not (client.config.deployed and client.config.plugins):
        return
    file = client.folder / _PLUGINS_FILE
    hashes = [plugin_hash(plugin) for plugin in client.config.plugins]
    if not file.is_file():
        write_json(file, hashes)
    if not set(read_json(file)) <= set(hashes):
        raise DeployError(
            "A file in this client's $key has changed since the job began.",
            key="plugins",
            code="plugin_changed",
            hint="Its operator can restore the file and restart the client. To use the new code, "
            "run `fedkd deploy refresh DIR` and submit another job.",
        )


def step_id(client: Client, message: Message) -> str:
    """Identify the step that a deployed client is asked for, among all runs, or return ""."""
    if not client.config.deployed or message.metadata.message_type != STEP:
        return ""
    fields = CheckedFields(parse_request(message.content))
    return fingerprint([str(client.run_name), str(fields["step"]), str(int(fields.get(ROUND, 0)))])


def refusal_message(
    client: Client | None, error: Exception, *, has_data_dir: bool, step: str = ""
) -> Failure:
    """Return the part of an error that is safe to send to the server, and log the rest locally.

    Args:
        client: The client, or None if loading it failed.
        error: Why the request failed.
        has_data_dir: Whether the node has its own data, and so is deployed in any case.
        step: The request's :func:`step_id`.

    Raises:
        OSError: If a simulation's disk is full. That must not become this client's dropout.
    """
    deployed = has_data_dir or (client is not None and client.config.deployed)
    if not deployed:
        raise_if_disk_full(error)
        note_out_of_memory(error)
    # Disclose a full disk, so that the server waits. It does not count toward pausing the client.
    if deployed and is_disk_error(error):
        logger.warning("A request failed because the disk is full: %r", error)
        return Failure.from_error(disk_full_error())
    name = type(error).__name__
    if isinstance(error, FedkdError) and not deployed:
        return replace(Failure.from_error(error), detail=f"{name}: {error}")
    if isinstance(error, DISCLOSED_ERRORS):
        return Failure.from_error(error)
    if client is None:
        logger.error("Could not load the client for a request.", exc_info=error)
        return Failure(f"{name}: See the output of the client's node.", name, code="withheld")
    log_error(client, error)
    if not deployed:
        # The message may quote data, so it is a detail, which stays out of the shareable files.
        log = "/".join([*client.folder.parts[-2:], ERROR_LOG_FILE])
        detail = f"{name}: {error} (The traceback is in {log} in the seed's directory.)"
        reason = f"{name}: See {ERROR_LOG_FILE} on the client."
        return Failure(reason, name, code="withheld", detail=detail)
    append_jsonl(client.root / REFUSALS_FILE, {"error": name, "step": step})
    # The real type, key and code may depend on private data, so all fields are constant.
    return Failure(REDACTED_MESSAGE, "DataError", code="withheld")


def log_error(client: Client, error: Exception) -> None:
    """Append a traceback to the client's local error log."""
    with suppress(OSError), (client.folder / ERROR_LOG_FILE).open("a", encoding="utf-8") as log:
        log.writelines(traceback.format_exception(error))
