"""The ``[[labels.override]]`` tables, which give clients their own label sets."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import numpy as np
from pydantic import Field, FiniteFloat

from fedkd.config import BaseConfig, OverrideConfig
from fedkd.errors import ScenarioError, closest
from fedkd.transport.ground_cost import LabelSpace

LabelName = Annotated[str, Field(coerce_numbers_to_str=True, min_length=1)]


@dataclass(frozen=True)
class LabelSet:
    """A client's own classes, each stored under the index of one student class that it covers.

    Attributes:
        classes: That index for each of the client's class names.
        groups: That index for each student class, or -1 if the client does not know the class.
    """

    classes: dict[str, int]
    groups: tuple[int, ...]


class LabelSetConfig(OverrideConfig, BaseConfig):
    """The classes of clients that use a subset, coarser classes or another rating scale."""

    label_map: dict[str, LabelName | tuple[LabelName, ...]] = Field(
        {}, description="Student classes covered by each client class, as in { bad = [1, 2] }."
    )
    positions: dict[str, FiniteFloat | tuple[FiniteFloat, ...]] = Field(
        {},
        description="Position of each client class in `labels.values` or `labels.coordinates`, "
        "instead of `label_map`. It covers the student classes nearest to it.",
    )

    def resolve(self, space: LabelSpace, key: str) -> LabelSet:
        """Match the classes to the student's, or raise a :class:`ScenarioError` under ``key``."""
        if bool(self.label_map) == bool(self.positions):
            raise ScenarioError("$key needs either `label_map` or `positions`.", key=key)
        if self.positions:
            return self._nearest(space, f"{key}.positions")
        key = f"{key}.label_map"
        classes = {}
        groups = np.full(len(space.names), -1)
        for name, value in self.label_map.items():
            covered = (value,) if isinstance(value, str) else value
            for unknown in (c for c in covered or ("",) if c not in space.names):
                message = f"Unknown class $value in $key. The classes are {', '.join(space.names)}."
                match = closest(unknown, space.names)
                raise ScenarioError(message, key=key, value=unknown, suggestion=match)
            mask = np.isin(space.names, covered)
            classes[name] = first = int(mask.argmax())
            if groups[mask].max() >= 0 and not np.array_equal(mask, groups == first):
                message = "$value partly overlaps another class in $key. Make them disjoint."
                raise ScenarioError(message, key=key, value=name)
            groups[mask] = first
        return LabelSet(classes, tuple(groups.tolist()))

    def _nearest(self, space: LabelSpace, key: str) -> LabelSet:
        points = [np.atleast_1d(p) for p in self.positions.values()]
        student = space.coordinates
        if student is None or any(len(point) != student.shape[1] for point in points):
            message = "$key needs `labels.values` or `labels.coordinates` of the same dimension."
            raise ScenarioError(message, key=key, value=self.positions)
        distances = np.linalg.norm(student[:, None] - np.array(points), axis=2)
        anchors = distances.argmin(axis=0)
        tied = np.isclose(distances, distances.min(axis=1, keepdims=True)).sum(axis=1) > 1
        groups = np.where(tied, -1, anchors[distances.argmin(axis=1)])
        groups[anchors] = anchors
        classes = dict(zip(self.positions, anchors.tolist(), strict=True))
        return LabelSet(classes, tuple(groups.tolist()))
