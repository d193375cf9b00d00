"""Temperatures that go into a classifier's last layer, whatever numbers it computes with."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.errors import ModelError
from fedkd.models.base import Precision
from fedkd.models.inputs import VectorInputs
from fedkd.training.calibration import calibrate


@dataclass(frozen=True)
class Linear:
    """A linear classifier of vectors, whose logits may be bent."""

    module: nn.Linear
    precision: Precision = "float32"
    power: int = 1

    @property
    def num_classes(self) -> int:
        return self.module.out_features

    def featurize(self, texts: Sequence[str]) -> VectorInputs:
        raise NotImplementedError

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        raise NotImplementedError

    def logits(self, inputs: VectorInputs, indices: Tensor | Int64Array) -> Tensor:
        scores: Tensor = self.module(torch.from_numpy(inputs.values[np.asarray(indices)]))
        return scores**self.power


def flat_classifier(rows: int) -> tuple[nn.Linear, VectorInputs, Int64Array]:
    """Return a third of the logits that would be honest; rows between two labels, and the truth."""
    draw = np.random.default_rng(0)
    weights = np.linalg.qr(draw.normal(size=(64, 7)))[0].T
    one, other = draw.integers(0, 7, (2, rows))
    share = draw.uniform(0, 1, (rows, 1)) ** 0.3
    vectors = share * weights[one] + (1 - share) * weights[other]
    scores: Float64Array = 25 * vectors @ weights.T
    module = nn.Linear(64, 7, bias=False)
    with torch.no_grad():
        module.weight.copy_(torch.from_numpy(weights * 25 / 3))
    truth = (scores + draw.gumbel(size=scores.shape)).argmax(axis=1)
    return module, VectorInputs(vectors.astype(np.float32)), truth


def test_thousands_of_rows_in_bfloat16_are_no_obstacle():
    """Of so many rows some always lie between two labels, where rounding shows most."""
    module, inputs, truth = flat_classifier(20_000)
    _, temperature = calibrate(Linear(module, "bfloat16"), inputs, truth)
    assert temperature == pytest.approx(1 / 3, rel=0.1)


def test_a_classifier_that_is_not_linear_at_its_end_is_refused():
    module, inputs, truth = flat_classifier(500)
    with pytest.raises(ModelError, match="end in a linear layer"):
        calibrate(Linear(module, power=3), inputs, truth)
