"""The two Flower apps, ``clients`` and ``server``: fedkd loads them by name and never imports them.

In a checkout they are packages beside ``fedkd``. An installed wheel carries them inside it, as
``fedkd._apps.clients`` and ``fedkd._apps.server``, where no ``server`` of a user's can shadow them.
"""

from __future__ import annotations

import hashlib
from functools import cache
from importlib import import_module
from types import ModuleType

from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

from fedkd._utils.files import BUNDLED_DIR, bundled_path


def app_module_name(name: str) -> str:
    """Return what a module of the apps is called here, from its name in a checkout."""
    return f"fedkd.{BUNDLED_DIR.name}.{name}" if BUNDLED_DIR.is_dir() else name


def import_app_module(name: str) -> ModuleType:
    """Import a module of the apps by its name in a checkout, such as ``"clients.app"``."""
    return import_module(app_module_name(name))


def client_app() -> ClientApp:
    """Return the app that every client runs."""
    app: ClientApp = import_app_module("clients.app").app
    return app


def server_app() -> ServerApp:
    """Return the app that the server runs."""
    app: ServerApp = import_app_module("server.app").app
    return app


@cache
def code_hash() -> str:
    """Return the sha256 over the source files of fedkd and both apps, ordered by name."""
    digest = hashlib.sha256()
    for package in (BUNDLED_DIR.parent, bundled_path("clients"), bundled_path("server")):
        for file in sorted(package.rglob("*.py")):
            name = file.relative_to(package.parent).as_posix()
            if not name.startswith(f"fedkd/{BUNDLED_DIR.name}/"):
                digest.update(f"{name}\0".encode())
                digest.update(hashlib.sha256(file.read_bytes()).digest())
    return digest.hexdigest()
