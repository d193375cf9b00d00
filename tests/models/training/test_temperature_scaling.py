"""Tests of folding a calibration temperature into a classifier's output layer."""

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
from fedkd.models.featurized import VectorInputs
from fedkd.models.output_calibration import calibrate
from tests.errors import raises


@dataclass(frozen=True)
class Linear:
    """A linear classifier whose logits are raised to ``power``."""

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

    def logits(self, inputs: VectorInputs, indices: Int64Array) -> Tensor:
        scores: Tensor = self.module(torch.from_numpy(inputs.values[np.asarray(indices)]))
        return scores**self.power


def underconfident_classifier(num_samples: int) -> tuple[nn.Linear, VectorInputs, Int64Array]:
    """Return a layer with logits scaled by 1/3, inputs that mix two classes, and their labels."""
    rng = np.random.default_rng(0)
    weights = np.linalg.qr(rng.normal(size=(64, 7)))[0].T
    one, other = rng.integers(0, 7, (2, num_samples))
    fraction = rng.uniform(0, 1, (num_samples, 1)) ** 0.3
    vectors = fraction * weights[one] + (1 - fraction) * weights[other]
    scores: Float64Array = 25 * vectors @ weights.T
    module = nn.Linear(64, 7, bias=False)
    with torch.no_grad():
        module.weight.copy_(torch.from_numpy(weights * 25 / 3))
    truth = (scores + rng.gumbel(size=scores.shape)).argmax(axis=1)
    return module, VectorInputs(vectors.astype(np.float32)), truth


def test_calibrate_tolerates_bfloat16_rounding_on_large_dataset():
    """A large dataset has samples near the decision boundary, where rounding matters most."""
    module, inputs, truth = underconfident_classifier(20_000)
    _, temperature = calibrate(Linear(module, "bfloat16"), inputs, truth)
    assert temperature == pytest.approx(1 / 3, rel=0.1)


def test_calibrate_rejects_nonlinear_output_layer():
    module, inputs, truth = underconfident_classifier(500)
    with raises(ModelError, key="student", value="Linear"):
        calibrate(Linear(module, power=3), inputs, truth)
