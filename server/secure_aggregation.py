"""The server side of secure aggregation, which sums the clients' integer arrays.

Clients advertise keys, send secret shares to the committee, confirm the participants, upload masked
arrays and confirm the survivors. The committee then reveals the shares that unmask their sum.
See ``docs/secure-aggregation.md``.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import asdict, dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import RecordDict

from fedkd._utils.arrays import UInt32Array
from fedkd._utils.files import read_json, write_array, write_json
from fedkd.errors import Notice, QuorumError, ReleaseError
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.secure_aggregation import masking
from fedkd.federation.privacy.secure_aggregation.masking import SECRET_BYTES, SHARE_BYTES, TAG_BYTES
from fedkd.federation.privacy.secure_aggregation.shamir import reconstruct_secret
from fedkd.federation.privacy.secure_aggregation.terms import (
    MAX_MASKED_SIMULATION,
    Committee,
    Terms,
    plan_tolerance,
    session_name,
)
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.messages import parse_description
from fedkd.federation.protocol.release import (
    Release,
    RowRange,
    check_field,
    malformed,
)
from fedkd.federation.releases.base import FRAMING_BYTES, ArrayRelease
from fedkd.federation.releases.predictions import Masked, MaskedPredictions

from .requests import Request, RequestDispatcher, require_quorum
from .store import PublicSet, ReleaseStore

_MAX_BYTES_PER_PEER = 1024
Reply = dict[str, Any]


@dataclass(frozen=True)
class MaskedStore(ReleaseStore):
    """Temporary storage for masked arrays, with one ``<client>/<start>.npy`` per chunk."""

    width: int
    kind: str = MaskedPredictions.kind

    def declaration(self, client: str) -> ArrayRelease:
        """Return the declaration of a uint32 array of shape (num_rows, width)."""
        return Masked(self.kind, width=self.width)

    def write(self, client: str, release: Release, row_range: RowRange) -> None:
        """Write one chunk of a client's masked array."""
        write_array(self.folder / client / f"{row_range[0]}.npy", release.arrays["masked"])

    def read_sum(self, clients: Collection[str], masks: list[masking.Mask]) -> UInt32Array:
        """Sum the clients' arrays modulo 2³², and apply the masks that cancel theirs."""
        total = np.zeros((len(self.public), self.width), np.uint32)
        for start, stop in self.chunks:
            rows = self.public.relative_slice((start, stop))
            for client in clients:
                total[rows] += np.load(self.folder / client / f"{start}.npy")
            total[rows] = masking.apply_masks(total[rows], start, masks)
        return total


