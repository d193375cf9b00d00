"""The sizes of samples and models, from which a client estimates the cost of a job."""

import math
from collections.abc import Mapping, Sequence
from itertools import pairwise
from statistics import fmean
from typing import Any, NamedTuple

from fedkd.app.prepare.forecast.cpu_time import training_seconds
from fedkd.data.schema import Column
from fedkd.data.schema.draft import max_categories
from fedkd.data.schema.model import MAX_INTEGER_CODES, MAX_WORDS
from fedkd.data.types.base import Inputs
from fedkd.data.types.image import Images
from fedkd.models.tabular.input_layer import MAX_BINS
from fedkd.models.vision.cnn import MAX_CNN_IMAGE_SIZE

# In bytes, with the copies that exist at the same time.
OUTPUT_BYTES = 32  # per sample and class
WEIGHT_BYTES = 16  # with its gradient and the optimizer's state
FEATURE_BYTES = 8
CHARACTER_BYTES = 16  # with its share of the tokens and n-grams
PIXEL_BYTES = 2

# Stand-ins for what the client's own settings decide.
TYPICAL_EPOCHS = 20
TYPICAL_HIDDEN_SIZE = 128
TYPICAL_WIDTH = 1024  # of an embedding, or of a pseudo-text in characters
TYPICAL_BATCH_SIZE = 1024
TYPICAL_IMAGE_SIZE = 64
AUGMENTED_IMAGE_SIZE = 224


class CostItem(NamedTuple):
    """One part of a job's cost for one seed, and the scenario's setting that lowers it."""

    cause: str
    key: str
    num_bytes: float = 0.0
    seconds: float = 0.0


class Network(NamedTuple):
    """The size of a model. Products and activations are per sample."""

    weights: float
    products: float
    activations: float

    def seconds(self, num_passes: float) -> float:
        """Return the CPU time for training on this many samples."""
        return num_passes * training_seconds(self.products)

    @property
    def num_bytes(self) -> float:
        """The memory for training, with a typical batch."""
        activations = FEATURE_BYTES * TYPICAL_BATCH_SIZE * self.activations
        return WEIGHT_BYTES * self.weights + activations


def dense(sizes: Sequence[float]) -> Network:
    """Return the size of fully connected layers, from the input to the output."""
    weights = sum(inputs * outputs for inputs, outputs in pairwise(sizes))
    return Network(weights, weights, sum(sizes[1:]))


def network_size(
    values: Mapping[str, Any], inputs: Inputs, width: float, num_classes: int
) -> Network:
    """Return the size of the layers that a model's settings ask for.

    Args:
        values: The model's settings.
        inputs: Samples of its input, from which a CNN takes the shape of an image.
        width: The number of features of a sample, or of characters of a text.
        num_classes: The number of outputs.
    """
    hidden = [size for size in values.get("hidden_sizes", [values.get("hidden_size")]) if size]
    head = dense([width, *hidden, num_classes])
    if values["model"] == "mlp" and hidden:  # The server may give it any number of bins.
        extra = (
            dense([MAX_BINS, hidden[0]]),
            dense([width + MAX_BINS, min(num_classes, hidden[-1])]),
        )
        return Network(*map(sum, zip(head, *extra, strict=True)))
    if values["model"] == "bow":  # A text touches only the rows of its own n-grams.
        return head._replace(weights=dense([values["num_features"], *hidden, num_classes]).weights)
    if values["model"] == "cnn" and isinstance(inputs, Images) and inputs:
        height, image_width, depth = inputs.typical_shape(MAX_CNN_IMAGE_SIZE)
        area = height * image_width
        parts = [Network(0, 0, area * depth)]
        for channels in values["channels"]:
            area = math.ceil(area / 4)
            weights = 9 * depth * channels
            parts.append(Network(weights, area * weights, area * channels))
            depth = channels
        parts.append(dense([area * depth, *hidden, num_classes]))
        return Network(*map(sum, zip(*parts, strict=True)))
    return head


def max_features(column: Column, num_public: int) -> int:
    """Return the most features that a column becomes."""
    if column.is_numeric:
        num_codes = MAX_INTEGER_CODES if column.type == "integer" else 1
        return 2 + num_codes + len(column.special_values)
    if column.kind == "text":
        words = MAX_WORDS if column.vocabulary is None else len(column.vocabulary)
        return 1 + words + len(column.levels or ())
    return 1 + (max_categories(num_public) if column.levels is None else len(column.levels))


def drawn_bytes(column: Column) -> int:
    """Return the size of the largest cell that a generator can draw."""
    words = sum(len(word) + FEATURE_BYTES for word in column.vocabulary or ())
    return FEATURE_BYTES + words + max(map(len, column.levels or ("",)))


def text_length(texts: Sequence[str]) -> float:
    """Return the mean length of texts, or of random ones from their words if those are longer."""
    words: set[str] = set()
    num_words = 0
    for text in texts:
        split = text.split()
        words.update(split)
        num_words += len(split)
    random_length = num_words / len(texts) * fmean(map(len, words or {""}))
    return max(fmean(map(len, texts)), random_length)
