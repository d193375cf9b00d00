"""A client's side of a secure aggregation (Bonawitz et al., CCS 2017).

What a session agreed to once stays as it is: the roster, who is in the sum, what is asked, and for
whom shares were opened. A server that asks again gets the same bytes, one that asks differently a
refusal: two answers under one mask, or both shares of one client, would give an answer away. Sums of
different clients, or over the same rows, would do so as well: those of a folder have the same
members and no row in common. On real machines that holds for all seeds of a configuration, whose
teachers answer much alike, and the others are known by the keys of their nodes.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args

import numpy as np

from fedkd._utils.files import read_json, write_secret
from fedkd.aggregation.weights import WeightingScheme
from fedkd.data.samples import normalize_text
from fedkd.errors import ReleaseError, expected, rejected
from fedkd.privacy.mechanisms import get_mechanism
from fedkd.privacy.secure_aggregation import masking
from fedkd.privacy.secure_aggregation.shamir import split_secret
from fedkd.protocol.encoding import decode
from fedkd.protocol.messages import Fields, Scalar
from fedkd.protocol.receipts import NODE_KEY_FILE
from fedkd.protocol.release import Release
from fedkd.protocol.signatures import PEERS_DIR, sign, verify_signature
from fedkd.run_directory import run_name

from ..client import Client
from ..gate import get_gate
from ..public_sets import PUBLIC_SETS
from .client import ClassifierClient

SIGNATURE = "signature"
MEMBERS, WEIGHTS = "members", "weights"  # alike in all sums of a configuration


@dataclass(frozen=True)
class SecureAggregationClient:
    """One secure aggregation at one client, with its secrets and agreements on the client's own disk.

    ``session`` names the public set and the first digits of its fingerprint.
    """

    client: Client
    session: str

    @classmethod
    def from_request(cls, client: Client, fields: Fields) -> SecureAggregationClient:
        """Return the session that a request names, at a client that takes part in such sums."""
        session = str(fields["session"])
        if not client.config.secure_aggregation:
            raise ReleaseError(
                expected(
                    "secure_aggregation", False, "be agreed to by this client", "its client.json"
                )
            )
        if not re.fullmatch(r"(transfer|test)-[0-9a-f]{12}", session):
            raise rejected("session", session, "name a secure aggregation")
        return cls(client, session)

    def advertise_keys(self) -> dict[str, Scalar]:
        """Return this client's two public keys: for masks, and for sealing shares.

        On real machines its node has signed them.
        """
        secrets = self._secrets()
        keys = {name: masking.public_key(secrets[name]).hex() for name in ("mask", "seal")}
        if not self.client.config.deployed:
            return dict(keys)
        key, text = self.client.root.parent / NODE_KEY_FILE, self._signed_text(self._name, keys)
        return keys | self._once("signature", lambda: {SIGNATURE: sign(key, text)})

    def share_secrets(self, fields: Fields) -> dict[str, Scalar]:
        """Return a sealed share of this client's secrets for every other one, and a commitment.

        ``keys`` are the public keys of all clients, by name.
        """
        keys: dict[str, dict[str, str]] = json.loads(str(fields["keys"]))
        names = sorted(keys)
        self._check_members("keys", names, names, len(names))
        if keys[self._name] != self.advertise_keys():
            raise rejected("keys", names, "hold this client's own")
        offered = [text for texts in keys.values() for text in texts.values()]
        if len(set(offered)) != len(offered):
            raise rejected("keys", names, "differ from each other")
        if self.client.config.deployed:
            self._check_signatures(keys)
        self._check_rows()
        self._agree("roster", {"keys": keys})
        shares = self._once("shares", lambda: self._split_secrets(names))
        commitment = masking.commitment(self._secrets()["self"])
        return {"sealed": json.dumps(shares["sealed"], sort_keys=True), "commitment": commitment}

    def predict_masked(self, fields: Fields) -> Release:
        """Return this client's weighted answers for a block of rows, under its masks."""
        set_name, transfer_id = str(fields["set"]), str(fields["transfer_id"])
        if self.session != f"{set_name}-{transfer_id[:12]}":
            raise rejected("session", self.session, "be that of the public set")
        names: list[str] = json.loads(str(fields["participants"]))
        roster: dict[str, dict[str, str]] = self._agreed("roster")["keys"]
        self._check_members("participants", names, roster, len(roster))
        scheme: WeightingScheme | None = next(
            (s for s in get_args(WeightingScheme) if s == fields["weights"]), None
        )
        if scheme is None:
            raise rejected("weights", fields["weights"], f"be one of {get_args(WeightingScheme)}")
        total, size = int(fields["total_samples"]), self.client.num_teacher_samples
        if size is None and scheme == "size":
            raise ReleaseError(
                expected(
                    "teacher.num_train_samples",
                    size,
                    "be given for a sum weighted by size",
                    "num_train_samples = 1000",
                )
            )
        if not 0 < (size or 1) <= total:
            raise rejected("total_samples", total, "hold this client's rows")
        strength = float(fields["prior_strength"])
        if not 0 <= strength <= 1:
            raise rejected("prior_strength", strength, "lie in [0, 1]")
        settings = masking.SecureAggregationSettings(tuple(names), scheme, total, strength)
        teacher = ClassifierClient(self.client)
        teacher.train()
        # Answers of a teacher trained anew would show under the masks of the old one's.
        self._agree("sum", settings.to_dict() | {"teacher": self.client.teacher_hash})
        self._agree(f"{WEIGHTS}-{set_name}", {"weights": scheme, "prior_strength": strength})
        per_release = get_mechanism(self.client.policy).spends_per_release
        if scheme == "bias" and per_release:
            raise ReleaseError(
                expected("weights", "bias", "be others: no noise covers the bias vector", "'norm'")
            )
        if strength and per_release:
            raise ReleaseError(
                expected("prior_strength", strength, "be 0: no noise covers the mean answer", "0")
            )
        rows = (int(fields["start"]), int(fields["stop"]))
        plain = get_gate(self.client).apply_mechanism(
            teacher.release_predictions(set_name, rows, transfer_id)
        )
        bias = None
        if scheme == "bias":
            bias = np.asarray(teacher.release_bias(transfer_id).arrays["bias"], np.float64)
        weighted = masking.weighted_contribution(
            decode(plain.arrays["probs"], len(self.client.config.class_names)).astype(np.float64),
            scheme,
            size_fraction=(size or 0) / total,
            bias=bias,
            prior_factors=teacher.prior_correction_factors(strength) if strength else None,
        )
        secrets, purpose = self._secrets(), settings.key_context(self.session)
        shared_seeds = {
            name: masking.derive_shared_key(
                secrets["mask"], bytes.fromhex(roster[name]["mask"]), purpose
            )
            for name in names
            if name != self._name
        }
        numbers = masking.quantize(weighted, masking.quantization_scale(len(names), scheme))
        masked = masking.mask(numbers, rows[0], self._name, secrets["self"], shared_seeds)
        return Release(
            "masked",
            {"masked": masked},
            transfer_id=plain.transfer_id,
            label_id=plain.label_id,
            row_range=rows,
            mechanism=f"{plain.mechanism}, masked for a sum over {len(names)}, weights {scheme}",
            epsilon_spent=plain.epsilon_spent,
            origin=plain.origin,
        )

    def reveal_shares(self, fields: Fields) -> dict[str, Scalar]:
        """Return the shares that take the masks off the sum.

        For a client in the sum (``alive``) that is a share of its own mask's seed, for one that fell
        silent a share of its private key. ``sealed`` holds what the others sealed for this client.
        """
        names: list[str] = self._agreed("sum")["participants"]
        alive: list[str] = json.loads(str(fields["alive"]))
        self._check_members("alive", alive, names, len(self._agreed("roster")["keys"]))
        self._agree(MEMBERS, {"alive": alive})
        sealed: dict[str, str] = json.loads(str(fields["sealed"]))
        opened = {}
        for owner in names:
            if owner == self._name:
                share = self._agreed("shares")["own"]
            elif owner in sealed:
                data, bound = bytes.fromhex(sealed[owner]), self._bound(owner, self._name)
                share = json.loads(masking.decrypt_share(self._sealing_key(owner), data, bound))
            else:
                raise rejected("sealed share of", owner, "be there")
            opened[owner] = share["self" if owner in alive else "mask"]
        return {"shares": json.dumps(opened, sort_keys=True)}

    @property
    def _name(self) -> str:
        return self.client.config.name

    def _check_members(
        self, field: str, names: Sequence[str], others: Collection[str], roster: int
    ) -> None:
        """Raise unless enough clients are in the sum for it to hide each of them.

        Args:
            field: of the request that names them.
            names: who is in, or still there, in order.
            others: who can be.
            roster: how many clients offered keys.
        """
        least = max(masking.reconstruction_threshold(roster), self.client.policy.min_clients or 0)
        distinct = sorted(set(names) & set(others))
        if list(names) != distinct or len(distinct) < least or self._name not in distinct:
            raise rejected(field, names, f"name, in order, {least} clients or more, this one too")

    def _check_signatures(self, keys: Mapping[str, Mapping[str, str]]) -> None:
        """Raise unless enough of the clients that are known here have signed their keys."""
        folder = self.client.root.parent / PEERS_DIR
        known = {file.name.removesuffix(".pub"): file for file in folder.glob("*.pub")}
        if not masking.is_collusion_resistant(len(keys), len(known)):
            raise rejected("keys", sorted(keys), f"be those of more of the {len(known)} clients")
        for name, offered in keys.items():
            text = self._signed_text(name, {key: offered[key] for key in ("mask", "seal")})
            if name not in known or not verify_signature(
                known[name], text, offered.get(SIGNATURE, "")
            ):
                raise rejected("keys", name, f"be signed by a client whose key is in {PEERS_DIR}/")

    def _signed_text(self, name: str, keys: Mapping[str, str]) -> bytes:
        """Return what a client signs: its keys, for this session of this run alone."""
        values = [
            "fedkd secure aggregation",
            run_name(self.client.folder),
            self.session,
            name,
            dict(keys),
        ]
        return json.dumps(values, sort_keys=True).encode()

    def _check_rows(self) -> None:
        """Raise where another public set repeats a row of this one."""
        name = self.session.partition("-")[0]
        texts = set(map(normalize_text, self.client.public_texts(name)))
        for other in PUBLIC_SETS:
            if other == name or not (self.client.public_folder / f"{other}.jsonl").is_file():
                continue
            if any(normalize_text(text) in texts for text in self.client.public_texts(other)):
                raise rejected("session", self.session, f"share no row with the {other} set")

    def _secrets(self) -> dict[str, bytes]:
        """Return the private keys ``mask`` and ``seal`` and the seed ``self``, drawn once."""
        names = ("mask", "seal", "self")
        secrets = self._once("secrets", lambda: {n: masking.generate_secret().hex() for n in names})
        return {name: bytes.fromhex(value) for name, value in secrets.items()}

    def _split_secrets(self, names: list[str]) -> dict[str, Any]:
        """Return a share of key and seed for every holder, sealed for all but this client."""
        secrets, threshold = self._secrets(), masking.reconstruction_threshold(len(names))
        parts = {key: split_secret(secrets[key], threshold, names) for key in ("mask", "self")}
        shares = {name: {key: part[name].hex() for key, part in parts.items()} for name in names}
        own_share = shares.pop(self._name)
        sealed = {
            name: masking.encrypt_share(
                self._sealing_key(name),
                json.dumps(share, sort_keys=True).encode(),
                self._bound(self._name, name),
            ).hex()
            for name, share in shares.items()
        }
        return {"sealed": sealed, "own": own_share}

    def _sealing_key(self, other: str) -> bytes:
        """Return the key under which shares go to and come from another client."""
        public = bytes.fromhex(self._agreed("roster")["keys"][other]["seal"])
        return masking.derive_shared_key(self._secrets()["seal"], public, f"seal {self.session}")

    def _bound(self, owner: str, holder: str) -> str:
        """Return what ties a sealed share to session, owner and holder."""
        return json.dumps([self.session, owner, holder])

    def _file(self, name: str) -> Path:
        client = self.client
        if not name.startswith((MEMBERS, WEIGHTS)):
            return client.folder / "secure" / self.session / f"{name}.json"
        folder = client.folder.resolve().parent if client.config.deployed else client.folder
        return folder / "secure" / f"{name}.json"

    def _once(self, name: str, make: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Return what ``make`` gave the first time, from disk ever after."""
        file = self._file(name)
        if not file.is_file():
            write_secret(file, json.dumps(make(), sort_keys=True).encode())
        values: dict[str, Any] = read_json(file)
        return values

    def _agree(self, name: str, values: dict[str, Any]) -> None:
        """Write down what is agreed to; raise where it was something else before."""
        if self._once(name, lambda: values) != values:
            raise rejected(name, "another one", "stay what it was in this session")

    def _agreed(self, name: str) -> dict[str, Any]:
        """Return what was agreed to; raise where that is still to come."""
        if not self._file(name).is_file():
            raise rejected(name, None, "come first")
        values: dict[str, Any] = read_json(self._file(name))
        return values
