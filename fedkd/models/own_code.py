"""Tell the models that run the user's own code from those that fedkd's settings describe."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedkd._utils.files import read_json_or_none
from fedkd._utils.user_code import is_stock_estimator
from fedkd.cache.stages import StageCache
from fedkd.config import BaseConfig
from fedkd.models import MODELS, ModelConfig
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
    """Return whether a saved model may need the user's code, as a pipeline's file may."""
    if not (folder / METADATA_FILE).is_file():
        return folder.is_file()
    parts = map(read_json_or_none, folder.rglob(METADATA_FILE))  # A personalized model has several.
    return any(
        part.keys() & {"own_estimator", "text_estimator"}
        or is_own_model({"model": part.get("kind")})
        for part in parts
        if isinstance(part, dict)
    )


def cache_for(
    cache: StageCache, model: ModelConfig, method: BaseConfig | None = None
) -> StageCache:
    """Return the cache for a stage that trains this model, perhaps with a distillation method.

    If both are built in, the stage is reused even beside the user's own code.
    """
    # A class that is passed in Python is registered through a subclass, so look at the bases too.
    bases = (kind for part in (model, method) for kind in type(part).__mro__)
    modules = (kind.__module__ for kind in bases if issubclass(kind, BaseConfig))
    is_shipped = all(module.startswith("fedkd.") for module in modules)
    return replace(cache, is_built_in=is_shipped and not is_own_model(dict(model)))
