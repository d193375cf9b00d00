"""``fedkd schema``: every key of a scenario, explained, in a narrow terminal."""

from __future__ import annotations

import re

from pydantic import Field

from fedkd.scenario.base import Frozen
from fedkd.scenario.schema import schema_lines
from fedkd.scenario.tables import Scenario
from fedkd.validation import keys_at


class Colour(Frozen):
    """How a shape is painted."""

    name: str = Field("red", description="one of the shop's colours")


class Shape(Frozen):
    """A shape."""

    sides: int = Field(description="how many")
    sizes: tuple[float, ...] = Field((1.0, 2.5), description="length of each side, in centimetres")
    colour: tuple[Colour, ...] = ()


def test_tables_follow_plain_keys_and_long_meanings_go_on_below():
    assert list(schema_lines(Shape)) == [
        "sides = (required)            # integer: how many",
        "sizes = [1.0, 2.5]            # list of number: length of each side, in",
        "                              # centimetres",
        "",
        "[[colour]]",
        "# How a shape is painted.",
        'name = "red"                  # text: one of the shop\'s colours',
    ]


def test_every_key_of_a_scenario_is_explained_within_80_columns():
    lines = list(schema_lines(Scenario))
    assert max(map(len, lines)) <= 80
    assert not [line for line in lines if re.match(r"(\w+) = .*: \1$", line)]  # its name alone
    assert "[data.transfer]" in lines and "[[method]]" in lines


def test_keys_are_found_below_lists_and_by_the_name_that_the_file_uses():
    assert keys_at(Scenario, ["data", "transfer"]) == ["from", "source", "rows", "delivery"]
    assert keys_at(Shape, ["colour", "0"]) == ["name"]
    assert keys_at(Shape, ["sides"]) == []
