"""Replace the in-memory data in a scenario's tables by the paths of their snapshots."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.logs import warn_all
from fedkd._utils.session import current_session
from fedkd.app.binding.python_models import model_tables
from fedkd.app.infer.settings import column_settings
from fedkd.app.infer.site_roles import (
    choose_site_roles,
    describe_choices,
    read_public_columns,
    read_site_tables,
)
from fedkd.app.scenario.execution import ExecutionConfig, check_output_dir
from fedkd.app.scenario.inheritance import INPUT_KEYS
from fedkd.app.scenario.paths import snapshot_root
from fedkd.columns.dataframes import is_records
from fedkd.columns.names import name_columns
from fedkd.columns.typical_names import find_text_column
from fedkd.data.config import DataConfig
from fedkd.data.objects.conversion import (
    class_column,
    is_batch,
    is_frame,
    is_labeled,
    wanted_columns,
)
from fedkd.data.objects.site_lists import check_shapes, read_labeled_site
from fedkd.data.objects.sites import (
    SERVER_KEY,
    SPLITS,
    SiteData,
    find_group_column,
    read_site,
    to_tables,
)
from fedkd.data.objects.snapshots import save_schema, save_source
from fedkd.data.roles.data_profile import ColumnRoles
from fedkd.data.roles.texts import settle_text
from fedkd.data.schema import DataSchema
from fedkd.data.split.partition import numbered_clients
from fedkd.data.types.dataset_items import Items, is_dataset
from fedkd.data.types.python_samples import column_names
from fedkd.data.types.text import TextPairs
from fedkd.errors import ArgumentError
from fedkd.models import MODELS

Table = dict[str, Any]
TRANSFER_KEY = "data.transfer.source"


def is_in_memory(value: Any, key: str = "") -> bool:
    """Return whether a setting's value is a site or a split, rather than names or more settings.

    Args:
        value: The value.
        key: Its dotted key. Lists are only data under the keys that can hold some.
    """
    if is_frame(value) or is_dataset(value) or isinstance(value, Items | SiteData):
        return True
    if key in ("data.transfer", TRANSFER_KEY):  # Here, a list of strings has texts, and not paths.
        is_list = isinstance(value, Sequence) or getattr(value, "ndim", 0) > 0
        return is_list and not isinstance(value, str)
    parts = key.split(".")
    is_setting = (
        parts[0] == "data"
        and parts[1:2]
        and parts[1] in DataConfig.model_fields.keys() | {"schema"}
    )
    has_data = f"{key}.".startswith(("data.source.", f"{SERVER_KEY}.")) or (
        parts[0] == "data" and not is_setting
    )
    return has_data and (is_labeled(value) or is_batch(value) or _are_rows(value))


def _are_rows(value: Any) -> bool:
    """Return whether a list of dicts has a table's rows, rather than each client's splits."""
    return is_records(value) and all(np.isscalar(row.get("train", 0)) for row in value)


def bind_data(values: Table) -> None:
    """Save the in-memory data and schema of an unvalidated scenario, and put their paths in.

    Only the columns that the scenario reads are saved. The session learns each snapshot's argument,
    under which errors and warnings then refer to it.
    """
    data = subtable(values, "data")
    schema = data.get("schema")
    if isinstance(schema, dict):
        schema = DataSchema.from_dict(schema)
    if isinstance(schema, DataSchema) and schema.fields:
        data.setdefault("input_type", "table")
    if not data.get("labeled", True):
        subtable(values, "clients").setdefault("count", 1)
    declared = schema.names if isinstance(schema, DataSchema) else ()
    clients, server = _read_labeled_data(values, declared)
    public = _read_transfer_set(values, declared)
    root = snapshot_dir(values)
    columns = _used_columns(values)

    def save(site: SiteData) -> str:
        used = columns and [*columns, *_find_other_headings(site, data)]
        # Unless inference has converted all columns already, the unused ones need not be valid.
        source = site.source if "source" in vars(site) else replace(site, columns=used).source
        spec = save_source(source, root, used)
        current_session().arguments[spec] = site.key
        has_names = site.unnamed_shape is None
        current_session().tables[spec] = {s: (t, has_names) for s, t in site.given.items()}
        return spec

    if isinstance(schema, DataSchema):
        data["schema"] = save_schema(schema, root)
    if clients:
        specs = list(map(save, clients))
        data["source"] = specs[0] if clients[0].key == "data.source" else specs
    if public:
        data["transfer"]["source"] = save(public)
    if server:
        values["server"]["source"] = save(server)


def _find_other_headings(site: SiteData, data: Table) -> Iterator[str]:
    """Yield the column in which the reader will find a site's texts, if it lacks the usual one."""
    roles = role_columns(data | {"labeled": True})
    frame: Any = site.splits.get("train")
    headings = list(column_names(frame) or ())
    names = name_columns(headings, roles.values())
    if list(wanted_columns(data)) == [roles.get("text")] and roles["text"] not in names:
        pairs = zip(names, headings, strict=True)
        free = {name: frame[heading] for name, heading in pairs if name not in roles.values()}
        yield from filter(None, [find_text_column(free)])


