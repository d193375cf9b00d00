"""The settings of an earlier student from which an update starts.

They come from its run if that still exists, and otherwise from the record that the student keeps.
:mod:`.inheritance` applies them to a new scenario.
"""

import os
from pathlib import Path
from typing import Any

from fedkd._utils.files import read_json, write_json
from fedkd._utils.model_records import read_record
from fedkd.algorithms import ALGORITHMS
from fedkd.app.scenario.parent import find_run, parent_students
from fedkd.app.scenario.paths import Table, resolve_paths
from fedkd.app.scenario.sharing import PathMask
from fedkd.app.scenario.upgrade import settings_from_saved_student
from fedkd.data.config import SAMPLED_ORIGINS
from fedkd.data.readers.cleaning import all_numeric
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.serialization import SETTINGS_FILE
from fedkd.results.stored_settings import read_scenario_values

# Not a table: whether the student was distilled on real samples, and not on generated ones.
HAS_REAL_QUERIES = "has_real_queries"
GEOMETRY_KEYS = ("geometry", "values", "coordinates", "matrix", "encoder", "power", "normalize")
_KEPT_KEYS = {"data": ("group_column",), "labels": (*GEOMETRY_KEYS, "drafted", "rename")}
MODEL_TABLES = ("student", "teacher")
_PRETRAINED_KEYS = ("model", "name", "max_length", "hidden_size", "lora_rank")


def read_parent_settings(student: Path) -> Table:
    """Return the tables that a student hands on. Per-client overrides name their clients.

    Raises:
        ModelError: If its record is damaged. An update would otherwise lose its privacy settings.
    """
    if (run := find_run(student)) is not None:
        return _describe_run(run)
    stored = read_record(student / SETTINGS_FILE, _select)
    return settings_from_saved_student(student) if stored is None else stored


def parent_clients(path: str) -> list[str]:
    """Return the clients to which the parent at a path gave privacy settings of their own."""
    settings = read_parent_settings(next(iter(parent_students(path).values())))
    return [name for table in settings["privacy"].get("override", ()) for name in table["clients"]]


def write_parent_settings(run: RunDirectory, student: Path) -> Table:
    """Give a run's student its record, which has no local path, and return that."""
    settings = _select(_describe_run(run))
    labels = settings["labels"]
    masked = PathMask().apply({"labels": labels})["labels"]
    settings["labels"] = {key: value for key, value in labels.items() if masked[key] == value}
    models = {key: settings[key] for key in MODEL_TABLES if key in settings}
    for key, table in PathMask().apply(models).items():
        if table != models[key]:
            del settings[key]
    write_json(student / SETTINGS_FILE, settings)
    return settings


def _select(values: Table) -> Table:
    """Keep what an update inherits. The student may be someone else's, and must name no data."""
    tables = {
        name: {key: value for key, value in values.get(name, {}).items() if key in keys}
        for name, keys in _KEPT_KEYS.items()
    }
    for name in MODEL_TABLES:
        table = values.get(name, {})
        if table.get("model") in ("encoder", "transformer") and table.get("name"):
            tables[name] = {key: table[key] for key in _PRETRAINED_KEYS if key in table}
    # Further statistics are releases that a run asks for, and no protection.
    privacy = {k: value for k, value in values.get("privacy", {}).items() if k != "statistics"}
    names = [{"name": str(table["name"])} for table in values.get("algorithm", ())]
    return tables | {
        "privacy": privacy,
        "algorithm": names,
        "clients": list(map(str, values["clients"])),
        HAS_REAL_QUERIES: bool(values[HAS_REAL_QUERIES]),
    }


def _describe_run(run: RunDirectory) -> Table:
    values = resolve_paths(read_scenario_values(run.scenario), run.root, strict=False)
    manifest = read_json(run.manifest)
    clients = list(manifest["clients"])
    for override in values.get("privacy", {}).get("override", ()):
        override["clients"] = [clients[c] if isinstance(c, int) else c for c in override["clients"]]
    data = values.get("data", {})
    transfer = data.get("transfer", {})
    is_generated = transfer.get("from", "synthetic") in SAMPLED_ORIGINS
    names = [table.get("name") for table in values.get("algorithm", ())]
    is_built_in = len(names) == 1 and names[0] in ALGORITHMS.builtin_paths
    settings = _select(
        values
        | {
            "labels": _by_class_name(values.get("labels", {}), manifest),
            "algorithm": [{"name": names[0]}] if is_built_in else [],
            "clients": clients,
            HAS_REAL_QUERIES: "source" in transfer
            or not (is_generated and data.get("labeled", True)),
        }
    )
    earlier = read_record(run.parent_student / SETTINGS_FILE, _select)
    if renamed := earlier and earlier["labels"].get("rename"):  # The run has applied it too.
        settings["labels"]["rename"] = renamed | settings["labels"].get("rename", {})
    if source := transfer.get("source"):
        settings["data"]["transfer"] = {"source": source}
    return settings


def _by_class_name(labels: Table, manifest: Table) -> Table:
    """Give the classes' positions by name, since an update may add classes anywhere."""
    labels = dict(labels)
    names = manifest["class_names"]
    if labels.get("matrix"):
        labels["matrix"] = os.path.normpath(labels["matrix"])
    for key in () if labels.get("bins") else ("values", "coordinates"):
        positions: Any = labels.get(key)
        if isinstance(positions, list):
            labels[key] = dict(zip(names, positions, strict=True))
    # Without them, a class that is added later is placed by its own number too.
    is_numbered = all_numeric(names) and labels.get("values") == {n: float(n) for n in names}
    if is_numbered:
        del labels["values"]
    return labels
