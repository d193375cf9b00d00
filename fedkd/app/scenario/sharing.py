"""Scenario settings as reports and model cards show them: without local paths."""

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from fedkd.app.scenario.paths import is_dataset_name, path_kind
from fedkd.results.stored_settings import read_scenario_values

# For keys that are not known to be paths, such as a plugin's: a path, a URL or a Python file.
_LOCATION = re.compile(r"^([/~]|\.\.?/|[A-Za-z]:\\|\\\\|\w+://)|^\S+\.py(:|$)")
_HUB_ID = re.compile(r"[\w-][\w.-]*(/[\w.-]+)?(@\S+)?|[\w-]+:\d+")
_DIRECTORY_KEYS = ("input_dir", "output_dir")


class PathMask:
    """Replaces each local path in settings by a placeholder, which is the same for the same path.

    Args:
        input_dir: The directory that relative paths start from. It tells a local model from a Hub
            ID of the same form.

    Example:
        >>> PathMask().apply({"data": {"source": ["ward-7.csv", "hub:stanfordnlp/sst2"]}})
        {'data': {'source': ['<local path 1>', 'hub:stanfordnlp/sst2']}}
    """

    def __init__(self, input_dir: str | Path | None = None) -> None:
        self.input_dir = Path(input_dir or "")
        self.placeholders: dict[str, str] = {}

    def read(self, file: Path) -> dict[str, Any]:
        """Return the masked tables of a run's ``scenario.toml``; empty if it is unreadable."""
        values = read_scenario_values(file)
        run = values.get("run", {})
        self.input_dir = file.parent / run.get("input_dir", "")
        for key in _DIRECTORY_KEYS:
            run.pop(key, None)
        return dict(self.apply(values))

    def apply(self, value: Any, location: Sequence[str] = ()) -> Any:
        """Return a masked copy of a scenario, or of the value at the key path ``location``."""
        if isinstance(value, Mapping):
            return {k: self.apply(item, [*location, *k.split(".")]) for k, item in value.items()}
        if isinstance(value, list | tuple):
            return [self.apply(item, [*location, str(i)]) for i, item in enumerate(value)]
        if isinstance(value, str) and self._is_local(value, location):
            return self.placeholders.setdefault(value, f"<local path {len(self.placeholders) + 1}>")
        return value

    def _is_local(self, value: str, location: Sequence[str]) -> bool:
        kind = path_kind(location)
        if _LOCATION.search(value) or (location and location[-1] in _DIRECTORY_KEYS):
            return True
        if kind == "model":
            return not _HUB_ID.fullmatch(value) or os.path.lexists(self.input_dir / value)
        return kind is not None and not is_dataset_name(kind, value)