def _read_labeled_data(
    values: Table, declared: Sequence[str]
) -> tuple[list[SiteData], SiteData | None]:
    """Return the clients' and the server's in-memory data, which share their classes."""
    data = subtable(values, "data")
    source = data.get("source")
    given = values["server"].get("source") if isinstance(values.get("server"), dict) else None
    if isinstance(source, list) and any(
        isinstance(site, SiteData) for site in source
    ):  # from `fit`
        return source, given if isinstance(given, SiteData) else None
    clients = _read_clients(values)
    if group := find_group_column(clients, data.get("group_column")):
        data["group_column"] = group
    sites = (
        [*clients, read_labeled_site(given, "data", SERVER_KEY)] if _has_objects(given) else clients
    )
    is_numbered = any(
        isinstance(p, Items) and not p.is_named for s in clients for p in s.splits.values()
    )
    converted = to_tables(sites, data, _index_columns(values, declared))
    clients = converted[: len(clients)]
    if clients:
        classes = class_column(clients[0].splits.get("train"))
        if classes and is_numbered and "topics" not in values:
            # The student of `(x, y)` items predicts labels like `y`, rather than their names.
            subtable(values, "labels").setdefault("original", dict(classes.original))
        _infer_inputs(clients, values)
    return clients, converted[-1] if len(converted) > len(clients) else None


def _read_clients(values: Table) -> list[SiteData]:
    """Return ``data.source`` as one site to partition or one per client, if it is in memory."""
    source = subtable(values, "data").get("source")
    if not _has_objects(source):
        return []
    if isinstance(source, list):
        source = dict(zip(numbered_clients(len(source)), source, strict=True))
    if not isinstance(source, dict) or source.keys() & SPLITS:
        return [read_labeled_site(source, "data", "data.source")]
    clients = subtable(values, "clients")
    clients.setdefault("count", len(source))
    if subtable(clients, "partition").setdefault("by", "source") != "source":
        message = "$key must be 'source' if each client has its own dataset."
        hint = "Override it, or concatenate the datasets to partition them differently."
        raise ArgumentError(message, key="clients.partition.by", hint=hint)
    return [read_labeled_site(x, str(name), f"data.source.{name}") for name, x in source.items()]


def _has_objects(source: Any) -> bool:
    """Return whether a source has more than names and paths. Validation refuses plain numbers."""
    if isinstance(source, dict | list):
        parts = source.values() if isinstance(source, dict) else source
        return any(isinstance(part, dict) or _has_objects(part) for part in parts)
    return not isinstance(source, str | int | float | None)


