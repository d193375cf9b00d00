"""The messages of one secure aggregation, and the server's checks of them.

:mod:`server.steps.secure_sums` calls ``set_up`` before the masked upload, and ``unmask`` after it.
Each client splits two secrets into shares for its peers. To unmask the sum, the server recovers the
"self" secret of each *survivor*, a client that uploaded, and the "mask" secret of each dropout.

A malformed message or an invalid signature only excludes its sender. A wrong share cannot be traced
to a client, so it stops the sum.
:mod:`fedkd.federation.privacy.secure_aggregation` has the protocol and its security argument.
"""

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
from fedkd.federation.privacy.secure_aggregation.sharing import reconstruct_secret
from fedkd.federation.privacy.secure_aggregation.terms import (
    CURVE_KEY_NAMES,
    KEY_NAMES,
    Terms,
    signed_keys,
)
from fedkd.federation.protocol.messages import parse_description
from fedkd.federation.protocol.release import check_field, malformed
from fedkd.federation.protocol.signatures import verify_signature
from fedkd.federation.releases.base import FRAMING_BYTES

from ..requests import Request, RequestDispatcher

_MAX_BYTES_PER_PEER = 1024
_SETUP_STEPS = ("keys", "shares", "participants")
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

    @property
    def invalid_clients(self) -> list[str]:
        """The clients that have sent an invalid message, also under earlier terms."""
        return list(read_json_or_none(self.folder / "invalid.json") or [])

    def set_up(self) -> list[str]:
        """Exchange keys and shares, and return the clients that are ready to upload."""
        return list(self._ready)

    def discard_setup(self) -> None:
        """Delete the setup's checkpoints, last first, so that a crash leaves a valid prefix."""
        for step in reversed(_SETUP_STEPS):
            (self.folder / f"{step}.json").unlink(missing_ok=True)

    def unmask(
        self, survivors: list[str], signers: Collection[str], min_signers: int
    ) -> list[masking.Mask]:
        """Return the masks that cancel those in the survivors' sum.

        Args:
            survivors: The clients that uploaded.
            signers: The clients to ask for a confirmation of the survivors.
            min_signers: How many confirmations the clients require before they reveal shares.

        Raises:
            QuorumError: If too few clients reply, in which case a restart only asks the missing
                ones, or if a share is wrong.
        """
        requests: Reply = {name: {"survivors": survivors} for name in signers}
        parse = partial(self._parse_confirmation, self.terms.list_digest("survivors", survivors))
        confirmed = self._accumulate("survivors", requests, parse)
        require_survivors("survivors", len(confirmed), min_signers)
        proof = {"participants": self._ready, "survivors": confirmed}
        revealed = self._accumulate("unmask", dict.fromkeys(confirmed, proof), self._parse_revealed)
        require_survivors("unmask", len(revealed), self.terms.tolerance.min_survivors)
        peers = {name: self._keys[name]["mask"] for name in survivors}
        masks = []
        for owner in self._shares:
            if owner in peers:
                secret = self._reconstruct(owner, "self", revealed)
                masks.append(masking.self_mask(secret, add=False))
            else:
                secret = self._reconstruct(owner, "mask", revealed)
                seeds = masking.derive_shared_keys(owner, secret, peers, self.terms.digest)
                masks += masking.pairwise_masks(owner, seeds)
        return masks

    @cached_property
    def _keys(self) -> Reply:
        """Each client's public keys."""
        return self._round("keys", {name: {} for name in self.terms.members}, self._parse_keys)

    @cached_property
    def _shares(self) -> Reply:
        """Each participant's encrypted shares, by recipient."""
        requests = {name: {"keys": self._keys} for name in self._keys}
        return self._round("shares", requests, self._parse_shares)

    @cached_property
    def _ready(self) -> Reply:
        """Each client's signature of the participants, given once it has decrypted their shares."""
        names = list(self._shares)
        requests = {name: {"participants": names, "shares": self._inbox(name)} for name in names}
        parse = partial(self._parse_confirmation, self.terms.list_digest("participants", names))
        return self._round("participants", requests, parse)

    @cached_property
    def _indices(self) -> dict[str, int]:
        return {name: index for index, name in enumerate(self.terms.members)}

    @cached_property
    def _signing_context(self) -> str:
        return self.terms.signing_context(self.dispatcher.folder.root)

    def _inbox(self, holder: str) -> Reply:
        """Return the encrypted shares for one client, by their owner."""
        return {owner: messages[holder] for owner, messages in self._shares.items()}

    def _reconstruct(self, owner: str, name: str, revealed: Reply) -> bytes:
        """Interpolate one of a client's secrets, and check it against the advertised public key."""
        shares = {self._indices[n]: bytes.fromhex(reply[owner]) for n, reply in revealed.items()}
        secret = reconstruct_secret(shares)
        if not masking.is_key_pair(secret, self._keys[owner][name]):
            # A restart must ask for the shares again, so that it can do without the faulty client.
            (self.folder / "unmask.json").unlink()
            raise QuorumError(
                "The shares of a secret of $value do not match its public key, so the sum was not "
                "unmasked. Either that client or one that revealed a share is faulty.",
                code="secagg_wrong_share",
                value=owner,
                hint="Stop the faulty client and resume, or submit a new job without it.",
            )
        return secret

    def _parse_keys(self, client: str, reply: Reply) -> Reply:
        keys = parse_keys(reply)
        if self.node_keys:
            text = signed_keys(self._signing_context, client, keys)
            if not verify_signature(self.node_keys[client], text, keys.get("signature", "")):
                raise ReleaseError("The $key of the public keys is invalid.", key="signature")
        return keys

    def _parse_shares(self, client: str, reply: Reply) -> Reply:
        return parse_messages(self._keys, 2 * SECRET_BYTES + TAG_BYTES, reply)

    def _parse_confirmation(self, digest: bytes, client: str, reply: Reply) -> str:
        signature = str(reply.get("signature"))
        if not masking.confirms_list(self._keys[client]["confirm"], digest, signature):
            raise ReleaseError("The $key of the confirmation is invalid.", key="signature")
        return bytes.fromhex(signature).hex()

    def _parse_revealed(self, client: str, reply: Reply) -> Reply:
        return parse_messages(self._shares, SECRET_BYTES, reply)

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
            self._exclude(client, step)
        return dict(sorted(replies.items()))

    def _exclude(self, client: str, step: str) -> None:
        write_json(self.folder / "invalid.json", sorted({*self.invalid_clients, client}))
        text = f"{client} sent an invalid {step!r} message in secure aggregation. See events.jsonl."
        notice = Notice(text, code="secagg_invalid", client=client, step=step)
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
    """Validate the format of a client's public keys, which its peers must be able to use."""
    check_field("fields", sorted(reply.keys() - {"signature"}), sorted(KEY_NAMES))
    keys = {name: str(value) for name, value in reply.items()}
    _check_hex("keys", [reply["confirm"]], SECRET_BYTES)
    if not all(masking.is_public_key(keys[name]) for name in CURVE_KEY_NAMES):
        raise ReleaseError("The public $key must be points on the curve P-256.", key="keys")
    # The signature is relayed to other clients, so limit its length and characters.
    if not re.fullmatch("[0-9a-f]{0,256}", keys.get("signature", "")):
        raise ReleaseError("The $key of the public keys is invalid.", key="signature")
    return keys


def parse_messages(names: Collection[str], size: int, reply: Reply) -> dict[str, str]:
    """Decode a reply's ``messages``, which has ``size`` bytes in hex for each name, in order."""
    try:
        messages = dict(json.loads(reply["messages"]))
    except (KeyError, TypeError, ValueError) as error:
        raise malformed("messages", error) from error
    check_field("messages", list(messages), list(names))
    _check_hex("messages", messages.values(), size)
    return messages


def _check_hex(key: str, values: Iterable[object], size: int) -> None:
    pattern = re.compile(f"[0-9a-f]{{{2 * size}}}")
    if not all(isinstance(value, str) and pattern.fullmatch(value) for value in values):
        raise ReleaseError(f"Each value of $key must be {size} hex-encoded bytes.", key=key)
