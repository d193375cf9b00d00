"""Read the settings that an earlier release stored in a finished run or job."""

from typing import Any

# Removed in 0.12.0. They only shaped training, so neither an audit nor the check of a downloaded
# student reads them.
_REMOVED_SETTINGS = (
    ("aggregation", "max_client_weight"),
    ("data", "context_turns"),
    ("data", "dialogue_column"),
    ("data", "turn_column"),
)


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
