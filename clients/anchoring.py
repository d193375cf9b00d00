"""What a client keeps of each anchored round: one student, its validation and one teacher."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from fedkd._utils.files import read_arrays, read_json_or_none
from fedkd.calibration.validation import ValidationSums
from fedkd.errors import PolicyError, ReleaseError
from fedkd.federation.privacy.secure_aggregation.terms import validation_digest
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.messages import ROUND

from .client import Client
from .evaluation import STUDENT_METRICS_FILE
from .public_sets import public_fingerprint

# Not below `rounds`, which a new teacher deletes: the server could then send a second student.
ANCHORED_DIR = "anchored"
VALIDATION_FILE = "validation.npz"


@dataclass(frozen=True)
class RoundState:
    """The files of one anchored round.

    Attributes:
        client: The client.
        index: The round, from 1. It starts from student ``index`` − 1, so the last student is
            validated in a further round without teachers.
    """

    client: Client
    index: int

    @classmethod
    def from_request(cls, client: Client, fields: Fields) -> RoundState:
        """Return the round that a request names, if the job and the policy allow it.

        Raises:
            PolicyError: If the client does not receive students.
            ReleaseError: If the job has no such round.
        """
        rounds = client.config.anchored
        if rounds is None or not client.validates:
            message = "This client declines to validate students, or its job has none. See $key."
            raise PolicyError(message, key="allow_validation")
        index = int(fields.get(ROUND, 0))
        if not 1 <= index <= rounds.count + 1:
            raise ReleaseError("The job has no anchored round $value.", key="round", value=index)
        return cls(client, index)

    @property
    def folder(self) -> Path:
        """The round's directory."""
        return self.client.folder / ANCHORED_DIR / str(self.index)

    @property
    def student_hash(self) -> str:
        """The hash of the round's student. Reading it raises ``ReleaseError`` if there is none."""
        received = read_json_or_none(self.folder / STUDENT_METRICS_FILE)
        if received is None:
            message = "The student of round $value has not been sent."
            raise ReleaseError(message, key="student", value=self.index)
        return str(received["sha256"])

    def validation(self, digest: object) -> ValidationSums:
        """Return the round's sums, or raise ``ReleaseError`` for another ``validation_digest``."""
        first = replace(self, index=1)
        transfer_id = public_fingerprint(self.client.folder, self.client.config, "transfer")
        if digest != validation_digest(self.student_hash, first.student_hash, transfer_id):
            message = "This client received another $key, student 0 or transfer set."
            raise ReleaseError(message, key="student")
        arrays = read_arrays(self.folder / VALIDATION_FILE)
        return ValidationSums(**{name: np.asarray(a, np.float64) for name, a in arrays.items()})
