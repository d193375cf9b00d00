"""Build the trials of ``fedkd.sweep``, whose grid may hold Python objects such as modules.

Each trial is resolved as ``fedkd.run`` would resolve it. The rest of the sweep sees only a label in
place of each object, such as "Net(width=2)".
"""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from numbers import Real
from typing import Any

from pydantic import BaseModel
from sklearn.base import BaseEstimator

from fedkd._utils.session import current_session
from fedkd._utils.user_code import parameters_of
from fedkd.app.binding.python_data import subtable
from fedkd.app.binding.python_inputs import (
    ScenarioLike,
    bind_scenario,
    copy_settings,
    merge_settings,
)
from fedkd.app.scenario.config import AnyScenario
from fedkd.app.scenario.sweep_config import SweepConfig, flatten_grid
from fedkd.app.sweep.points import TrialParams, TrialSource
from fedkd.app.sweep.sweep_plan import SweepPlan, check_sweep
from fedkd.cache.keys import digest
from fedkd.errors import ArgumentError

_MAX_LIST_LENGTH = 50  # A longer list, such as one of texts, is labeled like any other object.
_MAX_ARGUMENT_LENGTH = 8
_PLAIN_WORD = re.compile(r"[\w-]{1,20}")  # A longer one could be an access token.


def plan_python_sweep(
    scenario: ScenarioLike,
    grid: Mapping[str, Iterable[Any]] | None,
    overrides: Mapping[str, Any] | None,
) -> SweepPlan:
    """Validate the arguments of ``fedkd.sweep``, and put their objects into the open session."""
    values = merge_settings(scenario, overrides)
    own = subtable(subtable(values, "sweep"), "grid")
    if not isinstance(grid, Mapping | None):
        message = "$key must be a dict such as {'student.epochs': [5, 10]}, not $value."
        raise ArgumentError(message, key="grid", value=type(grid).__name__)
    axes = {key: _as_list(axis) for key, axis in flatten_grid(own if grid is None else grid)}
    labels = {key: _label_axis(key, axis) for key, axis in axes.items()}
    overrides = dict(overrides or {})
    if grid is not None:  # Its paths are then relative to the working directory.
        overrides["sweep.grid"] = labels
    source = PythonGrid(scenario, overrides, axes, labels)
    base = source.load({})
    return check_sweep(source, base, base.sweep or SweepConfig())


@dataclass(frozen=True)
class PythonGrid(TrialSource):
    """The arguments of ``fedkd.sweep``.

    Attributes:
        scenario: The scenario, as in ``fedkd.run``.
        overrides: The settings to change in all trials.
        axes: The values to try, by dotted key.
        labels: The same lists, with a label in place of each Python object.
    """

    scenario: ScenarioLike
    overrides: Mapping[str, Any]
    axes: Mapping[str, Any]
    labels: Mapping[str, Any]

    def load(self, values: TrialParams) -> AnyScenario:
        """Return the scenario with the grid's values that have these labels."""
        given = {key: self.axes[key][self.labels[key].index(v)] for key, v in values.items()}
        swept = {key: label for key, label in values.items() if _has_objects(key, given[key])}
        tables = merge_settings(self.scenario, self.overrides, given)
        subtable(tables, "sweep")["grid"] = dict(self.labels)
        teachers = {**self.overrides, **given}.get("teachers")
        return bind_scenario(tables, current_session(), teachers, swept)


def _as_list(axis: Any) -> Any:
    """List the values of an axis. Validation reports one that is a single value."""
    return list(axis) if isinstance(axis, Iterable) and not isinstance(axis, str) else axis


def _replace_objects(value: Any, replace: Callable[[Any], Any]) -> Any:
    """Return a copy of a setting, with ``replace(part)`` for each part that TOML cannot hold."""
    if isinstance(value, dict):
        return {str(key): _replace_objects(item, replace) for key, item in value.items()}
    if isinstance(value, list) and len(value) <= _MAX_LIST_LENGTH:
        return [_replace_objects(item, replace) for item in value]
    if value is None:
        return "none"
    return value if isinstance(value, str | int | float) else replace(value)


def _has_objects(key: str, value: Any) -> bool:
    objects: list[Any] = []
    _replace_objects(copy_settings(value, key), objects.append)
    return bool(objects)


def _label_axis(key: str, axis: Any) -> Any:
    """Label the objects among the values of one key, and number those that look alike."""
    if not isinstance(axis, list):
        return axis
    choices = [copy_settings(choice, key) for choice in axis]
    alike: dict[str, list[int]] = defaultdict(list)

    def collect(value: Any) -> None:
        if hasattr(value, "load_partition"):
            hint = "Call `fedkd.run` for each one, or sweep tables such as {'by': 'iid'}."
            raise ArgumentError("A grid cannot list partitioners in $key.", key=key, hint=hint)
        if id(value) not in alike[_describe(value)]:
            alike[_describe(value)].append(id(value))

    def label(value: Any) -> str:
        text = _describe(value)
        ids = alike[text]
        # With the count, adding a lambda cannot give it the label, and results, of another one.
        return text if len(ids) == 1 else f"{text} #{ids.index(id(value)) + 1}/{len(ids)}"

    for choice in choices:
        _replace_objects(choice, collect)
    return [_replace_objects(choice, label) for choice in choices]


def _describe(value: Any) -> str:
    """Name an object and its arguments, in the same way in every process.

    Reports are made to be shared, so this shows no data, and only a hash of what may be a path.
    """
    if isinstance(value, str):
        return repr(value) if _PLAIN_WORD.fullmatch(value) else f"<{digest(value)[:8]}>"
    if isinstance(value, Real | None):
        return str(value)
    name = str(getattr(value, "__name__", type(value).__name__)).strip("<>")
    arguments: Iterable[Any] = ()
    keywords: Mapping[str, Any] = {}
    if isinstance(value, partial):
        name = _describe(value.func)
        arguments = value.args
        keywords = value.keywords
    elif isinstance(value, BaseModel):
        keywords = value.model_dump(exclude_defaults=True)
    elif isinstance(value, BaseEstimator):
        keywords = _changed_arguments(value)
    parts = [*map(_describe_argument, arguments)]
    parts += (f"{key}={_describe_argument(item)}" for key, item in keywords.items())
    return f"{name}({', '.join(parts)})" if parts else name


def _describe_argument(value: Any) -> str:
    """Also spell out a short list, such as the sizes of layers or the steps of a pipeline."""
    if isinstance(value, list | tuple) and len(value) <= _MAX_ARGUMENT_LENGTH:
        return f"[{', '.join(map(_describe_argument, value))}]"
    return _describe(value)


def _changed_arguments(estimator: Any) -> dict[str, Any]:
    """Return those arguments of a scikit-learn estimator that differ from their defaults."""
    defaults = {key: repr(p.default) for key, p in parameters_of(type(estimator)).items()}
    arguments = estimator.get_params(deep=False)
    return {key: value for key, value in arguments.items() if repr(value) != defaults.get(key)}
