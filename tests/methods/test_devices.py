"""Training with the student on a different device than the targets."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from fedkd._utils.arrays import Int64Array
from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import build_label_space
from fedkd.data.types import to_inputs
from fedkd.federation.protocol.prediction_reader import TeacherPredictions
from fedkd.methods import METHODS, Method
from fedkd.methods.base import follow_up_queries
from fedkd.methods.knot import KNOT
from fedkd.methods.lelp import LELP
from fedkd.models.base import TrainableModel
from fedkd.models.featurized import VectorInputs
from fedkd.models.hf.transformer import Transformer
from fedkd.models.tabular.mlp import MLP
from fedkd.models.tabular.mlp_classifier import MLPClassifier
from fedkd.pipeline.fitting import StudentSetup, fit_student
from fedkd.pipeline.student import student_seed
from tests.gpu.device import as_default_device, comparable_devices
from tests.methods.extra import extra

from .follow_ups import write_follow_ups

NUM_SAMPLES, CLASS_NAMES = 12, ("bad", "fine", "good")
# This geometry has no closed form, so it exercises the Sinkhorn solver.
SPACE = build_label_space(LabelsConfig(geometry="hybrid", values=(0, 1, 4)), CLASS_NAMES)
TEXTS = [f"{index} {index % 3} 1" for index in range(NUM_SAMPLES)]
SHORT: dict[str, Any] = {"max_steps": 2, "learning_rate": 0.01}
TRANSFORMER = Transformer(
    num_layers=1, hidden_size=8, num_heads=1, vocab_size=300, max_length=16, **SHORT
)


class DeviceMLP(MLP):
    """An MLP with a configurable device. The built-in MLP always runs on the CPU."""

    place: str = "cpu"

    def build(self, num_classes: int, **kwargs: Any) -> DeviceClassifier:
        """Return an untrained network on its device."""
        built = super().build(num_classes, **kwargs)
        return DeviceClassifier(built.module.to(self.place), built.encoder)


class DeviceClassifier(MLPClassifier):
    """Classifier that moves each batch to the device of its parameters."""

    def logits(self, inputs: VectorInputs, indices: Int64Array) -> torch.Tensor:
        """Return logits of shape (batch_size, num_classes)."""
        vectors = inputs.batch(indices)["vectors"].to(self.module.out.bias.device)
        logits: torch.Tensor = self.module(vectors)
        return logits


SMALL_EPSILON = "knot, in the log domain"
# Includes every built-in method with default settings, so new methods are covered automatically.
ALL_METHODS: dict[str, Method] = {name: kind() for name, kind in METHODS.built_in().items()} | {
    **{
        kind().name: kind()
        for kind in (extra.CRD, extra.DIST, extra.DKD, extra.RKD, extra.VID, extra.FitNet)
    },
    "knot, mixture": KNOT(objective="mixture", ce_weight=0.5),
    "knot, barycenter": KNOT(objective="barycenter"),
    SMALL_EPSILON: KNOT(objective="sum", relative_reg=8e-4),
    "knot, closed form": KNOT(objective="sum", geometry="onehot"),
    "lelp, pca": LELP(splitter="pca", temperature=4),
}


@pytest.fixture
def weights(
    make_predictions: Callable[..., TeacherPredictions], tmp_path: Path
) -> Callable[..., list[np.ndarray]]:
    """Return a function that distills a student for two steps and returns its parameters."""

    def train(method: Method, student: TrainableModel) -> list[np.ndarray]:
        geometry, rng = method.requirements.geometry, np.random.default_rng(0)
        space = (
            SPACE
            if geometry is None
            else build_label_space(LabelsConfig(geometry=geometry), CLASS_NAMES)
        )
        predictions = make_predictions(rng.dirichlet(np.ones(len(CLASS_NAMES)), (2, NUM_SAMPLES)))
        write_follow_ups(predictions, follow_up_queries(method, predictions, space), rng)
        inputs = to_inputs([text.split() for text in TEXTS] if student.model == "mlp" else TEXTS)
        setup = StudentSetup(student, len(CLASS_NAMES), inputs, student_seed(0), cache_dir=tmp_path)
        targets = method.build_targets(predictions, space)
        trained, _ = fit_student(method, targets, predictions, space, setup)
        return [tensor.detach().cpu().numpy() for tensor in trained.module.state_dict().values()]

    return train


@pytest.mark.parametrize("name", ALL_METHODS)
@pytest.mark.slow
@pytest.mark.gpu
@comparable_devices()
def test_mlp_student_training_matches_across_devices(
    name: str, weights: Callable[..., list[np.ndarray]]
) -> None:
    on_cpu = weights(ALL_METHODS[name], DeviceMLP(hidden_sizes=(8,), **SHORT))
    on_device = weights(ALL_METHODS[name], DeviceMLP(hidden_sizes=(8,), place="cuda", **SHORT))
    # Two steps change a weight by about 0.02.
    for one, other in zip(on_cpu, on_device, strict=True):
        np.testing.assert_allclose(one, other, atol=1e-3)


@pytest.mark.slow
@pytest.mark.gpu
@comparable_devices()
def test_transformer_student_training_matches_across_devices(
    weights: Callable[..., list[np.ndarray]],
) -> None:
    on_cpu = weights(KNOT(objective="sum"), TRANSFORMER)
    with as_default_device() as passes:
        on_device = weights(KNOT(objective="sum"), TRANSFORMER)
    assert passes["LayerNorm", "cuda"]
    for one, other in zip(on_cpu, on_device, strict=True):
        np.testing.assert_allclose(one, other, atol=1e-3)
