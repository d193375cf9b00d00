"""Keep the inputs that a server function sends, and deliver each before a step reads it.

An *input* is a value that the algorithm chooses for a step, such as soft labels or a student.
``federation.send`` only puts it in the :class:`Outbox`, so that it later goes to just the clients
that take the step. Clients accept one value per input and round (:mod:`clients.received_inputs`),
so a resumed run must send the same bytes. Once no step of the schedule can read an input any more,
only its hash is kept.
"""

import hashlib
from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fedkd._utils.files import atomic_open, unsynced_writes
from fedkd.errors import ReleaseError
from fedkd.federation.privacy.secure_aggregation.terms import session_name
from fedkd.federation.protocol.fields import GENERATOR_FIELD, Fields, Scalar
from fedkd.federation.releases.steps import Values
from fedkd.federation.requests import SEND
from fedkd.federation.run_directory import ROUNDS_DIR
from fedkd.federation.schedule import Schedule
from fedkd.federation.step import Input, Step
from fedkd.models.safe_load import architecture_hash, pack_weights
from fedkd.pipeline.rounds import RoundStudent
from fedkd.students.pruning import require_weights, student_hash

from ..context import RunContext
from ..protocol import accept_metrics, send_values
from ..requests import Request, require_quorum
from .prediction_sums import eligible_members
from .secure_protocol import checkpoint


