"""The ``[sweep]`` table: the search space and objective of a hyperparameter sweep."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Literal, Self

from pydantic import (
    Field,
    StrictFloat,
    StrictInt,
    ValidationError,
    field_validator,
    model_validator,
)

from fedkd._utils.validation import FolderName, translate_errors
from fedkd.config import BaseConfig, PositiveInt
from fedkd.errors import ScenarioError

_UNSWEEPABLE_KEYS = ("name", "seeds", "run", "plugins", "sweep")


class SearchRange(BaseConfig):
    """A numeric search range. Integers are sampled if both bounds are integers."""

    low: StrictInt | StrictFloat = Field(description="Lower bound of the search range.")
    high: StrictInt | StrictFloat = Field(description="Upper bound of the search range.")
    log: bool = Field(False, description="Sample on a logarithmic scale.")

    @model_validator(mode="after")
    def _check_bounds(self) -> Self:
        if not self.low < self.high:
            raise ScenarioError(
                f"$key must exceed `low` ({self.low}).", key="high", value=self.high
            )
        if self.log and not self.low > 0:
            raise ScenarioError("$key must be positive if `log = true`.", key="low", value=self.low)
        return self


class SweepConfig(BaseConfig):
    """A hyperparameter sweep for ``fedkd sweep``. ``fedkd run`` ignores this table."""

    grid: dict[str, Any] = Field(
        {}, description="Values for a grid search, such as { 'student.hidden_size' = [32, 64] }."
    )
    space: dict[str, Any] = Field(
        {},
        description="Search space to sample from instead of a grid. Each key maps to a list or to "
        "a range such as { low = 1, high = 100, log = true }.",
    )
    sampler: Literal["tpe", "random"] = Field(
        "tpe", description="Search algorithm for `space`: Optuna's TPE sampler or random search."
    )
    num_trials: PositiveInt = Field(20, description="Number of trials to sample from `space`.")
    parallel_trials: PositiveInt = Field(
        4,
        description="Number of trials sampled at once, which `run.num_workers` can run in "
        "parallel.",
    )
    prune: bool = Field(
        True, description="Prune trials that score below the median after some of their seeds."
    )
    objective: str | None = Field(
        None,
        description="Metric to optimize, such as 'transfer/agreement', 'server/accuracy' or "
        "'test/accuracy'. Defaults to a metric that needs no labels.",
    )
    tradeoff_metric: str | None = Field(
        None,
        description="Second axis of the Pareto front: 'epsilon', 'bytes' sent by clients, student "
        "'size', 'seconds' or another metric. Defaults to the first that varies across trials.",
    )
    method_index: Annotated[int, Field(ge=0)] | None = Field(
        None,
        description="Zero-based index of the [[method]] whose student the sweep evaluates. "
        "Defaults to the method whose keys are swept, or else to the first.",
    )
    name: FolderName = Field("sweep", description="Name of the sweep's report directory.")

    @field_validator("grid", "space", mode="after")
    @classmethod
    def _join_keys(cls, table: dict[str, Any]) -> dict[str, Any]:
        """Flatten unquoted dotted keys, which TOML parses as nested tables."""
        return dict(_flatten(table))

    @property
    def axes(self) -> dict[str, Any]:
        """The candidate values or search range of each swept key."""
        return self.space or self.grid

    @property
    def swept_methods(self) -> dict[str, int]:
        """The index of the method that each swept key such as ``method.2.alpha`` belongs to."""
        matches = (re.match(r"method\.(\d+)(\.|$)", key) for key in self.axes)
        return {match.string: int(match[1]) for match in matches if match}

    @property
    def scored_method(self) -> int:
        """The index of the method whose student ranks the trials."""
        if self.method_index is None:
            return max(self.swept_methods.values(), default=0)
        return self.method_index

    @model_validator(mode="after")
    def _check_axes(self) -> Self:
        if self.grid and self.space:
            raise ScenarioError(
                "$key cannot be combined with `space`.", key="grid", hint="Remove one of them."
            )
        table = "space" if self.space else "grid"
        for key, choices in self.axes.items():
            if key.partition(".")[0] in _UNSWEEPABLE_KEYS:
                message = "$value in $key is not a hyperparameter. Set it outside [sweep]."
                raise ScenarioError(message, key=table, value=key)
            if not (isinstance(choices, SearchRange) and self.space):
                _check_choices(table, key, choices)
        return self


def _check_choices(table: str, key: str, choices: Any) -> None:
    if isinstance(choices, str) and choices.startswith("["):  # invalid TOML from the command line
        hint = 'Quote the strings, as in ["size", "norm"].'
    elif not isinstance(choices, list | tuple) or not choices:
        hint = f'Write `"{key}" = [{choices}]`.' if choices or choices == 0 else "Add a value."
    elif any(choice in choices[:index] for index, choice in enumerate(choices)):
        hint = "Remove the duplicates."
    else:
        return
    message = "Each entry of $key must be a list of distinct values, got $value."
    raise ScenarioError(message, key=table, value={key: choices}, hint=hint)


def _flatten(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in table.items():
        if isinstance(value, dict) and {"low", "high"} & value.keys():
            yield f"{prefix}{key}", _parse_range(f"{prefix}{key}", value)
        elif isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def _parse_range(key: str, bounds: Mapping[str, Any]) -> SearchRange:
    try:
        return SearchRange(**bounds)
    except ValidationError as error:
        raise translate_errors(error.errors(), SearchRange, key) from None
