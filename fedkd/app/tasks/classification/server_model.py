"""Validate the server model: the student architecture trained on the server's labeled data.

In the KNOT code (Bhardwaj et al., COLING 2022), it initializes the student and is also a teacher.
"""

from __future__ import annotations

from collections.abc import Sequence

from fedkd.data.server_config import SERVER, ServerConfig
from fedkd.errors import ScenarioError
from fedkd.methods.base import Method


def check_server(
    server: ServerConfig | None, methods: Sequence[Method], *, secure_aggregation: bool
) -> None:
    """Raise :class:`ScenarioError` if ``[server]`` conflicts with the methods or the protocol."""
    if server is None:
        return
    if secure_aggregation and server.use_as_teacher:
        message = "$key cannot be combined with secure aggregation. Set it to false."
        raise ScenarioError(message, key="server.use_as_teacher", value=True)
    for method in methods:
        if server.warm_start and not method.requirements.one_output_per_class:
            message = f"$key must be false, because {method.key!r} needs a different output layer."
            raise ScenarioError(message, key="server.warm_start", value=True)


def check_server_name(server: ServerConfig | None, clients: Sequence[str]) -> None:
    """Raise :class:`ScenarioError` if a client has the name reserved for the server teacher."""
    if server is not None and server.use_as_teacher and SERVER in clients:
        message = f"$key reserves the name {SERVER!r}, which a client uses. Rename that client."
        raise ScenarioError(message, key="server.use_as_teacher", value=True)
