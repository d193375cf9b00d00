"""Load the ``clients`` and ``server`` Flower apps by module name.

In a checkout they are top-level packages. A wheel installs them as ``fedkd._apps.clients`` and
``fedkd._apps.server``, so that a user's ``server`` module cannot shadow them.
"""

from __future__ import annotations

from importlib import import_module
from types import ModuleType

from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

from fedkd._utils.files import BUNDLED_DIR


def app_module_name(name: str) -> str:
    """Return the installed import path of a ``clients`` or ``server`` module."""
    return f"fedkd.{BUNDLED_DIR.name}.{name}" if BUNDLED_DIR.is_dir() else name


def import_app_module(name: str) -> ModuleType:
    """Import an app module by its name in a checkout, such as ``"clients.app"``."""
    return import_module(app_module_name(name))


def client_app() -> ClientApp:
    """Return fedkd's Flower ClientApp, as a deployed client runs it."""
    app: ClientApp = import_app_module("clients.app").app
    return app


def simulated_client_app() -> ClientApp:
    """Return the wrapper of :func:`client_app` that adds a scenario's adversaries and faults."""
    app: ClientApp = import_app_module("clients.simulation.app").app
    return app


def server_app() -> ServerApp:
    """Return fedkd's Flower ServerApp."""
    app: ServerApp = import_app_module("server.app").app
    return app
