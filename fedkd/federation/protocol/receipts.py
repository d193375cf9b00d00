"""Signed receipts that authenticate each reply of a deployed client.

A receipt contains the run name, the index and hash of the client's ledger entry for the reply, and
a signature over these and the entry's fields. Both sides store it in their ledgers, where anyone
with the client's public key can verify it. Simulations do not use receipts.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import Field, ValidationError

from fedkd._utils.files import read_json, read_json_or_none, write_json
from fedkd._utils.locks import file_lock
from fedkd.config import BaseConfig
from fedkd.errors import ReleaseError
from fedkd.federation.protocol.release import check_field, malformed
from fedkd.federation.protocol.signatures import NODE_KEY_FILE, sign, verify_signature
from fedkd.federation.run_directory import RunDirectory, run_name

if TYPE_CHECKING:
    from flwr.app import RecordDict

RECEIPT = "receipt"
EntryFields = Mapping[str, Any]
EntrySigner = Callable[[EntryFields, int, str], dict[str, Any]]
"""Function that creates a receipt from a ledger entry's fields, index and hash."""


class Receipt(BaseConfig):
    """A client's signature for one reply.

    Attributes:
        run: Run name, made of the configuration hash and the seed.
        number: Index of the entry in the client's ledger.
        hash: Chained hash of that entry, which covers all earlier entries.
        signature: Hex-encoded ECDSA signature.
    """

    run: str = Field(max_length=100)
    number: int = Field(ge=0, lt=2**63)
    hash: str = Field(pattern="^[0-9a-f]{64}$")
    signature: str = Field(pattern="^(?:[0-9a-f]{2}){8,120}$")


def receipt_signer(folder: Path, root: Path) -> EntrySigner:
    """Return a function that signs a run's privacy ledger entries with the client's private key."""
    run = run_name(folder)
    key = root.resolve().parent / NODE_KEY_FILE

    def sign_entry(fields: EntryFields, number: int, entry_hash: str) -> dict[str, Any]:
        signature = sign(key, _signed_payload(fields, run, number, entry_hash))
        return {"run": run, "number": number, "hash": entry_hash, "signature": signature}

    return sign_entry


def attach_receipt(content: RecordDict, line: Mapping[str, Any]) -> None:
    """Attach the client's signed receipt for a privacy ledger entry, if any, to a reply."""
    from flwr.app import ConfigRecord  # noqa: PLC0415

    if RECEIPT in line:
        content[RECEIPT] = ConfigRecord(dict(line[RECEIPT]))


def detach_receipt(content: RecordDict) -> Receipt:
    """Pop the client's signed receipt from a reply; raise ``ReleaseError`` if absent or bad."""
    record = content.config_records.get(RECEIPT)
    if record is None:
        raise ReleaseError("No ledger receipt in reply.", key="records", value=sorted(content)[:5])
    del content[RECEIPT]
    try:
        return Receipt(**record)
    except (TypeError, ValidationError) as error:
        raise malformed("receipt", error) from error


def verify_receipt(key: Path | str, fields: EntryFields, receipt: Receipt) -> bool:
    """Return whether a receipt is valid for these ledger entry fields and this public key."""
    payload = _signed_payload(fields, receipt.run, receipt.number, receipt.hash)
    return verify_signature(key, payload, receipt.signature)


@dataclass(frozen=True)
class ClientRegistry:
    """The server's record of the clients enrolled in a deployment.

    Attributes:
        keys: Public key files by client name.
        state_path: Directory that stores each client's latest receipt across all runs.
    """

    keys: Mapping[str, Path]
    state_path: Path

    def verify(self, client: str, fields: EntryFields, receipt: Receipt, run: str) -> None:
        """Raise ``ReleaseError`` unless ``client`` signed this ledger entry for this run.

        Args:
            client: Name of the client.
            fields: The fields of the entry that both ledgers share.
            receipt: The client's signature, with the entry's number and hash.
            run: Configuration and seed.
        """
        check_field("receipt.run", receipt.run, run)
        if client in self.keys and verify_receipt(self.keys[client], fields, receipt):
            return
        signers = (name for name, key in self.keys.items() if verify_receipt(key, fields, receipt))
        signer = next(signers, None)
        message = f"The reply of {client} was signed by {signer or 'an unknown key'}."
        raise ReleaseError(message, key="signer", value=signer)

    def last_receipt(self, client: str) -> tuple[int, str] | None:
        """Return the index and hash of the latest ledger entry that a client signed in any run."""
        receipt = read_json_or_none(self._file(client))
        return None if receipt is None else (int(receipt["number"]), str(receipt["hash"]))

    def save_receipt(self, client: str, receipt: Receipt) -> None:
        """Store a client's signed privacy ledger receipt unless a newer one is already stored."""
        with file_lock(self.state_path / ".lock"):
            last = self.last_receipt(client)
            if last is None or last[0] < receipt.number:
                write_json(self._file(client), receipt.model_dump())

    def _file(self, client: str) -> Path:
        return self.state_path / f"{client}.json"


def read_client_registry(folder: RunDirectory) -> ClientRegistry | None:
    """Read the client registry of a deployed run, or return None for a simulation."""
    if not folder.deployment.is_file():
        return None
    deployment = read_json(folder.deployment)
    files = {name: folder.client_key(name) for name in deployment["clients"]}
    keys = {name: file for name, file in files.items() if file.is_file()}
    return ClientRegistry(keys, folder.root / deployment["memory"])


def _signed_payload(fields: EntryFields, run: str, number: int, entry_hash: str) -> bytes:
    values = {"entry": dict(fields), "run": run, "number": number, "hash": entry_hash}
    return json.dumps(values, sort_keys=True).encode()
