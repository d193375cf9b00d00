"""Convert the models that are passed from Python to the settings of a scenario."""

import hashlib
import inspect
import io
import pickle
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn
from torch.fx import GraphModule

from fedkd._utils.random_state import own_random_state
from fedkd._utils.session import LOCAL_PREFIX, SESSION_MODULE, Session
from fedkd._utils.user_code import (
    STOCK_TAG,
    Function,
    find_function,
    is_installed,
    parameters_of,
    register,
    serialize,
    short_name,
)
from fedkd.app.binding.column_layouts import read_layouts
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.cache.keys import digest
from fedkd.data.objects.conversion import GROUPS
from fedkd.data.split.partition import client_name
from fedkd.errors import ArgumentError, ArgumentTypeError, ScenarioError
from fedkd.models import MODELS
from fedkd.models.determinism import fork_rng
from fedkd.models.modules.copying import copy_module
from fedkd.models.modules.model import FACTORY_ARGUMENTS, call_factory
from fedkd.models.teachers.brought import can_answer
from fedkd.models.teachers.locality import is_local
from fedkd.models.teachers.text_classifier import is_text_adapter
from fedkd.models.teachers.user_tables import merge_layouts

Table = dict[str, Any]
TAG_LENGTH = 12
_CODE_KEYS = ("factory", "training_step", "estimator")
# The packages that a stock estimator's pickle may refer to.
_STOCK_PACKAGES = ("sklearn", "numpy", "scipy", "pandas", "builtins", "copyreg", "functools")


def with_models(overrides: Any, **arguments: Any) -> Any:
    """Put the model arguments of ``fit``, ``run`` or ``plan`` before the ``overrides``."""
    given = {key: value for key, value in arguments.items() if value is not None}
    if not (given and isinstance(overrides, Mapping | None)):
        return overrides
    for key in given.keys() & (overrides or {}).keys():
        hint = "Override single settings with dotted keys, such as 'student.epochs'."
        raise ArgumentError("$key is both an argument and an override.", key=key, hint=hint)
    return {**given, **(overrides or {})}


def check_num_teachers(teachers: object, num_clients: int) -> None:
    """Raise :class:`ArgumentError` if a list of teachers does not have one for each client."""
    if isinstance(teachers, list | tuple) and len(teachers) != num_clients:
        message = f"$key lists $value models, but there are {num_clients} clients."
        hint = "List one per client, or pass a dict by client name."
        raise ArgumentError(message, key="teachers", value=len(teachers), hint=hint)


def expand_models(values: Table) -> None:
    """Expand names, estimators, functions and ``teachers`` into model tables, in place."""
    if isinstance(values.get("teacher"), list):
        hint = "Pass one model per client as `teachers`."
        raise ArgumentTypeError("$key must be one model.", key="teacher", hint=hint)
    teachers = values.pop("teachers", None)
    if isinstance(teachers, list) or (isinstance(teachers, dict) and "model" not in teachers):
        values["teacher"] = _per_client(teachers)
    elif teachers is not None:
        values["teacher"] = teachers
    for key in values.keys() & {"student", "teacher"}:
        values[key] = _model_table(values[key], key)
    for key, table in model_tables(values):
        table.update(_model_table(table, key))


def _per_client(teachers: list[Any] | Table) -> Table:
    by_client: Any = dict(enumerate(teachers)) if isinstance(teachers, list) else teachers
    overrides = []
    for client, model in by_client.items():
        key = f"teachers[{client!r}]"
        table = _model_table(model, key)
        if not isinstance(table, dict):
            message = "$key must be a model's name, an estimator or a function, not $value."
            raise ArgumentTypeError(message, key=key, value=type(model).__name__)
        name = client_name(client) if isinstance(client, str) else client
        overrides.append(table | {"clients": [name]})
    return {"override": overrides}


