"""The ``[sweep]`` table: the grid of settings to compare, and the metric to plot."""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Self

from pydantic import Field, field_validator, model_validator

from fedkd.config import BaseConfig
from fedkd.errors import ScenarioError

_UNSWEEPABLE_KEYS = ("name", "seeds", "run", "plugins", "sweep")


class SweepConfig(BaseConfig):
    """A grid search for ``fedkd sweep``. ``fedkd run`` ignores this table."""

    grid: dict[str, Any] = Field(
        {},
        description="Values for a grid search, such as { 'student.hidden_size' = [32, 64] }. They "
        "can be whole tables, such as partitions. A second algorithm's keys are named like "
        "'algorithm.1.rounds'.",
    )
    objective: str | None = Field(
        None,
        description="Test metric to plot, such as 'test/auroc'. Defaults to the run's main metric. "
        "A sweep does not optimize it, since selecting on the test set would inflate the score.",
    )

    @field_validator("grid", mode="after")
    @classmethod
    def _join_keys(cls, table: dict[str, Any]) -> dict[str, Any]:
        """Flatten unquoted dotted keys, which TOML parses as nested tables."""
        return dict(flatten_grid(table))

    @property
    def varies_algorithm(self) -> bool:
        """Whether the grid replaces an algorithm, and not just its settings."""
        return any(re.fullmatch(r"algorithm(\.\d+)?(\.name)?", key) for key in self.grid)

    @model_validator(mode="after")
    def _check_grid(self) -> Self:
        for key, choices in self.grid.items():
            if key.partition(".")[0] in _UNSWEEPABLE_KEYS:
                message = "$value in $key is not a hyperparameter. Set it outside [sweep]."
                raise ScenarioError(message, key="grid", value=key)
            _check_choices(key, choices)
        return self


def _check_choices(key: str, choices: Any) -> None:
    if isinstance(choices, str) and choices.startswith("["):  # invalid TOML from the command line
        hint = 'Quote the strings, as in ["size", "norm"].'
    elif not isinstance(choices, list | tuple) or not choices:
        hint = f'Write `"{key}" = [{choices}]`.' if choices or choices == 0 else "Add a value."
    elif any(choice in choices[:index] for index, choice in enumerate(choices)):
        hint = "Remove the duplicates."
    else:
        return
    message = "Each entry of $key must be a list of distinct values, got $value."
    raise ScenarioError(message, key="grid", value={key: choices}, hint=hint)


def flatten_grid(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the dotted key and the values of each axis of a grid with nested tables."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield from flatten_grid(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value
