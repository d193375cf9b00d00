"""Run the same code under another protocol version, as before an upgrade or a rollback."""

import sys
from contextlib import contextmanager

from fedkd.federation import deployment_settings


@contextmanager
def other_protocol(offset: int = -1):
    current = deployment_settings.PROTOCOL_VERSION
    _set_version(current + offset)
    try:
        yield
    finally:
        _set_version(current)  # This includes the modules that the block has imported.


def _set_version(version: int) -> None:
    for name, module in list(sys.modules.items()):
        if name.startswith("fedkd.") and "PROTOCOL_VERSION" in vars(module):
            module.PROTOCOL_VERSION = version
