"""Receipts: on real machines a client signs for every reply, with its node key.

Beside its content a reply bears the number and the hash of the entry that the client has written
into its ledger for it, the run, and a signature (ECDSA on P-384 with SHA-384) over these and the
entry's facts. Both sides keep the receipt in their own ledger's line, where anybody who has the
client's public key can check it. A simulation has no receipts.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from flwr.app import ConfigRecord, RecordDict
from pydantic import Field, ValidationError

from fedkd._utils.files import file_lock, read_json, read_json_or_none, write_json
from fedkd.errors import rejected
from fedkd.protocol.signatures import sign, verify_signature
from fedkd.run_directory import RunDirectory, run_name
from fedkd.scenario.base import BaseConfig

NODE_KEY_FILE = "node.key"
RECEIPT = "receipt"
EntryFields = Mapping[str, Any]
EntrySigner = Callable[[EntryFields, int, str], dict[str, Any]]
"""Returns the receipt for a ledger entry: its facts, its number, and its hash."""


class Receipt(BaseConfig):
    """A client's signature for one reply.

    Attributes:
        run: the configuration and the seed that it belongs to, as in the run folder's path.
        number: of the entry in the client's ledger.
        hash: of this entry; it covers all entries before it.
        signature: in hexadecimal.
    """

    run: str = Field(max_length=100)
    number: int = Field(ge=0, lt=2**63)
    hash: str = Field(pattern="^[0-9a-f]{64}$")
    signature: str = Field(pattern="^(?:[0-9a-f]{2}){8,120}$")


def receipt_signer(folder: Path, root: Path) -> EntrySigner:
    """Return what signs the entries of a client's ledger.

    Args:
        folder: the client's folder of this configuration and seed.
        root: the client's folder of all of them, which lies beside its node key.
    """
    run, key = run_name(folder), root.resolve().parent / NODE_KEY_FILE

    def sign_entry(facts: EntryFields, number: int, entry_hash: str) -> dict[str, Any]:
        signature = sign(key, _statement(facts, run, number, entry_hash))
        return {"run": run, "number": number, "hash": entry_hash, "signature": signature}

    return sign_entry


def attach_receipt(content: RecordDict, line: Mapping[str, Any]) -> None:
    """Put the receipt of a ledger's line beside a reply; a simulation's line has none."""
    if RECEIPT in line:
        content[RECEIPT] = ConfigRecord(dict(line[RECEIPT]))


def detach_receipt(content: RecordDict) -> Receipt:
    """Take the receipt off a reply; raises :class:`~fedkd.errors.ReleaseError` where none is."""
    record = content.config_records.get(RECEIPT)
    if record is None:
        raise rejected("records", sorted(content)[:5], "hold the client's receipt")
    del content[RECEIPT]
    try:
        return Receipt(**record)
    except (TypeError, ValidationError) as error:
        raise rejected(
            "receipt", type(error).__name__, "be run, number, hash, signature"
        ) from error


def verify_receipt(key: Path, fields: EntryFields, receipt: Receipt) -> bool:
    """Whether the owner of a public key has signed this receipt for an entry with these facts."""
    statement = _statement(fields, receipt.run, receipt.number, receipt.hash)
    return verify_signature(key, statement, receipt.signature)


@dataclass(frozen=True)
class ClientRegistry:
    """The clients of a deployment, as the server knows them before any has spoken.

    Attributes:
        keys: the file with the public key of each client's node, by the client's name.
        state_path: where the server keeps the last receipt of each over all runs.
    """

    keys: Mapping[str, Path]
    state_path: Path

    def verify(self, client: str, fields: EntryFields, receipt: Receipt, run: str) -> None:
        """Raise :class:`~fedkd.errors.ReleaseError` unless this client has signed in this run.

        Args:
            client: who is said to answer.
            fields: of the ledger entry that belongs to the reply.
            receipt: what came with it.
            run: see :func:`~fedkd.run_directory.run_name`.
        """
        if receipt.run != run:
            raise rejected("receipt.run", receipt.run, f"equal {run!r}")
        if client in self.keys and verify_receipt(self.keys[client], fields, receipt):
            return
        signers = (name for name, key in self.keys.items() if verify_receipt(key, fields, receipt))
        raise rejected("signer", next(signers, "nobody of this deployment"), f"be {client}")

    def last_receipt(self, client: str) -> tuple[int, str] | None:
        """Return number and hash of the newest entry that a client has signed, in any run."""
        receipt = read_json_or_none(self._file(client))
        return None if receipt is None else (int(receipt["number"]), str(receipt["hash"]))

    def save_receipt(self, client: str, receipt: Receipt) -> None:
        """Keep a receipt that was checked, unless a newer one is there."""
        with file_lock(self.state_path / ".lock"):
            last = self.last_receipt(client)
            if last is None or last[0] < receipt.number:
                write_json(self._file(client), receipt.model_dump())

    def _file(self, client: str) -> Path:
        return self.state_path / f"{client}.json"


def read_client_registry(folder: RunDirectory) -> ClientRegistry | None:
    """Return the clients of the deployment that a run belongs to; None in a simulation."""
    if not folder.deployment.is_file():
        return None
    deployment = read_json(folder.deployment)
    files = {name: folder.client_key(name) for name in deployment["clients"]}
    keys = {name: file for name, file in files.items() if file.is_file()}
    return ClientRegistry(keys, folder.root / deployment["memory"])


def _statement(facts: EntryFields, run: str, number: int, entry_hash: str) -> bytes:
    """Return the bytes that are signed."""
    values = {"entry": dict(facts), "run": run, "number": number, "hash": entry_hash}
    return json.dumps(values, sort_keys=True).encode()
