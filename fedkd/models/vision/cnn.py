"""A small convolutional network that is trained from scratch."""

import math
from collections.abc import Sequence
from copy import deepcopy
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal

import torch
from pydantic import Field
from torch import Tensor, nn

from fedkd._utils.arrays import Int64Array
from fedkd._utils.compute_settings import default_device
from fedkd._utils.model_records import corrupt_model_error
from fedkd._utils.seeds import derive_seed
from fedkd.config import PositiveInt
from fedkd.models import serialization as files
from fedkd.models.allocation import limit_to
from fedkd.models.base import Epochs, LearningRate, StepConfig, TrainableModel, epochs_field
from fedkd.models.determinism import fork_rng
from fedkd.models.featurized import ModelInputs
from fedkd.models.prefetch import to_device
from fedkd.models.shallow import DenseNetwork
from fedkd.models.vision.classifier import MAX_IMAGE_SIZE, ImageClassifier

MAX_CNN_IMAGE_SIZE = 64  # pixels of height and width
MIN_FIXED_STEPS = 300


class CNN(TrainableModel):
    """Strided 3×3 convolutions and one hidden layer, for small images."""

    input_types = ("image",)
    is_portable = True
    max_small_samples = 1000
    default_epochs = 12
    default_min_steps = 100

    model: Literal["cnn"] = "cnn"
    epochs: Epochs = epochs_field(default_epochs, default_min_steps)
    learning_rate: LearningRate = 0.004
    channels: tuple[PositiveInt, ...] = Field(
        (16, 32), description="Output channels of each convolution, or [] for an MLP on pixels."
    )
    hidden_size: PositiveInt = Field(64, description="Size of the fully connected layer.")

    @property
    def is_deep(self) -> bool:
        """True, since all layers are trained."""
        return True

    @property
    def feature_dim(self) -> int:
        """Size of the hidden layer."""
        return self.hidden_size

    @property
    def step_config(self) -> StepConfig:
        """A linear schedule with warmup."""
        return StepConfig(warmup_ratio=0.06)

    def fixed_steps(self, num_samples: int) -> int:
        """Return the length of a fixed schedule, by default at least ``MIN_FIXED_STEPS``."""
        num_steps = super().fixed_steps(num_samples)
        return max(MIN_FIXED_STEPS, num_steps) if self.epochs is None else num_steps

    def build(self, num_classes: int, *, seed: int, public_inputs: Any, **_: Any) -> CNNClassifier:
        """Build an untrained network.

        Args:
            num_classes: Number of output logits.
            seed: Seed for weight initialization.
            public_inputs: The transfer set, whose images determine the input shape and scale.
            **_: The other arguments of :meth:`TrainableModel.build`, which are not needed.
        """
        shape = public_inputs.typical_shape(MAX_CNN_IMAGE_SIZE)
        pixels = public_inputs[:: len(public_inputs) // 64 + 1].to_array(shape)
        with fork_rng(derive_seed(seed, "", 0, "initial weights")):
            return self._build(num_classes, shape, Normalize(pixels.mean(), max(pixels.std(), 1)))

    def _build(self, num_classes: int, shape: Sequence[int], first: Normalize) -> CNNClassifier:
        module = nn.Sequential(first)
        widths = (shape[2], *self.channels)
        for before, after in pairwise(widths):  # Striding is twice as fast as max pooling.
            module.extend([nn.Conv2d(before, after, 3, stride=2, padding=1), nn.ReLU()])
        area = math.prod(math.ceil(side / 2 ** len(self.channels)) for side in shape[:2])
        module.extend([nn.Flatten(), nn.Linear(area * widths[-1], self.hidden_size), nn.ReLU()])
        module.append(nn.Linear(self.hidden_size, num_classes))
        return CNNClassifier(num_classes, module.eval(), tuple(shape))

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> CNNClassifier:
        """Load a saved CNN."""
        saved = files.read_metadata(folder)
        config = cls(channels=saved.values["channels"], hidden_size=saved.get_int("hidden_size"))
        shape = saved.values["shape"]
        if len(shape) != 3 or not all(0 < side <= MAX_IMAGE_SIZE for side in shape):
            raise corrupt_model_error("shape", folder, "its image size is out of range")
        weights = files.read_weights(folder)
        with limit_to(weights):
            model = config._build(len(saved.class_names), shape, Normalize(0, 1))
        model.module.load_state_dict(weights)
        return model


class Normalize(nn.Module):
    """Standardization with fixed statistics, since batch statistics would break DP-SGD."""

    def __init__(self, mean: float, std: float) -> None:
        super().__init__()
        self.moments = nn.Buffer(torch.tensor([mean, std], dtype=torch.float32))

    def forward(self, images: Tensor) -> Tensor:
        """Map uint8 images with channels last to floats with channels first.

        Args:
            images: Pixels, shape (batch_size, height, width, channels).

        Returns:
            Standardized pixels, shape (batch_size, channels, height, width).
        """
        return (images.permute(0, 3, 1, 2).float() - self.moments[0]) / self.moments[1]


class CNNClassifier(ImageClassifier):
    """The network that :class:`CNN` builds."""

    def as_dense(self) -> DenseNetwork:
        """Return the linear layers for DP training on the CPU, where the noise is drawn.

        The convolutions stay frozen, so a copy of them computes the features on the device.
        """
        layers = list(self.module.cpu())
        device = default_device()
        convolutions = deepcopy(nn.Sequential(*layers[:-3])).to(device)

        @torch.no_grad()
        def features(inputs: ModelInputs, rows: Int64Array) -> Tensor:
            vectors: Tensor = convolutions(to_device(inputs.batch(rows)["images"], device))
            return vectors.cpu()

        return DenseNetwork(nn.Sequential(*layers[-3:]), features)

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the weights, class names and a model card."""
        *channels, hidden, _ = (len(p) for p in self.module.parameters() if p.ndim == 1)
        values = {"shape": self.shape, "channels": channels, "hidden_size": hidden}
        files.save_classifier(self, folder, class_names, "cnn", self.module.state_dict(), **values)
