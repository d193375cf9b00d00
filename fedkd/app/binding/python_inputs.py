"""Convert the arguments of ``fedkd.run``, which may contain Python objects, to a scenario."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pandas as pd
from pydantic import BaseModel, create_model

from fedkd._utils.file_hashes import hash_file
from fedkd._utils.plugins import plugin_hash
from fedkd._utils.registry import Registry, check_survives_as_table
from fedkd._utils.session import FRESH_PREFIX, Session, open_session
from fedkd._utils.toml_files import is_overridden
from fedkd._utils.user_code import Function
from fedkd.algorithms import ALGORITHMS, Algorithm
from fedkd.app.binding.python_models import (
    TAG_LENGTH,
    bind_layouts,
    bind_modules,
    bind_teachers,
    check_num_teachers,
    check_sendable,
    expand_models,
    model_tables,
    stock_tag,
)
from fedkd.app.scenario.algorithm import has_default_method
from fedkd.app.scenario.config import AnyScenario
from fedkd.app.scenario.execution import ExecutionConfig, check_output_dir
from fedkd.app.scenario.load import parse_scenario, read_values, resolve_plugins, set_value
from fedkd.app.scenario.own_code import with_version
from fedkd.app.scenario.paths import resolve_paths, snapshot_root, unresolve_paths
from fedkd.app.scenario.sections import as_table_list
from fedkd.cache.keys import digest
from fedkd.columns.alignment import align, find_labels
from fedkd.config import BaseConfig
from fedkd.data.config import DataConfig
from fedkd.data.objects.conversion import (
    GROUPS,
    class_column,
    converted_type,
    has_groups,
    is_batch,
    is_labeled_batch,
    read_items,
    to_frame,
    to_frames,
)
from fedkd.data.objects.sites import SERVER_KEY, is_pair, read_server_pair
from fedkd.data.objects.snapshots import FrameWriter, client_frames, is_frame
from fedkd.data.schema import DataSchema
from fedkd.data.split.partition import apply_partitioner
from fedkd.data.types.base import Inputs
from fedkd.data.types.dataset_items import Items, is_dataset, read_dataset
from fedkd.data.types.text import TextPairs
from fedkd.errors import ArgumentError, ArgumentTypeError, DataError, ModelError
from fedkd.federation.privacy.mechanisms import MECHANISMS
from fedkd.federation.releases import STATISTICS
from fedkd.methods import METHODS, Method
from fedkd.models import MODELS
from fedkd.results.stored_settings import flatten_keys

ScenarioLike = str | Path | Mapping[str, Any] | AnyScenario
Table = dict[str, Any]
_BY_CLASS = ("values", "coordinates")  # keys of [labels] for which a pandas index names the classes


@contextmanager
def open_scenario(
    source: ScenarioLike, overrides: Mapping[str, Any] | None, *, fresh: bool = False
) -> Iterator[AnyScenario]:
    """Yield a validated scenario whose Python objects are available within the ``with`` block.

    It has a new ``run.code_version`` if it is ``fresh``, or runs the user's code and states none.
    """
    values = merge_settings(source, overrides)
    with open_session(fresh=fresh) as session:
        scenario, files = bind_scenario(values, session, (overrides or {}).get("teachers"))
        try:
            yield with_version(scenario)[0]
        except ModelError as error:
            if session.functions and error.code in ("invalid_predictions", "not_normalized"):
                hint = "A teacher function maps samples to probabilities. A function that builds "
                hint += "a module instead can only require `num_classes` and `num_features`."
                raise ArgumentError(
                    f"$key is invalid. {error}", key="teacher", hint=hint
                ) from error
            raise
        except DataError as error:
            for file, key in files.items():
                if file in str(error):  # name the argument rather than its snapshot
                    text = str(error).replace(file, "$key")
                    raise ArgumentError(text, key=key, value=error.value, code=error.code) from None
            raise


def bind_scenario(
    values: Table, session: Session, teachers: object, swept: Mapping[str, Any] = {}
) -> tuple[AnyScenario, dict[str, str]]:
    """Put a scenario's Python objects into the session, and validate it.

    Args:
        values: The result of :func:`merge_settings`.
        session: The command's session, which all trials of a sweep share.
        teachers: The ``teachers`` as the user gave them, if any.
        swept: The labels of a trial's Python objects, by dotted key. They keep its functions apart
            from those that other trials have in the same place.

    Returns:
        The scenario, and the key of each file to which in-memory data were saved.
    """
    resolve_plugins(values, import_plugins=True)
    is_fresh = session.version.startswith(FRESH_PREFIX)
    stated = None if is_fresh else subtable(values, "run").get("code_version")
    version = str(stated or session.version)

    def variant(key: str) -> str:
        # "teacher" also matches `teachers`. A sweep of students alone can share its teachers.
        tables = (key.partition(".")[0], "training_step")
        labels = {axis: label for axis, label in swept.items() if axis.startswith(tables)}
        return digest(labels)[:TAG_LENGTH] if labels else ""

    def tag(function: Function, key: str) -> str:
        return stock_tag(function) or digest([version, key, variant(key)])[:TAG_LENGTH]

    bind_teachers(values, session, variant("teacher"))
    bind_modules(values, session, tag, keep_names=True)
    bind_classes(values, session)
    _bind_partitioner(values, session)
    files = save_frames(values)
    if isinstance(count := subtable(values, "clients").get("count"), int):
        check_num_teachers(teachers, count)
    scenario = parse_scenario(values)
    if bind_layouts(values, scenario, session):
        scenario = parse_scenario(values)
    if scenario.run.backend == "ray":
        check_sendable(values, session.modules)
    _check_backend(scenario.run, session)
    for plugin in scenario.plugins:
        if plugin_hash(plugin) != hash_file(Path(plugin)):
            message = "$value in $key has changed since it was imported. Restart Python."
            raise ArgumentError(message, key="plugins", value=plugin)
    return scenario, files


def merge_settings(
    source: ScenarioLike, overrides: Mapping[str, Any] | None, trial: Mapping[str, Any] = {}
) -> Table:
    """Apply overrides to a scenario, and return its unvalidated tables.

    The values of a sweep's ``trial`` come last. As on the command line, they replace whole tables.
    """
    overrides = {} if overrides is None else overrides
    if not isinstance(source, str | Path | Mapping | AnyScenario):
        message = "$key must be a name, a path, a dict or a Scenario, not $value."
        raise ArgumentTypeError(message, key="scenario", value=type(source).__name__)
    if not isinstance(overrides, Mapping):
        message = "$key must be a dict such as {'student.epochs': 5}, not $value."
        raise ArgumentTypeError(message, key="overrides", value=type(overrides).__name__)
    values: Table = {"name": "run"}
    tables = {str(key).partition(".")[0] for key in (*overrides, *trial)}
    if isinstance(source, Mapping):
        tables |= {str(key).partition(".")[0] for key in source}
    folder = Path()
    if isinstance(source, str | Path):
        folder = Path(source).parent
        values = read_values(source)[0]
        source = {}
    # An override can address the default method, but some algorithms take none.
    if "method" in tables and not isinstance(source, AnyScenario):
        name = "topics" if "topics" in (*tables, *values) else "knot"
        values.setdefault("method", [{"name": name}])
    if isinstance(source, AnyScenario):
        source.forget_inputs()  # Its `folder()` should be that of the run that follows.
        is_default = has_default_method(source.method) and "method" not in tables
        source = unresolve_paths(copy_settings(source), source.run.input_dir)
        if is_default:  # In the copy, it would look like the user's choice.
            del source["method"]
    overrides = copy_settings(overrides)
    for key, value in (*copy_settings(source).items(), *copy_settings(overrides).items()):
        set_value(values, str(key), value)
        _expand_shorthands(values)  # now, so that later overrides can address their keys
    for key, value in copy_settings(trial).items():
        set_value(values, key, None)
        set_value(values, key, value)
        _expand_shorthands(values)
    keys = [key for key, value in flatten_keys(overrides) if not isinstance(value, dict)]
    if any(key.startswith("sweep.grid") for key in keys):  # Otherwise, the file has the grid.
        keys += trial
    return resolve_paths(values, folder, partial(is_overridden, overrides=keys))


def copy_settings(value: Any, key: str = "") -> Any:
    """Copy nested settings to plain dicts and lists, leaving datasets and code as they are.

    ``key`` is the dotted path of ``value``, for errors.
    """
    # Methods and algorithms keep their class, which `bind_classes` registers.
    is_table = isinstance(value, BaseModel) and not isinstance(value, Method | Algorithm)
    if is_table:
        check_survives_as_table(value, key, (MODELS, MECHANISMS, STATISTICS))
    is_server_pair = key == SERVER_KEY and _holds_pair(value)
    if isinstance(value, DataSchema) or is_dataset(value) or is_server_pair:
        return value
    name = key.rpartition(".")[2]
    holds_samples = name in ("data", "source", "transfer")
    if is_labeled_batch(value) or (holds_samples and is_batch(value)):
        return read_items(value, key)
    classes = find_labels(value) if name in _BY_CLASS else None
    if classes is not None:
        value = dict(zip(map(str, classes), align(key, value, classes), strict=True))
    if is_table:
        # A model or mechanism declares its type as a default value.
        kind = {key: getattr(value, key) for key in ("model", "name") if getattr(value, key, None)}
        value = kind | value.model_dump(by_alias=True, exclude_unset=True)
    if isinstance(value, Mapping):
        return {k: copy_settings(v, f"{key}.{k}".removeprefix(".")) for k, v in value.items()}
    if isinstance(value, Sequence) and not isinstance(value, str | bytes | Inputs):
        return [copy_settings(item, f"{key}.{index}") for index, item in enumerate(value)]
    if hasattr(type(value), "tolist"):  # NumPy and pandas arrays and scalars
        return value.tolist()
    return str(value) if isinstance(value, Path) else value


def _holds_pair(value: Any) -> bool:
    """Return whether a value is ``(X, y)``, and not two paths, which validation refuses."""
    return is_pair(value) and not isinstance(value[0], str | Path)


def subtable(parent: Table, key: str) -> Table:
    """Return a subtable, or a throwaway dict for an invalid value, which validation reports."""
    table = parent.setdefault(key, {})
    return table if isinstance(table, dict) else {}


def _expand_shorthands(values: Table) -> None:
    """Expand shorthand settings, such as a bare model name, into config dicts in place."""
    expand_models(values)
    if "method" in values:
        methods = values["method"] if isinstance(values["method"], list) else [values["method"]]
        values["method"] = [_named_table(m, f"method.{i}") for i, m in enumerate(methods)]
    if "algorithm" in values:
        algorithms = enumerate(as_table_list(values["algorithm"]))
        values["algorithm"] = [_named_table(a, f"algorithm.{i}") for i, a in algorithms]
    for parent, key in ((values, "data"), (subtable(values, "data"), "transfer")):
        value: Any = parent.get(key)
        # A dict of splits or clients, as opposed to a table with a `source` key.
        is_group = isinstance(value, dict) and not value.keys() & {"source", "transfer"}
        parts = value.values() if is_group else [value]
        if isinstance(value, list) or any(map(_is_in_memory, parts)):
            parent[key] = {"source": value}


def _named_table(value: Any, key: str) -> Table:
    """Return the table of a method or an algorithm that is given as a name, class or instance."""
    if not isinstance(value, Method | Algorithm):
        return value if isinstance(value, dict) else {"name": value}
    with suppress(ValueError):
        settings = value.model_dump(mode="json", exclude_unset=True, exclude_none=True)
        if type(value)(**settings) == value:
            return settings | {"name": type(value)}
    message = "$key cannot be saved: its state must consist of fields with TOML-compatible values."
    raise ArgumentError(message, key=key, hint="Keep other objects outside the instance.")


def bind_classes(values: Table, session: Session) -> None:
    """Replace the classes of methods and algorithms with names, and register the new ones."""
    _register_classes(values, "method", METHODS, session)
    _register_classes(values, "algorithm", ALGORITHMS, session)


def _register_classes(values: Table, key: str, registry: Registry[Any], session: Session) -> None:
    # An earlier trial of a sweep may have registered a class already.
    names: dict[type, str] = {kind.__bases__[0]: name for name, kind in session.classes.items()}
    for table in as_table_list(values.get(key)):
        kind: Any = table.get("name") if isinstance(table, dict) else None
        if not (isinstance(kind, type) and issubclass(kind, registry.base)):
            continue
        assert issubclass(kind, BaseConfig)
        name = kind.model_fields["name"].default
        if kind not in names and registry.find(str(name)) is not kind:
            if not isinstance(name, str) or registry.find(name):  # undeclared or inherited
                name = kind.__name__
            if registry.find(name) or name in session.classes:
                raise ArgumentError("Two classes are named $value.", key=key, value=name)
            session.classes[name] = create_model(kind.__name__, __base__=kind, name=(str, name))
        table["name"] = names.setdefault(kind, name)


def _bind_partitioner(values: Table, session: Session) -> None:
    clients = subtable(values, "clients")
    data = subtable(values, "data")
    partitioner = clients.get("partition")
    if not hasattr(partitioner, "load_partition"):
        return
    # Partitioners have no public accessors that work before a dataset is assigned.
    if count := getattr(partitioner, "_num_partitions", None):
        clients.setdefault("count", count)
    column = getattr(partitioner, "_partition_by", None)
    columns = _columns(data)
    if column not in (None, *columns.values()):
        data.setdefault("domain_column", column)
    session.partition = partial(apply_partitioner, partitioner, _columns(data))
    clients["partition"] = {"by": "custom"}


def _columns(data: Table) -> dict[str, str]:
    """Return the names of the columns that a scenario reads, by role."""
    labels = ("label", "domain") if data.get("labeled", True) else ()
    defaults = {key: field.default for key, field in DataConfig.model_fields.items()}
    settings = defaults | data
    names = {role: settings[f"{role}_column"] for role in ("text", "group", *labels)}
    return {role: name for role, name in names.items() if name}


def words_column(values: Table) -> list[str]:
    """Return ``topics.words_column`` of an unvalidated scenario, in a list that may be empty."""
    topics = values.get("topics")
    return [topics["words_column"]] if isinstance(topics, dict) and "words_column" in topics else []


def snapshot_dir(values: Table) -> Path:
    """Return the directory for the in-memory data of an unvalidated scenario."""
    output_dir = str(subtable(values, "run").get("output_dir", ExecutionConfig().output_dir))
    check_output_dir(output_dir)
    return snapshot_root(output_dir)


def save_frames(values: Table) -> dict[str, str]:
    """Replace in-memory datasets and schemas with paths, and return the key of each saved file."""
    data = subtable(values, "data")
    clients = subtable(values, "clients")
    schema = data.get("schema")
    if isinstance(schema, dict):
        schema = DataSchema.from_dict(schema)
    if isinstance(schema, DataSchema) and schema.fields:
        data.setdefault("input_type", "table")
    _convert_items(values)
    if converted := converted_type(data.get("source")):
        data.setdefault("input_type", input_type_for(converted, values))
    # The server has labels even if `data.source` has none.
    columns = _columns(data | {"labeled": True} if values.get("server") else data)
    transfer = subtable(data, "transfer")
    inputs = data.get("input_columns", ())
    kind = data.get("input_type") or "text"
    words = words_column(values)
    saved = [*columns.values(), *inputs, *words] if inputs or kind == "text" else None
    writer = FrameWriter(snapshot_dir(values), saved, is_table=kind == "table")
    writer.index_columns = [*columns.values(), *inputs]
    if isinstance(schema, DataSchema):
        writer.index_columns = [*writer.index_columns, *schema.names]
        data["schema"] = writer.save_schema(schema, "data.schema")
    if not data.get("labeled", True):
        clients.setdefault("count", 1)
    if frames := client_frames(data.get("source")):
        clients.setdefault("count", len(frames))
        if subtable(clients, "partition").setdefault("by", "source") != "source":
            message = "$key must be 'source' if each client has its own dataset."
            hint = "Override it, or concatenate the datasets to partition them differently."
            raise ArgumentError(message, key="clients.partition.by", hint=hint)
        data["source"] = [writer.save(f, f"data.source.{name}", name) for name, f in frames.items()]
    if converted_type(transfer.get("source")) == "table" and inputs:  # Match them by position.
        renamed = {f"x{index}": name for index, name in enumerate(inputs)}
        if not set(inputs) <= set(transfer["source"]):
            transfer["source"] = transfer["source"].rename(columns=renamed)
    if isinstance(transfer.get("source"), list):
        names = inputs or (TextPairs.columns if kind == "pair" else [columns["text"]])
        transfer["source"] = pd.DataFrame(transfer["source"], columns=list(names))
    tables = {"data": data, "data.transfer": transfer, "server": values.get("server")}
    for key, table in tables.items():
        source = table.get("source") if isinstance(table, dict) else None
        parts = source.values() if isinstance(source, dict) else [source]
        if table and not all(isinstance(part, str | list | None) for part in parts):
            table["source"] = writer.save(source, f"{key}.source")
    return writer.keys


def _convert_items(values: Table) -> None:
    """Read Datasets and convert arrays. The clients' and the server's share their classes."""
    data = subtable(values, "data")
    server = values.get("server")
    if isinstance(server, dict) and _holds_pair(server.get("source")):
        columns = _columns(data | {"labeled": True})
        server["source"] = read_server_pair(
            server["source"],
            text=columns["text"],
            label=columns["label"],
            group=columns.get("group", GROUPS),
        )
    places = [
        place
        for name in ("data", "server")
        if isinstance(values.get(name), dict)
        for place in _find_tables(values[name], "source", f"{name}.source")
    ]
    parts = {key: read_dataset(parent[slot], key) for parent, slot, key in places}
    if any(has_groups(part) for key, part in parts.items() if key.startswith("data.")):
        data.setdefault("group_column", GROUPS)
    frames = to_frames(parts, data)
    for parent, slot, key in places:
        parent[slot] = frames[key]
        classes = class_column(frames[key])
        has_pairs = isinstance(parts[key], Items) and not parts[key].is_named
        if classes and has_pairs and key.startswith("data.") and "topics" not in values:
            # The student of `(x, y)` items predicts labels like `y`, rather than their names.
            subtable(values, "labels").setdefault("original", dict(classes.original))
    for parent, slot, key in _find_tables(subtable(data, "transfer"), "source", "data.transfer"):
        parent[slot] = to_frame(read_dataset(parent[slot], key), data)


def _is_in_memory(value: Any) -> bool:
    return is_frame(value) or is_dataset(value) or isinstance(value, Items)


def _find_tables(parent: Any, slot: Any, key: str) -> Iterator[tuple[Any, Any, str]]:
    """Yield the container, slot and dotted key of each in-memory dataset in ``parent[slot]``."""
    value = parent.get(slot) if isinstance(parent, dict) else parent[slot]
    if isinstance(value, dict | list):
        for inner in value if isinstance(value, dict) else range(len(value)):
            yield from _find_tables(value, inner, f"{key}.{inner}")
    elif _is_in_memory(value):
        yield parent, slot, key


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


def _check_backend(run: ExecutionConfig, session: Session) -> None:
    """Reject in-memory teachers, methods or partitions that would run in another process."""
    deployed = run.is_deployed
    for key, unavailable in (
        ("teacher.function", session.functions and run.backend != "inline"),
        ("method", deployed and any(issubclass(k, Method) for k in session.classes.values())),
        ("algorithm", deployed and any(issubclass(k, Algorithm) for k in session.classes.values())),
        ("clients.partition", session.partition and deployed),
    ):
        if unavailable:
            raise ArgumentError(
                "$key is a Python object, which other processes cannot access.",
                key=key,
                hint="Use `run.backend = 'inline'`. Alternatively, name "
                "teachers as 'module:function' and define classes in `plugins` files.",
            )
