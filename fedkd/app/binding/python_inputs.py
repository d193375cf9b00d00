"""Convert the arguments of ``fedkd.run``, which may contain Python objects, to a scenario."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import BaseModel, create_model

from fedkd._utils.file_hashes import hash_file
from fedkd._utils.plugins import plugin_hash
from fedkd._utils.registry import Registry, check_survives_as_table
from fedkd._utils.session import FRESH_PREFIX, Session, open_session
from fedkd._utils.toml_files import is_overridden
from fedkd._utils.user_code import Function
from fedkd.algorithms import ALGORITHMS, Algorithm
from fedkd.app.binding.python_data import Table, bind_data, is_in_memory, role_columns, subtable
from fedkd.app.binding.python_models import (
    TAG_LENGTH,
    bind_layouts,
    bind_modules,
    bind_teachers,
    check_num_teachers,
    check_sendable,
    expand_models,
    stock_tag,
)
from fedkd.app.scenario.algorithm import has_default_method
from fedkd.app.scenario.config import AnyScenario
from fedkd.app.scenario.execution import ExecutionConfig
from fedkd.app.scenario.inheritance import inherit_in_simulation
from fedkd.app.scenario.load import parse_scenario, read_values, resolve_plugins, set_value
from fedkd.app.scenario.own_code import with_version
from fedkd.app.scenario.paths import resolve_paths, unresolve_paths
from fedkd.app.scenario.sections import as_table_list
from fedkd.cache.keys import digest
from fedkd.columns.alignment import align, find_labels
from fedkd.config import BaseConfig
from fedkd.data.objects.conversion import read_split
from fedkd.data.objects.sites import SiteData
from fedkd.data.schema import DataSchema
from fedkd.data.split.partition import apply_partitioner
from fedkd.data.types.base import Inputs
from fedkd.errors import ArgumentError, ArgumentTypeError, DataError, ModelError, argument_name
from fedkd.federation.privacy.mechanisms import MECHANISMS
from fedkd.federation.releases import STATISTICS
from fedkd.methods import METHODS, Method
from fedkd.models import MODELS
from fedkd.results.stored_settings import flatten_keys

ScenarioLike = str | Path | Mapping[str, Any] | AnyScenario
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
        scenario = bind_scenario(values, session, (overrides or {}).get("teachers"))
        try:
            yield with_version(scenario)[0]
        except ModelError as error:
            if session.functions and error.code in ("invalid_predictions", "not_normalized"):
                raise ArgumentError(f"$key is invalid. {error}", key="teacher") from error
            raise
        except DataError as error:
            origins = " ".join(f"{leaf.file} {leaf.message}" for leaf in error.flatten())
            keys = [key for key in session.arguments.values() if f"`{key}" in origins]
            if not keys or argument_name("data.source") != "data.source":
                raise  # `fit` has arguments of its own.
            # Invalid data in memory are an invalid argument.
            raise ArgumentError(
                str(error), key=max(keys, key=len), value=error.value, code=error.code
            ) from None


def bind_scenario(
    values: Table, session: Session, teachers: object, swept: Mapping[str, Any] = {}
) -> AnyScenario:
    """Put a scenario's Python objects into the session, and validate it.

    Args:
        values: The result of :func:`merge_settings`.
        session: The command's session, which all trials of a sweep share.
        teachers: The ``teachers`` as the user gave them, if any.
        swept: The labels of a trial's Python objects, by dotted key. They keep its functions apart
            from those that other trials have in the same place.
    """
    resolve_plugins(values, import_plugins=True)
    inherit_in_simulation(values)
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
    bind_data(values)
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
    return scenario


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
    """Copy nested settings to plain dicts and lists, reading datasets and leaving code as it is.

    ``key`` is the dotted path of ``value``, for errors.
    """
    # Methods and algorithms keep their class, which `bind_classes` registers.
    is_table = isinstance(value, BaseModel) and not isinstance(value, Method | Algorithm)
    if is_table:
        check_survives_as_table(value, key, (MODELS, MECHANISMS, STATISTICS))
    if isinstance(value, DataSchema | SiteData):
        return value
    name = key.rpartition(".")[2]
    if name not in _BY_CLASS and is_in_memory(value, key):
        return read_split(value, key)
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
        if isinstance(value, list) or any(map(is_in_memory, parts)):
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
    columns = role_columns(data)
    if column not in (None, *columns.values()):
        data.setdefault("domain_column", column)
    session.partition = partial(apply_partitioner, partitioner, role_columns(data))
    clients["partition"] = {"by": "custom"}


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
