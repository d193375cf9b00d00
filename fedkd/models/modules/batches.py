"""The batches that a user's module gets for each input type."""

import math
from typing import Any, Literal, Self

import numpy as np
from pydantic import BaseModel, PositiveInt

from fedkd._utils.arrays import Int64Array
from fedkd.data.types import to_inputs
from fedkd.data.types.array import Arrays
from fedkd.data.types.image import Images
from fedkd.data.types.table import TableRows
from fedkd.errors import ArgumentError
from fedkd.models.modules.adapter import RawInputs
from fedkd.models.tabular.preprocessing import TableEncoder
from fedkd.models.vision.classifier import MAX_IMAGE_SIZE, PixelInputs

MAX_SAMPLE_SIZE = 2**26  # values, so that a saved model cannot demand any amount of memory
# Saved modules hold their outputs on the probes, so a change to these would make them fail to load.
PROBE_SCALES = (0.25, 0.5, 1.0, 2.0)
PROBE_TEXTS = (
    ("This is a very good example, and I like it.", "not what we had hoped for"),
    ("What time does the train leave on Monday?", "Prices rose by 12% in 2020."),
    ("The patient has no history of pain.", "please play some new music"),
    ("It was the worst film of the year!", "They won their first game at home."),
)


class ScaledPixels(PixelInputs):
    """Images as torchvision's ``ToTensor`` returns them."""

    def batch(self, indices: Int64Array) -> Any:
        """Return floats from 0 to 1, shape (batch_size, channels, height, width).

        Args:
            indices: Sample indices, shape (batch_size,).
        """
        return super().batch(indices)["images"].permute(0, 3, 1, 2) / 255


class BatchFormat(BaseModel, frozen=True):
    """The collation of samples into the argument of ``forward``. It is saved with the weights.

    Attributes:
        input_type: The type of the samples.
        shape: The shape of one sample in a batch, or () for texts.
        dtype: The NumPy type of its values.
        encoder: The preprocessing of a table, or None if the module gets its raw numbers.
    """

    input_type: Literal["array", "image", "pair", "table", "text"]
    shape: tuple[PositiveInt, ...] = ()
    dtype: str = "float32"
    encoder: TableEncoder | None = None

    @classmethod
    def fit(cls, samples: Any, *, encode: bool) -> Self:
        """Derive the format from public samples. ``encode`` preprocesses a table as for "mlp"."""
        inputs: Any = to_inputs(samples)
        if isinstance(inputs, Arrays):
            return cls(input_type="array", **inputs.schema)
        if isinstance(inputs, Images):
            height, width, channels = inputs.typical_shape(MAX_IMAGE_SIZE)
            return cls(input_type="image", shape=(channels, height, width))
        if not isinstance(inputs, TableRows):
            return cls(input_type=inputs.name)
        if encode:
            encoder = TableEncoder.fit(inputs)
            return cls(input_type="table", shape=(encoder.dim,), encoder=encoder)
        if inputs.categorical:
            raise ArgumentError(
                "The columns $value are not numeric.",
                value=list(inputs.categorical),
                hint="A factory with a `num_features` argument gets scaled and encoded rows.",
            )
        return cls(input_type="table", shape=(len(inputs.columns),))

    def featurize(self, inputs: Any) -> Any:
        """Return model inputs whose ``batch`` is a list of texts or pairs, or an array."""
        if self.encoder:
            return RawInputs(self.encoder.encode(inputs))
        if isinstance(inputs, TableRows):  # An error would reveal a missing cell, even under DP.
            numbers = inputs.with_special_numbers().numbers
            return RawInputs(np.nan_to_num(np.asarray(numbers, np.float32)))
        if isinstance(inputs, Images):
            return ScaledPixels(inputs, (*self.shape[1:], self.shape[0]))
        return RawInputs(inputs.values if isinstance(inputs, Arrays) else list(inputs))

    def example(self) -> Any:
        """Return a batch of two different samples that depend on no data."""
        texts = ["a good example", "another text"]
        if not self.shape:
            return [(text, text) for text in texts] if self.input_type == "pair" else texts
        if math.prod(self.shape) > MAX_SAMPLE_SIZE or np.dtype(self.dtype).kind not in "biuf":
            raise ValueError(f"Samples cannot be {self.dtype} arrays of shape {self.shape}.")
        return np.random.default_rng(0).uniform(0, 2, (2, *self.shape)).astype(self.dtype)

    def probes(self) -> list[Any]:
        """Return made-up batches, the same on every machine, on which to compare two modules.

        Numbers lie in the range of :meth:`example`, which a module has accepted when it was built.
        Token IDs are thus 0 or 1, which every vocabulary has.
        """
        if self.input_type == "pair":
            return [[texts, texts[::-1]] for texts in PROBE_TEXTS]
        if not self.shape:
            return [list(texts) for texts in PROBE_TEXTS]
        rng = np.random.RandomState(0)  # Unlike a Generator's, its stream is the same in any NumPy.
        size = (2, *self.shape)
        if np.dtype(self.dtype).kind == "f":
            return [rng.uniform(0, scale, size).astype(self.dtype) for scale in PROBE_SCALES]
        has_pixels = self.dtype == "uint8" and len(self.shape) > 1  # Ones would be almost black.
        limit = 256 if has_pixels else 2
        batches = [rng.uniform(0, limit, size).astype(self.dtype) for _ in PROBE_SCALES]
        for batch in batches:
            batch[:, 0] = 1  # A sequence must not consist of padding alone.
        return batches
