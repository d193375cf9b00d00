"""Every method trains a student that is on another device than targets and teachers' answers."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from fedkd.arrays import Int64Array
from fedkd.methods import METHODS, Method
from fedkd.methods.knot import Knot
from fedkd.methods.lelp import Lelp
from fedkd.models.base import Model
from fedkd.models.inputs import VectorInputs, as_rows
from fedkd.models.mlp import Mlp
from fedkd.models.networks import transformer
from fedkd.models.networks.mlp import MlpClassifier
from fedkd.models.transformer import Transformer
from fedkd.protocol.intake import Intake
from fedkd.run_folder import RunFolder
from fedkd.scenario.tables import Labels
from fedkd.transport.ground_cost import label_space
from server.classification.distil import StudentTrainer
from tests.second_device import SECOND, SecondDevice, SecondDeviceError

from .follow_ups import answer_follow_ups

ROWS, LABELS = 12, ("bad", "fine", "good")
# Neither a line nor equal costs: transport has no closed form.
SPACE = label_space(Labels(geometry="hybrid", values=(0, 1, 4)), LABELS)
VECTORS = [f"{number} {number % 3} 1" for number in range(ROWS)]
SHORT: dict[str, Any] = {"steps": 2, "learning_rate": 0.01}
TRANSFORMER = Transformer(layers=1, width=8, heads=1, vocabulary=300, max_tokens=16, **SHORT)


class PlacedMlp(Mlp):
    """An MLP that is put where the test wants it; those of fedkd stay on the CPU."""

    place: str = "cpu"

    def build(self, labels: int, **given: Any) -> PlacedClassifier:
        """Return an untrained network on its device."""
        return PlacedClassifier(labels, super().build(labels, **given).module.to(self.place))


class PlacedClassifier(MlpClassifier):
    """Moves each batch to where its weights are, as transformers do."""

    def logits(self, inputs: VectorInputs, rows: torch.Tensor | Int64Array) -> torch.Tensor:
        """Return logits (batch, labels)."""
        vectors = inputs.batch(as_rows(rows))["vectors"].to(self.module.mean.device)
        logits: torch.Tensor = self.module(vectors)
        return logits


SMALL_EPSILON = "knot, in the log domain"
# One of each kind as it is by default, so a new one is tested as soon as it is there.
EVERY: dict[str, Method] = {name: kind() for name, kind in METHODS.built_in().items()} | {
    "knot, mixture": Knot(objective="mixture", cross_entropy=0.5),
    "knot, barycentre": Knot(objective="barycentre"),
    SMALL_EPSILON: Knot(objective="sum", epsilon=8e-4),
    "knot, debiased and unbalanced": Knot(objective="sum", debias=True, reach=0.5, iterations=5),
    "knot, closed form": Knot(objective="sum", geometry="onehot"),
    "lelp, one distribution": Lelp(objective="joint"),
    "lelp, outputs of the labels' own": Lelp(label_head="own"),
    "lelp, server split": Lelp(split_at="server", label_head="none"),
}


@pytest.fixture
def weights(make_intake: Callable[..., Intake], tmp_path: Path) -> Callable[..., list[np.ndarray]]:
    """Return what gives the weights of a student that a method has taught for two steps."""

    def train(method: Method, student: Model) -> list[np.ndarray]:
        geometry, draw = method.label_geometry, np.random.default_rng(0)
        space = SPACE if geometry is None else label_space(Labels(geometry=geometry), LABELS)
        intake = make_intake(draw.dirichlet(np.ones(len(LABELS)), (2, ROWS)))
        answer_follow_ups(intake, method.follow_ups(intake, space), draw)
        trainer = StudentTrainer(RunFolder(tmp_path), student, LABELS, 0, VECTORS, VECTORS)
        trained, _ = trainer.train_student(method, method.targets(intake, space), intake, space)
        return [tensor.detach().cpu().numpy() for tensor in trained.module.state_dict().values()]

    return train


@pytest.mark.parametrize("name", EVERY)
def test_a_student_learns_the_same_on_another_device(
    name: str, weights: Callable[..., list[np.ndarray]]
) -> None:
    here = weights(EVERY[name], PlacedMlp(widths=(8,), **SHORT))
    with SecondDevice():
        there = weights(EVERY[name], PlacedMlp(widths=(8,), place=SECOND.type, **SHORT))
    # Two steps move a weight by 0.02; small ε is solved in another way on each device.
    atol = 3e-3 if name == SMALL_EPSILON else 1e-3
    for one, other in zip(here, there, strict=True):
        np.testing.assert_allclose(one, other, atol=atol)


def test_a_transformer_learns_the_same_on_another_device(
    weights: Callable[..., list[np.ndarray]], monkeypatch: pytest.MonkeyPatch
) -> None:
    here = weights(Knot(objective="sum"), TRANSFORMER)
    monkeypatch.setattr(transformer, "best_device", lambda: SECOND)
    with SecondDevice():
        there = weights(Knot(objective="sum"), TRANSFORMER)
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
