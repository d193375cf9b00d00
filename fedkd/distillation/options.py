"""Conversion of ``distill``'s arguments to the objects that a scenario builds from its tables."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.array_checks import as_array, as_cost
from fedkd._utils.arrays import AnyArray
from fedkd._utils.config_errors import suggest
from fedkd._utils.plugins import load_plugins
from fedkd._utils.registry import check_survives_as_table, parse_config
from fedkd.aggregation.config import AggregationConfig
from fedkd.columns.alignment import align_cost
from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import build_label_space
from fedkd.distillation.teachers import by_teacher
from fedkd.errors import ArgumentError, ArgumentTypeError, ScenarioError
from fedkd.methods import METHODS, Method
from fedkd.methods.requirement_checks import check_custom_method
from fedkd.methods.subclass_query import FollowUpQuery, follow_up_response
from fedkd.models.teachers.class_names import Names
from fedkd.transport.ground_cost import LabelSpace

FollowUp = Callable[[FollowUpQuery], Sequence[AnyArray]]
"""Maps a query to each teacher's response; see ``Ensemble.follow_up`` for the shapes."""


def parse_method(
    method: str | Method | type[Method],
    options: Mapping[str, Any],
    *,
    plugins: Iterable[str | Path] = (),
    other_names: Collection[str] = (),
) -> tuple[Method, AggregationConfig]:
    """Return the method and the aggregation settings that keyword arguments describe.

    Args:
        method: A registered name, a class, or an instance whose settings ``options`` override.
        options: Keys of a scenario's ``[[method]]`` and ``[aggregation]`` tables.
        plugins: Python files that define further methods.
        other_names: The caller's other arguments, to suggest for a misspelled one.

    Raises:
        ArgumentError: If the method is unknown, or a value is invalid or conflicts with another.
        ArgumentTypeError: If an option is unknown.
    """
    try:
        files = load_plugins([plugins] if isinstance(plugins, str | Path) else plugins)
        METHODS.check_plugins(files)
        kind, settings = _method_class(method)
        valid = {*kind.model_fields, *AggregationConfig.model_fields}
        for key in options:
            if key not in valid:
                message = f"$key is not an argument of `distill` or an option of {kind.__name__}."
                suggestion = suggest(key, [*sorted(valid), *other_names])
                raise ArgumentTypeError(message, key=key, suggestion=suggestion)
        own = {key: value for key, value in options.items() if key in kind.model_fields}
        shared = {key: value for key, value in options.items() if key not in own}
        parsed = parse_config(kind, settings | own, "")
        check_survives_as_table(parsed.aggregation, "aggregation")
        aggregation = parse_config(AggregationConfig, shared, "").for_method(parsed.aggregation)
        if parsed.requirements.predictions != "individual":  # Those are refused below.
            check_custom_method(parsed, "method", robust=aggregation.robust, is_summed=False)
    except ScenarioError as error:
        raise ArgumentError.from_errors([error]) from None
    _check_requirements(parsed, aggregation)
    return parsed, aggregation


def _method_class(method: Any) -> tuple[type[Method], dict[str, Any]]:
    """Return a method's class and the settings that it was given."""
    if isinstance(method, Method):
        return type(method), {key: getattr(method, key) for key in method.model_fields_set}
    if isinstance(method, type) and issubclass(method, Method):
        has_name = not method.model_fields["name"].is_required()
        return method, {} if has_name else {"name": method.__name__}
    if not isinstance(method, str):
        message = "$key must be a name or a `fedkd.Method`, got $value."
        raise ArgumentTypeError(message, key="method", value=type(method).__name__)
    return METHODS.require(method, "method"), {"name": method}


def _check_requirements(method: Method, aggregation: AggregationConfig) -> None:
    needs = method.requirements
    if needs.predictions == "individual" and aggregation.robust == "median":
        message = f"$key is $value, but {method.key} needs each teacher's own predictions."
        hint = "Use 'agreement', which only reweights the teachers."
        raise ArgumentError(message, key="robust", value=aggregation.robust, hint=hint)
    if needs.statistics:
        message = "$key is $value, which needs statistics that only a scenario's clients release."
        raise ArgumentError(message, key="method", value=method.name, hint="Use `fedkd.run`.")
    if needs.geometry not in (None, "onehot"):
        message = "$key only applies to scenarios. Pass the ground cost as `cost`."
        raise ArgumentError(message, key="geometry", value=needs.geometry)


def label_space(cost: Any, classes: Names) -> LabelSpace:
    """Return the classes with ``cost``, shape (num_classes, num_classes), or a uniform cost."""
    if cost is not None:
        cost = as_cost(align_cost(cost, classes), classes)
        cost /= cost.max() or 1  # so that learning rates suit any unit
    if cost is None or np.array_equal(cost, 1 - np.eye(len(classes))):
        return build_label_space(LabelsConfig(geometry="onehot"), classes)
    return LabelSpace(classes, "matrix", cost, coordinates=None)


def local_follow_up(
    teachers: Mapping[Any, Any], embeddings: Any, head_weights: Any, *, num_samples: int, seed: int
) -> FollowUp:
    """Return a function that serves follow-up queries from the teachers' embeddings.

    Args:
        teachers: The teachers by name.
        embeddings: One array of shape (num_samples, dim) per teacher.
        head_weights: One array of shape (num_classes, dim) per teacher, or None.
        num_samples: Size of the transfer set.
        seed: Run seed.
    """
    heads = {} if head_weights is None else by_teacher(head_weights, "head_weights", teachers)
    handlers = []
    for name, values in by_teacher(embeddings, "embeddings", teachers).items():
        features, head = _check_embeddings(values, heads.get(name), num_samples)
        handlers.append(
            partial(
                follow_up_response, embeddings=features, head=head, teacher=str(name), seed=seed
            )
        )
    return lambda query: [handler(query) for handler in handlers]


def _check_embeddings(
    embeddings: Any, head_weights: Any, num_samples: int
) -> tuple[AnyArray, AnyArray | None]:
    """Validate a teacher's embeddings, (num_samples, dim), and any head, (num_classes, dim)."""
    features = as_array("embeddings", embeddings)
    if features.shape[:-1] != (num_samples,) or not np.isfinite(features).all():
        message = f"A teacher's $key must be finite with shape ({num_samples}, dim), got $value."
        raise ArgumentError(message, key="embeddings", value=features.shape)
    if head_weights is None:
        return features, None
    head = as_array("head_weights", head_weights).astype(np.float64)
    if head.shape[1:] != features.shape[1:] or not np.isfinite(head).all():
        message = f"A teacher's $key must be finite with {features.shape[1]} columns, got $value."
        raise ArgumentError(message, key="head_weights", value=head.shape)
    return features, head
