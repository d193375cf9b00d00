"""Assemble a value that the untrusted server sends in chunks, such as a student's weights.

Only the first valid value is kept, and sending it again succeeds. Any other value is refused, or
the server could probe the private data with more inputs than the job allows.

In a simulation, the chunks of a large value are empty, and the client links the server's files.
"""

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from fedkd._utils.disk import is_disk_error
from fedkd._utils.files import read_json_or_none, write_json
from fedkd.errors import PolicyError, ReleaseError
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.input_encoding import offered_path
from fedkd.federation.protocol.messages import Metrics

from .client import Client


@dataclass(frozen=True)
class Download:
    """The files in which one value from the server is assembled and pinned.

    Attributes:
        folder: The directory that receives it.
        name: Its name in files and errors.
    """

    folder: Path
    name: str

    @property
    def record(self) -> Path:
        """The JSON file with the value's ``sha256``. It exists once the value is accepted."""
        return self.folder / f"{self.name}.json"

    def receive(
        self,
        client: Client,
        fields: Fields,
        max_bytes: int,
        *,
        accept: Callable[[bytes], Mapping[str, object]],
        link: Callable[[Path], Mapping[str, object]],
    ) -> Metrics:
        """Store a chunk, and return the number of bytes received.

        Args:
            client: The receiver.
            fields: The chunk (``block``), its byte offset (``start``), and the ``size`` and
                ``sha256`` of the whole value.
            max_bytes: The largest size that the approved job allows.
            accept: Validates and saves the complete value. Its result is added to the record.
            link: Does the same with the path that a simulated server offers, on the driver's node.

        Raises:
            PolicyError: If another value was already accepted.
            ReleaseError: If the chunk or the value is invalid.
        """
        sha256 = str(fields["sha256"])
        size = int(fields["size"])
        start = int(fields["start"])
        chunk = fields["block"]
        assert isinstance(chunk, bytes), "ensured by `CheckedFields`"
        is_linked = not (chunk or client.config.deployed)
        existing = read_json_or_none(self.record)
        if existing is None:
            if not 0 < size <= max_bytes:
                raise ReleaseError(f"$key must be 1 to {max_bytes} bytes.", key="size", value=size)
            if is_linked:
                if fields["stop"] == size:
                    source = offered_path(client.folder.parent.parent, sha256)
                    write_json(self.record, {"sha256": sha256, **link(source)})
            elif start == 0 and len(chunk) == size:
                self._complete(chunk, sha256, accept)
            else:
                self._write_chunk(chunk, start, size)
                if start + len(chunk) == size:
                    self._complete(self._part.read_bytes(), sha256, accept)
        elif existing["sha256"] != sha256:
            message = "This client accepts only one $key per seed, configuration and round."
            raise PolicyError(message, key=self.name)
        return {"bytes": int(fields["stop"]) if is_linked else start + len(chunk)}

    @property
    def _part(self) -> Path:
        return self.folder / f"{self.name}.part"

    def _write_chunk(self, chunk: bytes, start: int, size: int) -> None:
        received = self._part.stat().st_size if self._part.is_file() else 0
        if not 0 <= start <= min(received, size - len(chunk)):
            message = f"The chunk at byte $value is out of range ({received}/{size} received)."
            raise ReleaseError(message, key="start", value=start)
        self.folder.mkdir(parents=True, exist_ok=True)
        with self._part.open("r+b" if received else "wb") as part:
            part.seek(start)
            part.truncate()
            part.write(chunk)

    def _complete(
        self, data: bytes, sha256: str, accept: Callable[[bytes], Mapping[str, object]]
    ) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        try:
            if hashlib.sha256(data).hexdigest() != sha256:
                raise ReleaseError(f"The {self.name} does not match its hash.", key="sha256")
            write_json(self.record, {"sha256": sha256, **accept(data)})
        except Exception as error:
            if not is_disk_error(error):
                self._part.unlink(missing_ok=True)
            raise
        # Keep the partial file until here. After a crash or a full disk, the server repeats only
        # the final chunk, so the earlier ones must still be there.
        self._part.unlink(missing_ok=True)
