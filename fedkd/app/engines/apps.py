"""Load the ``clients`` and ``server`` Flower apps by module name.

They are imported as ``fedkd._apps.clients`` and ``fedkd._apps.server``, so that fedkd neither runs
nor hides a user's own ``clients`` or ``server`` module.
"""

import sys
from importlib import import_module
from pathlib import Path
from types import ModuleType

from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp

from fedkd._utils.files import bundled_path


def app_module_name(name: str) -> str:
    """Return the import path of a ``clients`` or ``server`` module.

    ``flwr run`` and the tests import the apps of a checkout by their bare names. Such a copy is
    reused, because a second one would have its own classes and caches.
    """
    package = name.partition(".")[0]
    folders = getattr(sys.modules.get(package), "__path__", ())
    is_imported = any(Path(folder).resolve() == bundled_path(package) for folder in folders)
    return name if is_imported else f"fedkd._apps.{name}"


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
