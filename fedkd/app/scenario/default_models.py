"""The models of a scenario that names none: those that suit its inputs and its methods."""

from collections.abc import Mapping
from typing import Any

from fedkd.errors import FedkdError
from fedkd.methods import METHODS
from fedkd.methods.spec import MethodSpec
from fedkd.models.spec import TEXT_MODEL

HIDDEN_SIZE = 64  # LELP needs a few more dimensions than classes. Wider layers cost time.


def needs_embeddings(methods: object) -> bool:
    """Return whether any of the unvalidated ``[[method]]`` tables reads the teachers' embeddings.

    Example:
        >>> needs_embeddings([{"name": "kd"}, {"name": "lelp"}]), needs_embeddings([{"name": "kd"}])
        (True, False)
    """
    for table in methods if isinstance(methods, list | tuple) else ():
        values = table.model_dump() if isinstance(table, MethodSpec) else table
        if not (isinstance(values, dict) and isinstance(values.get("name"), str)):
            continue
        try:
            if METHODS.parse(values, "method").requirements.follow_ups:
                return True
        except FedkdError:  # Validation reports it, with its position.
            continue
    return False


def with_hidden_layer(table: Mapping[str, Any]) -> dict[str, Any]:
    """Give the default model for texts a hidden layer, unless the table chooses a model.

    The defaults for other inputs have one anyway. Every method of a comparison gets this model,
    which would otherwise credit LELP with what the layer has gained.

    Example:
        >>> with_hidden_layer({"epochs": 3}), with_hidden_layer({"model": "bow"})
        ({'model': 'bow', 'hidden_size': 64, 'epochs': 3}, {'model': 'bow'})
    """
    overrides = table.get("override")
    # A client's own model would inherit the layer.
    tables = [table, *(overrides if isinstance(overrides, list | tuple) else ())]
    if any(isinstance(own, Mapping) and own.get("model") for own in tables):
        return dict(table)
    return {"model": TEXT_MODEL, "hidden_size": HIDDEN_SIZE, **table}
