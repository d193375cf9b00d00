"""The label spaces of a run: one for each geometry that the scenario or a method names."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from fedkd._utils.arrays import Float64Array
from fedkd.data.federation import Federation, PublicSets
from fedkd.errors import key_called
from fedkd.methods.base import Method
from fedkd.models.hf.sentence_encoder import embed_texts
from fedkd.run_directory import Manifest
from fedkd.scenario.config import LabelsConfig
from fedkd.transport.ground_cost import LabelSpace, build_label_space


def build_label_spaces(
    settings: LabelsConfig,
    methods: Sequence[Method],
    data: Federation | PublicSets | Manifest,
    cache_dir: Path | None = None,
) -> dict[str, LabelSpace]:
    """Return the label space of each geometry in use, by the geometry's name.

    What is odd about a ground cost is told only where a method reads it.

    Args:
        settings: the scenario's ``[labels]``.
        methods: each may name a geometry of its own.
        data: Provides the class names and their positions.
        cache_dir: folder for what an encoder of label names computes; None keeps nothing.

    Raises:
        ScenarioError: a geometry cannot be made of these labels.
    """
    keys = {settings.geometry: "labels.geometry"}
    for number, method in enumerate(methods):
        if method.label_geometry is not None:
            keys.setdefault(method.label_geometry, f"method.{number}.geometry")

    def embed(texts: Sequence[str]) -> Float64Array:
        with key_called("model.name", "labels.encoder"):
            return embed_texts(str(settings.encoder), texts, cache_dir)

    spaces = {}
    for geometry, key in keys.items():
        with key_called("labels.geometry", key):
            spaces[geometry] = build_label_space(
                settings,
                data.class_names,
                values=data.values,
                coordinates=data.coordinates,
                geometry=geometry,
                embed=None if settings.encoder is None else embed,
            )
    read = {m.label_geometry or settings.geometry for m in methods if m.uses_ground_cost}
    return {
        geometry: space if geometry in read else replace(space, warnings=())
        for geometry, space in spaces.items()
    }


def describe_labels(space: LabelSpace) -> str:
    """Return every label with its position, in the order that lists and matrices go by."""
    places: Sequence[str] = [""] * len(space.names)
    if space.geometry == "matrix":
        places = [f" (row {row})" for row in range(1, len(space.names) + 1)]
    elif space.coordinates is not None and space.geometry != "embedding":
        rows = space.coordinates.tolist()
        places = [f" ({', '.join(f'{value:g}' for value in row)})" for row in rows]
    names = ", ".join(f"{name}{at}" for name, at in zip(space.names, places, strict=True))
    return f"{names}; ground cost {space.geometry}"
