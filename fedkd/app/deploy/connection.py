"""A client's authenticated connection to the server."""

from pathlib import Path

from fedkd.federation._flower.node import ClientConnection
from fedkd.federation.client_settings import ClientSettings
from fedkd.federation.deployment_settings import PROTOCOL_HEADER, PROTOCOL_VERSION
from fedkd.federation.protocol.signatures import NODE_KEY_FILE, read_private_key


def connect(folder: Path, settings: ClientSettings) -> ClientConnection:
    """Return a connection to the server that authenticates as the client of a directory."""
    return ClientConnection(
        settings.server,
        folder / "ca.crt",
        lambda: read_private_key(folder / NODE_KEY_FILE),
        {PROTOCOL_HEADER: str(PROTOCOL_VERSION)},
        settings.max_message_mb * 10**6,
    )
