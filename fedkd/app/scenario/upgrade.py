"""Read the settings that an earlier release stored in a finished run, a job or a student."""

import re
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.files import read_json_or_none, read_text_or_none
from fedkd.calibration.decisions import RULE_FILE
from fedkd.federation.privacy.allow_list import SHARE_LEVELS
from fedkd.models.serialization import README_FILE

# Removed in 0.12.0. They only shaped training, so neither an audit nor the check of a downloaded
# student reads them.
_REMOVED_SETTINGS = (
    ("aggregation", "max_client_weight"),
    ("data", "context_turns"),
    ("data", "dialogue_column"),
    ("data", "turn_column"),
)
# A client's releases, mechanism, ε, δ and unit, in the privacy table of a model card.
_CARD_ROW = re.compile(
    r"^\| .+ \| ([^|]+) \| ([\w-]+) \| "
    r"(?:none \| \| unprotected|([\d.e+-]+) \| ([\d.e+-]+) \| one (\w+)) \|$",
    re.MULTILINE,
)
_LEVELS = {
    "probabilities": {"probabilities", "bias"},
    "embeddings": {"probabilities", "bias", "embeddings", "subclasses"},
}


def upgrade_settings(values: dict[str, Any]) -> None:
    """Bring the unvalidated tables of a finished run or job up to date, in place.

    This is only for examining what has already run. Whatever trains again must refuse a removed
    setting instead, since it would give other results.
    """
    if "topics" in values:
        values.pop("aggregation", None)  # The weight cap was its only key.
    methods = values.get("method")
    methods = methods if isinstance(methods, list) else [methods]
    if any(isinstance(table, dict) and table.get("name") == "lelp" for table in methods):
        # Before 0.13.0, LELP's default student was linear. Later runs store the one that they had.
        values.setdefault("student", {}).setdefault("model", "bow")
    for parent in (values, *methods):
        for name, key in _REMOVED_SETTINGS:
            if isinstance(parent, dict) and isinstance(parent.get(name), dict):
                parent[name].pop(key, None)


def settings_from_saved_student(student: Path) -> dict[str, Any]:
    """Return what an update inherits from a student that was saved before 0.14.0, without its run.

    It has no record of its settings. Its card shows what the clients released and spent, and its
    decision rule has the ground cost. All clients get the smallest budget that the card lists.
    """
    rows = _CARD_ROW.findall(read_text_or_none(student / README_FILE) or "")
    privacy: dict[str, Any] = {}
    if protected := [row[1:] for row in rows if row[2] and float(row[2])]:
        mechanism, epsilon, delta, unit = min(protected, key=lambda row: float(row[1]))
        privacy = {"epsilon": float(epsilon), "delta": float(delta), "mechanism": mechanism}
        privacy |= {} if unit == "record" else {"unit": unit}
    kinds = {kind for row in rows for kind in re.sub(r" \(.*?\)", "", row[0]).split(", ")}
    if level := next((name for name, known in _LEVELS.items() if kinds and kinds <= known), None):
        privacy["allow"] = list(SHARE_LEVELS[level])
    labels = _ordinal_labels(student)
    tables = {"privacy": privacy, "data": {}, "labels": labels, "algorithm": [], "clients": []}
    return tables | {"has_real_queries": False}


def _ordinal_labels(student: Path) -> dict[str, Any]:
    """Return the classes' positions, if a student's ground cost is their distance on a line."""
    cost = np.array((read_json_or_none(student / RULE_FILE) or {}).get("cost") or [[0.0]])
    positions = cost[cost.max(axis=1).argmax()]
    if len(cost) < 3 or not np.allclose(cost, np.abs(positions - positions[:, None])):
        return {}
    from fedkd.models.saved_classifier import load_class_names  # noqa: PLC0415  # PyTorch

    names = load_class_names(student)
    return {"geometry": "ordinal", "values": dict(zip(names, positions.tolist(), strict=True))}
