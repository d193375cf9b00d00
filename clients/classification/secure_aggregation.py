"""The client side of secure aggregation (Bonawitz et al., CCS 2017).

A session pins its roster, participants, settings and survivors on first use. Retries get identical
replies and conflicting requests are refused, because reusing a mask on different values or
revealing both secrets of a client would expose its predictions.

To prevent differencing attacks, all sums in a run must have the same members and disjoint samples.
Deployments pin the members across all seeds of a configuration, since their teachers are similar,
and authenticate peers by their node keys.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, get_args

import numpy as np

from fedkd._utils.files import read_json, read_text_or_none, write_secret
from fedkd.aggregation.open_set import MAX_WEIGHT
from fedkd.aggregation.weights import WeightingScheme
from fedkd.data.samples import normalize_text
from fedkd.errors import ReleaseError
from fedkd.privacy.mechanisms import get_mechanism
from fedkd.privacy.secure_aggregation import masking
from fedkd.privacy.secure_aggregation.shamir import split_secret
from fedkd.protocol.encoding import decode
from fedkd.protocol.job import JOB_FILE
from fedkd.protocol.messages import Fields, Scalar
from fedkd.protocol.release import Release, fingerprint
from fedkd.protocol.signatures import NODE_KEY_FILE, PEERS_DIR, sign, verify_signature
from fedkd.run_directory import run_name

from ..client import Client
from ..gate import get_gate
from ..public_sets import PUBLIC_SETS
from .client import ClassifierClient
from .open_set import has_open_set, weigh_locally

SIGNATURE = "signature"
MEMBERS, WEIGHTS = "members", "weights"  # Pinned across all sessions of a configuration.


@dataclass(frozen=True)
class SecureAggregationClient:
    """A client's secure aggregation session, with secrets and pinned settings stored on disk.

    ``session`` consists of the public set's name and a prefix of its fingerprint.
    """

    client: Client
    session: str

    @classmethod
    def from_request(cls, client: Client, fields: Fields) -> SecureAggregationClient:
        """Return the secure aggregation session that a request refers to, after validating it."""
        session = str(fields["session"])
        if not client.config.secure_aggregation:
            raise ReleaseError("$key is not enabled on this client.", key="secure_aggregation")
        if not re.fullmatch(r"(transfer|test)-[0-9a-f]{12}", session):
            raise ReleaseError("Invalid session ID $value.", key="session", value=session)
        return cls(client, session)

    def advertise_keys(self) -> dict[str, Scalar]:
        """Return the public keys for masking and share encryption, signed in deployments."""
        secrets = self._secrets()
        keys = {name: masking.public_key(secrets[name]).hex() for name in ("mask", "seal")}
        if not self.client.config.deployed:
            return dict(keys)
        key, text = self.client.root.parent / NODE_KEY_FILE, self._signed_text(self._name, keys)
        return keys | self._load_or_create("signature", lambda: {SIGNATURE: sign(key, text)})

    def share_secrets(self, fields: Fields) -> dict[str, Scalar]:
        """Verify the peers' public ``keys`` and return encrypted secret shares and a commitment."""
        keys: dict[str, dict[str, str]] = json.loads(str(fields["keys"]))
        names = sorted(keys)
        self._check_members("keys", names, names, len(names))
        if keys[self._name] != self.advertise_keys():
            raise ReleaseError("$key contains the wrong public keys for this client.", key="keys")
        advertised = [text for texts in keys.values() for text in texts.values()]
        if len(set(advertised)) != len(advertised):
            raise ReleaseError("$key contains duplicate public keys.", key="keys", value=names)
        if self.client.config.deployed:
            self._check_signatures(keys)
        self._check_sets_disjoint()
        self._pin("roster", {"keys": keys})
        shares = self._load_or_create("shares", lambda: self._split_secrets(names))
        commitment = masking.commitment(self._secrets()["self"])
        return {"sealed": json.dumps(shares["sealed"], sort_keys=True), "commitment": commitment}

    def predict_masked(self, fields: Fields) -> Release:
        """Release the client's weighted, masked predictions for a chunk of a public set."""
        set_name, transfer_id = str(fields["set"]), str(fields["transfer_id"])
        if self.session != f"{set_name}-{transfer_id[:12]}":
            raise ReleaseError(f"Aggregation {self.session} is for another dataset.", key="session")
        names: list[str] = json.loads(str(fields["participants"]))
        roster: dict[str, dict[str, str]] = self._pinned("roster")["keys"]
        self._check_members("participants", names, roster, len(roster))
        scheme: WeightingScheme | None = next(
            (s for s in get_args(WeightingScheme) if s == fields["weights"]), None
        )
        if scheme is None:
            raise ReleaseError("Unknown weighting $value.", key="weights", value=fields["weights"])
        total, size = int(fields["total_samples"]), self.client.num_teacher_samples
        if size is None and scheme == "size":
            raise ReleaseError("Weighting by size requires $key.", key="teacher.num_train_samples")
        if not 0 < (size or 1) <= total:
            raise ReleaseError("$key is smaller than this client's dataset.", key="total_samples")
        strength = float(fields["prior_strength"])
        if not 0 <= strength <= 1:
            raise ReleaseError("$key must be in [0, 1].", key="prior_strength", value=strength)
        settings = masking.SecureAggregationSettings(tuple(names), scheme, total, strength)
        teacher = ClassifierClient(self.client)
        teacher.train()
        # Pin the teacher, since a retrained one would reuse the masks on different predictions.
        source = {"teacher": self.client.teacher_hash, "open_set": has_open_set(self.client)}
        self._pin("sum", settings.to_dict() | source)
        self._pin(f"{WEIGHTS}-{set_name}", {"weights": scheme, "prior_strength": strength})
        per_release = get_mechanism(self.client.policy).spends_per_release
        if scheme == "bias" and per_release:
            raise ReleaseError(
                "DP does not cover class-bias estimates. Set $key to 'norm'.", key="weights"
            )
        if strength and per_release:
            raise ReleaseError(
                "The DP noise does not cover the class prior. Set $key to 0.", key="prior_strength"
            )
        row_range = (int(fields["start"]), int(fields["stop"]))
        unmasked = get_gate(self.client).apply_mechanism(
            teacher.release_predictions(set_name, row_range, transfer_id)
        )
        bias = None
        if scheme == "bias":
            bias = np.asarray(teacher.release_bias(transfer_id).arrays["bias"], np.float64)
        factors = teacher.prior_correction_factors(strength) if strength else None
        weights = np.ones(1, np.float32)
        if "log_odds" in unmasked.arrays:
            texts = self.client.public_inputs("transfer")
            rows = 0, len(texts) - self.client.config.num_augmented
            transfer = teacher.release_predictions("transfer", rows, fingerprint(texts))
            factors, weights = weigh_locally(unmasked, transfer)
            unmasked = replace(unmasked, mechanism="open-set instance weights")
        if self.client.config.instance_weights:  # All members leave room for the largest weight.
            weights /= MAX_WEIGHT
        weighted = weights[:, None] * masking.weighted_contribution(
            decode(unmasked.arrays["probs"], len(self.client.config.class_names)).astype(
                np.float64
            ),
            scheme,
            size_fraction=(size or 0) / total,
            bias=bias,
            prior_factors=factors,
        )
        secrets, purpose = self._secrets(), settings.key_context(self.session)
        shared_seeds = {
            name: masking.derive_shared_key(
                secrets["mask"], bytes.fromhex(roster[name]["mask"]), purpose
            )
            for name in names
            if name != self._name
        }
        quantized = masking.quantize(weighted, masking.quantization_scale(len(names), scheme))
        masked = masking.mask(quantized, row_range[0], self._name, secrets["self"], shared_seeds)
        return Release(
            "masked",
            {"masked": masked},
            transfer_id=unmasked.transfer_id,
            label_id=unmasked.label_id,
            row_range=row_range,
            mechanism=f"{unmasked.mechanism}, masked for a sum over {len(names)}, weights {scheme}",
            epsilon_spent=unmasked.epsilon_spent,
            origin=unmasked.origin,
        )

    def reveal_shares(self, fields: Fields) -> dict[str, Scalar]:
        """Decrypt the peers' shares (``sealed``) and reveal those needed to unmask the sum.

        These are the self-mask seed share of each surviving client (``alive``) and the private key
        share of each client that dropped out.
        """
        names: list[str] = self._pinned("sum")["participants"]
        alive: list[str] = json.loads(str(fields["alive"]))
        self._check_members("alive", alive, names, len(self._pinned("roster")["keys"]))
        self._pin(MEMBERS, {"alive": alive})
        sealed: dict[str, str] = json.loads(str(fields["sealed"]))
        revealed = {}
        for owner in names:
            if owner == self._name:
                share = self._pinned("shares")["own"]
            elif owner in sealed:
                data, aad = bytes.fromhex(sealed[owner]), self._associated_data(owner, self._name)
                share = json.loads(masking.decrypt_share(self._encryption_key(owner), data, aad))
            else:
                raise ReleaseError("The share from $value is missing.", key="sealed", value=owner)
            revealed[owner] = share["self" if owner in alive else "mask"]
        return {"shares": json.dumps(revealed, sort_keys=True)}

    @property
    def _name(self) -> str:
        return self.client.config.name

    def _check_members(
        self, field: str, names: Sequence[str], eligible: Collection[str], roster_size: int
    ) -> None:
        """Check that the participant list is valid and long enough to hide each client's input."""
        minimum = max(
            masking.reconstruction_threshold(roster_size), self.client.policy.min_clients or 0
        )
        distinct = sorted(set(names) & set(eligible))
        if list(names) != distinct or len(distinct) < minimum or self._name not in distinct:
            raise ReleaseError(
                f"$key must be a sorted list of at least {minimum} distinct session members "
                "including this client, but it is $value.",
                key=field,
                value=names,
            )

    def _check_signatures(self, keys: Mapping[str, Mapping[str, str]]) -> None:
        """Check that enough clients take part to resist collusion and that each signed its keys."""
        folder = self.client.root.parent / PEERS_DIR
        peers = {file.name.removesuffix(".pub"): file for file in folder.glob("*.pub")}
        if not masking.is_collusion_resistant(len(keys), len(peers)):
            raise ReleaseError(
                f"$key lists too few of the {len(peers)} clients to resist collusion.",
                key="keys",
                code="collusion_risk",
            )
        for name, advertised in keys.items():
            text = self._signed_text(name, {key: advertised[key] for key in ("mask", "seal")})
            signature = advertised.get(SIGNATURE, "")
            if name not in peers or not verify_signature(peers[name], text, signature):
                raise ReleaseError(
                    "$value's masking keys lack a known client's signature.", key="keys", value=name
                )

    def _signed_text(self, name: str, keys: Mapping[str, str]) -> bytes:
        """Return the message to sign, which binds a client's keys to this run and session."""
        # Sign the whole job, since a coordinator can search for two jobs with the same ID.
        job = read_text_or_none(self.client.folder.parent / JOB_FILE) or ""
        run = run_name(self.client.folder), fingerprint([job])
        values = ["fedkd secure aggregation", run, self.session, name, dict(keys)]
        return json.dumps(values, sort_keys=True).encode()

    def _check_sets_disjoint(self) -> None:
        name = self.session.partition("-")[0]
        texts = set(map(normalize_text, self.client.public_inputs(name)))
        for other in PUBLIC_SETS:
            if other == name or not (self.client.public_folder / f"{other}.jsonl").is_file():
                continue
            if any(normalize_text(text) in texts for text in self.client.public_inputs(other)):
                raise ReleaseError(f"The {name} and {other} sets must not overlap.", key="session")

    def _secrets(self) -> dict[str, bytes]:
        """Return this secure aggregation session's two private keys and self-mask seed."""
        names = ("mask", "seal", "self")
        secrets = self._load_or_create(
            "secrets", lambda: {n: masking.generate_secret().hex() for n in names}
        )
        return {name: bytes.fromhex(value) for name, value in secrets.items()}

    def _split_secrets(self, names: list[str]) -> dict[str, Any]:
        """Secret-share the mask key and seed, encrypting each peer's share for that peer."""
        secrets, threshold = self._secrets(), masking.reconstruction_threshold(len(names))
        parts = {key: split_secret(secrets[key], threshold, names) for key in ("mask", "self")}
        shares = {name: {key: part[name].hex() for key, part in parts.items()} for name in names}
        own_share = shares.pop(self._name)
        sealed = {
            name: masking.encrypt_share(
                self._encryption_key(name),
                json.dumps(share, sort_keys=True).encode(),
                self._associated_data(self._name, name),
            ).hex()
            for name, share in shares.items()
        }
        return {"sealed": sealed, "own": own_share}

    def _encryption_key(self, other: str) -> bytes:
        public = bytes.fromhex(self._pinned("roster")["keys"][other]["seal"])
        return masking.derive_shared_key(self._secrets()["seal"], public, f"seal {self.session}")

    def _associated_data(self, owner: str, holder: str) -> str:
        """Return AEAD associated data binding a Shamir share to its session, owner and holder."""
        return json.dumps([self.session, owner, holder])

    def _file(self, name: str) -> Path:
        client = self.client
        if not name.startswith((MEMBERS, WEIGHTS)):
            return client.folder / "secure" / self.session / f"{name}.json"
        folder = client.folder.resolve().parent if client.config.deployed else client.folder
        return folder / "secure" / f"{name}.json"

    def _load_or_create(self, name: str, make: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        file = self._file(name)
        if not file.is_file():
            write_secret(file, json.dumps(make(), sort_keys=True).encode())
        return dict(read_json(file))

    def _pin(self, name: str, values: dict[str, Any]) -> None:
        """Save secure aggregation parameters on first use, and reject later changes to them."""
        if self._load_or_create(name, lambda: values) != values:
            raise ReleaseError("Secure aggregation state $key cannot change once set.", key=name)

    def _pinned(self, name: str) -> dict[str, Any]:
        if not self._file(name).is_file():
            raise ReleaseError("Secure aggregation step $key has not been run yet.", key=name)
        return dict(read_json(self._file(name)))
