"""Every method trains a student that is on another device than targets and teachers' answers."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from fedkd._utils.arrays import Int64Array
from fedkd.methods import METHODS, Method
from fedkd.methods.knot import KNOT
from fedkd.methods.lelp import LELP
from fedkd.models.base import TrainableModel
from fedkd.models.hf import transformer_network
from fedkd.models.hf.transformer import Transformer
from fedkd.models.inputs import VectorInputs, as_indices
from fedkd.models.mlp.config import MLP
from fedkd.models.mlp.network import MLPClassifier
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import LabelsConfig
from fedkd.transport.ground_cost import build_label_space
from server.classification.distill import StudentTrainer
from tests.second_device import SECOND, SecondDevice, SecondDeviceError

from .follow_ups import answer_follow_ups

ROWS, LABELS = 12, ("bad", "fine", "good")
# Neither a line nor equal costs: transport has no closed form.
SPACE = build_label_space(LabelsConfig(geometry="hybrid", values=(0, 1, 4)), LABELS)
VECTORS = [f"{number} {number % 3} 1" for number in range(ROWS)]
SHORT: dict[str, Any] = {"max_steps": 2, "learning_rate": 0.01}
TRANSFORMER = Transformer(
    num_layers=1, hidden_size=8, num_heads=1, vocab_size=300, max_length=16, **SHORT
)


class PlacedMlp(MLP):
    """An MLP that is put where the test wants it; those of fedkd stay on the CPU."""

    place: str = "cpu"

    def build(self, num_classes: int, **given: Any) -> PlacedClassifier:
        """Return an untrained network on its device."""
        return PlacedClassifier(
            num_classes, super().build(num_classes, **given).module.to(self.place)
        )


class PlacedClassifier(MLPClassifier):
    """Moves each batch to where its weights are, as transformers do."""

    def logits(self, inputs: VectorInputs, indices: torch.Tensor | Int64Array) -> torch.Tensor:
        """Return logits (batch, labels)."""
        vectors = inputs.batch(as_indices(indices))["vectors"].to(self.module.mean.device)
        logits: torch.Tensor = self.module(vectors)
        return logits


SMALL_EPSILON = "knot, in the log domain"
# One of each kind as it is by default, so a new one is tested as soon as it is there.
EVERY: dict[str, Method] = {name: kind() for name, kind in METHODS.built_in().items()} | {
    "knot, mixture": KNOT(objective="mixture", ce_weight=0.5),
    "knot, barycenter": KNOT(objective="barycenter"),
    SMALL_EPSILON: KNOT(objective="sum", relative_reg=8e-4),
    "knot, debiased and unbalanced": KNOT(objective="sum", debias=True, reach=0.5, max_iter=5),
    "knot, closed form": KNOT(objective="sum", geometry="onehot"),
    "lelp, one distribution": LELP(objective="joint"),
    "lelp, outputs of the labels' own": LELP(label_head="separate"),
    "lelp, server split": LELP(split_at="server", label_head="none"),
}


@pytest.fixture
def weights(
    make_intake: Callable[..., TeacherPredictions], tmp_path: Path
) -> Callable[..., list[np.ndarray]]:
    """Return what gives the weights of a student that a method has taught for two steps."""

    def train(method: Method, student: TrainableModel) -> list[np.ndarray]:
        geometry, draw = method.label_geometry, np.random.default_rng(0)
        space = (
            SPACE
            if geometry is None
            else build_label_space(LabelsConfig(geometry=geometry), LABELS)
        )
        intake = make_intake(draw.dirichlet(np.ones(len(LABELS)), (2, ROWS)))
        answer_follow_ups(intake, method.follow_up_queries(intake, space), draw)
        trainer = StudentTrainer(RunDirectory(tmp_path), student, LABELS, 0, VECTORS, VECTORS)
        trained, _ = trainer.train_student(
            method, method.build_targets(intake, space), intake, space
        )
        return [tensor.detach().cpu().numpy() for tensor in trained.module.state_dict().values()]

    return train


@pytest.mark.parametrize("name", EVERY)
def test_a_student_learns_the_same_on_another_device(
    name: str, weights: Callable[..., list[np.ndarray]]
) -> None:
    here = weights(EVERY[name], PlacedMlp(hidden_sizes=(8,), **SHORT))
    with SecondDevice():
        there = weights(EVERY[name], PlacedMlp(hidden_sizes=(8,), place=SECOND.type, **SHORT))
    # Two steps move a weight by 0.02; small ε is solved in another way on each device.
    atol = 3e-3 if name == SMALL_EPSILON else 1e-3
    for one, other in zip(here, there, strict=True):
        np.testing.assert_allclose(one, other, atol=atol)


def test_a_transformer_learns_the_same_on_another_device(
    weights: Callable[..., list[np.ndarray]], monkeypatch: pytest.MonkeyPatch
) -> None:
    here = weights(KNOT(objective="sum"), TRANSFORMER)
    monkeypatch.setattr(transformer_network, "default_device", lambda: SECOND)
    with SecondDevice():
        there = weights(KNOT(objective="sum"), TRANSFORMER)
    for one, other in zip(here, there, strict=True):
        np.testing.assert_allclose(one, other, atol=1e-3)


def test_the_second_device_refuses_what_a_gpu_would() -> None:
    with SecondDevice():
        here, there = torch.ones(2), torch.ones(2).to(SECOND)
        assert float((there * 2 + torch.tensor(1.0)).sum()) == 6
        assert there[torch.tensor([0])].device == SECOND
        with pytest.raises(SecondDeviceError):
            here + there
        with pytest.raises(SecondDeviceError):
            here[torch.tensor([0]).to(SECOND)]
