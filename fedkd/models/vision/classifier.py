"""Batching and export of networks that take uint8 images of one shape."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedkd._utils.arrays import AnyArray, Int64Array
from fedkd.data.types.image import Images
from fedkd.models.base import ExportSpec
from fedkd.models.featurized import eval_batches
from fedkd.models.prefetch import load_batches, to_device
from fedkd.models.serialization import CARD

MAX_IMAGE_SIZE = 4096  # pixels per side, so that a saved model cannot demand any amount of memory
MAX_DECODED_BYTES = 2**29
DECODING_BATCH_SIZE = 32


def load_pixels(
    images: Images, shape: Sequence[int], batches: Sequence[Int64Array]
) -> Iterator[AnyArray]:
    """Yield uint8 pixels, shape (batch_size, *shape), for each batch of indices into ``images``."""
    return load_batches(lambda batch: images[batch].to_array(shape), batches)


class PixelInputs:
    """Resized images, which are decoded once if they fit in memory, or else for each batch."""

    lengths = None

    def __init__(self, images: Images, shape: tuple[int, ...]) -> None:
        self.images: Images | AnyArray = images
        self.shape = shape
        self._prefetched: dict[int, AnyArray] = {}  # the current batch's pixels, by sample index
        if len(images) * math.prod(shape) <= MAX_DECODED_BYTES:
            self.images = np.empty((len(images), *shape), np.uint8)
            batches = list(eval_batches(np.arange(len(images)), None, DECODING_BATCH_SIZE))
            for batch, pixels in zip(batches, load_pixels(images, shape, batches), strict=True):
                self.images[batch] = pixels

    def __len__(self) -> int:
        return len(self.images)

    def batch(self, indices: Int64Array) -> dict[str, Tensor]:
        """Return uint8 ``images``, shape (batch_size, height, width, channels).

        Args:
            indices: Sample indices, shape (batch_size,).
        """
        if not isinstance(self.images, Images):
            pixels = self.images[indices]
        elif self._prefetched and self._prefetched.keys() >= set(indices.tolist()):
            pixels = np.stack([self._prefetched[index] for index in indices.tolist()])
        else:
            pixels = self.images[indices].to_array(self.shape)
        return {"images": torch.from_numpy(pixels)}

    def prefetch(self, batches: list[Int64Array]) -> Iterator[Int64Array]:
        """Yield each batch of indices, shape (batch_size,), once its images are decoded."""
        if not isinstance(self.images, Images):
            yield from batches
            return
        loaded = load_pixels(self.images, self.shape, batches)
        for batch, pixels in zip(batches, loaded, strict=True):
            self._prefetched = dict(zip(batch.tolist(), pixels, strict=True))
            yield batch
        self._prefetched = {}


@dataclass(frozen=True)
class ImageClassifier:
    """A network that is trained end to end on images of ``shape`` (height, width, channels)."""

    uses_device = True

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
        device = next(self.module.parameters()).device
        return torch.as_tensor(self.module(to_device(images, device)))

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
