"""Start the unvalidated tables of an update from its parent's settings.

``fit``, ``run``, ``check``, ``sweep`` and ``deploy submit`` all do this before validation. A key
that the update states is kept, so weaker privacy is always the user's own choice. Inheriting twice
changes nothing, so a run's stored scenario still names the same run.
"""

import os
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from fedkd._utils.registry import parse_config
from fedkd.app.scenario.parent import parent_error, parent_students
from fedkd.app.scenario.parent_settings import (
    GEOMETRY_KEYS,
    HAS_REAL_QUERIES,
    MODEL_TABLES,
    read_parent_settings,
)
from fedkd.app.scenario.paths import Table, is_dataset_name, snapshot_root
from fedkd.app.scenario.upgrade import settings_from_saved_student
from fedkd.data.bins import Bins
from fedkd.data.labels import LabelSpec
from fedkd.data.schema import DataSchema
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.table import to_data_schema
from fedkd.federation.privacy.allow_list import (
    DEFAULTS,
    NOISY_STATISTICS,
    SHARED_ENTRIES,
    how_to_allow,
)
from fedkd.federation.privacy.config import PrivacyConfig, PrivacyPolicy, get_mechanism

INPUT_KEYS = ("text_column", "input_type", "input_columns")
_NAMING_KEYS = ("model", "name", "function", "estimator", "override")  # of a model's table
_NO_DP = ("none", {"name": "none"})  # as the `mechanism`
_DP_KEYS = ("epsilon", "delta", "unit", "max_unmasked_epsilon", "spare_clients")


def find_parent(values: Table) -> Path | None:
    """Return the student that a simulation's ``run.parent`` names, or that of its first seed."""
    run = values.get("run")
    if not isinstance(run, dict) or "topics" in values or run.get("backend") == "remote":
        return None  # The checks before a run say why these cannot have one.
    path = run.get("parent")
    return next(iter(parent_students(path).values())) if isinstance(path, str) else None


def inherit_in_simulation(values: Table) -> None:
    """Complete a simulation's tables from those of any parent, in place."""
    if (student := find_parent(values)) is not None:
        inherit_releases(values, student)
        output_dir = str(values["run"].get("output_dir", "runs"))
        inherit_inputs(values, student, snapshot_root(output_dir))


def inherit_releases(values: Table, student: Path, roster: Collection[str] | None = None) -> None:
    """Inherit all that decides what leaves a client, in place. None of it depends on the data.

    Args:
        values: The update's tables.
        student: The parent's directory.
        roster: The clients of a deployed job. A simulation only finds its own in the data.

    Raises:
        ScenarioError: If the update would have to ask for statistics in place of public samples.
    """
    settings = read_parent_settings(student)
    earlier = parse_config(PrivacyConfig, settings["privacy"], "privacy")
    if roster is None and not earlier.uses_dp:
        # The policies of deployed clients can add DP to a job, and a simulation has no such policy.
        budget = settings_from_saved_student(student)["privacy"]
        settings["privacy"] |= {key: value for key, value in budget.items() if key != "allow"}
        earlier = parse_config(PrivacyConfig, settings["privacy"], "privacy")
    stated = values.get("privacy") or {}
    data = values.setdefault("data", {})
    if not (isinstance(stated, dict) and isinstance(data, dict)):
        return  # Validation reports it.
    table = _extend_to_new_sites(settings["privacy"], earlier, settings["clients"])
    if merged := _merge_privacy(table, stated, roster):
        values["privacy"] = merged
    privacy = parse_config(PrivacyConfig, merged, "privacy")
    # The default algorithm may release more. With or without DP, other ones apply.
    if settings["algorithm"] and privacy.uses_dp == earlier.uses_dp:
        values.setdefault("algorithm", settings["algorithm"])
    if settings[HAS_REAL_QUERIES]:
        source = settings["data"].get("transfer", {}).get("source")
        entry = NOISY_STATISTICS if privacy.uses_dp else "exact_statistics"
        has_consent = DEFAULTS in (stated.get("allow") or ())
        _inherit_queries(data, source, widens=privacy.any_client_allows(entry) and not has_consent)
    _inherit_models(values, settings)


def _inherit_models(values: Table, settings: Table) -> None:
    """Keep a pretrained student, and then its pretrained teachers, unless others are named."""
    transfer = values["data"].get("transfer")
    has_texts = isinstance(transfer, dict) and transfer.keys() & {"source", "from"}
    for key in MODEL_TABLES:
        stated, table = values.get(key) or {}, settings.get(key)
        if not (table and isinstance(stated, dict)) or stated.keys() & _NAMING_KEYS:
            return
        if has_texts or table["model"] == "encoder":  # Generated texts cannot fine-tune a model.
            values[key] = table | stated


