"""The server's side of a secure aggregation (Bonawitz et al., CCS 2017): it learns no single answer.

The clients offer public keys, seal shares of their masks for each other, send masked answers, and
open the shares that take the masks off the sum; see :mod:`fedkd.privacy.secure_aggregation.masking`.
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
from fedkd.errors import QuorumError, ReleaseError, expected, rejected
from fedkd.methods.secure_aggregation import SecureAggregationPlan
from fedkd.privacy.secure_aggregation import masking
from fedkd.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.privacy.secure_aggregation.shamir import reconstruct_secret
from fedkd.protocol.messages import Scalar, parse_description
from fedkd.protocol.predictions import PROB_FLOOR
from fedkd.protocol.release import Release, RowRange, check_release
from fedkd.run_directory import RunDirectory

from ..requests import Request, RequestDispatcher, require_quorum
from ..store import FRAMING_BYTES, ReleaseStore
from .protocol import ClientReplies, ProtocolSettings, train_clients
from .store import PredictionStore

SHARE_BYTES = 1024
_KEY = re.compile(r"[0-9a-f]{64}")
_HEX = re.compile(r"(?:[0-9a-f]{2})+")
Reply = dict[str, str]
ReplyValidator = Callable[[str, Reply], None]


def run_secure_protocol(
    dispatcher: RequestDispatcher, settings: ProtocolSettings, plan: SecureAggregationPlan
) -> ClientReplies:
    """Ask all clients for what they answer together; the intake holds one client, ``sum``.

    Args:
        dispatcher: sends the requests.
        settings: what to ask for.
        plan: what the clients do to their own answers.
    Raises:
        QuorumError: too few clients are left to open the sum over the transfer set.
    """
    trained = train_clients(dispatcher, settings)
    clients, quorum = eligible_members(dispatcher.folder, trained.sizes), settings.quorum
    members = SecureAggregationServer(dispatcher, trained.transfer, plan, clients, quorum).run()
    sizes = {AGGREGATE_NAME: sum(members.values())}
    with suppress(QuorumError):
        # It serves a reference alone, and policies may keep the test set to themselves. No client
        # opens a second sum of others than the first.
        alike = replace(plan, weights="uniform")
        SecureAggregationServer(dispatcher, trained.test, alike, members, quorum).run()
    return ClientReplies(
        transfer=trained.transfer.load_predictions(sizes),
        test=trained.test.load_predictions(sizes),
        teacher_metrics={},
        client_sizes=sizes,
    )


def eligible_members(folder: RunDirectory, sizes: Mapping[str, int]) -> dict[str, int]:
    """Return the clients that can be in a sum, with their rows.

    On real machines no client opens one of others than in the first seed of a configuration.

    Raises:
        QuorumError: one of these is missing.
    """
    files = folder.root.parent.glob("*/secure/*/opened.json")
    first = next(files, None) if folder.deployment.is_file() else None
    members = list(sizes) if first is None else read_json(first)["clients"]
    missing = sorted(set(members) - set(sizes))
    if missing:
        relation = "be there again: without them the sums would differ by their answers"
        remedy = "starting them, or another configuration"
        raise QuorumError(expected("clients of the first seed's sum", missing, relation, remedy))
    return {client: sizes[client] for client in members}


@dataclass(frozen=True)
class MaskedStore(ReleaseStore):
    """Masked answers, a file ``<client>/<first row>.npy`` each, kept until the sum is open."""

    num_classes: int

    def max_reply_bytes(self, client: str, row_range: RowRange) -> int:
        """Return the most bytes that an honest answer for these rows can take on the wire."""
        return (row_range[1] - row_range[0]) * (self.num_classes + 1) * 4 + 3 * FRAMING_BYTES

    def check_content(self, client: str, release: Release, row_range: RowRange) -> None:
        """Raise :class:`~fedkd.errors.ReleaseError` for anything but masked numbers."""
        check_release(
            release,
            kind="masked",
            transfer_id=self.public.id,
            label_id=self.label_id,
            row_range=row_range,
            num_classes=self.num_classes,
        )

    def write(self, client: str, release: Release, row_range: RowRange) -> None:
        """Write the masked numbers (rows, labels + 1) uint32."""
        write_array(self._path(client, row_range), release.arrays["masked"])

    def read_sum(self, clients: Sequence[str], row_range: RowRange) -> AnyArray:
        """Return the sum over clients, modulo 2³², of their masked numbers for a block."""
        total = np.zeros((row_range[1] - row_range[0], self.num_classes + 1), np.uint32)
        for client in clients:
            total += np.load(self._path(client, row_range))
        return total

    def _path(self, client: str, row_range: RowRange) -> Path:
        return self.folder / client / f"{row_range[0]:012d}.npy"


@dataclass(frozen=True)
class SecureAggregationServer:
    """One secure aggregation over all rows of a public set.

    Each stage (``keys``, ``shares``, ``alive``, ``opened``) is written down once it is over, so
    that a server that was stopped goes on with the same clients.

    Attributes:
        dispatcher: sends the requests.
        store: where the sum comes to lie, as the answers of a client called ``sum``.
        plan: what the clients do to their own answers.
        sizes: private rows of the clients that may take part.
        quorum: how many of them must be in the sum.
    """

    dispatcher: RequestDispatcher
    store: PredictionStore
    plan: SecureAggregationPlan
    sizes: Mapping[str, int]
    quorum: int

    @property
    def session(self) -> str:
        """The sum's name on both sides."""
        return f"{self.store.public.name}-{self.store.public.id[:12]}"

    @property
    def folder(self) -> Path:
        """Where this server keeps the stages."""
        return self.dispatcher.folder.root / "secure" / self.session

    def run(self) -> dict[str, int]:
        """Bring the sum into the store unless it is there; return who is in it, with their rows."""
        if AGGREGATE_NAME in self.sizes:
            raise ReleaseError(
                expected("client", AGGREGATE_NAME, "have another name", "renaming it")
            )
        if not (self.folder / "opened.json").is_file():
            keys = self._stage("keys", self._ask_keys)
            shares = self._stage("shares", lambda: self._ask_shares(keys))
            alive = self._stage("alive", lambda: self._ask_answers(sorted(shares), len(keys)))
            self._open(keys, shares, alive["clients"])
        opened = read_json(self.folder / "opened.json")
        shutil.rmtree(self._masked.folder, ignore_errors=True)
        return {client: self.sizes[client] for client in opened["clients"]}

    def _stage(self, name: str, carry_out: Callable[[], Any]) -> Any:
        """Return what a stage came to, carrying it out unless it is over."""
        file = self.folder / f"{name}.json"
        if not file.is_file():
            write_json(file, carry_out())
        return read_json(file)

    @property
    def _masked(self) -> MaskedStore:
        store = self.store
        return MaskedStore(self.folder / "masked", store.public, store.label_id, store.num_classes)

    def _ask_keys(self) -> dict[str, Reply]:
        keys = self._ask("keys", {client: {} for client in self.sizes}, check_keys)
        self._require("keys", keys, len(keys))
        known = self.dispatcher.registry
        if known is not None and not masking.is_collusion_resistant(len(keys), len(known.keys)):
            # Before this is written down: clients that come later are then in the sum.
            relation = f"be more of the {len(known.keys)}, of which a third may work together"
            remedy = "starting the missing ones"
            raise QuorumError(
                expected("clients in the secure aggregation", len(keys), relation, remedy)
            )
        return keys

    def _ask_shares(self, keys: Mapping[str, Reply]) -> dict[str, Reply]:
        fields: dict[str, Scalar] = {"keys": json.dumps(keys, sort_keys=True)}
        shares = self._ask(
            "shares", dict.fromkeys(keys, fields), partial(check_encrypted_shares, keys)
        )
        self._require("shares", shares, len(keys))
        return shares

    def _ask_answers(self, participants: Sequence[str], roster: int) -> dict[str, list[str]]:
        """Collect masked blocks; a client that fails on one is out of the whole sum."""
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
            block = (start, stop)
            requests = [
                Request(
                    client,
                    "query.secagg_masked",
                    f"masked/{self.session}/{client}/{start}-{stop}",
                    shared | {"start": start, "stop": stop},
                    max_reply_bytes=masked.max_reply_bytes(client, block),
                )
                for client in alive
                if block in masked.missing_chunks(client)
            ]
            title = f"masked answers for {public.name} rows {start}–{stop}"
            self.dispatcher.request_chunk(masked, block, requests, title)
            alive = [client for client in alive if block in masked.received_chunks(client)]
        self._require("masked answers", alive, roster)
        return {"clients": alive}

    def _settings(self, participants: Collection[str]) -> masking.SecureAggregationSettings:
        """Return what all clients in the sum are told alike."""
        plan, total = self.plan, sum(self.sizes[client] for client in participants)
        return masking.SecureAggregationSettings(
            tuple(sorted(participants)), plan.weights, total, plan.prior_strength
        )

    def _open(
        self, keys: Mapping[str, Reply], shares: Mapping[str, Reply], alive: Sequence[str]
    ) -> None:
        """Ask for what opens the sum, take the masks off it and put it into the store."""
        secrets = self._ask_secrets(keys, shares, alive)
        silent = sorted(set(shares) - set(alive))
        purpose = self._settings(shares).key_context(self.session)
        public_keys = {client: bytes.fromhex(keys[client]["mask"]) for client in alive}
        shared_seeds = [
            (client, absent, masking.derive_shared_key(secrets[absent], key, purpose))
            for absent in silent
            for client, key in public_keys.items()
        ]
        labels, public, masked = self.store.num_classes, self.store.public, self._masked
        probs = np.empty((len(public), labels), np.float32)
        error = 0.0
        for start, stop in public.chunks:
            total = masked.read_sum(alive, (start, stop))
            bare = masking.unmask(total, start, [secrets[client] for client in alive], shared_seeds)
            # So that the intake's own floor gives back what the clients' floors made.
            mixture = masking.weighted_mean(bare) * (1 + labels * PROB_FLOOR) - PROB_FLOOR
            probs[start:stop] = np.maximum(mixture, 0)
            error = max(error, masking.max_quantization_error(len(alive), bare))
        self._store_sum(probs)
        facts = {"clients": list(alive), "left_out": silent, "max_quantization_error": error}
        folder = self.dispatcher.folder
        folder.log("events", {"event": "secure aggregation", "set": public.name, **facts})
        if silent:
            folder.warn(
                f"the secure aggregation over the {public.name} set is without {', '.join(silent)}"
            )
        write_json(self.folder / "opened.json", facts)

    def _store_sum(self, probs: Float32Array) -> None:
        folder = self.store.folder / AGGREGATE_NAME
        shutil.rmtree(folder, ignore_errors=True)
        write_array(folder / "probs.npy", probs)
        for block in self.store.public.chunks:
            append_jsonl(folder / self.store.log_name, {"row_range": list(block)})
        self.store.received_chunks(AGGREGATE_NAME).update(self.store.public.chunks)

    def _ask_secrets(
        self, keys: Mapping[str, Reply], shares: Mapping[str, Reply], alive: Sequence[str]
    ) -> dict[str, bytes]:
        """Return the mask's seed of each client in the sum, and the private key of each other."""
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
        replies = self._ask("unmask", fields, partial(check_revealed_shares, shares))
        opened = {holder: json.loads(reply["shares"]) for holder, reply in replies.items()}
        secrets = {}
        for owner in sorted(shares):
            parts = {holder: bytes.fromhex(table[owner]) for holder, table in opened.items()}
            secret = reconstruct_secret(parts, masking.reconstruction_threshold(len(keys)), owner)
            if owner in alive:
                fits = masking.commitment(secret) == shares[owner]["commitment"]
            else:
                fits = len(secret) == 32 and masking.public_key(secret).hex() == keys[owner]["mask"]
            if not fits:
                raise ReleaseError(
                    expected(f"mask of {owner}", "another", "be what it announced", "a new run")
                )
            secrets[owner] = secret
        return secrets

    def _ask(
        self, action: str, fields: Mapping[str, Mapping[str, Scalar]], check: ReplyValidator
    ) -> dict[str, Reply]:
        """Ask each client with its own fields; return the checked replies in name order."""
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
        self.dispatcher.send(requests, accept, f"{action} of the secure aggregation")
        return dict(sorted(replies.items()))

    def _require(self, stage: str, clients: Collection[str], roster: int) -> None:
        """Raise :class:`QuorumError` where too few of a roster are left."""
        least = max(masking.reconstruction_threshold(roster), self.quorum)
        require_quorum(f"{stage} of the secure aggregation", len(clients), least)


