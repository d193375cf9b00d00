"""Caching of barycenter targets."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch

from fedkd.methods import aggregation
from fedkd.methods.knot import KNOT
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.scenario.config import LabelsConfig
from fedkd.scenario.labels import build_label_space
from fedkd.transport.ground_cost import LabelSpace


def write_predictions(folder: Path, seed: int = 0) -> TeacherPredictions:
    for name in ("a", "b", "c"):
        rng = np.random.default_rng([seed, ord(name)])
        (folder / name).mkdir(parents=True, exist_ok=True)
        np.save(folder / name / "probs.npy", rng.dirichlet(np.ones(4), 30).astype(np.float32))
    return TeacherPredictions(folder, ("a", "b", "c"), 30, 4, np.array([1.0, 2.0, 3.0]))


def space(values: tuple[int, ...] = (0, 1, 2, 3)) -> LabelSpace:
    return build_label_space(
        LabelsConfig(geometry="hybrid", values=values), [str(i) for i in range(4)]
    )


def test_barycenter_cache_is_reused_only_for_identical_inputs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    method, predictions = KNOT(objective="barycenter"), write_predictions(tmp_path)
    first = method.build_targets(predictions, space())

    def fail_if_called(*_: object) -> None:
        raise AssertionError("cache miss")

    monkeypatch.setattr(aggregation, "chunked_barycenters", fail_if_called)
    second = method.build_targets(predictions, space())
    assert torch.equal(first.probs, second.probs)
    for other in (
        KNOT(objective="barycenter", weights="uniform"),
        KNOT(objective="barycenter", relative_reg=0.1),
    ):
        with pytest.raises(AssertionError, match="cache miss"):
            other.build_targets(predictions, space())
    with pytest.raises(AssertionError, match="cache miss"):
        method.build_targets(predictions, space((0, 1, 2, 5)))
    with pytest.raises(AssertionError, match="cache miss"):
        method.build_targets(write_predictions(tmp_path, seed=1), space())
