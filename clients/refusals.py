"""What a client says where it does not answer.

Its policy, its ledger and the protocol may be told to everybody. What goes wrong between a teacher
and its rows may not: whoever can provoke errors would learn from each that the rows allow it. So on
real machines all those are refused with one text, the reason stays in the client's folder, and after
a hundred of them the client waits for its operator.
"""

from __future__ import annotations

import logging
import traceback

from fedkd._utils.files import append_jsonl, read_jsonl
from fedkd.errors import DeployError, FedkdError, LedgerError, PolicyError, ReleaseError, expected
from fedkd.protocol.client_config import REFUSALS_FILE
from fedkd.protocol.messages import Failure

from .client import Client

logger = logging.getLogger(__name__)

ERROR_LOG_FILE = "errors.log"
MAX_REDACTED_REFUSALS = 100
REDACTED_MESSAGE = f"DataError: this client cannot answer; its {ERROR_LOG_FILE} says why"
_EXPLAINED = (PolicyError, ReleaseError, LedgerError, DeployError)


def check_refusals(client: Client) -> None:
    """Raise :class:`PolicyError` where the client has refused too often without a reason."""
    if client.config.deployed:
        count = sum(1 for _ in read_jsonl(client.root / REFUSALS_FILE))
        if count >= MAX_REDACTED_REFUSALS:
            raise PolicyError(
                expected(
                    "refusals of this client",
                    count,
                    f"be below {MAX_REDACTED_REFUSALS} until its operator has read {ERROR_LOG_FILE}",
                    "`fedkd deploy check` at the client",
                )
            )


def refusal_message(client: Client | None, error: Exception) -> Failure:
    """Return what the server is told of an error, and keep the rest with the client.

    Args:
        client: who refuses; None where the request named none that is here.
        error: why.
    """
    deployed = client is not None and client.config.deployed
    if isinstance(error, FedkdError) and (not deployed or isinstance(error, _EXPLAINED)):
        return Failure.from_error(error)
    name = type(error).__name__
    if client is None:
        logger.error("Could not load the client for a request.", exc_info=error)
        return Failure(f"{name}; see the output of this client's node", name, code="withheld")
    log_error(client, error)
    if not deployed:
        return Failure(f"{name}; see {ERROR_LOG_FILE} of this client", name, code="withheld")
    append_jsonl(client.root / REFUSALS_FILE, {"error": name})
    # The real type, key and code may depend on private data, so all fields are constant.
    return Failure(REDACTED_MESSAGE, "DataError", code="withheld")


def log_error(client: Client, error: Exception) -> None:
    """Write down for the client's operator what went wrong."""
    with (client.folder / ERROR_LOG_FILE).open("a", encoding="utf-8") as log:
        log.writelines(traceback.format_exception(error))