def check_keys(client: str, reply: Reply) -> None:
    """Raise :class:`~fedkd.errors.ReleaseError` unless a reply holds two public keys.

    On real machines their signature stands beside them, for the other clients to check.
    """
    keys = {name: text for name, text in reply.items() if name != "signature"}
    _check_names(keys, ("mask", "seal"))
    if not all(_KEY.fullmatch(key) for key in keys.values()):
        raise rejected("public keys", "other text", "be 32 bytes each")


def check_encrypted_shares(roster: Collection[str], client: str, reply: Reply) -> None:
    """Raise unless a reply holds a sealed share for everybody else, and a commitment."""
    _check_names(reply, ("commitment", "sealed"))
    if not _KEY.fullmatch(reply["commitment"]):
        raise rejected("commitment", "other text", "be 32 bytes")
    _check_table(reply["sealed"], set(roster) - {client})


def check_revealed_shares(participants: Collection[str], client: str, reply: Reply) -> None:
    """Raise unless a reply holds one opened share of everybody whose mask is in the sum."""
    _check_names(reply, ("shares",))
    _check_table(reply["shares"], set(participants))


def _check_names(reply: Reply, names: tuple[str, ...]) -> None:
    if tuple(sorted(reply)) != names:
        raise rejected("reply", sorted(reply), f"hold {names}")


def _check_table(text: str, names: set[str]) -> None:
    """Raise unless ``text`` is JSON of bytes, in hexadecimal, for each of ``names``."""
    try:
        table = json.loads(text)
    except ValueError:
        table = None
    if not isinstance(table, dict) or set(table) != names:
        missing = sorted(names - set(table)) if isinstance(table, dict) else sorted(names)
        raise rejected("shares", missing, "be there for every client")
    if not all(isinstance(v, str) and _HEX.fullmatch(v) for v in table.values()):
        raise rejected("shares", "other text", "be bytes")
