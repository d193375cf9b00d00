"""Formatting of the scenario reference that ``fedkd schema`` prints."""

from __future__ import annotations

import re

from pydantic import Field

from fedkd._utils.validation import valid_keys_at
from fedkd.app.scenario.config import Scenario, TopicScenario
from fedkd.app.scenario.load import parse_scenario
from fedkd.app.scenario.schema import format_schema
from fedkd.config import BaseConfig
from fedkd.data.config import TransferConfig


class Color(BaseConfig):
    """Fill color of a shape."""

    name: str = Field("red", description="one of the shop's colors")


class Shape(BaseConfig):
    """A shape."""

    sides: int = Field(description="how many")
    sizes: tuple[float, ...] = Field((1.0, 2.5), description="length of each side, in centimeters")
    color: tuple[Color, ...] = ()


def test_schema_lists_keys_before_tables_and_wraps_descriptions():
    assert list(format_schema(Shape)) == [
        "sides = (required)            # integer: how many",
        "sizes = [1.0, 2.5]            # list of number: length of each side, in",
        "                              # centimeters",
        "",
        "[[color]]",
        "# Fill color of a shape.",
        'name = "red"                  # string: one of the shop\'s colors',
    ]


def test_schema_describes_every_key_within_80_columns():
    lines = [*format_schema(Scenario), *format_schema(TopicScenario)]
    assert max(map(len, lines)) <= 80
    assert not [line for line in lines if re.match(r"(\w+) = .*: \1$", line)]  # no description
    assert "[data.transfer]" in lines and "[[method]]" in lines


def test_schema_shows_the_transfer_set_that_a_scenario_gets_by_default():
    scenario = parse_scenario(
        {
            "name": "any",
            "data": {"source": "generated:moods"},
            "clients": {"count": 2},
            "method": [{"name": "knot"}],
        }
    )
    lines = list(format_schema(TransferConfig))
    assert lines[0].startswith(f'from = "{scenario.plan.data.transfer.from_}"')


def test_valid_keys_at_resolves_list_indices_and_aliases():
    assert valid_keys_at(Scenario, ["data", "transfer"]) == [
        "from",
        "max_samples",
        "generator",
        "source",
        "num_augmented",
    ]
    assert valid_keys_at(Shape, ["color", "0"]) == ["name"]
    assert valid_keys_at(Shape, ["sides"]) == []
