"""The client side of secure aggregation, which sums integer arrays for a malicious server.

A session pins its terms, neighbors, participants and survivors on first use. Retries get identical
replies and conflicting requests are refused, because reusing a mask on different values or
revealing both secrets of a client would expose its input. See ``docs/secure-aggregation.md``.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray
from fedkd._utils.files import hash_file, read_json, write_secret
from fedkd.data.types.storage import fingerprint
from fedkd.errors import ReleaseError
from fedkd.federation.privacy.secure_aggregation import masking
from fedkd.federation.privacy.secure_aggregation.shamir import split_secret
from fedkd.federation.privacy.secure_aggregation.terms import Committee, Terms
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.job import JOB_FILE
from fedkd.federation.protocol.release import Release
from fedkd.federation.protocol.signatures import NODE_KEY_FILE, PEERS_DIR, sign, verify_signature

from .client import Client

_KEY_PAIRS = ("mask", "seal")  # The first is revealed on dropout; the second encrypts messages.


@dataclass(frozen=True)
class SecureAggregationClient:
    """A client's secure aggregation session, with its secrets and pinned state stored on disk."""

    client: Client
    terms: Terms

    @classmethod
    def from_request(cls, client: Client, fields: Fields) -> SecureAggregationClient:
        """Return the session of a request, if its terms are unchanged and within the policy."""
        if not client.config.secure_aggregation:
            raise ReleaseError("$key is not enabled on this client.", key="secure_aggregation")
        terms = Terms.parse(str(fields["terms"]))
        subjects = "|".join(["transfer", "test", *client.policy.served_statistics])
        if not re.fullmatch(rf"({subjects})-[0-9a-f]{{12}}(-round-\d{{1,4}})?", terms.session):
            raise ReleaseError("Invalid session ID $value.", key="session", value=terms.session)
        if client.config.deployed and not terms.masked:
            raise ReleaseError("Only simulations can skip the masks.", key="masked")
        session = cls(client, terms)
        if session._roster["terms"] != terms.digest:
            raise ReleaseError("The $key of a secure aggregation cannot change.", key="terms")
        return session

    def advertise_keys(self) -> dict[str, str]:
        """Return the public keys for masking and encryption, signed in deployments."""
        keys = {name: masking.public_key(self._secrets[name]) for name in _KEY_PAIRS}
        if self.client.config.deployed:
            key = self.client.root.parent / NODE_KEY_FILE
            text = self._signed_text(self._name, keys)
            keys["signature"] = self.stored("signature", lambda: sign(key, text))
        return keys

    def share_secrets(self, fields: Fields) -> dict[str, str]:
        """Verify the neighbors' public ``keys``, and return secret shares for the committee."""
        self.stored("neighbors", lambda: self._agree_on_keys(json.loads(str(fields["keys"]))))
        secrets = self._secrets
        holders = self._committee.members

        def split() -> dict[str, str]:
            secret = secrets["self"] + secrets["mask"]
            shares = split_secret(secret, self._committee.threshold, len(holders))
            return self._encrypt("shares", dict(zip(holders, shares, strict=True)))

        return {**self.stored("shares", split), "commitment": masking.commitment(secrets["self"])}

    def confirm(self, fields: Fields) -> dict[str, str]:
        """Pin the ``participants``, or later the ``survivors``, and tell the committee."""
        step = "survivors" if "survivors" in fields else "participants"
        names: list[str] = json.loads(str(fields[step]))
        eligible = self.stored("participants") if step == "survivors" else self.terms.members
        self._check_members(step, names, eligible)
        committee = self._committee
        listed = set(names)
        if len(listed.intersection(committee.members)) < committee.threshold:
            raise ReleaseError("$key has too few committee members.", key=step, code="no_committee")
        if set(committee.neighbors(self._name, listed)).difference(self._shared_keys["mask"]):
            raise ReleaseError("$key has clients whose keys were withheld.", key=step)
        if step == "survivors":  # The difference of two sums must not isolate a client.
            self.pin("members", names, per_job=True)
        self.pin(step, names)
        return self._encrypt(step, dict.fromkeys(committee.members, _digest(names)))

    def mask(self, release: Release, values: AnyArray) -> Release:
        """Replace a release's arrays by masked integers. A retry must pass the same ``values``.

        Args:
            release: The release, whose first row selects the masks.
            values: Its contribution to the sum as integers, shape (chunk_size, ...).
        """
        masked = values.astype(np.uint32)
        processing = "masks skipped in simulation"
        if self.terms.masked:
            names = self._committee.neighbors(self._name, set(self.stored("participants")))
            seeds = {name: self._shared_keys["mask"][name] for name in names}
            masks = [(self._secrets["self"], True), *masking.pairwise_masks(self._name, seeds)]
            masked = masking.apply_masks(masked, release.row_range[0], masks)
            processing = "masked"
        mechanism = f"{release.mechanism}, {processing} for a sum over {len(self.terms.members)}"
        return replace(release, arrays={"masked": masked}, mechanism=mechanism)

    def reveal_shares(self, fields: Fields) -> dict[str, str]:
        """As a committee member, reveal shares of survivors' seeds and of dropouts' private keys.

        ``shares``, ``participants`` and ``survivors`` relay the peers' messages from those steps.
        They must prove that every survivor masked for the same participants, and that so many
        clients pinned these survivors that no other list can be unmasked.
        """
        participants = self.stored("participants")
        survivors = set(self.stored("survivors"))
        confirmed = sorted(json.loads(str(fields["survivors"])))
        self._check_members("survivors", confirmed, survivors)
        for step, senders in (("participants", survivors), ("survivors", confirmed)):
            if set(self._decrypt(step, fields, senders).values()) != {_digest(self.stored(step))}:
                raise ReleaseError("Clients disagree on the $key.", key=step, code="inconsistent")
        size = masking.SHARE_BYTES
        shares = {
            owner: (share[:size] if owner in survivors else share[size:]).hex()
            for owner, share in self._decrypt("shares", fields, participants).items()
        }
        return {"messages": json.dumps(shares)}

    def stored(
        self, name: str, create: Callable[[], Any] | None = None, *, per_job: bool = False
    ) -> Any:
        """Load or create JSON state. ``per_job`` shares it between sessions and deployed seeds."""
        folder = self.client.folder
        if per_job and self.client.config.deployed:
            folder = folder.resolve().parent
        file = folder / "secure" / ("" if per_job else self.terms.session) / f"{name}.json"
        if not file.is_file():
            if create is None:
                raise ReleaseError("Secure aggregation step $key has not been run yet.", key=name)
            write_secret(file, json.dumps(create()).encode())
        return read_json(file)

    def pin(self, name: str, value: object, *, per_job: bool = False) -> None:
        """Save a JSON value on first use, and raise ``ReleaseError`` if it changes later."""
        if self.stored(name, lambda: value, per_job=per_job) != value:
            raise ReleaseError("Secure aggregation state $key cannot change once set.", key=name)

    @property
    def _name(self) -> str:
        return self.client.config.name

    @cached_property
    def _peers_dir(self) -> Path:
        return self.client.root.parent / PEERS_DIR

    @cached_property
    def _roster(self) -> Any:
        return self.stored("roster", self._accept_terms)

    @property
    def _committee(self) -> Committee:
        return Committee(**self._roster["committee"])

    @cached_property
    def _shared_keys(self) -> Any:
        return self.stored("neighbors")

    @cached_property
    def _secrets(self) -> dict[str, bytes]:
        names = (*_KEY_PAIRS, "self")
        inputs = self.stored("secrets", lambda: {n: masking.generate_secret().hex() for n in names})
        return {name: bytes.fromhex(text) for name, text in inputs.items()}

    def _accept_terms(self) -> dict[str, Any]:
        """Check the terms against the policy and the enrolled peers, and select the committee."""
        client = self.client
        terms = self.terms
        deployed = self.client.config.deployed
        peers = {file.stem: file for file in self._peers_dir.glob("*.pub")} if deployed else {}
        self._check_members("members", terms.members, peers if deployed else terms.members)
        terms.tolerance.check(client.policy, len(terms.members), len(peers))
        if deployed:
            terms.tolerance.check_planned(client.policy, len(terms.members), len(peers))
        if not terms.masked:
            return {"terms": terms.digest}
        committee = terms.select_committee(peers)
        # Sign the whole job, since a coordinator can search for two jobs with the same ID.
        job = hash_file(client.folder.parent / JOB_FILE) if deployed else ""
        context = fingerprint([job, client.run_name or "", terms.digest, *committee.members])
        return {"terms": terms.digest, "committee": asdict(committee), "context": context}

    def _check_members(self, field: str, names: list[str], eligible: Collection[str]) -> None:
        """Check that a list of clients is valid and long enough to hide each client's input."""
        minimum = self.terms.tolerance.min_survivors
        distinct = sorted(set(names) & set(eligible))
        if names != distinct or len(distinct) < minimum or self._name not in distinct:
            raise ReleaseError(
                f"$key must be a sorted list of at least {minimum} distinct session members "
                "including this client, but it is $value.",
                key=field,
                value=names,
            )

    def _agree_on_keys(self, keys: Mapping[str, Mapping[str, str]]) -> dict[str, dict[str, str]]:
        """Authenticate the neighbors, and derive a mask seed and an encryption key with each."""
        neighbors = set(self._committee.neighbors(self._name, set(self.terms.members)))
        for name, pair in keys.items():
            if name not in neighbors or not self._is_signed(name, pair):
                message = "The keys of $value were not signed by a neighbor with the same terms."
                raise ReleaseError(message, key="keys", value=name)
        return {
            kind: masking.derive_shared_keys(
                self._name, self._secrets[kind], {n: keys[n][kind] for n in keys}, self.terms.digest
            )
            for kind in _KEY_PAIRS
        }

    def _is_signed(self, name: str, keys: Mapping[str, str]) -> bool:
        file = self._peers_dir / f"{name}.pub"
        text = self._signed_text(name, keys)
        signature = keys.get("signature", "")
        return not self.client.config.deployed or verify_signature(file, text, signature)

    def _signed_text(self, name: str, keys: Mapping[str, str]) -> bytes:
        """Return the message that binds a client's keys to the job, terms and committee."""
        values = [self._roster["context"], name, keys["mask"], keys["seal"]]
        return json.dumps(["fedkd secure aggregation", *values]).encode()

    def _encrypt(self, step: str, messages: Mapping[str, bytes]) -> dict[str, str]:
        """Return a reply with an encrypted message for each recipient that advertised its keys."""
        keys = self._shared_keys["seal"]
        names = (name for name in messages if name in keys)
        inputs = {n: masking.encrypt(keys[n], messages[n], self._name, step) for n in names}
        return {"messages": json.dumps(inputs)}

    def _decrypt(self, step: str, fields: Fields, senders: Collection[str]) -> dict[str, bytes]:
        keys = self._shared_keys["seal"]
        inputs = json.loads(str(fields[step]))
        return {n: masking.decrypt(keys.get(n, ""), inputs.get(n, ""), n, step) for n in senders}


def _digest(names: list[str]) -> bytes:
    return bytes.fromhex(fingerprint([json.dumps(names)]))