def _model_table(value: Any, key: str) -> Any:
    """Return the table of a model, or of a table with an object as its ``model``."""
    table = value if isinstance(value, dict) else {"model": value}
    model = table.get("model")
    is_student = key == "student"
    if isinstance(model, Path) or (isinstance(model, str) and _is_checkpoint(model)):
        model = str(model)
        if not is_student:
            return table | {"model": "frozen", "name": model}
        raise ArgumentError(
            "$key must be a model type, but $value looks like a pretrained model.",
            key=key,
            value=model,
            hint="Pass `{'model': 'encoder', 'name': DIRECTORY_OR_HUB_ID}` to train a head on it. "
            "Use 'transformer' to fine-tune it, or 'backbone' for images.",
        )
    is_trained = isinstance(model, GraphModule) or is_text_adapter(model) or hasattr(model, "fit")
    if isinstance(model, nn.Module) and not (is_student or is_trained):
        raise ArgumentTypeError(
            "$key is an nn.Module, which could be trained already or still to be trained.",
            key=key,
            hint="To train it, pass its class or `lambda: module`. To use it as it is, pass "
            "`{'function': module}` or, for a Transformers model, its pipeline.",
        )
    if _is_estimator(model) and (is_student or not _is_fitted(model)):
        return table | _estimator_table(model, table, key if is_student else f"{key}.estimator")
    if _is_estimator(table.get("estimator")):
        return table | _estimator_table(table["estimator"], table, f"{key}.estimator")
    is_ready = isinstance(model, nn.Module) or hasattr(model, "predict_proba")
    if callable(model) and (is_student or (not is_ready and _is_factory(model))):
        return table | {"model": "module", "factory": model}
    if can_answer(model):
        return table | {"model": "callable", "function": model}
    return table if isinstance(model, str) else value


def _is_checkpoint(name: str) -> bool:
    """Tell a Hub ID, which is "owner/name", or a saved model from the name of a model type."""
    is_saved = Path(name).is_file() or any(Path(name).glob("*.json"))
    return "/" in name or (is_saved and MODELS.find(name) is None)


def _is_estimator(value: object) -> bool:
    """Return whether a value follows scikit-learn's estimator API, which needs no base class."""
    return hasattr(value, "get_params")


def _is_clone(function: object) -> bool:
    """Return whether this is scikit-learn's ``clone``, without importing that package."""
    return "sklearn.base" in sys.modules and function is sys.modules["sklearn.base"].clone


def _is_stock_name(name: str) -> bool:
    from fedkd.models.tabular.estimator import ESTIMATORS  # noqa: PLC0415  # slow to import

    return name in ESTIMATORS


def _is_fitted(estimator: object) -> bool:
    classes = getattr(estimator, "classes_", None)  # CatBoost has an empty one before fitting.
    return classes is not None and len(classes) > 0


def _estimator_table(estimator: Any, table: Table, key: str) -> Table:
    from sklearn.base import clone  # noqa: PLC0415  # slow to import

    from fedkd.models.tabular.estimator import describe_estimator  # noqa: PLC0415

    try:
        settings = describe_estimator(estimator, key)
    except ArgumentError:
        if key.startswith("student"):  # Others load it, so its file must be checked in full.
            raise
        return {"model": "sklearn", "estimator": partial(clone, clone(estimator))}
    return settings | {"params": settings["params"] | table.get("params", {})}


def _is_factory(function: Function) -> bool:
    """Tell a module factory from a teacher function, which needs samples as an argument."""
    if isinstance(function, type):
        return issubclass(function, nn.Module)
    try:
        parameters = parameters_of(function).values()
    except ValueError:  # a native function
        return False
    required = (p.name for p in parameters if p.default is p.empty and p.kind != p.VAR_KEYWORD)
    return set(required) <= set(FACTORY_ARGUMENTS)


