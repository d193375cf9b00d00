"""The parent package of the Flower apps: ``fedkd._apps.clients`` and ``fedkd._apps.server``.

Many Flower projects have a ``server.py`` of their own, which a bare ``import server`` would run.
These names always mean fedkd's apps, whether they lie in the ``_apps`` directory of a wheel or at
the root of a checkout.
"""

from fedkd._utils.files import bundled_path

__path__ = [str(bundled_path("server").parent)]
