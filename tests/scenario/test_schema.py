"""``fedkd schema``: every key of a scenario, explained, in a narrow terminal."""

from __future__ import annotations

import re

from pydantic import Field

from fedkd.scenario.base import BaseConfig
from fedkd.scenario.config import Scenario
from fedkd.scenario.schema import format_schema
from fedkd.validation import valid_keys_at


class Color(BaseConfig):
    """How a shape is painted."""

    name: str = Field("red", description="one of the shop's colors")


class Shape(BaseConfig):
    """A shape."""

    sides: int = Field(description="how many")
    sizes: tuple[float, ...] = Field((1.0, 2.5), description="length of each side, in centimetres")
    color: tuple[Color, ...] = ()


def test_tables_follow_plain_keys_and_long_meanings_go_on_below():
    assert list(format_schema(Shape)) == [
        "sides = (required)            # integer: how many",
        "sizes = [1.0, 2.5]            # list of number: length of each side, in",
        "                              # centimetres",
        "",
        "[[color]]",
        "# How a shape is painted.",
        'name = "red"                  # text: one of the shop\'s colors',
    ]


def test_every_key_of_a_scenario_is_explained_within_80_columns():
    lines = list(format_schema(Scenario))
    assert max(map(len, lines)) <= 80
    assert not [line for line in lines if re.match(r"(\w+) = .*: \1$", line)]  # its name alone
    assert "[data.transfer]" in lines and "[[method]]" in lines


def test_keys_are_found_below_lists_and_by_the_name_that_the_file_uses():
    assert valid_keys_at(Scenario, ["data", "transfer"]) == ["from", "source", "rows", "delivery"]
    assert valid_keys_at(Shape, ["color", "0"]) == ["name"]
    assert valid_keys_at(Shape, ["sides"]) == []
