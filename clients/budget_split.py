"""A client's part in dividing one DP budget between a generator's statistics and later steps.

See :mod:`fedkd.federation.privacy.budget_split`. The server chooses once per run whether the
statistics get all of it. If so, the client refuses the steps, so the shares sum to at most 1.
"""

from __future__ import annotations

from fedkd._utils.files import read_json_or_none, write_json
from fedkd.errors import PolicyError
from fedkd.federation.schedule import Step

from .client import Client

_SHARE_FILE = "statistics_share.json"


def claim_share(client: Client, statistic: str, requested: float) -> float:
    """Return the share of a release's budget that a statistic gets.

    Raises:
        PolicyError: If the request names another share than the job and the run's choice allow.
    """
    is_for_generator = statistic == client.policy.generator_statistic
    allowed = {1.0, client.schedule.statistics_share} if is_for_generator else {1.0}
    if requested not in allowed:
        message = f"This client gives {statistic!r} a $key of {sorted(allowed)}, not $value."
        raise PolicyError(message, key="budget_share", value=requested)
    if is_for_generator:  # even without steps, which a later approval could add
        if not (client.folder / _SHARE_FILE).is_file():
            write_json(client.folder / _SHARE_FILE, requested)
        _check_share(client, requested)
    return requested


def check_share_is_left(client: Client, step: Step) -> None:
    """Raise ``PolicyError`` if a step needs a share that the statistics have not left it."""
    if step.statistics_share < 1:
        _check_share(client, step.statistics_share)


def _check_share(client: Client, share: float) -> None:
    if read_json_or_none(client.folder / _SHARE_FILE) != share:
        message = "This run's statistics have not left that $key of the privacy budget."
        raise PolicyError(message, key="budget_share", code="second_split")
