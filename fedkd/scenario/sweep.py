"""The scenario's ``[sweep]`` table: which settings are tried, and by what they are compared."""

from __future__ import annotations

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

from fedkd.errors import ScenarioError, expected
from fedkd.scenario.base import BaseConfig, FolderName, PositiveInt
from fedkd.validation import translate_errors

_NO_AXES = ("name", "seeds", "run", "plugins", "sweep")  # keys that differ in no setting


class SearchRange(BaseConfig):
    """Numbers from one to another, which are whole where both ends are."""

    low: StrictInt | StrictFloat = Field(description="the smallest value")
    high: StrictInt | StrictFloat = Field(description="the largest value")
    log: bool = Field(False, description="as many tries from 1 to 10 as from 10 to 100")

    @model_validator(mode="after")
    def _check_ends(self) -> Self:
        if not self.low < self.high:
            raise ValueError(expected("high", self.high, f"be above low={self.low}", "swapping"))
        if self.log and not self.low > 0:
            raise ValueError(expected("low", self.low, "be above 0 with log = true", "low = 0.001"))
        return self


class SweepConfig(BaseConfig):
    """What ``fedkd sweep`` runs beside the scenario itself, which ``fedkd run`` runs as it is."""

    grid: dict[str, Any] = Field(
        {},
        description="values by key, such as { 'student.hidden_size' = [32, 64] }; every combination is "
        "run",
    )
    space: dict[str, Any] = Field(
        {},
        description="instead of a grid, what a search draws from: lists, or { low = 1, high = 100, "
        "log = true }",
    )
    sampler: Literal["tpe", "random"] = Field(
        "tpe", description="how it draws: near the best so far (tpe, by optuna), or anywhere"
    )
    num_trials: PositiveInt = Field(20, description="settings that a search tries")
    parallel_trials: PositiveInt = Field(
        4,
        description="settings that it draws at a time, which run.num_workers can run side by side",
    )
    prune: bool = Field(
        True,
        description="a search gives up settings that are below the median after some of the seeds",
    )
    objective: str | None = Field(
        None,
        description="measure that is best at the best setting, such as 'transfer/agreement', "
        "'server/accuracy' or 'test/accuracy'; one without labels when absent",
    )
    tradeoff_metric: str | None = Field(
        None,
        description="measure that it is weighed against: 'epsilon', 'bytes' that clients send, "
        "'size' of the student, 'seconds', or another one; the first in which settings differ when "
        "absent",
    )
    method_index: Annotated[int, Field(ge=0)] = Field(
        0, description="number of the [[method]] whose student is measured"
    )
    name: FolderName = Field("sweep", description="folder of its page, beside those of the runs")

    @field_validator("grid", "space", mode="after")
    @classmethod
    def _join_keys(cls, table: dict[str, Any]) -> dict[str, Any]:
        """Read ``student.hidden_size = [1]`` without quotes, which TOML makes tables of, as one key."""
        return dict(_flat(table))

    @property
    def axes(self) -> dict[str, Any]:
        """What is tried by key: lists of values, and in a space also ranges."""
        return self.space or self.grid

    @model_validator(mode="after")
    def _check_axes(self) -> Self:
        if self.grid and self.space:
            raise ScenarioError(
                "$key cannot be combined with `space`.", key="grid", hint="Remove one of them."
            )
        table = "space" if self.space else "grid"
        for key, choices in self.axes.items():
            if key.partition(".")[0] in _NO_AXES:
                remedy = "other keys; seeds and name stand beside [sweep]"
                raise ValueError(expected(table, key, "name a key that changes results", remedy))
            if not (isinstance(choices, SearchRange) and self.space):
                _check_choices(table, key, choices)
        return self


def _check_choices(table: str, key: str, choices: Any) -> None:
    """Raise ValueError for anything but a list of different values."""
    if isinstance(choices, str) and choices.startswith("["):  # of a command line
        remedy = 'TOML, with quotes around texts: ["size", "norm"]'
        raise ValueError(expected(table, {key: choices}, "hold lists", remedy))
    if not isinstance(choices, list | tuple) or not choices:
        remedy = f'"{key}" = [{choices}]' if choices or choices == 0 else "a value"
        raise ValueError(expected(table, {key: choices}, "hold lists", remedy))
    if any(choice in choices[:place] for place, choice in enumerate(choices)):
        remedy = "leaving out repeats"
        raise ValueError(expected(table, {key: choices}, "hold each value once", remedy))


def _flat(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in table.items():
        if isinstance(value, dict) and {"low", "high"} & value.keys():
            yield f"{prefix}{key}", _range(f"{prefix}{key}", value)
        elif isinstance(value, dict):
            yield from _flat(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def _range(key: str, ends: Mapping[str, Any]) -> SearchRange:
    try:
        return SearchRange(**ends)
    except ValidationError as error:
        raise translate_errors(error.errors(), SearchRange, key) from None