def inherit_inputs(values: Table, student: Path, snapshots: Path) -> None:
    """Inherit the columns, schema and classes' geometry, in place, after the privacy settings.

    Args:
        values: The update's tables.
        student: The parent's directory.
        snapshots: Where to save an inherited schema, since a scenario names it by its path.
    """
    data = values.setdefault("data", {})
    labels = values.setdefault("labels", {})
    stated = values.get("privacy") or {}
    if not all(isinstance(table, dict) for table in (data, labels, stated)):
        return  # Validation reports it.
    settings = read_parent_settings(student)
    privacy = parse_config(PrivacyConfig, stated, "privacy")
    spec = InputSpec.load(student)
    predicted = LabelSpec.load(student)
    data.setdefault("label_column", predicted.column)
    if predicted.original:
        labels.setdefault("original", dict(predicted.original))
    if not data.keys() & INPUT_KEYS:
        data |= _input_keys(spec)
    # Without the column, a budget would protect each row of a person, and no longer the person.
    group = settings["data"].get("group_column")
    if group and privacy.uses_dp and privacy.unit in (None, "person"):
        data.setdefault("group_column", group)
    schema = public_schema(spec)
    if schema and privacy.hides_values and "schema" not in data:
        from fedkd.data.objects.snapshots import save_schema  # noqa: PLC0415  # imports Arrow

        data["schema"] = save_schema(schema, snapshots)
    if bins := Bins.load(student):
        if "bins" not in labels:
            drafted = {"drafted": True} if settings["labels"].get("drafted") else {}
            values["labels"] = (
                {"bins": list(bins.edges), "values": list(bins.values)} | drafted | labels
            )
    elif "geometry" not in labels:
        geometry = {k: value for k, value in settings["labels"].items() if k in GEOMETRY_KEYS}
        values["labels"] = geometry | labels


def public_schema(spec: InputSpec) -> DataSchema | None:
    """Return the schema of a student's table, unless it was drafted or inferred from any rows."""
    is_declared = spec.input_type == "table" and spec.schema_origin == "declared"
    return to_data_schema(spec.schema) if is_declared else None


def _input_keys(spec: InputSpec) -> Table:
    """Name a student's inputs. A table lists no columns, since an update may add some."""
    if spec.input_type == "text":
        return {"text_column": spec.columns[0]} if spec.columns else {}
    names_columns = spec.input_type == "pair" and spec.columns
    return {"input_type": spec.input_type} | (
        {"input_columns": list(spec.columns)} if names_columns else {}
    )


def _inherit_queries(data: Table, source: str | None, *, widens: bool) -> None:
    """Use the parent's public samples again, or refuse if their lack ``widens`` what is sent."""
    transfer = data.get("transfer") or {}
    is_open = isinstance(transfer, dict) and not transfer.keys() & {"source", "from", "generator"}
    if not (is_open and data.get("labeled", True)):
        return
    if source and (is_dataset_name("dataset", source) or Path(source).exists()):
        data["transfer"] = transfer | {"source": os.path.normpath(source)}
    elif widens:
        raise parent_error(
            "The parent was distilled on public samples, which are no longer at hand. Without "
            "$key, the sites would have to send statistics from which to generate samples.",
            "data.transfer.source",
            None,
            f"Pass public samples again. To consent instead, {how_to_allow([DEFAULTS])}.",
        )


def _extend_to_new_sites(table: Table, privacy: PrivacyConfig, clients: list[str]) -> Table:
    """Let a new site have the strictest site's settings, where all of them had their own."""
    policies = [privacy.for_client(index, name) for index, name in enumerate(clients)]
    if not (privacy.override and policies):
        return table

    def is_overridden_everywhere(*keys: str) -> bool:
        own = [o for o in privacy.override if any(getattr(o, key) is not None for key in keys)]
        return all(any(name in override.clients for override in own) for name in clients)

    def count_allowed(policy: PrivacyPolicy) -> int:
        return sum(policy.allows(entry, deployed=False) for entry in SHARED_ENTRIES)

    table = dict(table)
    if is_overridden_everywhere("allow"):
        table["allow"] = list(min(policies, key=count_allowed).allow)
    protected = [policy for policy in policies if policy.protected_unit]
    has_shared_budget = privacy.epsilon or get_mechanism(privacy).unit
    if len(protected) == len(policies) and not has_shared_budget:
        strictest = min(protected, key=lambda policy: policy.epsilon or float("inf"))
        table |= strictest.model_dump(include={"epsilon", "mechanism"}, exclude_none=True)
    return table


def _merge_privacy(earlier: Table, stated: Table, roster: Collection[str] | None) -> Table:
    """Add the parent's keys to those that an update states, for all clients and for single ones."""
    merged = {k: value for k, value in _not_replaced(earlier, stated) if k != "override"} | stated
    own = stated.get("override", [])
    if not (isinstance(own, list) and all(isinstance(table, dict) for table in own)):
        return merged  # Validation reports it.
    inherited = []
    for override in earlier.get("override", ()):
        for client in override["clients"]:
            replacing = dict(stated)
            for table in own:
                replacing |= table if client in table.get("clients", ()) else {}
            kept = dict(_not_replaced(override, replacing | {"clients": None}))
            if kept and (roster is None or client in roster):
                inherited.append(kept | {"clients": [client]})
    return merged | {"override": [*inherited, *own]} if inherited else merged


def _not_replaced(earlier: Table, stated: Table) -> Iterator[tuple[str, Any]]:
    """Yield the parent's keys that the ``stated`` ones neither replace nor contradict."""
    ends_dp = stated.get("mechanism") in _NO_DP
    for key, value in earlier.items():
        if key in stated or (ends_dp and key in _DP_KEYS):
            continue
        if key != "mechanism" or "epsilon" not in stated:
            yield key, value
        elif parse_config(PrivacyConfig, {key: value}, "privacy").uses_dp:
            # The mechanism decides what is released, but a new budget sets its noise anew.
            table = value if isinstance(value, dict) else {"name": value}
            yield key, {name: each for name, each in table.items() if name != "noise_multiplier"}
