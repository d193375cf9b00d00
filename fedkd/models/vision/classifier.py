"""Batching and export of networks that take uint8 images of one shape."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedkd._utils.arrays import Int64Array
from fedkd.data.types.image import Images
from fedkd.models.base import ExportSpec
from fedkd.models.serialization import CARD

MAX_DECODED_BYTES = 2**29


class PixelInputs:
    """Resized images, which are decoded once if they fit in memory, or else for each batch."""

    lengths = None

    def __init__(self, images: Images, shape: tuple[int, ...]) -> None:
        fits = len(images) * math.prod(shape) <= MAX_DECODED_BYTES
        self.images = images.to_array(shape) if fits else images
        self.shape = shape

    def __len__(self) -> int:
        return len(self.images)

    def batch(self, indices: Int64Array) -> dict[str, Tensor]:
        """Return uint8 ``images``, shape (batch_size, height, width, channels).

        Args:
            indices: Sample indices, shape (batch_size,).
        """
        batch = self.images[indices]
        pixels = batch.to_array(self.shape) if isinstance(batch, Images) else batch
        return {"images": torch.from_numpy(pixels)}


@dataclass(frozen=True)
class ImageClassifier:
    """A network that is trained end to end on images of ``shape`` (height, width, channels)."""

    num_classes: int
    module: nn.Sequential
    shape: tuple[int, ...]

    def featurize(self, images: Any, /) -> PixelInputs:
        """Convert images of any size and color mode to the network's shape."""
        return PixelInputs(images, self.shape)

    def logits(self, inputs: PixelInputs, indices: Int64Array) -> Tensor:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes).

        Args:
            inputs: Output of :meth:`featurize`.
            indices: The batch, as indices into ``inputs``, shape (batch_size,).
        """
        images = inputs.batch(indices)["images"]
        return torch.as_tensor(self.module(images.to(next(self.module.parameters()).device)))

    def export_spec(self) -> ExportSpec:
        """Return the ONNX export specification, which includes the normalization."""
        probe = np.random.default_rng(0).integers(0, 256, (8, *self.shape), np.uint8)
        mode = "L" if self.shape[2] == 1 else "RGB"
        return ExportSpec(
            self.module,
            {"images": torch.from_numpy(probe)},
            f"uint8 images of shape {self.shape}",
            CARD["snippets"]["onnx-images"].format(mode=mode, size=self.shape[1::-1]),
            Images.from_python(probe, "probe"),
        )
