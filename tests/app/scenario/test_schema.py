"""The keys, types and defaults in the scenario reference."""

from pydantic import Field

from docs.scenario import format_default, type_name
from fedkd._utils.config_errors import nested_config_type, valid_keys_at
from fedkd.app.scenario.config import Scenario, TopicScenario
from fedkd.config import BaseConfig


class Color(BaseConfig):
    """Fill color of a shape."""

    name: str = Field("red", description="one of the shop's colors")


class Shape(BaseConfig):
    """A shape."""

    sides: int = Field(description="how many")
    sizes: tuple[float, ...] = Field((1.0, 2.5), description="length of each side, in centimeters")
    color: tuple[Color, ...] = ()


def test_reference_formats_types_and_defaults_as_toml():
    sizes = Shape.model_fields["sizes"]
    assert (type_name(sizes.annotation), format_default(sizes)) == ("list of number", "[1.0, 2.5]")
    assert format_default(Color.model_fields["name"]) == '"red"'


def test_every_key_has_a_description():
    tables = [Scenario, TopicScenario]
    while tables:
        for name, field in tables.pop().model_fields.items():
            nested = nested_config_type(field.annotation)
            assert nested or field.description, name
            if nested:
                tables.append(nested)


def test_valid_keys_at_resolves_list_indices_and_aliases():
    assert valid_keys_at(Scenario, ["data", "transfer"]) == [
        "from",
        "source",
        "max_samples",
        "generator",
        "num_augmented",
    ]
    assert valid_keys_at(Shape, ["color", "0"]) == ["name"]
    assert valid_keys_at(Shape, ["sides"]) == []
