"""Server side of secure aggregation (Bonawitz et al., CCS 2017).

Clients advertise public keys, exchange encrypted secret shares of their masks, upload masked
predictions, and finally reveal the shares that unmask the sum, but no individual prediction.
See :mod:`fedkd.privacy.secure_aggregation.masking`.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import RecordDict

from fedkd._utils.arrays import AnyArray, Float32Array
from fedkd._utils.files import append_jsonl, read_json, write_array, write_json
from fedkd.aggregation.ensemble import PROB_FLOOR
from fedkd.errors import Notice, QuorumError, ReleaseError
from fedkd.methods.secure_aggregation import SecureAggregationPlan
from fedkd.privacy.secure_aggregation import masking
from fedkd.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.privacy.secure_aggregation.shamir import reconstruct_secret
from fedkd.protocol.messages import Scalar, parse_description
from fedkd.protocol.release import Release, RowRange, check_field
from fedkd.run_directory import RunDirectory

from ..requests import Request, RequestDispatcher, require_quorum
from ..store import FRAMING_BYTES
from .protocol import ClientReplies, ProtocolSettings, train_clients
from .store import ClassificationStore, PredictionStore

SHARE_BYTES = 1024
_KEY = re.compile(r"[0-9a-f]{64}")
_HEX = re.compile(r"(?:[0-9a-f]{2})+")
Reply = dict[str, str]
ReplyValidator = Callable[[str, Reply], None]


def run_secure_protocol(
    dispatcher: RequestDispatcher, settings: ProtocolSettings, plan: SecureAggregationPlan
) -> ClientReplies:
    """Train the teachers and securely aggregate their predictions into a pseudo-client ``sum``.

    Raises:
        QuorumError: If too few clients remain to unmask the aggregate on the transfer set.
    """
    sizes = train_clients(dispatcher, settings)
    transfer, test = settings.stores(dispatcher.folder)
    clients, quorum = eligible_members(dispatcher.folder, sizes), settings.quorum
    members = SecureAggregationServer(dispatcher, transfer, plan, clients, quorum).run()
    sizes = {AGGREGATE_NAME: sum(members.values())}
    with suppress(QuorumError):
        # The test aggregate is optional: only a baseline needs it, and policies may forbid it.
        # Clients only unmask it if it has the same members as the transfer aggregate.
        uniform = replace(plan, weights="uniform")
        if settings.test.texts:
            SecureAggregationServer(dispatcher, test, uniform, members, quorum).run()
    return ClientReplies.read(transfer, test, sizes=sizes, teacher_metrics={})


def eligible_members(folder: RunDirectory, sizes: Mapping[str, int]) -> dict[str, int]:
    """Return the dataset sizes of the clients that may take part in secure aggregation.

    In a deployment, all seeds of a configuration must aggregate the same clients. Otherwise, the
    difference between two aggregates would reveal individual predictions.

    Raises:
        QuorumError: If a member of the first seed's aggregate is missing.
    """
    files = folder.root.parent.glob("*/secure/*/opened.json")
    first = next(files, None) if folder.deployment.is_file() else None
    members = list(sizes) if first is None else read_json(first)["clients"]
    if missing := sorted(set(members) - set(sizes)):
        raise QuorumError(
            "Secure aggregation needs the same clients for every seed, but $value are missing.",
            code="secagg_members_missing",
            value=missing,
            hint="Start them or use a new configuration.",
        )
    return {client: sizes[client] for client in members}


@dataclass(frozen=True)
class MaskedStore(ClassificationStore):
    """Temporary storage for masked predictions, with one ``<client>/<start>.npy`` per chunk."""

    def max_reply_bytes(self, client: str, row_range: RowRange) -> int:
        """Return the maximum size in bytes of a valid reply."""
        return (row_range[1] - row_range[0]) * (self.num_classes + 1) * 4 + 3 * FRAMING_BYTES

    def check_content(self, client: str, release: Release, row_range: RowRange) -> None:
        """Raise ``ReleaseError`` unless the release contains masked predictions."""
        self._validate(release, "masked", row_range)

    def write(self, client: str, release: Release, row_range: RowRange) -> None:
        """Write a masked secure aggregation input, uint32 (num_samples, num_classes + 1)."""
        write_array(self._path(client, row_range), release.arrays["masked"])

    def read_sum(self, clients: Sequence[str], row_range: RowRange) -> AnyArray:
        """Sum the clients' masked arrays for one chunk, modulo 2³²."""
        total = np.zeros((row_range[1] - row_range[0], self.num_classes + 1), np.uint32)
        for client in clients:
            total += np.load(self._path(client, row_range))
        return total

    def _path(self, client: str, row_range: RowRange) -> Path:
        return self.folder / client / f"{row_range[0]:012d}.npy"