def model_tables(values: Table) -> Iterator[tuple[str, Table]]:
    """Yield the key and table of each model. Validation reports those that are not tables."""
    teacher = values.get("teacher")
    tables = {"student": values.get("student"), "teacher": teacher}
    if isinstance(teacher, dict) and isinstance(teacher.get("override"), list):
        tables |= {f"teacher.override.{i}": table for i, table in enumerate(teacher["override"])}
    yield from ((key, table) for key, table in tables.items() if isinstance(table, dict))


def bind_teachers(values: Table, session: Session, suffix: str = "") -> None:
    """Replace the teacher functions that exist only in memory with names that end in ``suffix``."""
    tables = [table for key, table in model_tables(values) if key != "student"]
    names: dict[int, str] = {}  # Sites with one function share its answers.
    for index, table in enumerate(tables):
        function = table.get("function")
        if isinstance(function, str) and function.startswith("__main__:"):
            function = getattr(sys.modules["__main__"], function.partition(":")[2], None)
        if can_answer(function):
            named = function.__self__ if inspect.ismethod(function) else function
            title = getattr(named, "__name__", type(named).__name__)
            name = re.sub(r"\W", "", f"{title}_{index}{suffix}").replace(LOCAL_PREFIX, "local")
            name = names.setdefault(id(function), LOCAL_PREFIX * is_local(function) + name)
            session.functions[name] = function
            table.update(model="callable", function=f"{SESSION_MODULE}:{name}")


def try_factory(function: Function) -> nn.Module | None:
    """Return a module of a factory, or None for a training step or a failure, reported later."""
    if isinstance(function, nn.Module):
        return function
    build = partial(call_factory, function, **dict.fromkeys(FACTORY_ARGUMENTS, 2))
    with suppress(Exception), own_random_state():
        with fork_rng(0):
            module = build()
        # Seeding a GPU initializes it, so that is only done for a factory that has used it.
        gpus = {t.device for t in (*module.parameters(), *module.buffers()) if not t.is_cpu}
        if not gpus:
            return module
        del module  # The GPU may not have room for two.
        with fork_rng(0, gpus.pop()):
            return build()
    return None


class _StockPickler(pickle.Pickler):
    """Refuses any class or function that does not come from scikit-learn or its dependencies."""

    def reducer_override(self, value: Any) -> Any:
        module = getattr(value, "__module__", type(value).__module__)
        if str(module).partition(".")[0] not in _STOCK_PACKAGES:
            raise pickle.PicklingError(module)
        return NotImplemented


def stock_tag(function: Function) -> str | None:
    """Identify an estimator object by its arguments, or return None if it has any other code."""
    if not (isinstance(function, partial) and _is_clone(function.func)):
        return None
    pickler = _StockPickler(buffer := io.BytesIO(), protocol=4)
    pickler.fast = True  # Otherwise, the bytes depend on which equal strings are one object.
    try:
        pickler.dump(function.args)
    except Exception:  # An object's `__reduce__` can raise anything.
        return None
    return STOCK_TAG + hashlib.sha256(buffer.getvalue()).hexdigest()[:TAG_LENGTH]


