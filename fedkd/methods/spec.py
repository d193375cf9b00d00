"""The ``[[method]]`` tables, and the result names that methods may use."""

import re
from collections.abc import Sequence
from typing import Literal

from pydantic import Field

from fedkd._utils.files import (
    slugify,
)
from fedkd.config import (
    ExtensibleConfig,
)
from fedkd.errors import ScenarioError

PLAIN_AVERAGE = {"instance_weights": "none", "prior_correction": "none"}
WEIGHTING_KEYS = ("weights", "normalize_weights")


class MethodSpec(ExtensibleConfig):
    """A distillation method. Each [[method]] table gives the student that it would give alone."""

    name: str = Field(description="Distillation method, which determines the other valid keys.")


def plain_average(name: str, **settings: float) -> MethodSpec:
    """Return the table of a method that neither weights its teachers nor corrects their priors."""
    table = {"name": name, "weights": "uniform", "aggregation": PLAIN_AVERAGE, **settings}
    return MethodSpec.model_validate(table)


RESERVED_NAMES = re.compile(
    "clients/.*|client-models|"
    "teachers?[/-].*|student-(transfer|server)-labels|centralized(-teacher)?|ensemble"
    "|server-model|generator-classifier|local-only|(dp-)?fedavg|fedprox|statistics-alone"
)


def check_student_names(keys: Sequence[str]) -> None:
    """Reject student names that collide with a baseline or, as directory names, with each other."""
    folders: set[str] = set()
    for index, key in enumerate(keys):
        folder = slugify(key).lower()  # some file systems are case-insensitive
        if folder in folders or RESERVED_NAMES.fullmatch(key):
            owner = "an earlier method" if folder in folders else "a baseline"
            raise ScenarioError(
                f"The result name $value of $key is already used by {owner}.",
                key=f"method.{index}",
                value=key,
                hint=f"Set a unique name, such as `display_name = 'my-{key}'`.",
            )
        folders.add(folder)


BaselineName = Literal[
    "fedavg", "dp-fedavg", "fedprox", "local-only", "centralized", "client-models"
]