def _infer_inputs(clients: Sequence[SiteData], values: Table) -> None:
    """Choose the input columns as ``fit`` does, where the settings would find none."""
    data = subtable(values, "data")
    first = clients[0]
    if first.input_type:
        check_shapes(clients)
        data.setdefault("on_bad_rows", "drop")
    names = name_columns(column_names(first.splits.get("train")) or (), ["text"])
    is_open = data.get("labeled", True) and "topics" not in values and not data.keys() & INPUT_KEYS
    # Unnamed columns are a table, except that two of them may be a pair of texts.
    is_unclear = first.unnamed_shape == (2,) if first.input_type else "text" not in names
    if is_open and is_unclear:
        columns = role_columns(data)
        input_type = "text" if needs_texts(values) else "table"
        given = ColumnRoles(
            None, columns["label"], columns.get("domain", ""), (), input_type, columns.get("group")
        )
        tables, _ = read_site_tables(clients, given)
        if first.unnamed_shape is None:
            public = subtable(data, "transfer").get("source")
            tables, given = settle_text(tables, given, partial(read_public_columns, public))
        roles, left_out, notices = choose_site_roles(clients, tables, given)
        data |= column_settings(roles, roles.input_type, lists_inputs=True) | data
        warn_all([*notices, *describe_choices(given, roles, left_out, tables)])
    elif first.input_type:
        data.setdefault("input_type", input_type_for(first.input_type, values))


def _read_transfer_set(values: Table, declared: Sequence[str]) -> SiteData | None:
    """Return the public samples if they are in memory. Unnamed columns are matched by position."""
    data = subtable(values, "data")
    source = subtable(data, "transfer").get("source")
    if not _has_objects(source):
        return None
    site = read_site(source, "data", TRANSFER_KEY)
    (site,) = to_tables([site], data, _index_columns(values, declared))
    names = data.get("input_columns") or (
        TextPairs.columns if data.get("input_type") == "pair" else ()
    )
    frame = site.splits["train"]
    if site.unnamed_shape is None or set(names) <= set(frame):
        return site
    renamed = frame.rename(columns=dict(zip(frame.columns, names, strict=False)))
    return replace(site, splits={"train": renamed})


def _index_columns(values: Table, declared: Sequence[str]) -> list[str]:
    """Return the names under which a level of a DataFrame's index is read as a column."""
    data = subtable(values, "data")
    return [
        *role_columns(data | {"labeled": True}).values(),
        *data.get("input_columns", ()),
        *declared,
    ]


def _used_columns(values: Table) -> Collection[str] | None:
    """Return the columns that a scenario reads, or None if it reads them all."""
    data = subtable(values, "data")
    inputs = data.get("input_columns", ())
    # The server has labels even if `data.source` has none.
    roles = role_columns(data | {"labeled": True} if values.get("server") else data)
    if inputs:
        roles.pop("text", None)
    elif data.get("input_type") not in (None, "text"):
        return None
    topics = values.get("topics")
    words = (
        [topics["words_column"]] if isinstance(topics, dict) and "words_column" in topics else []
    )
    return [*roles.values(), *inputs, *words]


def subtable(parent: Table, key: str) -> Table:
    """Return a subtable, or a throwaway dict for an invalid value, which validation reports."""
    table = parent.setdefault(key, {})
    return table if isinstance(table, dict) else {}


def role_columns(data: Table) -> dict[str, str]:
    """Return the names of the columns that a scenario reads, by role."""
    labels = ("label", "domain") if data.get("labeled", True) else ()
    defaults = {key: field.default for key, field in DataConfig.model_fields.items()}
    settings = defaults | data
    names = {role: settings[f"{role}_column"] for role in ("text", "group", *labels)}
    return {role: name for role, name in names.items() if name}


def snapshot_dir(values: Table) -> Path:
    """Return the directory for the in-memory data of an unvalidated scenario."""
    output_dir = str(subtable(values, "run").get("output_dir", ExecutionConfig().output_dir))
    check_output_dir(output_dir)
    return snapshot_root(output_dir)


def input_type_for(converted: str, values: Table) -> str:
    """Return the input type of converted samples. Arrays are images if a model needs those."""
    needs_images = ("image",) in _accepted_inputs(values)
    return "image" if needs_images and converted == "array" else converted


def needs_texts(values: Table) -> bool:
    """Return whether one of the named models reads texts, but no tables."""
    return any("text" in types and "table" not in types for types in _accepted_inputs(values))


def _accepted_inputs(values: Table) -> list[tuple[str, ...]]:
    """Return the input types of each named model that restricts them."""
    kinds = (MODELS.find(str(table.get("model"))) for _, table in model_tables(values))
    return [kind.input_types for kind in kinds if kind and kind.input_types]