def bind_modules(
    values: Table,
    session: Session,
    identify: Callable[[Function, str], str],
    *,
    keep_names: bool = False,
) -> None:
    """Register module factories and training steps, and put their names in the tables.

    Args:
        values: The scenario's tables. Its ``training_step`` goes to each module without its own.
        session: Receives the functions, for the workers.
        identify: Returns the tag that follows a function's name, given the function and the first
            dotted key that has it.
        keep_names: Whether a name that the command line could also resolve gets no tag, so that
            both find the same results.
    """
    _default_to_student_module(values)
    tables = dict(model_tables(values))
    if (step := values.pop("training_step", None)) is not None:
        modules = [table for table in tables.values() if "factory" in table]
        if not modules:
            hint = "Pass a function that returns an nn.Module as `student` or in `teachers`."
            raise ArgumentError(
                "$key only applies to your own modules.", key="training_step", hint=hint
            )
        for table in modules:
            table.setdefault("training_step", step)
    references: dict[int, str] = {}
    slots = [(path, key, t[key]) for path, t in tables.items() for key in _CODE_KEYS if key in t]
    for path, key, given in slots:
        function = given
        if isinstance(given, str) and not _is_stock_name(given):
            with suppress(ScenarioError):  # It is reported only if the model is needed.
                function = find_function(given, key)
        if not callable(function):
            continue
        if id(function) not in references:
            is_instance = isinstance(function, nn.Module) and key == "factory"
            # Only Python copies an instance, or tells an estimator the layout of its table.
            is_plain_name = isinstance(given, str) and not is_instance and key != "estimator"
            if keep_names and is_plain_name and (values.get("plugins") or is_installed(given)):
                reference = given
                session.modules[reference] = function
            else:
                reference = f"{_name(given)}@{identify(function, f'{path}.{key}')}"
                bound = partial(copy_module, copy_module(function)) if is_instance else function
                session.modules[reference] = register(bound, reference)
            references[id(function)] = reference
        tables[path][key] = references[id(function)]


def bind_layouts(values: Table, scenario: AnyScenario, session: Session) -> bool:
    """Tell the user's estimators the columns and dtypes of their tables; return whether any exist.

    Clients only keep the parsed input columns, but a pipeline may select by heading or dtype.
    The layout becomes part of the estimator's tag in ``values``.
    """
    tables = [t for _, t in model_tables(values) if str(t.get("estimator")) in session.modules]
    if not (tables and isinstance(scenario, Scenario)):
        return False
    from fedkd.models.tabular.own_estimator import FactoryWithLayout  # noqa: PLC0415

    layouts = read_layouts(scenario)
    if not layouts:
        return False
    for table in tables:
        clients = set(table.get("clients", ()) if scenario.clients.partition.by == "source" else ())
        own = [layouts[s] for i, s in enumerate(layouts) if clients & {i, client_name(s)}]
        layout = merge_layouts(own or list(layouts.values()), [scenario.data.label_column, GROUPS])
        name = table["estimator"]
        reference = f"{name}-{digest(layout)[:TAG_LENGTH]}"
        factory = FactoryWithLayout(session.modules[name], layout)
        session.modules[reference] = register(factory, reference)
        table["estimator"] = reference
    return True


def _default_to_student_module(values: Table) -> None:
    """Let clients without a model of their own train the student's module."""
    tables = dict(model_tables(values))
    student = tables.pop("student", {})
    teacher = values.get("teacher", {})
    if not isinstance(teacher, dict) or teacher.keys() & {"model", "function"}:
        return
    if "factory" in student:
        # Overrides would inherit the student's hyperparameters, although they are other models.
        shared = {"model": "module", "factory": student["factory"]}
        values["teacher"] = (shared if "override" in teacher else student) | teacher


def _name(function: Any) -> str:
    if isinstance(function, str):
        return short_name(function)
    named = function.func if isinstance(function, partial) else function
    if _is_clone(named):
        (named,) = function.args
    name = str(getattr(named, "__name__", type(named).__name__))
    if name != "<lambda>":
        return name
    variables = (key for key, value in named.__globals__.items() if value is named)
    return str(next(variables, "lambda"))


def check_sendable(values: Table, functions: Mapping[str, Function]) -> None:
    """Raise :class:`ArgumentError` for a factory or training step that cannot be pickled."""
    for path, table in model_tables(values):
        for key in _CODE_KEYS:
            name = str(table.get(key))
            try:
                serialize(functions.get(name))
            except Exception as error:  # An object's `__reduce__` can raise anything.
                raise ArgumentError(
                    f"$key is $value, which cannot be sent to the workers ({error}).",
                    key=f"{path}.{key}",
                    value=short_name(name),
                    code="not_picklable",
                    hint="Create locks, open files and connections inside the function, or use "
                    "`run.backend = 'inline'`.",
                ) from error