@dataclass(frozen=True)
class Outbox:
    """The inputs that an algorithm has sent in one run, and the clients that have received them.

    Attributes:
        context: The run.
        schedule: The steps that read them.
        generator: Request fields with the generator of the queries, if clients need one.
    """

    context: RunContext
    schedule: Schedule
    generator: Fields
    # The file and hash of each value, by name, round and any single recipient
    _sent: dict[tuple[str, int, str | None], tuple[Path, str]] = field(default_factory=dict)
    _recipients: dict[tuple[str, int], set[str]] = field(default_factory=dict)
    # The files that a step may still need, and the students, which last while they are referenced
    _held: dict[tuple[str, int], list[Path | RoundStudent]] = field(default_factory=dict)

    def store(
        self, name: str, index: int, value: Mapping[str, Any] | RoundStudent, to: str | None
    ) -> None:
        """Check and store an input, for all clients or only for one.

        Args:
            name: The input's name in the schedule.
            index: The round that it is sent in.
            value: Its arrays by name, in the declared shapes, or a student.
            to: The only client that gets it, or None for all.
        """
        slot = self.schedule.input(name, index)
        self._check_recipient(slot, to)
        if slot.is_student:
            if not isinstance(value, RoundStudent):
                message = "The input $value declares no $key, so it must be a student."
                raise ReleaseError(message, key="shapes", value=name)
            self._sent[name, index, to] = (value.folder, student_hash(value.folder))
            self._held.setdefault((name, index), []).append(value)
            return
        data = slot.encode(value)
        stem = name if to is None else f"{name}-{self.context.clients.index(to):04d}"
        file = self.context.folder.root / ROUNDS_DIR / str(index) / "inputs" / f"{stem}.bin"
        sha256 = hashlib.sha256(data).hexdigest()
        with nullcontext() if self.context.is_deployed else unsynced_writes():
            pinned = checkpoint(file.parent, stem, lambda: sha256)
        if pinned != sha256:
            message = f"The input $value of round {index} was already sent with other values."
            hint = (
                "Compute what is not reproducible in `federation.once`. To give each client its "
                "own values, declare the input with `per_client=True`."
            )
            raise ReleaseError(message, value=name, code="second_input", hint=hint)
        with atomic_open(file) as stream:
            stream.write(data)
        self._sent[name, index, to] = (file, sha256)
        self._held.setdefault((name, index), []).append(file)

    def arrays(self, slot: Input) -> Values:
        """Return an input as all clients decode it, or raise ``ReleaseError`` if there is none."""
        if slot.is_student or slot.per_client:
            message = "The server can only read the $key $value if it is arrays for all clients."
            raise ReleaseError(message, key="input", value=slot.name)
        file, _ = self._find(slot)
        return slot.decode(file.read_bytes())

    def prune(self, slot: Input) -> None:
        """Delete an input's files, or let go of its student."""
        for value in self._held.pop((slot.name, slot.round), ()):
            if isinstance(value, Path):
                value.unlink(missing_ok=True)

    def digest(self, step: Step, total_samples: int = 0) -> str:
        """Hash a step with its inputs, or raise ``ReleaseError`` if one of them is not stored."""
        return step.digest(self._hash_of, self.context.transfer.id, total_samples)

    def check_sent(self, step: Step, clients: Iterable[str]) -> None:
        """Raise ``ReleaseError`` unless all of a step's inputs are stored for these clients."""
        for client in clients:
            for slot in step.inputs.values():
                self._find(slot, client)

    def _check_recipient(self, slot: Input, to: str | None) -> None:
        if slot.per_client and to not in self.context.clients:
            message = f"The input {slot.name!r} is per client, so $key must name one, not $value."
            hint = "Pass a name from `federation.clients`."
            raise ReleaseError(message, key="to", value=to, hint=hint)
        if to is not None and not slot.per_client:
            message = f"$key is $value, but all clients get the same input {slot.name!r}."
            hint = "Declare it with `per_client=True`."
            raise ReleaseError(message, key="to", value=to, hint=hint)

    def _hash_of(self, slot: Input) -> str:
        # All clients get the same digest in their request, so it omits per-client values. Each
        # client still pins its own value on arrival.
        if slot.per_client:
            return ""
        _, sha256 = self._find(slot)
        return sha256

    def _find(self, slot: Input, client: str | None = None) -> tuple[Path, str]:
        """Return the file and hash of the value that a client gets."""
        key = slot.name, slot.round, client if slot.per_client else None
        if key not in self._sent:
            message = f"A step reads the input $value of round {slot.round}, which was not sent."
            argument = f" with `to={client!r}`" if slot.per_client else ""
            hint = f"Call `federation.send`{argument} first."
            raise ReleaseError(message, value=slot.name, code="missing_input", hint=hint)
        return self._sent[key]

    def _read(self, slot: Input, client: str | None = None) -> tuple[bytes, dict[str, Scalar]]:
        """Return the bytes that a client gets, and the request fields that describe them."""
        path, _ = self._find(slot, client)
        if (slot.name, slot.round) not in self._held:
            message = (
                f"The input $value of round {slot.round} was deleted when a later round began."
            )
            hint = "Ask for the steps in the order in which the algorithm's `schedule` lists them."
            raise ReleaseError(message, value=slot.name, code="out_of_order", hint=hint)
        if slot.is_student:
            require_weights(path)
            return pack_weights(path), {"structure": architecture_hash(path)}
        return path.read_bytes(), {}

    def prepare(self, step: Step, sizes: Mapping[str, int], quorum: int) -> dict[str, int]:
        """Send each client what it lacks for a step; return the sizes of those that have it all."""
        context = self.context
        session = session_name(step.name, context.transfer.id, step.round)
        if (context.folder.root / "secure" / session / "terms.json").is_file():
            return dict(sizes)  # The sum resumes with its own members, even if some have left.
        clients = list(self.eligible(sizes))
        keys = [(slot.name, slot.round) for slot in step.inputs.values()]
        # The generator travels with the first input, so a step without inputs sends it alone.
        if self.generator and not keys:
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
        """Send the input of a round, and return the clients that have it.

        Args:
            name: The name of a stored input, or "generator".
            index: The round that it is sent in.
            clients: The recipients.
            extra: Further fields of each client's first request, such as the generator.
        """
        dispatcher = self.context.dispatcher
        fields: dict[str, Scalar] = {"input": name, "input_round": index}
        if name == GENERATOR_FIELD:
            fields.update(extra)
            requests = [
                Request(client, SEND, f"send/{name}/{client}", fields) for client in clients
            ]
            return dispatcher.send(requests, accept_metrics)
        slot = self.schedule.input(name, index)
        shared = None if slot.per_client else self._read(slot)
        values = {}
        requests = []
        for client in clients:
            values[client], description = shared or self._read(slot, client)
            requests.append(
                Request(client, SEND, f"send/{name}-{index}/{client}", fields | description)
            )
        source = None if slot.per_client else self._find(slot)[0]
        title = f"sending the {name} to clients"
        return send_values(dispatcher, requests, values, title, extra, source)

    def eligible(self, sizes: Mapping[str, int]) -> dict[str, int]:
        """Return the sizes of the clients that may take a step.

        Under secure aggregation, this raises ``QuorumError`` if a required member is missing.
        """
        if self.context.plan.privacy.secure_aggregation:
            return eligible_members(self.context.dispatcher.folder, sizes)
        return dict(sizes)
