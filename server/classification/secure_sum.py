"""The server's side of a secure sum (Bonawitz et al., CCS 2017): it learns no single answer.

The parties offer public keys, seal shares of their masks for each other, send masked answers, and
open the shares that take the masks off the sum; see :mod:`fedkd.privacy.secure_sum.masking`.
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

from fedkd.arrays import AnyArray, Float32Array
from fedkd.errors import QuorumError, ReleaseError, expected, rejected
from fedkd.files import append_json, read_json, write_array, write_json
from fedkd.methods.secure_sum import SumPlan
from fedkd.privacy.secure_sum import masking
from fedkd.privacy.secure_sum.masking import SUM
from fedkd.privacy.secure_sum.shamir import join_shares
from fedkd.protocol.intake import FLOOR
from fedkd.protocol.messages import Scalar, description_facts
from fedkd.protocol.release import Release, RowRange, check_release
from fedkd.run_folder import RunFolder

from ..requests import Request, RequestDispatcher, require_quorum
from ..store import FRAMING, ReleaseStore
from .protocol import Answers, ProtocolSettings, train_parties
from .store import ProbabilityStore

SHARE_BYTES = 1024
_KEY = re.compile(r"[0-9a-f]{64}")
_HEX = re.compile(r"(?:[0-9a-f]{2})+")
Reply = dict[str, str]
CheckReply = Callable[[str, Reply], None]


def run_secure_protocol(
    dispatcher: RequestDispatcher, settings: ProtocolSettings, plan: SumPlan
) -> Answers:
    """Ask all parties for what they answer together; the intake holds one party, ``sum``.

    Args:
        dispatcher: sends the requests.
        settings: what to ask for.
        plan: what the parties do to their own answers.
    Raises:
        QuorumError: too few parties are left to open the sum over the transfer set.
    """
    trained = train_parties(dispatcher, settings)
    parties, quorum = earlier_members(dispatcher.folder, trained.sizes), settings.quorum
    members = SecureSumServer(dispatcher, trained.transfer, plan, parties, quorum).run()
    sizes = {SUM: sum(members.values())}
    with suppress(QuorumError):
        # It serves a reference alone, and policies may keep the test set to themselves. No party
        # opens a second sum of others than the first.
        alike = replace(plan, weights="uniform")
        SecureSumServer(dispatcher, trained.test, alike, members, quorum).run()
    return Answers(
        transfer=trained.transfer.intake(sizes),
        test=trained.test.intake(sizes),
        teachers={},
        sizes=sizes,
    )


def earlier_members(folder: RunFolder, sizes: Mapping[str, int]) -> dict[str, int]:
    """Return the parties that can be in a sum, with their rows.

    On real machines no party opens one of others than in the first seed of a configuration.

    Raises:
        QuorumError: one of these is missing.
    """
    files = folder.root.parent.glob("*/secure/*/opened.json")
    first = next(files, None) if folder.deployment.is_file() else None
    members = list(sizes) if first is None else read_json(first)["parties"]
    missing = sorted(set(members) - set(sizes))
    if missing:
        relation = "be there again: without them the sums would differ by their answers"
        remedy = "starting them, or another configuration"
        raise QuorumError(expected("parties of the first seed's sum", missing, relation, remedy))
    return {party: sizes[party] for party in members}


@dataclass(frozen=True)
class MaskedStore(ReleaseStore):
    """Masked answers, a file ``<party>/<first row>.npy`` each, kept until the sum is open."""

    labels: int

    def reply_limit(self, party: str, rows: RowRange) -> int:
        """Return the most bytes that an honest answer for these rows can take on the wire."""
        return (rows[1] - rows[0]) * (self.labels + 1) * 4 + 3 * FRAMING

    def check_content(self, party: str, release: Release, rows: RowRange) -> None:
        """Raise :class:`~fedkd.errors.ReleaseError` for anything but masked numbers."""
        check_release(
            release,
            kind="masked",
            transfer_id=self.public.id,
            label_id=self.label_id,
            rows=rows,
            labels=self.labels,
        )

    def write(self, party: str, release: Release, rows: RowRange) -> None:
        """Write the masked numbers (rows, labels + 1) uint32."""
        write_array(self._path(party, rows), release.arrays["masked"])

    def read_sum(self, parties: Sequence[str], rows: RowRange) -> AnyArray:
        """Return the sum over parties, modulo 2³², of their masked numbers for a block."""
        total = np.zeros((rows[1] - rows[0], self.labels + 1), np.uint32)
        for party in parties:
            total += np.load(self._path(party, rows))
        return total

    def _path(self, party: str, rows: RowRange) -> Path:
        return self.folder / party / f"{rows[0]:012d}.npy"


@dataclass(frozen=True)
class SecureSumServer:
    """One secure sum over all rows of a public set.

    Each stage (``keys``, ``shares``, ``alive``, ``opened``) is written down once it is over, so
    that a server that was stopped goes on with the same parties.

    Attributes:
        dispatcher: sends the requests.
        store: where the sum comes to lie, as the answers of a party called ``sum``.
        plan: what the parties do to their own answers.
        sizes: private rows of the parties that may take part.
        quorum: how many of them must be in the sum.
    """

    dispatcher: RequestDispatcher
    store: ProbabilityStore
    plan: SumPlan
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
        if SUM in self.sizes:
            raise ReleaseError(expected("party", SUM, "have another name", "renaming it"))
        if not (self.folder / "opened.json").is_file():
            keys = self._stage("keys", self._ask_keys)
            shares = self._stage("shares", lambda: self._ask_shares(keys))
            alive = self._stage("alive", lambda: self._ask_answers(sorted(shares), len(keys)))
            self._open(keys, shares, alive["parties"])
        opened = read_json(self.folder / "opened.json")
        shutil.rmtree(self._masked.folder, ignore_errors=True)
        return {party: self.sizes[party] for party in opened["parties"]}

    def _stage(self, name: str, carry_out: Callable[[], Any]) -> Any:
        """Return what a stage came to, carrying it out unless it is over."""
        file = self.folder / f"{name}.json"
        if not file.is_file():
            write_json(file, carry_out())
        return read_json(file)

    @property
    def _masked(self) -> MaskedStore:
        store = self.store
        return MaskedStore(self.folder / "masked", store.public, store.label_id, store.labels)

    def _ask_keys(self) -> dict[str, Reply]:
        keys = self._ask("keys", {party: {} for party in self.sizes}, check_keys)
        self._require("keys", keys, len(keys))
        known = self.dispatcher.known
        if known is not None and not masking.hides_each(len(keys), len(known.keys)):
            # Before this is written down: parties that come later are then in the sum.
            relation = f"be more of the {len(known.keys)}, of which a third may work together"
            remedy = "starting the missing ones"
            raise QuorumError(expected("parties in the secure sum", len(keys), relation, remedy))
        return keys

    def _ask_shares(self, keys: Mapping[str, Reply]) -> dict[str, Reply]:
        fields: dict[str, Scalar] = {"keys": json.dumps(keys, sort_keys=True)}
        shares = self._ask("shares", dict.fromkeys(keys, fields), partial(check_sealed, keys))
        self._require("shares", shares, len(keys))
        return shares

    def _ask_answers(self, sharers: Sequence[str], roster: int) -> dict[str, list[str]]:
        """Collect masked blocks; a party that fails on one is out of the whole sum."""
        masked, public = self._masked, self.store.public
        shared: dict[str, Scalar] = {
            "session": self.session,
            "set": public.name,
            "transfer_id": public.id,
            **self._settings(sharers).values(),
            "sharers": json.dumps(sharers),
        }
        alive = list(sharers)
        for start, stop in public.blocks:
            block = (start, stop)
            requests = [
                Request(
                    party,
                    "query.masked",
                    f"masked/{self.session}/{party}/{start}-{stop}",
                    shared | {"start": start, "stop": stop},
                    limit=masked.reply_limit(party, block),
                )
                for party in alive
                if block in masked.missing(party)
            ]
            title = f"masked answers for {public.name} rows {start}–{stop}"
            self.dispatcher.ask_for_block(masked, block, requests, title)
            alive = [party for party in alive if block in masked.delivered_blocks(party)]
        self._require("masked answers", alive, roster)
        return {"parties": alive}

    def _settings(self, sharers: Collection[str]) -> masking.SumSettings:
        """Return what all parties in the sum are told alike."""
        plan, total = self.plan, sum(self.sizes[party] for party in sharers)
        return masking.SumSettings(tuple(sorted(sharers)), plan.weights, total, plan.prior_strength)

    def _open(
        self, keys: Mapping[str, Reply], shares: Mapping[str, Reply], alive: Sequence[str]
    ) -> None:
        """Ask for what opens the sum, take the masks off it and put it into the store."""
        secrets = self._ask_secrets(keys, shares, alive)
        silent = sorted(set(shares) - set(alive))
        purpose = self._settings(shares).purpose(self.session)
        public_keys = {party: bytes.fromhex(keys[party]["mask"]) for party in alive}
        shared_seeds = [
            (party, absent, masking.agree(secrets[absent], key, purpose))
            for absent in silent
            for party, key in public_keys.items()
        ]
        labels, public, masked = self.store.labels, self.store.public, self._masked
        probs = np.empty((len(public), labels), np.float32)
        error = 0.0
        for start, stop in public.blocks:
            total = masked.read_sum(alive, (start, stop))
            bare = masking.unmask(total, start, [secrets[party] for party in alive], shared_seeds)
            # So that the intake's own floor gives back what the parties' floors made.
            mixture = masking.weighted_mean(bare) * (1 + labels * FLOOR) - FLOOR
            probs[start:stop] = np.maximum(mixture, 0)
            error = max(error, masking.rounding_error(len(alive), bare))
        self._store_sum(probs)
        facts = {"parties": list(alive), "left_out": silent, "rounding_error": error}
        folder = self.dispatcher.folder
        folder.log("events", {"event": "secure sum", "set": public.name, **facts})
        if silent:
            folder.warn(f"the secure sum over the {public.name} set is without {', '.join(silent)}")
        write_json(self.folder / "opened.json", facts)

    def _store_sum(self, probs: Float32Array) -> None:
        folder = self.store.folder / SUM
        shutil.rmtree(folder, ignore_errors=True)
        write_array(folder / "probs.npy", probs)
        for block in self.store.public.blocks:
            append_json(folder / self.store.log, {"rows": list(block)})
        self.store.delivered_blocks(SUM).update(self.store.public.blocks)

    def _ask_secrets(
        self, keys: Mapping[str, Reply], shares: Mapping[str, Reply], alive: Sequence[str]
    ) -> dict[str, bytes]:
        """Return the mask's seed of each party in the sum, and the private key of each other."""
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
        replies = self._ask("unmask", fields, partial(check_opened, shares))
        opened = {holder: json.loads(reply["shares"]) for holder, reply in replies.items()}
        secrets = {}
        for owner in sorted(shares):
            parts = {holder: bytes.fromhex(table[owner]) for holder, table in opened.items()}
            secret = join_shares(parts, masking.threshold(len(keys)), owner)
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
        self, action: str, fields: Mapping[str, Mapping[str, Scalar]], check: CheckReply
    ) -> dict[str, Reply]:
        """Ask each party with its own fields; return the checked replies in name order."""
        replies: dict[str, Reply] = {}

        def accept(request: Request, content: RecordDict) -> None:
            reply = {name: str(value) for name, value in description_facts(content).items()}
            check(request.party, reply)
            replies[request.party] = reply

        requests = [
            Request(
                party,
                f"query.{action}",
                f"{action}/{self.session}/{party}",
                {"session": self.session, **party_fields},
                limit=FRAMING + SHARE_BYTES * max(len(fields), 1),
            )
            for party, party_fields in fields.items()
        ]
        self.dispatcher.ask(requests, accept, f"{action} of the secure sum")
        return dict(sorted(replies.items()))

    def _require(self, stage: str, parties: Collection[str], roster: int) -> None:
        """Raise :class:`QuorumError` where too few of a roster are left."""
        least = max(masking.threshold(roster), self.quorum)
        require_quorum(f"{stage} of the secure sum", len(parties), least)


