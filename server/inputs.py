"""Keep the inputs that a server function sends, and deliver each before a step reads it."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fedkd._utils.files import atomic_open
from fedkd.errors import ReleaseError
from fedkd.federation.privacy.secure_aggregation.terms import session_name
from fedkd.federation.protocol.fields import GENERATOR_FIELD, Fields, Scalar
from fedkd.federation.requests import SEND
from fedkd.federation.run_directory import ROUNDS_DIR
from fedkd.federation.schedule import Input, Schedule, Step
from fedkd.models.safe_load import architecture_hash, pack_weights, weights_hash
from fedkd.pipeline.rounds import RoundStudent

from .classification.secure_aggregation import eligible_members
from .protocol import accept_metrics, send_value
from .requests import Request, require_quorum
from .task import RunContext


@dataclass(frozen=True)
class Outbox:
    """The inputs of one run.

    Attributes:
        context: The run.
        schedule: The steps that read them.
        generator: Request fields with the generator of the queries, if clients need one.
    """

    context: RunContext
    schedule: Schedule
    generator: Fields
    _sent: dict[tuple[str, int], tuple[Path, str]] = field(default_factory=dict)  # file and hash
    _recipients: dict[tuple[str, int], set[str]] = field(default_factory=dict)

    def store(self, name: str, index: int, value: Mapping[str, Any] | RoundStudent) -> None:
        """Check and store an input."""
        slot = self.schedule.input(name, index)
        if slot.is_student:
            if not isinstance(value, RoundStudent):
                message = "The input $value declares no $key, so it must be a student."
                raise ReleaseError(message, key="shapes", value=name)
            self._sent[name, index] = (value.folder, weights_hash(value.folder))
            return
        data = slot.encode(value)
        file = self.context.folder.root / ROUNDS_DIR / str(index) / "inputs" / f"{name}.bin"
        if not file.is_file():
            with atomic_open(file) as stream:
                stream.write(data)
        if file.read_bytes() != data:
            message = f"The input $value of round {index} was already sent with other values."
            hint = "Compute what is not reproducible in `federation.once`."
            raise ReleaseError(message, value=name, code="second_input", hint=hint)
        self._sent[name, index] = (file, hashlib.sha256(data).hexdigest())

    def digest(self, step: Step, total_samples: int = 0) -> str:
        """Hash a step with its inputs, or raise ``ReleaseError`` if one of them is not stored."""
        return step.digest(self._hash_of, self.context.transfer.id, total_samples)

    def _hash_of(self, slot: Input) -> str:
        if (slot.name, slot.round) not in self._sent:
            message = f"A step reads the input $value of round {slot.round}, which was not sent."
            hint = "Call `federation.send` first."
            raise ReleaseError(message, value=slot.name, code="missing_input", hint=hint)
        _, sha256 = self._sent[slot.name, slot.round]
        return sha256

    def prepare(self, step: Step, sizes: Mapping[str, int], quorum: int) -> dict[str, int]:
        """Send each client what it lacks for a step; return the sizes of those that have it all."""
        context = self.context
        session = session_name(step.name, context.transfer.id, step.round)
        if (context.folder.root / "secure" / session / "terms.json").is_file():
            return dict(sizes)  # The sum resumes with its own members, even if some have left.
        clients = list(self.eligible(sizes))
        keys = [(slot.name, slot.round) for slot in step.inputs.values()]
        if self.generator and not keys:  # Otherwise, it arrives with the first input.
            keys = [(GENERATOR_FIELD, 0)]
        has_generator = self._recipients.setdefault((GENERATOR_FIELD, 0), set())
        for key in keys:
            recipients = self._recipients.setdefault(key, set())
            if lacking := [client for client in clients if client not in recipients]:
                extra = {} if has_generator.issuperset(lacking) else self.generator
                recipients.update(self.deliver(*key, lacking, extra))
                has_generator.update(recipients)
            clients = [client for client in clients if client in recipients]
        require_quorum(step.name, len(clients), quorum)
        return self.eligible({client: sizes[client] for client in clients})

    def deliver(self, name: str, index: int, clients: list[str], extra: Fields) -> list[str]:
        """Send the input of a round with ``extra`` fields, and return the clients that have it."""
        dispatcher = self.context.dispatcher
        fields: dict[str, Scalar] = {"input": name, "input_round": index}
        if name == GENERATOR_FIELD:
            fields.update(extra)
            requests = [
                Request(client, SEND, f"send/{name}/{client}", fields) for client in clients
            ]
            return dispatcher.send(requests, accept_metrics)
        path, _ = self._sent[name, index]
        if self.schedule.input(name, index).is_student:
            fields["structure"] = architecture_hash(path)
            data = pack_weights(path)
        else:
            data = path.read_bytes()
        requests = [Request(c, SEND, f"send/{name}-{index}/{c}", fields) for c in clients]
        return send_value(dispatcher, requests, data, f"sending the {name} to clients", extra)

    def eligible(self, sizes: Mapping[str, int]) -> dict[str, int]:
        """Return those that may reply, or raise ``QuorumError`` if a secure sum would lack one."""
        if self.context.plan.privacy.secure_aggregation:
            return eligible_members(self.context.dispatcher.folder, sizes)
        return dict(sizes)