@dataclass(frozen=True)
class SecureAggregationServer:
    """One secure aggregation session over a public dataset.

    Each stage (``keys``, ``shares``, ``alive``, ``opened``) is checkpointed, so that a restarted
    server continues with the same clients.

    Attributes:
        dispatcher: Sends the requests.
        store: Receives the aggregate as the predictions of a pseudo-client named ``sum``.
        plan: Weighting and prior correction that clients apply before masking.
        sizes: Training set sizes of the eligible clients.
        quorum: Minimum number of clients in the aggregate.
    """

    dispatcher: RequestDispatcher
    store: PredictionStore
    plan: SecureAggregationPlan
    sizes: Mapping[str, int]
    quorum: int

    @property
    def session(self) -> str:
        """Session ID shared by the server and the clients."""
        return f"{self.store.public.name}-{self.store.public.id[:12]}"

    @property
    def folder(self) -> Path:
        """Directory with a checkpoint for each completed step of secure aggregation."""
        return self.dispatcher.folder.root / "secure" / self.session

    def run(self) -> dict[str, int]:
        """Run secure aggregation unless its result is stored; return its clients' dataset sizes."""
        if AGGREGATE_NAME in self.sizes:
            message = "Secure aggregation reserves the client name $value. Rename that client."
            raise ReleaseError(message, key="client", value=AGGREGATE_NAME)
        if not (self.folder / "opened.json").is_file():
            keys = self._stage("keys", self._collect_keys)
            shares = self._stage("shares", lambda: self._collect_shares(keys))
            alive = self._stage("alive", lambda: self._collect_masked(sorted(shares), len(keys)))
            self._unmask(keys, shares, alive["clients"])
        opened = read_json(self.folder / "opened.json")
        shutil.rmtree(self._masked.folder, ignore_errors=True)
        return {client: self.sizes[client] for client in opened["clients"]}

    def _stage(self, name: str, compute: Callable[[], Any]) -> Any:
        """Run one step of secure aggregation, or load its result from a checkpoint."""
        file = self.folder / f"{name}.json"
        if not file.is_file():
            write_json(file, compute())
        return read_json(file)

    @property
    def _masked(self) -> MaskedStore:
        store = self.store
        return MaskedStore(self.folder / "masked", store.public, store.label_id, store.num_classes)

    def _collect_keys(self) -> dict[str, Reply]:
        keys = self._request("keys", {client: {} for client in self.sizes}, check_keys)
        self._require("keys", keys, len(keys))
        registry = self.dispatcher.registry
        if registry is not None and not masking.is_collusion_resistant(
            len(keys), len(registry.keys)
        ):
            # Fail before checkpointing, so that late clients can join when the run is resumed.
            raise QuorumError(
                f"Only $value of {len(registry.keys)} clients joined secure aggregation, too few "
                "to tolerate collusion by a third of all clients. Start the missing clients.",
                code="secagg_collusion_risk",
                value=len(keys),
            )
        return keys

    def _collect_shares(self, keys: Mapping[str, Reply]) -> dict[str, Reply]:
        fields: dict[str, Scalar] = {"keys": json.dumps(keys, sort_keys=True)}
        shares = self._request(
            "shares", dict.fromkeys(keys, fields), partial(check_encrypted_shares, keys)
        )
        self._require("shares", shares, len(keys))
        return shares

    def _collect_masked(
        self, participants: Sequence[str], roster_size: int
    ) -> dict[str, list[str]]:
        """Collect the masked chunks. A client that fails on any chunk is excluded entirely."""
        masked, public = self._masked, self.store.public
        shared: dict[str, Scalar] = {
            "session": self.session,
            "set": public.name,
            "transfer_id": public.id,
            **self._settings(participants).to_dict(),
            "participants": json.dumps(participants),
        }
        alive = list(participants)
        for start, stop in public.chunks:
            chunk = (start, stop)
            requests = [
                Request(
                    client,
                    "query.secagg_masked",
                    f"masked/{self.session}/{client}/{start}-{stop}",
                    shared | {"start": start, "stop": stop},
                    max_reply_bytes=masked.max_reply_bytes(client, chunk),
                )
                for client in alive
                if chunk in masked.missing_chunks(client)
            ]
            title = f"masked predictions for {public.name} samples {start}–{stop}"
            self.dispatcher.request_chunk(masked, chunk, requests, title)
            alive = [client for client in alive if chunk in masked.received_chunks(client)]
        self._require("masked predictions", alive, roster_size)
        return {"clients": alive}

    def _settings(self, participants: Collection[str]) -> masking.SecureAggregationSettings:
        plan, total = self.plan, sum(self.sizes[client] for client in participants)
        return masking.SecureAggregationSettings(
            tuple(sorted(participants)), plan.weights, total, plan.prior_strength
        )

    def _unmask(
        self, keys: Mapping[str, Reply], shares: Mapping[str, Reply], alive: Sequence[str]
    ) -> None:
        """Reconstruct the secure aggregation masks, remove them from the sum and store it."""
        secrets = self._reconstruct_secrets(keys, shares, alive)
        dropped = sorted(set(shares) - set(alive))
        purpose = self._settings(shares).key_context(self.session)
        public_keys = {client: bytes.fromhex(keys[client]["mask"]) for client in alive}
        shared_seeds = [
            (client, absent, masking.derive_shared_key(secrets[absent], key, purpose))
            for absent in dropped
            for client, key in public_keys.items()
        ]
        num_classes, public, masked = self.store.num_classes, self.store.public, self._masked
        probs = np.empty((len(public), num_classes), np.float32)
        error = 0.0
        for start, stop in public.chunks:
            total = masked.read_sum(alive, (start, stop))
            unmasked = masking.unmask(
                total, start, [secrets[client] for client in alive], shared_seeds
            )
            # Undo the clients' smoothing, since it is applied again when predictions are read.
            mixture = masking.weighted_mean(unmasked) * (1 + num_classes * PROB_FLOOR) - PROB_FLOOR
            probs[start:stop] = np.maximum(mixture, 0)
            error = max(error, masking.max_quantization_error(len(alive), unmasked))
        self._store_sum(probs)
        summary = {"clients": list(alive), "left_out": dropped, "max_quantization_error": error}
        folder = self.dispatcher.folder
        folder.log("events", {"event": "secure aggregation", "set": public.name, **summary})
        if dropped:
            message = f"{', '.join(dropped)} dropped out of secure aggregation ({public.name} set)."
            folder.warn(Notice(message, code="secagg_dropout", clients=dropped))
        write_json(self.folder / "opened.json", summary)

    def _store_sum(self, probs: Float32Array) -> None:
        folder = self.store.folder / AGGREGATE_NAME
        shutil.rmtree(folder, ignore_errors=True)
        write_array(folder / "probs.npy", probs)
        for chunk in self.store.public.chunks:
            append_jsonl(folder / self.store.log_name, {"row_range": list(chunk)})
        self.store.received_chunks(AGGREGATE_NAME).update(self.store.public.chunks)

    def _reconstruct_secrets(
        self, keys: Mapping[str, Reply], shares: Mapping[str, Reply], alive: Sequence[str]
    ) -> dict[str, bytes]:
        """Reconstruct each surviving client's mask seed and each dropped client's private key."""
        fields: dict[str, dict[str, Scalar]] = {}
        for holder in alive:
            sealed = {
                owner: json.loads(reply["sealed"])[holder]
                for owner, reply in shares.items()
                if owner != holder
            }
            fields[holder] = {
                "alive": json.dumps(sorted(alive)),
                "sealed": json.dumps(sealed, sort_keys=True),
            }
        replies = self._request("unmask", fields, partial(check_revealed_shares, shares))
        opened = {holder: json.loads(reply["shares"]) for holder, reply in replies.items()}
        secrets = {}
        for owner in sorted(shares):
            parts = {holder: bytes.fromhex(table[owner]) for holder, table in opened.items()}
            secret = reconstruct_secret(parts, masking.reconstruction_threshold(len(keys)), owner)
            if owner in alive:
                valid = masking.commitment(secret) == shares[owner]["commitment"]
            else:
                valid = (
                    len(secret) == 32 and masking.public_key(secret).hex() == keys[owner]["mask"]
                )
            if not valid:
                raise ReleaseError(
                    "The secure aggregation mask of $value does not match its commitment.",
                    hint="Start a new run.",
                    code="secagg_mask_mismatch",
                    value=owner,
                )
            secrets[owner] = secret
        return secrets

    def _request(
        self, action: str, fields: Mapping[str, Mapping[str, Scalar]], check: ReplyValidator
    ) -> dict[str, Reply]:
        """Send each client its request fields; return the validated replies sorted by client."""
        replies: dict[str, Reply] = {}

        def accept(request: Request, content: RecordDict) -> None:
            reply = {name: str(value) for name, value in parse_description(content).items()}
            check(request.client, reply)
            replies[request.client] = reply

        requests = [
            Request(
                client,
                f"query.secagg_{action}",
                f"{action}/{self.session}/{client}",
                {"session": self.session, **client_fields},
                max_reply_bytes=FRAMING_BYTES + SHARE_BYTES * max(len(fields), 1),
            )
            for client, client_fields in fields.items()
        ]
        self.dispatcher.send(requests, accept, f"secure aggregation: {action}")
        return dict(sorted(replies.items()))

    def _require(self, stage: str, clients: Collection[str], roster_size: int) -> None:
        """Require enough clients for both the quorum and the secret-sharing threshold."""
        minimum = max(masking.reconstruction_threshold(roster_size), self.quorum)
        require_quorum(f"secure aggregation: {stage}", len(clients), minimum)


