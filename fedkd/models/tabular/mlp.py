"""A multilayer perceptron on encoded table rows."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any, Literal, Self
from weakref import WeakKeyDictionary

import numpy as np
import torch
from pydantic import Field, PrivateAttr

from fedkd._utils.arrays import Float32Array, Float64Array
from fedkd._utils.seeds import derive_seed
from fedkd.columns.cells import row_blocks
from fedkd.config import PositiveInt
from fedkd.data.types.array import Arrays
from fedkd.data.types.base import Inputs
from fedkd.data.types.table import TableRows
from fedkd.models.allocation import restore_module
from fedkd.models.base import (
    SPEC_KEY,
    BatchSize,
    ExportSpec,
    LearningRate,
    Patience,
    TrainableModel,
)
from fedkd.models.determinism import fork_rng
from fedkd.models.featurized import LazyRows
from fedkd.models.frozen_features import FeatureClassifier, Head
from fedkd.models.serialization import read_metadata, read_weights, save_classifier
from fedkd.models.tabular.input_layer import InputLayer
from fedkd.models.tabular.network import BIN_TENSORS, TableNetwork, hidden_scale
from fedkd.models.tabular.preprocessing import TableEncoder
from fedkd.models.tabular.wide_features import TableFeatures

OPEN_SET_EPOCHS = 4
MIN_OPEN_SET_STEPS = 50
SMALL_CLIENT_STEPS_PER_CLASS = 45
MAX_SMALL_CLIENT_STEPS = 150
MAX_PROFILED_ROWS = 2000  # suffice to find each feature's median and range
# Every model of a run reads the same queries, so they are encoded once for as long as they exist.
_PUBLIC_ROWS: WeakKeyDictionary[Inputs, tuple[TableEncoder, Float32Array | TableFeatures]] = (
    WeakKeyDictionary()
)


class MLP(TrainableModel):
    """A ReLU network with a linear path and numeric embeddings, for tables and feature vectors."""

    input_types = ("table", "array")
    cpu_only = cheap_training = is_portable = cosine_decay = has_rare_inputs = True
    max_epoch_samples = 100_000
    max_small_samples = 500
    max_stale_steps = 80  # With 60, one table of twelve missed late gains.
    vocab_weight_names = BIN_TENSORS

    model: Literal["mlp"] = "mlp"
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

    def for_client(self, num_samples: int, num_classes: int) -> Self:
        """Return a teacher's settings. A small client with few classes would soon overfit."""
        settings = super().for_client(num_samples, num_classes)
        if settings is self or self.changed_keys(["learning_rate", "batch_size"]):
            return settings
        steps = min(SMALL_CLIENT_STEPS_PER_CLASS * num_classes, MAX_SMALL_CLIENT_STEPS)
        return self.model_copy(update={"max_steps": steps})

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
        encoder, features = _encode_public(public_inputs)
        with fork_rng(derive_seed(seed, "", 0, "initial weights")):
            if not self.has_linear_path:
                return MLPClassifier(Head(encoder.dim, (), num_classes, layer_norm=False), encoder)
            num_rows = self._num_rows or len(public_inputs if fit_inputs is None else fit_inputs)
            sample, rates = _profile(features)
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
        metadata = read_metadata(folder)
        encoder = TableEncoder.load(metadata.values)
        sizes = metadata.values["hidden_sizes"], len(metadata.class_names)
        weights = read_weights(folder)
        if metadata.values.get("has_linear_path"):  # Linear models and those of 0.9.0 have none.
            return MLPClassifier(TableNetwork.restore(encoder, *sizes, weights), encoder)
        build = partial(Head, encoder.dim, *sizes, layer_norm=False)
        return MLPClassifier(restore_module(build, weights), encoder)


def _encode_public(rows: Any) -> tuple[TableEncoder, Float32Array | TableFeatures]:
    """Fit the encoder to public rows, and return it with their features, (num_rows, dim)."""
    known = _PUBLIC_ROWS.get(rows)
    if known is None:
        encoder = TableEncoder.fit(rows)
        known = _PUBLIC_ROWS[rows] = encoder, encoder.encode(rows)
    return known


def _profile(features: Float32Array | TableFeatures) -> tuple[Float32Array, Float64Array]:
    """Return the features of some public rows, and the fraction of all in which each is not zero.

    The shapes are (num_rows, dim) and (dim,). Without rows, every feature could occur.
    """
    count = len(features)
    sample = features[np.linspace(0, count, min(count, MAX_PROFILED_ROWS), False, dtype=np.int64)]
    if not count:
        return sample, np.ones(features.shape[1])
    counts = [np.count_nonzero(features[rows], axis=0) for rows in row_blocks(count)]
    return sample, np.sum(counts, axis=0) / count


@dataclass(frozen=True)
class MLPClassifier(FeatureClassifier):
    """A fitted table encoder with a trainable head."""

    encoder: TableEncoder

    def embed(self, samples: Any) -> Float32Array | LazyRows:
        """Standardize, impute and one-hot encode table rows."""
        known = _PUBLIC_ROWS.get(samples) if isinstance(samples, TableRows | Arrays) else None
        if known is None or known[0] != self.encoder:
            return self.encoder.encode(samples)
        _, features = known  # The caller may edit an array, so it gets a copy.
        return features.copy() if isinstance(features, np.ndarray) else features

    def export_spec(self) -> ExportSpec:
        """Return the ONNX export specification, which includes the preprocessing."""
        rows = self.encoder.probe_rows()
        lines = ["inputs = {}"]
        if rows.numeric:
            lines.append(f"# Columns, NaN if missing: {rows.numeric}")
            fields = rows.data_schema.fields if rows.data_schema else ()
            if dates := [column.name for column in fields if column.kind == "date"]:
                lines.append(f"# Dates, in days since 1970-01-01: {dates}")
            for name, numbers in zip(rows.numeric, self.encoder.stand_ins, strict=True):
                if numbers:
                    lines.append(f"# In {name!r}, pass these numbers for special values: {numbers}")
            lines.append(f'inputs["numbers"] = np.zeros((1, {len(rows.numeric)}))')
        if example := [""] * len(self.encoder.categories):  # A real category could be private.
            lines.append(f'# Columns, "" if missing: {list(rows.categorical)}')
            lines.append(f'inputs["categories"] = np.array([{example}], object)')
        return ExportSpec(
            module=self.module,
            example_inputs={"vectors": torch.zeros(2, self.encoder.dim)},
            input_description="unscaled table rows",
            snippet="\n".join(lines),
            probe_texts=rows,
            preprocessor=self.encoder.to_onnx,
            metadata={SPEC_KEY: json.dumps(asdict(self.encoder.spec))},
        )

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the weights, preprocessing, class names and a model card."""
        values = {"hidden_sizes": self.module.hidden_sizes, **self.encoder.model_dump()}
        weights = self.module.state_dict()
        if isinstance(self.module, TableNetwork):
            values["has_linear_path"] = True
            weights = self.module.saved_weights()
        save_classifier(self, folder, class_names, "mlp", weights, **values)