def check_keys(party: str, reply: Reply) -> None:
    """Raise :class:`~fedkd.errors.ReleaseError` unless a reply holds two public keys.

    On real machines their signature stands beside them, for the other parties to check.
    """
    keys = {name: text for name, text in reply.items() if name != "signature"}
    _check_names(keys, ("mask", "seal"))
    if not all(_KEY.fullmatch(key) for key in keys.values()):
        raise rejected("public keys", "other text", "be 32 bytes each")


def check_sealed(roster: Collection[str], party: str, reply: Reply) -> None:
    """Raise unless a reply holds a sealed share for everybody else, and a commitment."""
    _check_names(reply, ("commitment", "sealed"))
    if not _KEY.fullmatch(reply["commitment"]):
        raise rejected("commitment", "other text", "be 32 bytes")
    _check_table(reply["sealed"], set(roster) - {party})


def check_opened(sharers: Collection[str], party: str, reply: Reply) -> None:
    """Raise unless a reply holds one opened share of everybody whose mask is in the sum."""
    _check_names(reply, ("shares",))
    _check_table(reply["shares"], set(sharers))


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
        raise rejected("shares", missing, "be there for every party")
    if not all(isinstance(v, str) and _HEX.fullmatch(v) for v in table.values()):
        raise rejected("shares", "other text", "be bytes")
