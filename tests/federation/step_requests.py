"""Raw requests for an algorithm's inputs and steps. No other test spells out their format."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Message

from fedkd.data.types.storage import fingerprint
from fedkd.federation.privacy.secure_aggregation.terms import session_name
from fedkd.federation.protocol.input_encoding import iter_chunks
from fedkd.models.safe_load import architecture_hash, pack_weights

SEND = "train.send"
STEP = "train.step"
FINAL_STUDENT = {"input": "final_student", "input_round": 0}


def addressed(name: str, fields: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return the message type and fields of a request. A name without a dot is that of a step."""
    return (name, fields) if "." in name else (STEP, {**fields, "step": name})


def label_chunks(name: str, index: int, probs: Any, size: int = 2**24) -> list[dict[str, Any]]:
    """Return the fields of the ``SEND`` requests for soft labels, in chunks of so many bytes."""
    chunks = iter_chunks(np.asarray(probs, np.float16).tobytes(), size)
    return [{"input": name, "input_round": index, **chunk} for chunk in chunks]


def student_fields(student: Path, index: int) -> dict[str, Any]:
    """Return the fields of a ``SEND`` request with a saved student, as the input of a round."""
    (chunk,) = iter_student_chunks(student, 2**24)
    return {"input": "student", "input_round": index, "round_number": index, **chunk}


def array_fields(name: str, index: int, values: np.ndarray) -> dict[str, Any]:
    """Return the fields of a ``SEND`` request with an input that has one array."""
    data = values.astype("<f8").tobytes()
    (chunk,) = iter_chunks(data, 2**24)
    return {"input": name, "input_round": index, "round_number": index, **chunk}


@dataclass(frozen=True)
class StepRequest:
    """A server's claims about a step, which need not be true.

    Attributes:
        name: The step.
        index: Its round.
        transfer_id: The fingerprint of the queries.
        hashes: Those of its inputs, in their declared order.
        total_samples: The size of all clients in a weighted step.
    """

    name: str
    index: int
    transfer_id: str = ""
    hashes: Sequence[str] = ()
    total_samples: int = 0

    @property
    def fields(self) -> dict[str, Any]:
        """The fields of a ``STEP`` request."""
        return {
            "step": self.name,
            "round_number": self.index,
            "transfer_id": self.transfer_id,
            "inputs": self._digest,
            "total_samples": self.total_samples,
        }

    @property
    def session(self) -> str:
        """The name of its secure sum."""
        return session_name(self.name, self.transfer_id, self.index)

    @property
    def settings(self) -> dict[str, Any]:
        """The terms that the members of that sum sign, if the step inherits no state."""
        total = {"total_samples": self.total_samples} if self.total_samples else {}
        return {"inputs": self._digest, "history": fingerprint([]), **total}

    @property
    def _digest(self) -> str:
        chosen = self.name, self.index, self.transfer_id, self.total_samples, *self.hashes
        return fingerprint([str(value) for value in chosen])


def request_stage(message: Message) -> tuple[str, int]:
    """Return the step that a request asks for, or else its message type, and its round."""
    fields = message.content.config_records["request"]
    return fields.get("step", message.metadata.message_type), fields.get("round_number", 0)


def iter_student_chunks(student, size):
    """Yield request fields that carry a student's weights in chunks of at most ``size`` bytes."""
    for fields in iter_chunks(pack_weights(student), size):
        yield fields | {"structure": architecture_hash(student)}
