"""The messages of one secure aggregation, and the server's checks of them.

:mod:`server.steps.secure_sums` calls ``set_up`` before the masked upload, and ``unmask`` after it.
Each client, as a *dealer*, splits two secrets into shares for the *holders* on a committee, and
publishes *dealings* against which the shares can be verified. To unmask the sum, the server
recovers the "self" secret of each *survivor*, a client that uploaded, and the "mask" secret of each
dropout.

Everything that unmasking depends on is verified before any client uploads, so an invalid message
only excludes its sender.
:mod:`fedkd.federation.privacy.secure_aggregation` has the protocol and its security argument.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from flwr.app import RecordDict

from fedkd._utils.files import read_json, read_json_or_none, write_json
from fedkd.errors import Notice, QuorumError, ReleaseError
from fedkd.federation.privacy.secure_aggregation import masking
from fedkd.federation.privacy.secure_aggregation.masking import SECRET_BYTES, TAG_BYTES
from fedkd.federation.privacy.secure_aggregation.sharing import Dealing, reconstruct_secret
from fedkd.federation.privacy.secure_aggregation.terms import (
    KEY_NAMES,
    SECRET_NAMES,
    Committee,
    Terms,
    signed_keys,
)
from fedkd.federation.protocol.messages import parse_description
from fedkd.federation.protocol.release import check_field, malformed
from fedkd.federation.protocol.signatures import verify_signature
from fedkd.federation.releases.base import FRAMING_BYTES

from ..requests import Request, RequestDispatcher

_MAX_BYTES_PER_PEER = 1024
_SETUP_STEPS = ("keys", "shares", "verify", "participants")
Reply = dict[str, Any]
Parser = Callable[[str, Reply], Any]
"""Validates the fields that a client sent, and returns the JSON value to keep."""


@dataclass(frozen=True)
class SecureProtocol:
    """The steps before and after the masked upload, for one set of terms.

    Attributes:
        dispatcher: Sends the requests.
        folder: Directory of the checkpoints, with which a restart keeps the same clients.
        terms: The terms proposed to the clients.
        node_keys: Public key files by client name. Empty in simulations, which sign no keys.
        require: Raises if the clients that completed a step before the upload are too few.
    """

    dispatcher: RequestDispatcher
    folder: Path
    terms: Terms
    node_keys: Mapping[str, Path]
    require: Callable[[SecureProtocol, str, Collection[str]], None]

    @cached_property
    def committee(self) -> Committee:
        """The clients that hold the secret shares."""
        return self.terms.select_committee(self.node_keys)

    @property
    def invalid_clients(self) -> list[str]:
        """The clients that have sent an invalid message, also under earlier terms."""
        return list(read_json_or_none(self.folder / "invalid.json") or [])

    def set_up(self) -> list[str]:
        """Exchange and verify keys and shares, and return the clients that are ready to upload."""
        return list(self._ready)

    def discard_setup(self) -> None:
        """Delete the setup's checkpoints, last first, so that a crash leaves a valid prefix."""
        for step in reversed(_SETUP_STEPS):
            (self.folder / f"{step}.json").unlink(missing_ok=True)

    def unmask(self, survivors: list[str], signers: Collection[str]) -> list[masking.Mask]:
        """Return the masks that cancel those in the survivors' sum.

        Args:
            survivors: The clients that uploaded.
            signers: The clients to ask for a confirmation of the survivors.

        Raises:
            QuorumError: If too few clients reply. A restart only asks the missing ones.
        """
        committee = self.committee
        requests: Reply = {name: {"survivors": survivors} for name in signers}
        parse = partial(self._parse_confirmation, self.terms.list_digest("survivors", survivors))
        confirmed = self._accumulate("survivors", requests, parse)
        require_survivors("survivors", len(confirmed), self.terms.tolerance.min_survivors)
        proof = {"participants": self._ready, "survivors": confirmed}
        requests = {name: proof for name in committee.members if name in confirmed}
        secrets = {n: "self" if n in survivors else "mask" for n in self._verified["participants"]}
        revealed = self._accumulate("unmask", requests, partial(self._parse_revealed, secrets))
        require_survivors("unmask", len(revealed), committee.threshold)
        masks = []
        for owner, name in secrets.items():
            secret = self._reconstruct(owner, name, revealed)
            if name == "self":
                masks.append(masking.self_mask(secret, add=False))
            else:
                neighbors = committee.neighbors(owner, survivors)
                peers = {peer: self._keys[peer]["mask"] for peer in neighbors}
                seeds = masking.derive_shared_keys(owner, secret, peers, self.terms.digest)
                masks += masking.pairwise_masks(owner, seeds)
        return masks

    @cached_property
    def _keys(self) -> Reply:
        """Each client's public keys."""
        return self._round("keys", {name: {} for name in self.terms.members}, self._parse_keys)

    @cached_property
    def _shares(self) -> Reply:
        """Each client's public ``dealings``, and its encrypted ``messages`` by holder."""
        keys = self._keys
        neighbors = self.committee.neighbors
        views = {u: {"keys": {v: keys[v] for v in neighbors(u, keys)}} for u in keys}
        return self._round("shares", views, self._parse_shares)

    @cached_property
    def _dealings(self) -> dict[str, dict[str, Dealing]]:
        return {
            dealer: {name: Dealing(**reply["dealings"][name]) for name in SECRET_NAMES}
            for dealer, reply in self._shares.items()
        }

    @cached_property
    def _verified(self) -> Reply:
        """The ``participants``, whose shares are all valid, and their ``opened`` shares."""
        return dict(checkpoint(self.folder, "verify", self._verify))

    @cached_property
    def _ready(self) -> Reply:
        """Each client's signature of the participants."""
        names = self._verified["participants"]
        parse = partial(self._parse_confirmation, self.terms.list_digest("participants", names))
        return self._round("participants", {name: {"participants": names} for name in names}, parse)

    @cached_property
    def _indices(self) -> dict[str, int]:
        return {name: index for index, name in enumerate(self.committee.members)}

    @cached_property
    def _signing_context(self) -> str:
        return self.terms.signing_context(self.committee, self.dispatcher.folder.root)

    def _verify(self) -> Reply:
        """Let the committee check its shares, and settle the complaints."""
        inboxes = {
            holder: {"shares": self._inbox(holder)}
            for holder in self._indices
            if holder in self._shares
        }
        complaints = self._request("verify", inboxes, self._parse_complaints)
        accusers: dict[str, list[str]] = {}
        for holder, dealers in complaints.items():
            for dealer in dealers:
                accusers.setdefault(dealer, []).append(holder)
        opened = self._settle(accusers)
        failed = (inboxes.keys() - complaints.keys()) | (accusers.keys() - opened.keys())
        participants = [name for name in self._shares if name not in failed]
        self.require(self, "verify", participants)
        return {"participants": participants, "opened": opened}

    def _inbox(self, holder: str) -> Reply:
        """Return each dealer's ciphertext for a holder, followed by the checks of its shares."""
        index = self._indices[holder]
        return {
            dealer: [
                self._shares[dealer]["messages"][holder],
                *(dealing.check_for(index) for dealing in dealings.values()),
            ]
            for dealer, dealings in self._dealings.items()
        }

    def _settle(self, accusers: Mapping[str, list[str]]) -> Reply:
        """Ask the accused dealers for the disputed shares, and return the valid ones.

        The server then holds these in place of the accusers, so it need not know who lied.
        """
        requests = {}
        for dealer, names in accusers.items():
            details = {"client": dealer, "accusers": names}
            self.dispatcher.folder.log("events", {"event": "disputed shares", **details})
            if len(names) <= self.committee.max_openings:
                requests[dealer] = {"accusers": names}
            elif len(names) > 1:
                self._exclude(dealer, "shares", f"{', '.join(names)} could not verify them.")
            else:
                text = f"{names[0]} rejects the secret shares of {dealer}. One of them is faulty."
                notice = Notice(text, code="secagg_dispute", shareable=True, **details)
                self.dispatcher.folder.warn(notice)
        return self._request("open", requests, partial(self._parse_opened, accusers))

    def _reconstruct(self, owner: str, name: str, revealed: Reply) -> bytes:
        """Interpolate one of a client's secrets from the revealed and the opened shares."""
        shares = {holder: reply[owner] for holder, reply in revealed.items() if owner in reply}
        for holder, pair in self._verified["opened"].get(owner, {}).items():
            shares[holder] = pair[name]
        return reconstruct_secret({self._indices[h]: bytes.fromhex(s) for h, s in shares.items()})

    def _parse_keys(self, client: str, reply: Reply) -> Reply:
        keys = parse_keys(reply)
        if self.node_keys:
            text = signed_keys(self._signing_context, client, keys)
            if not verify_signature(self.node_keys[client], text, keys.get("signature", "")):
                raise ReleaseError("The $key of the public keys is invalid.", key="signature")
        return keys

    def _parse_shares(self, client: str, reply: Reply) -> Reply:
        committee = self.committee
        try:
            values = json.loads(reply["dealings"])
            dealings = {name: Dealing(**values[name]) for name in SECRET_NAMES}
        except (KeyError, TypeError, ValueError) as error:
            raise malformed("dealings", error) from error
        check_field("mask", dealings["mask"].key, self._keys[client]["mask"])
        for dealing in dealings.values():
            if not dealing.is_valid(committee.threshold, len(committee.members)):
                raise ReleaseError("The proof of the $key is invalid.", key="dealings")
        holders = [name for name in committee.members if name in self._keys]
        return {
            "dealings": {name: dealing.model_dump() for name, dealing in dealings.items()},
            "messages": parse_messages(holders, 2 * SECRET_BYTES + TAG_BYTES, reply),
        }

    def _parse_complaints(self, client: str, reply: Reply) -> list[str]:
        try:
            dealers = set(json.loads(reply["complaints"]))
        except (KeyError, TypeError, ValueError) as error:
            raise malformed("complaints", error) from error
        if not dealers <= self._shares.keys():
            raise ReleaseError("The $key name clients that dealt no shares.", key="complaints")
        return sorted(dealers)

    def _parse_opened(self, accusers: Mapping[str, list[str]], client: str, reply: Reply) -> Reply:
        opened = {}
        for holder, pair in parse_messages(accusers[client], 2 * SECRET_BYTES, reply).items():
            opened[holder] = {"self": pair[: 2 * SECRET_BYTES], "mask": pair[2 * SECRET_BYTES :]}
            for name, share in opened[holder].items():
                self._check_share(client, name, holder, share)
        return opened

    def _parse_confirmation(self, digest: bytes, client: str, reply: Reply) -> str:
        signature = str(reply.get("signature"))
        if not masking.confirms_list(self._keys[client]["confirm"], digest, signature):
            raise ReleaseError("The $key of the confirmation is invalid.", key="signature")
        return bytes.fromhex(signature).hex()

    def _parse_revealed(self, secrets: Mapping[str, str], client: str, reply: Reply) -> Reply:
        opened = self._verified["opened"]
        held = _load_messages(reply)
        # A holder lacks the shares that it complained about.
        owners = [name for name in secrets if name in held or client not in opened.get(name, ())]
        shares = parse_messages(owners, SECRET_BYTES, reply)
        for owner, share in shares.items():
            self._check_share(owner, secrets[owner], client, share)
        return shares

    def _check_share(self, owner: str, name: str, holder: str, share: str) -> None:
        check = self._dealings[owner][name].check_for(self._indices[holder])
        if not check.accepts(bytes.fromhex(share)):
            raise ReleaseError("A secret share does not match its commitment.", key="messages")

    def _round(self, step: str, fields: Reply, parse: Parser) -> Reply:
        """Run a checkpointed step that enough clients must complete."""

        def collect() -> Reply:
            replies = self._request(step, fields, parse)
            self.require(self, step, replies)
            return replies

        return dict(checkpoint(self.folder, step, collect))

    def _accumulate(self, step: str, fields: Reply, parse: Parser) -> Reply:
        """Run a step after the upload. Replies are stored, so a restart asks only for the rest."""
        file = self.folder / f"{step}.json"
        replies: Reply = read_json_or_none(file) or {}
        missing = {client: values for client, values in fields.items() if client not in replies}
        replies |= self._request(step, missing, parse)
        write_json(file, replies)
        return replies

    def _request(self, step: str, fields: Reply, parse: Parser) -> Reply:
        """Send each client its fields as JSON; return the parsed replies sorted by client."""
        replies: Reply = {}
        rejected = set()
        terms = self.terms.model_dump_json()

        def accept(request: Request, content: RecordDict) -> None:
            try:
                replies[request.client] = parse(request.client, parse_description(content))
            # The error may quote the client, so note only the client's name for the report.
            except ReleaseError:
                rejected.add(request.client)
                raise

        requests = [
            Request(
                client,
                f"query.secagg_{'confirm' if step in ('participants', 'survivors') else step}",
                f"{step}/{self.terms.session}/{len(self.terms.members)}/{client}",
                {"terms": terms, **{key: json.dumps(value) for key, value in values.items()}},
                FRAMING_BYTES + _MAX_BYTES_PER_PEER * len(self.terms.members),
            )
            for client, values in fields.items()
        ]
        if requests:
            self.dispatcher.send(requests, accept, f"secure aggregation: {step}")
        for client in sorted(rejected - replies.keys()):
            self._exclude(client, step, "See events.jsonl.")
        return dict(sorted(replies.items()))

    def _exclude(self, client: str, step: str, reason: str) -> None:
        write_json(self.folder / "invalid.json", sorted({*self.invalid_clients, client}))
        text = f"{client} sent an invalid {step!r} message in secure aggregation: "
        notice = Notice(text + reason, code="secagg_invalid", client=client, step=step)
        self.dispatcher.folder.warn(notice)