def check_keys(client: str, reply: Reply) -> None:
    """Raise ``ReleaseError`` unless a reply contains two public keys.

    In a deployment, it also contains a signature, which the other clients verify.
    """
    keys = {name: text for name, text in reply.items() if name != "signature"}
    check_field("fields", sorted(keys), ["mask", "seal"])
    if not all(_KEY.fullmatch(key) for key in keys.values()):
        raise ReleaseError("Each public key must be 32 hex-encoded bytes.", key="keys")


def check_encrypted_shares(roster: Collection[str], client: str, reply: Reply) -> None:
    """Check that a reply contains a commitment and an encrypted share for every other client."""
    check_field("fields", sorted(reply), ["commitment", "sealed"])
    if not _KEY.fullmatch(reply["commitment"]):
        raise ReleaseError("$key must be 32 hex-encoded bytes.", key="commitment")
    _check_shares(reply["sealed"], set(roster) - {client})


def check_revealed_shares(participants: Collection[str], client: str, reply: Reply) -> None:
    """Check that a reply contains one decrypted secret share for every participant."""
    check_field("fields", sorted(reply), ["shares"])
    _check_shares(reply["shares"], set(participants))


def _check_shares(text: str, names: set[str]) -> None:
    """Check that ``text`` is a JSON object that maps exactly ``names`` to hex strings."""
    try:
        table = json.loads(text)
    except ValueError:
        table = None
    if not isinstance(table, dict) or set(table) != names:
        missing = sorted(names - set(table)) if isinstance(table, dict) else sorted(names)
        message = "$key must have exactly one entry per client (missing: $value)."
        raise ReleaseError(message, key="shares", value=missing)
    if not all(isinstance(v, str) and _HEX.fullmatch(v) for v in table.values()):
        raise ReleaseError("Each entry of $key must be hex-encoded bytes.", key="shares")