@dataclass(frozen=True)
class SecureAggregationServer:
    """One secure aggregation. Steps are checkpointed, so that a restart keeps the same clients.

    Attributes:
        dispatcher: Sends the requests.
        public: The public set, whose chunks are the rows of the sum.
        members: Names of the clients to invite.
        settings: How each client computes its input.
        policy: The scenario's tolerance for collusion and dropout.
        quorum: Minimum number of clients in the sum.
        fields: Additional fields of the upload request, such as a projection.
        statistic: Name of the statistic to sum, or "" for predictions.
    """

    dispatcher: RequestDispatcher
    public: PublicSet
    members: Collection[str]
    settings: Fields
    policy: PrivacyPolicy
    quorum: int
    fields: Fields = field(default_factory=dict)
    statistic: str = ""

    @cached_property
    def terms(self) -> Terms:
        """The terms proposed to the clients."""
        tolerance = plan_tolerance(self.policy, len(self.members), len(self._node_keys))
        _require_survivors("invitation", len(self.members), tolerance.min_survivors)
        terms = Terms(
            session=self._folder.name,
            members=sorted(self.members),
            tolerance=tolerance,
            settings=dict(self.settings),
            masked=bool(self._node_keys) or len(self.members) <= MAX_MASKED_SIMULATION,
        )
        return Terms(**self._step("terms", terms.model_dump))

    def run(self, label_id: str, width: int) -> tuple[UInt32Array, list[str]]:
        """Return the sum modulo 2³², shape (num_rows, width), and the clients that it includes.

        Raises:
            QuorumError: If too few clients remain. Nothing can be unmasked then.
            ReleaseError: If a client revealed a forged share.
        """
        kind = self.statistic or MaskedPredictions.kind
        store = MaskedStore(self._folder / "masked", self.public, label_id, width, kind)
        survivors = self._step("opened", lambda: self._aggregate(store))["clients"]
        shutil.rmtree(store.folder, ignore_errors=True)
        return np.load(self._folder / "sum.npy"), survivors

    @property
    def _folder(self) -> Path:
        run = self.dispatcher.folder
        subject = self.statistic or self.public.name
        return run.root / "secure" / session_name(subject, self.public.id, run.round or 0)

    @property
    def _node_keys(self) -> Mapping[str, Path]:
        return {} if self.dispatcher.registry is None else self.dispatcher.registry.keys

    @cached_property
    def _requires_all(self) -> bool:
        """Whether every member must survive, because the job has already unmasked another sum."""
        run = self.dispatcher.folder
        runs = run.root.parent.glob("*") if run.deployment.is_file() else [run.root]
        return any(any(root.glob("secure/*/opened.json")) for root in runs)

    @cached_property
    def _committee(self) -> Committee:
        return self.terms.select_committee(self._node_keys)

    def _step(self, name: str, compute: Callable[[], Any]) -> Any:
        """Run one step of secure aggregation, or load its result from a checkpoint."""
        file = self._folder / f"{name}.json"
        if not file.is_file():
            write_json(file, compute())
        return read_json(file)

    def _aggregate(self, store: MaskedStore) -> dict[str, Any]:
        terms = self.terms
        folder = self.dispatcher.folder
        if terms.masked:
            survivors, masks = self._run_protocol(store)
        else:
            survivors = self._collect_arrays(store, terms.members)
            masks = []
        write_array(self._folder / "sum.npy", store.read_sum(survivors, masks))
        dropped = sorted(set(terms.members) - set(survivors))
        summary = {"clients": survivors, "left_out": dropped, "masked": terms.masked}
        summary |= asdict(terms.tolerance)
        folder.log("events", {"event": "secure aggregation", "set": self.public.name, **summary})
        if dropped:
            message = f"The {self.public.name} sum lacks {len(dropped)} of the invited clients."
            folder.warn(Notice(message, code="secagg_dropout", clients=dropped))
        return summary

    def _run_protocol(self, store: MaskedStore) -> tuple[list[str], list[masking.Mask]]:
        """Collect the masked arrays. Return the survivors and the masks that unmask their sum."""
        committee = self._committee
        keys = self._round("keys", {name: {} for name in self.terms.members}, parse_keys)
        holders = [name for name in committee.members if name in keys]
        views = {u: {"keys": {v: keys[v] for v in committee.neighbors(u, keys)}} for u in keys}
        shares = self._round("shares", views, partial(parse_shares, holders))
        relayed = {"shares": shares}

        def confirm(step: str, names: list[str]) -> list[str]:
            parse = partial(parse_messages, holders, SECRET_BYTES + TAG_BYTES)
            relayed[step] = self._round(step, {name: {step: names} for name in names}, parse)
            return list(relayed[step])

        ready = confirm("participants", list(shares))
        survivors = self._step("uploaded", lambda: self._collect_arrays(store, ready))
        inboxes = {
            holder: {
                step: {sender: reply["messages"][holder] for sender, reply in replies.items()}
                for step, replies in relayed.items()
            }
            for holder in confirm("survivors", survivors)
            if holder in holders
        }
        revealed = self._request("unmask", inboxes, partial(parse_messages, shares, SHARE_BYTES))
        _require_survivors("unmask", len(revealed), committee.threshold)
        return survivors, self._recover_masks(keys, shares, set(survivors), revealed)

    def _collect_arrays(self, store: MaskedStore, clients: list[str]) -> list[str]:
        """Collect every chunk. A client that fails on any of them is excluded entirely."""
        public = self.public
        terms = self.terms.model_dump_json()
        for chunk in public.chunks:
            start, stop = chunk
            fields = {"terms": terms, "set": public.name, "transfer_id": public.id}
            requests = [
                Request(
                    client,
                    "query.secagg_masked",
                    f"masked/{self.terms.session}/{client}/{start}-{stop}",
                    {**self.fields, **fields, "start": start, "stop": stop},
                )
                for client in clients
            ]
            title = f"secure aggregation: {public.name} rows {start}–{stop}"
            self.dispatcher.request_chunk(store, chunk, requests, title)
            clients = [client for client in clients if chunk in store.received_chunks(client)]
        self._require("upload", clients)
        return clients

    def _recover_masks(
        self, keys: Reply, shares: Reply, survivors: set[str], revealed: Reply
    ) -> list[masking.Mask]:
        """Reconstruct each survivor's self-mask and each dropout's pairwise masks."""
        committee = self._committee
        masks = list[masking.Mask]()
        parts = {
            committee.members.index(name): bytes.fromhex("".join(reply["messages"].values()))
            for name, reply in revealed.items()
        }
        secrets = reconstruct_secret(parts)
        for index, owner in enumerate(shares):
            secret = secrets[index * SECRET_BYTES : (index + 1) * SECRET_BYTES]
            if owner in survivors and masking.commitment(secret) == shares[owner]["commitment"]:
                masks.append((secret, False))
            elif owner not in survivors and masking.public_key(secret) == keys[owner]["mask"]:
                peers = {name: keys[name]["mask"] for name in committee.neighbors(owner, survivors)}
                seeds = masking.derive_shared_keys(owner, secret, peers, self.terms.digest)
                masks += masking.pairwise_masks(owner, seeds)
            else:
                message = "The mask of $value does not match its commitment. Start a new run."
                raise ReleaseError(message, code="secagg_mask_mismatch", value=owner)
        return masks

    def _round(self, step: str, fields: Reply, parse: Callable[[Reply], Reply]) -> Reply:
        """Run a checkpointed step that enough clients must complete."""

        def collect() -> Reply:
            replies = self._request(step, fields, parse)
            self._require(step, replies)
            return replies

        return dict(self._step(step, collect))

    def _request(self, step: str, fields: Reply, parse: Callable[[Reply], Reply]) -> Reply:
        """Send each client its fields as JSON; return the parsed replies sorted by client."""
        replies = {}
        terms = self.terms.model_dump_json()

        def accept(request: Request, content: RecordDict) -> None:
            replies[request.client] = parse(parse_description(content))

        requests = [
            Request(
                client,
                f"query.secagg_{'confirm' if step in ('participants', 'survivors') else step}",
                f"{step}/{self.terms.session}/{client}",
                {"terms": terms, **{key: json.dumps(value) for key, value in values.items()}},
                FRAMING_BYTES + _MAX_BYTES_PER_PEER * len(self.terms.members),
            )
            for client, values in fields.items()
        ]
        self.dispatcher.send(requests, accept, f"secure aggregation: {step}")
        return dict(sorted(replies.items()))

    def _require(self, step: str, clients: Collection[str]) -> None:
        # Clients would refuse other survivors, so stop while the step can still be repeated.
        if self._requires_all and step != "survivors":
            _require_survivors(step, len(clients), len(self.terms.members))
        _require_survivors(step, len(clients), self.terms.tolerance.min_survivors)
        present = set(clients).intersection(self._committee.members)
        _require_survivors(f"{step} by the committee", len(present), self._committee.threshold)
        require_quorum(f"secure aggregation: {step}", len(clients), self.quorum)


