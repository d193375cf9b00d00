"""The settings of a multilayer perceptron on encoded table rows; see :mod:`.mlp_classifier`."""

import math
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Self

import numpy as np
from pydantic import Field, PrivateAttr

from fedkd._utils.seeds import derive_seed
from fedkd.config import PositiveInt
from fedkd.models.base import (
    BIN_TENSORS,
    BatchSize,
    Epochs,
    LearningRate,
    Patience,
    TrainableModel,
    epochs_field,
)
from fedkd.models.serialization import read_metadata, read_weights
from fedkd.models.tabular.preprocessing import TableEncoder
from fedkd.models.upgrade import pickled_classes

if TYPE_CHECKING:
    from fedkd.models.tabular.mlp_classifier import MLPClassifier

OPEN_SET_EPOCHS = 4
MIN_OPEN_SET_STEPS = 50
SMALL_CLIENT_STEPS_PER_CLASS = 45
MAX_SMALL_CLIENT_STEPS = 150
SOFT_LABEL_STEPS = 1500  # A shorter schedule decays before a student has learned what trees know.


class MLP(TrainableModel):
    """A ReLU network with a linear path and numeric embeddings, for tables and feature vectors."""

    input_types = ("table", "array")
    cpu_only = cheap_training = is_portable = cosine_decay = has_rare_inputs = True
    max_epoch_samples = 100_000
    max_small_samples = 500
    max_stale_steps = 80  # With 60, one table of twelve missed late gains.
    vocab_weight_names = BIN_TENSORS

    model: Literal["mlp"] = "mlp"
    epochs: Epochs = Field(
        None,
        description=f"{epochs_field(TrainableModel.default_epochs).description} A student that "
        f"learns in one round has {SOFT_LABEL_STEPS:,}.",
    )
    learning_rate: LearningRate = 0.01
    batch_size: BatchSize = 256
    patience: Patience = 6
    hidden_sizes: tuple[PositiveInt, ...] = Field(
        (128, 128), description="Sizes of the hidden layers, from input to output."
    )
    _num_rows: int | None = PrivateAttr(None)  # see `sized_for`
    _are_labeled: bool = PrivateAttr(True)

    @property
    def has_linear_path(self) -> bool:
        """Whether it is a table network, and not a plain linear model."""
        return bool(self.hidden_sizes)

    @property
    def feature_dim(self) -> int | None:
        """Size of the last hidden layer, or None for a linear model."""
        return self.hidden_sizes[-1] if self.hidden_sizes else None

    @property
    def has_hidden_layer(self) -> bool:
        """Whether ``hidden_sizes`` is not empty."""
        return bool(self.hidden_sizes)

    @property
    def needs_smoke_test(self) -> bool:
        """Whether it could fail to build, as huge layers do. The default network takes any rows."""
        return type(self) is not MLP or bool(self.changed_keys(["hidden_sizes"]))

    def for_client(self, num_samples: int, num_classes: int) -> Self:
        """Return a teacher's settings. A small client with few classes would soon overfit."""
        settings = super().for_client(num_samples, num_classes)
        if settings is self or self.changed_keys(["learning_rate", "batch_size"]):
            return settings
        steps = min(SMALL_CLIENT_STEPS_PER_CLASS * num_classes, MAX_SMALL_CLIENT_STEPS)
        return self.model_copy(update={"max_steps": steps})

    def required_steps(self, epoch_steps: int) -> int:
        """Return the shortest default schedule. Soft labels have less noise to overfit."""
        steps = super().required_steps(epoch_steps)
        return SOFT_LABEL_STEPS if steps and not (self._are_labeled or self.epochs) else steps

    def open_set_steps(self, num_samples: int) -> int:
        """Return the length of an open-set model's schedule, too short to memorize its samples."""
        return max(MIN_OPEN_SET_STEPS, OPEN_SET_EPOCHS * math.ceil(num_samples / self.batch_size))

    def sized_for(self, num_samples: int, *, are_labeled: bool = True) -> Self:
        """Return settings whose network suits this many labeled rows, or else queries."""
        settings = self.model_copy()
        settings._num_rows = num_samples
        settings._are_labeled = are_labeled
        return settings

    def build(
        self,
        num_classes: int,
        *,
        seed: int,
        public_inputs: Any,
        fit_inputs: Sequence[Any] | None = None,
        **_: Any,
    ) -> MLPClassifier:
        """Build an untrained :mod:`~fedkd.models.tabular.network`, or else a linear model.

        Args:
            num_classes: Number of output logits.
            seed: Seed for weight initialization.
            public_inputs: The transfer set. The preprocessing comes from its schema or its rows.
            fit_inputs: The training samples, by default ``public_inputs``. Only their number is
                read, unless :meth:`sized_for` has replaced it.
            **_: The other arguments of :meth:`TrainableModel.build`, which are not needed.
        """
        from fedkd.models.determinism import fork_rng  # noqa: PLC0415
        from fedkd.models.frozen_features import Head  # noqa: PLC0415
        from fedkd.models.tabular.input_layer import InputLayer  # noqa: PLC0415
        from fedkd.models.tabular.mlp_classifier import (  # noqa: PLC0415
            MLPClassifier,
            encode_public,
            profile_features,
        )
        from fedkd.models.tabular.network import TableNetwork, hidden_scale  # noqa: PLC0415

        encoder, features = encode_public(public_inputs)
        with fork_rng(derive_seed(seed, "", 0, "initial weights")):
            if not self.has_linear_path:
                return MLPClassifier(Head(encoder.dim, (), num_classes, layer_norm=False), encoder)
            num_rows = self._num_rows or len(public_inputs if fit_inputs is None else fit_inputs)
            sample, rates = profile_features(features)
            inputs = InputLayer.fit(encoder, sample, rates, num_rows)
            sizes = num_rows, int(np.count_nonzero(rates)), len(self.hidden_sizes)
            scale = hidden_scale(*sizes, are_labeled=self._are_labeled)
            network = TableNetwork(inputs, self.hidden_sizes, num_classes, scale)
        if encoder.data_schema:
            # A student never trains the weights of a declared category or missing value indicator
            # that no public row has. At zero, they add no noise to its predictions.
            next(network.hidden.parameters()).data[:, np.flatnonzero(rates == 0)] = 0
        return MLPClassifier(network, encoder)

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> MLPClassifier:
        """Load a saved MLP with its preprocessing."""
        from fedkd.models.allocation import restore_module  # noqa: PLC0415
        from fedkd.models.frozen_features import Head  # noqa: PLC0415
        from fedkd.models.tabular.mlp_classifier import MLPClassifier  # noqa: PLC0415
        from fedkd.models.tabular.network import TableNetwork  # noqa: PLC0415

        metadata = read_metadata(folder)
        encoder = TableEncoder.load(metadata.values)
        sizes = metadata.values["hidden_sizes"], len(metadata.class_names)
        weights = read_weights(folder)
        if metadata.values.get("has_linear_path"):  # Linear models and those of 0.9.0 have none.
            return MLPClassifier(TableNetwork.restore(encoder, *sizes, weights), encoder)
        build = partial(Head, encoder.dim, *sizes, layer_norm=False)
        return MLPClassifier(restore_module(build, weights), encoder)


if not TYPE_CHECKING:
    __getattr__ = pickled_classes("fedkd.models.tabular.mlp_classifier", "MLPClassifier")