def checkpoint(folder: Path, name: str, compute: Callable[[], Any]) -> Any:
    """Compute and save a JSON value, or load it if an earlier attempt has."""
    file = folder / f"{name}.json"
    if not file.is_file():
        write_json(file, compute())
    return read_json(file)


def require_survivors(step: str, count: int, minimum: int) -> None:
    """Raise ``QuorumError`` if too few clients completed a step of secure aggregation."""
    if count < minimum:
        raise QuorumError(
            f"Only $value of the required {minimum} clients completed the secure aggregation step "
            f"{step!r}, so nothing was unmasked.",
            code="too_few_survivors",
            value=count,
            hint="See events.jsonl for the missing or faulty clients, and run again.",
        )


def parse_keys(reply: Reply) -> dict[str, str]:
    """Validate the format of a client's public keys, which its neighbors must be able to use."""
    check_field("fields", sorted(reply.keys() - {"signature"}), sorted(KEY_NAMES))
    keys = {name: str(value) for name, value in reply.items()}
    _check_hex("keys", [reply["confirm"]], SECRET_BYTES)
    if not (masking.is_public_key(keys["mask"]) and masking.is_public_key(keys["seal"])):
        raise ReleaseError("The public $key must be points on the curve P-256.", key="keys")
    # The signature is relayed to other clients, so limit its length and characters.
    if not re.fullmatch("[0-9a-f]{0,256}", keys.get("signature", "")):
        raise ReleaseError("The $key of the public keys is invalid.", key="signature")
    return keys


def parse_messages(names: Collection[str], size: int, reply: Reply) -> dict[str, str]:
    """Decode a reply's ``messages``, which has ``size`` bytes in hex for each name, in order."""
    messages = _load_messages(reply)
    check_field("messages", list(messages), list(names))
    _check_hex("messages", messages.values(), size)
    return messages


def _load_messages(reply: Reply) -> Reply:
    try:
        return dict(json.loads(reply["messages"]))
    except (KeyError, TypeError, ValueError) as error:
        raise malformed("messages", error) from error


def _check_hex(key: str, values: Iterable[object], size: int) -> None:
    pattern = re.compile(f"[0-9a-f]{{{2 * size}}}")
    if not all(isinstance(value, str) and pattern.fullmatch(value) for value in values):
        raise ReleaseError(f"Each value of $key must be {size} hex-encoded bytes.", key=key)