def _require_survivors(step: str, count: int, minimum: int) -> None:
    if count < minimum:
        raise QuorumError(
            f"Only $value of the required {minimum} clients completed the secure aggregation step "
            f"{step!r}, so nothing was unmasked.",
            code="too_few_survivors",
            value=count,
            hint="Start the missing clients and run again.",
        )


def parse_keys(reply: Reply) -> Reply:
    """Validate a client's two public keys. Its neighbors verify their signature, if deployed."""
    check_field("fields", sorted(reply.keys() - {"signature"}), ["mask", "seal"])
    _check_hex("keys", [reply["mask"], reply["seal"]], SECRET_BYTES)
    return reply


def parse_shares(holders: Collection[str], reply: Reply) -> Reply:
    """Validate a commitment and the two encrypted secret shares for each committee member."""
    _check_hex("commitment", [reply.get("commitment")], SECRET_BYTES)
    return parse_messages(holders, 2 * SHARE_BYTES + TAG_BYTES, reply)


def parse_messages(names: Collection[str], size: int, reply: Reply) -> Reply:
    """Decode a reply's ``messages``, which has ``size`` bytes in hex for each name, in order."""
    try:
        messages = dict(json.loads(reply["messages"]))
    except (KeyError, TypeError, ValueError) as error:
        raise malformed("messages", error) from error
    check_field("messages", list(messages), list(names))
    _check_hex("messages", messages.values(), size)
    return reply | {"messages": messages}


def _check_hex(key: str, values: Iterable[object], size: int) -> None:
    pattern = re.compile(f"[0-9a-f]{{{2 * size}}}")
    if not all(isinstance(value, str) and pattern.fullmatch(value) for value in values):
        raise ReleaseError(f"Each value of $key must be {size} hex-encoded bytes.", key=key)
