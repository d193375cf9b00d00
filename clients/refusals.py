"""What a party says where it does not answer.

Its policy, its ledger and the protocol may be told to everybody. What goes wrong between a teacher
and its rows may not: whoever can provoke errors would learn from each that the rows allow it. So on
real machines all those are refused with one text, the reason stays in the party's folder, and after
a hundred of them the party waits for its operator.
"""

from __future__ import annotations

import logging
import traceback

from fedkd.errors import DeployError, FedkdError, LedgerError, PolicyError, ReleaseError, expected
from fedkd.files import append_json, read_json_lines
from fedkd.protocol.messages import Failure
from fedkd.protocol.party_config import REFUSALS

from .party import Party

logger = logging.getLogger(__name__)

LOG = "errors.log"
MOST_UNEXPLAINED = 100
UNEXPLAINED = f"DataError: this party cannot answer; its {LOG} says why"
_EXPLAINED = (PolicyError, ReleaseError, LedgerError, DeployError)


def check_refusals(party: Party) -> None:
    """Raise :class:`PolicyError` where the party has refused too often without a reason."""
    if party.config.deployed:
        count = sum(1 for _ in read_json_lines(party.root / REFUSALS))
        if count >= MOST_UNEXPLAINED:
            raise PolicyError(
                expected(
                    "refusals of this party",
                    count,
                    f"be below {MOST_UNEXPLAINED} until its operator has read {LOG}",
                    "`fedkd deploy check` at the party",
                )
            )


def explain_refusal(party: Party | None, error: Exception) -> Failure:
    """Return what the server is told of an error, and keep the rest with the party.

    Args:
        party: who refuses; None where the request named none that is here.
        error: why.
    """
    deployed = party is not None and party.config.deployed
    if isinstance(error, FedkdError) and (not deployed or isinstance(error, _EXPLAINED)):
        return Failure.from_error(error)
    name = type(error).__name__
    if party is None:
        logger.error("Could not load the client for a request.", exc_info=error)
        return Failure(f"{name}; see the output of this party's node", name, code="withheld")
    log_error(party, error)
    if not deployed:
        return Failure(f"{name}; see {LOG} of this party", name, code="withheld")
    append_json(party.root / REFUSALS, {"error": name})
    # The real type, key and code may depend on private data, so all fields are constant.
    return Failure(UNEXPLAINED, "DataError", code="withheld")


def log_error(party: Party, error: Exception) -> None:
    """Write down for the party's operator what went wrong."""
    with (party.folder / LOG).open("a", encoding="utf-8") as log:
        log.writelines(traceback.format_exception(error))
