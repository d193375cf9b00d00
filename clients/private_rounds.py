"""A client's state in rounds under DP, and its part in dividing the budget.

See :mod:`fedkd.federation.privacy.budget_split`. The server chooses once per run which share the
statistics keep. A client only serves the releases that fit into the rest, each with one draw of
noise, so the shares that a run can spend sum to at most 1.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Self

import numpy as np

from fedkd._utils.files import read_json, read_json_or_none, write_json
from fedkd.calibration.noisy_validation import NUM_PASSES
from fedkd.errors import PolicyError, ReleaseError
from fedkd.federation.privacy.budget_split import PASS_SHARE, STATISTICS_SHARE, VALIDATION_SHARE
from fedkd.federation.privacy.secure_aggregation.terms import Terms
from fedkd.federation.protocol.client_config import PrivateRoundsConfig
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.messages import ROUND
from fedkd.federation.releases import NOISY_VALIDATION
from fedkd.federation.releases.statistic import PrivateData

from .client import Client
from .evaluation import STUDENT_METRICS_FILE
from .public_sets import public_fingerprint

PRIVATE_ROUNDS_DIR = "private_rounds"
LOGITS_FILE = "logits.npy"
_SHARE_FILE = "statistics_share.json"


@dataclass(frozen=True)
class PrivateRound:
    """The files of one round.

    Attributes:
        client: The client.
        config: The rounds of its job.
        index: The round, from 1. The last student arrives in round ``config.count`` + 1, and
            each pass of its validation counts as a round from there on.
    """

    client: Client
    config: PrivateRoundsConfig
    index: int

    @classmethod
    def from_request(cls, client: Client, fields: Fields) -> Self:
        """Return the round that a request names, if the statistics have left it a share.

        Raises:
            PolicyError: If the client declines, or its statistics have not.
            ReleaseError: If the job has no such round.
        """
        config = _accepted_rounds(client)
        index = int(fields.get(ROUND, 0))
        if not 1 <= index <= config.count + 1:
            raise ReleaseError("The job has no anchored round $value.", key="round", value=index)
        _check_share(client, STATISTICS_SHARE if index <= config.count else 1 - VALIDATION_SHARE)
        return cls(client, config, index)

    @property
    def folder(self) -> Path:
        """The round's directory."""
        return self.client.folder / PRIVATE_ROUNDS_DIR / str(self.index)

    @property
    def student_hash(self) -> str:
        """The hash of the round's student, which must have arrived."""
        return str(read_json(self.folder / STUDENT_METRICS_FILE)["sha256"])

    def check_terms(self, terms: Terms, digest: str) -> None:
        """Raise ``ReleaseError`` unless a sum's members signed this client's digest and queries.

        Epsilon holds in any case. But a server that froze all other members' terms with a constant
        student or a tiny step would see this client's, which secure aggregation is meant to hide.
        """
        transfer_id = public_fingerprint(self.client.folder, self.client.config, "transfer")
        settings = terms.settings
        if (settings.get("consensus"), settings.get("transfer_id")) != (digest, transfer_id):
            raise ReleaseError("This client has another $key than its peers.", key="student")

    def check_student(self) -> None:
        """Raise ``ReleaseError`` unless the round's student has arrived."""
        if not (self.folder / STUDENT_METRICS_FILE).is_file():
            message = "The student of round $value has not been sent."
            raise ReleaseError(message, key="student", value=self.index)


def last_round(client: Client) -> PrivateRound:
    """Return the round of the validation, or raise a ``FedkdError`` if it has no student."""
    config = _accepted_rounds(client)
    state = PrivateRound(client, config, config.count + 1)
    state.check_student()
    return state


def load_validation_data(client: Client) -> PrivateData:
    """Return the training set, with the last student's logits as its ``predictions``."""
    columns = client.load_private_data("private")
    return PrivateData(
        columns["inputs"],
        np.asarray(columns["label"], np.int64),
        client.config.teacher,
        groups=columns.get("group", ()),
        perturbation=None,
        predictions=np.load(last_round(client).folder / LOGITS_FILE, allow_pickle=False),
    )


def validation_pass(client: Client, fields: Fields) -> int:
    """Return the round in which a request validates the last student, or raise a ``FedkdError``."""
    first = last_round(client).index
    index = int(fields.get(ROUND, 0))
    if not first <= index < first + NUM_PASSES:
        raise ReleaseError("The job has no validation in round $value.", key="round", value=index)
    return index


def claim_share(client: Client, statistic: str, requested: float) -> float:
    """Return the share of a release's budget that a statistic gets.

    Raises:
        PolicyError: If the request names another share than the job and the run's choice allow.
    """
    allowed = [1.0]
    is_divided = statistic == client.policy.generator_statistic and client.teaches_privately
    if is_divided:
        allowed += [1 - VALIDATION_SHARE, STATISTICS_SHARE]
    elif statistic == NOISY_VALIDATION:
        _check_share(client, 1 - VALIDATION_SHARE)
        allowed = [PASS_SHARE]
    if requested not in allowed:
        message = f"This client gives {statistic!r} a $key of {allowed}, not $value."
        raise PolicyError(message, key="budget_share", value=requested)
    if is_divided:
        file = client.folder / PRIVATE_ROUNDS_DIR / _SHARE_FILE
        if not file.is_file():
            write_json(file, requested)
        if read_json_or_none(file) != requested:
            raise _second_split()
    return requested


def _accepted_rounds(client: Client) -> PrivateRoundsConfig:
    config = client.config.private_rounds
    if config is None or not client.teaches_privately:
        message = "This client declines anchored rounds, or its job has none. See $key."
        raise PolicyError(message, key="allow.anchored_rounds")
    return config


def _check_share(client: Client, limit: float) -> None:
    """Raise ``PolicyError`` unless the run's statistics were requested with at most this share."""
    share = read_json_or_none(client.folder / PRIVATE_ROUNDS_DIR / _SHARE_FILE)
    if share is None or share > limit:
        raise _second_split()


def _second_split() -> PolicyError:
    message = "This run's statistics have not left that $key of the privacy budget."
    return PolicyError(message, key="budget_share", code="second_split")
