"""Tell the models that run the user's own code from those that fedkd's settings describe."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fedkd._utils.files import read_json_or_none
from fedkd._utils.user_code import is_stock_estimator
from fedkd.models import MODELS
from fedkd.models.serialization import METADATA_FILE


def is_own_model(settings: Mapping[str, Any]) -> bool:
    """Return whether the model of a ``[teacher]`` or ``[student]`` table runs the user's code.

    >>> is_own_model({"model": "mlp"}), is_own_model({"model": "module", "factory": "net"})
    (False, True)
    """
    kind = str(settings.get("model"))
    if kind == "sklearn" and "estimator" in settings:
        from fedkd.models.tabular.estimator import ESTIMATORS  # noqa: PLC0415  # slow import

        name = str(settings["estimator"])
        return name not in ESTIMATORS and not is_stock_estimator(name)
    if kind == "frozen" and "name" in settings:
        return is_own_saved_model(Path(str(settings["name"])))
    return kind in ("module", "callable") or MODELS.is_third_party(kind)


def is_own_saved_model(folder: Path) -> bool:
    """Return whether a directory has a saved model that needs the user's code to predict."""
    if not (folder / METADATA_FILE).is_file():
        return False
    parts = map(read_json_or_none, folder.rglob(METADATA_FILE))  # A personalized model has several.
    return any(
        "own_estimator" in part or is_own_model({"model": part.get("kind")})
        for part in parts
        if isinstance(part, dict)
    )
