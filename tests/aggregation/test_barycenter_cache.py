"""Barycenters are made once for an intake, and again for anything else."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch

from fedkd.aggregation import barycenter as aggregation
from fedkd.methods.knot import KNOT
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.scenario.config import LabelsConfig
from fedkd.transport.ground_cost import LabelSpace, build_label_space


def made(folder: Path, seed: int = 0) -> TeacherPredictions:
    for name in ("a", "b", "c"):
        draw = np.random.default_rng([seed, ord(name)])
        (folder / name).mkdir(parents=True, exist_ok=True)
        np.save(folder / name / "probs.npy", draw.dirichlet(np.ones(4), 30).astype(np.float32))
    return TeacherPredictions(folder, ("a", "b", "c"), 30, 4, np.array([1.0, 2.0, 3.0]))


def space(values: tuple[int, ...] = (0, 1, 2, 3)) -> LabelSpace:
    return build_label_space(
        LabelsConfig(geometry="hybrid", values=values), [str(i) for i in range(4)]
    )


def test_barycenters_are_computed_once_for_an_intake_and_again_for_anything_else(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    method, intake = KNOT(objective="barycenter"), made(tmp_path)
    first = method.build_targets(intake, space())

    def refuse(*_: object) -> None:
        raise AssertionError("made again")

    monkeypatch.setattr(aggregation, "barycenter", refuse)
    second = method.build_targets(intake, space())
    assert torch.equal(first.probs, second.probs)
    for other in (
        KNOT(objective="barycenter", weights="uniform"),
        KNOT(objective="barycenter", relative_reg=0.1),
    ):
        with pytest.raises(AssertionError, match="made again"):
            other.build_targets(intake, space())
    with pytest.raises(AssertionError, match="made again"):
        method.build_targets(intake, space((0, 1, 2, 5)))
    with pytest.raises(AssertionError, match="made again"):
        method.build_targets(made(tmp_path, seed=1), space())
