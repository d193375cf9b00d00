"""The peak memory of a classification run.

The main process keeps the dataset, the transfer set and the test predictions. Each model adds its
samples, features, outputs and weights while it is trained. The clients' replies wait on disk.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from statistics import fmean

from fedkd.app.forecast import sizes
from fedkd.app.forecast.models import Workload, embedding_dim, model_demands
from fedkd.app.forecast.peak import PeakMemory
from fedkd.app.forecast.sizes import (
    CHARACTER_BYTES,
    FEATURE_BYTES,
    FLOAT_BYTES,
    OUTPUT_BYTES,
    SAMPLE_BYTES,
    Demand,
)
from fedkd.app.scenario.config import Scenario
from fedkd.app.tasks.classification.supervised import LINEAR_MODEL, has_linear_rival
from fedkd.config import client_key_path
from fedkd.data.federation import Federation
from fedkd.data.types.base import Inputs
from fedkd.data.types.image import Images
from fedkd.data.types.table import TableRows
from fedkd.metrics import bootstrap
from fedkd.models import ModelConfig, parse_model, parse_teachers
from fedkd.models.bow.ngrams import MAX_CACHED_NGRAMS
from fedkd.models.tabular.preprocessing import TableEncoder
from fedkd.models.vision.classifier import MAX_DECODED_BYTES

MAX_MEASURED_SAMPLES = 2000
NGRAM_CACHE_BYTES = 3 * FEATURE_BYTES * MAX_CACHED_NGRAMS  # of tokens, common n-grams and TF-IDF
PREPARED_COPIES = 3  # of the dataset: as read, as partitioned, and pooled for the checks
TRANSFER_KEY = "data.transfer.max_samples"


def forecast_memory(scenario: Scenario, federation: Federation) -> PeakMemory:
    """Forecast the peak of one seed, or in a deployment that of the server.

    Args:
        scenario: The run.
        federation: Its data. Synthetic and augmented samples need not have been drawn yet.
    """
    run = _Run(scenario, federation)
    preparing = PeakMemory([run.dataset(PREPARED_COPIES)])
    training = PeakMemory.of(scenario, [*run.resident()], [*run.tasks()])
    return max(preparing, training, key=lambda stage: stage.num_bytes)


@dataclass(frozen=True)
class _Run:
    scenario: Scenario
    data: Federation

    def dataset(self, copies: int) -> Demand:
        """Return the memory of all clients' training and test samples."""
        count = sum(len(client.train) + len(client.test) for client in self.data.clients)
        return Demand(f"{count:,} samples", "data.max_samples", copies * count * self._sample_bytes)

    def resident(self) -> Iterator[Demand]:
        """Yield what the main process keeps, or frees without returning it to the system."""
        num_classes = len(self.data.class_names)
        num_test = sum(len(client.test) for client in self.data.clients)
        yield self.dataset(1)
        count = self._num_queries
        num_bytes = count * (self._sample_bytes + OUTPUT_BYTES * num_classes)
        yield Demand(f"{count:,} transfer samples", self._transfer_key, num_bytes)

        num_outputs = (len(self.scenario.method) * num_test + num_classes) * num_classes
        num_weights = min(num_test * bootstrap.NUM_RESAMPLES, bootstrap.MAX_FLOATS)
        num_bytes = OUTPUT_BYTES * num_outputs + FLOAT_BYTES * num_weights
        cause = f"scoring {num_test:,} test samples × {num_classes:,} classes"
        yield Demand(cause, "data.source", num_bytes)

        if "bow" in (self.scenario.teacher.model, self.scenario.student.model):
            num_characters = self._width * (self._num_private + num_test + self._num_queries)
            num_bytes = min(CHARACTER_BYTES * num_characters, NGRAM_CACHE_BYTES)
            yield Demand("cached n-grams", "data.max_samples", num_bytes)

    def tasks(self) -> Iterator[list[Demand]]:
        """Yield the demands of each model that this machine trains."""
        scenario = self.scenario
        student = parse_model(scenario.student, "student")
        for _ in scenario.method:
            yield self._student(student, self._num_queries, self._transfer_key)
        if scenario.run.backend == "remote":
            return
        if scenario.plan.trains_baselines and scenario.data.has_test_set:
            yield self._student(student, self._num_private, "run.baselines")
            if has_linear_rival(scenario.student, self.data.transfer):
                linear = parse_model(LINEAR_MODEL, "student")
                yield self._student(linear, self._num_private, "run.baselines")
        names = [client.name for client in self.data.clients]
        for index, teacher in enumerate(parse_teachers(scenario.teacher, names)):
            yield [*self._teacher(teacher, index)]

    def _student(self, model: ModelConfig, count: int, key: str) -> list[Demand]:
        parts = [part._replace(key=f"student.{part.key}") for part in self._model(model, count)]
        return [self._features(model, count, key), *parts]

    def _teacher(self, model: ModelConfig, index: int) -> Iterator[Demand]:
        client = self.data.clients[index]
        table = self.scenario.teacher
        yield self._features(model, len(client.train), "data.max_samples")
        yield self._features(model, self._num_queries, self._transfer_key)
        for part in self._model(model, len(client.train) + self._num_queries):
            keys = (part.key, "model")
            key = client_key_path("teacher", table, table.override, keys, (index, client.name))
            yield part._replace(key=key)

    def _model(self, model: ModelConfig, count: int) -> Iterator[Demand]:
        work = Workload(self._examples, self._width, count, len(self.data.class_names))
        return model_demands(model, work)

    def _features(self, model: ModelConfig, count: int, key: str) -> Demand:
        """Return the memory of a task's own copy of its samples, their features and outputs."""
        examples = self._examples
        if model.has_frozen_encoder:
            features: float = count * FEATURE_BYTES * embedding_dim(model)
        elif isinstance(examples, Images):
            features = min(count * self._width, MAX_DECODED_BYTES)
        elif isinstance(examples, TableRows):
            features = count * _row_feature_bytes(model, len(examples.columns), self._width)
        else:
            features = count * CHARACTER_BYTES * self._width
        others = self._sample_bytes + OUTPUT_BYTES * len(self.data.class_names)
        return Demand(f"training on {count:,} samples", key, features + count * others)

    @cached_property
    def _num_private(self) -> int:
        return sum(len(client.train) for client in self.data.clients)

    @property
    def _num_augmented(self) -> int:
        return self.scenario.plan.data.transfer.num_augmented or 0

    @property
    def _num_queries(self) -> int:
        sampling = self.scenario.plan.sampling
        num_real = len(self.data.transfer) - self.data.num_augmented
        return (sampling.num_samples if sampling else num_real) + self._num_augmented

    @property
    def _transfer_key(self) -> str:
        is_mostly_augmented = 2 * self._num_augmented > self._num_queries
        return "data.transfer.num_augmented" if is_mostly_augmented else TRANSFER_KEY

    @cached_property
    def _examples(self) -> Inputs:
        """Evenly spaced samples of all clients, or else of the transfer set."""
        parts = [client.train.inputs for client in self.data.clients if len(client.train)]
        first, *others = parts or [self.data.transfer.inputs]
        step = 1 + (self._num_private or len(first)) // MAX_MEASURED_SAMPLES
        return first[::step].concat([part[::step] for part in others])

    @cached_property
    def _width(self) -> float:
        """The number of features of a row, values of an image or characters of a text."""
        examples = self._examples
        if isinstance(examples, TableRows):
            return TableEncoder.fit(examples).dim
        if isinstance(examples, Images) and examples:
            return math.prod(examples.typical_shape(sizes.AUGMENTED_IMAGE_SIZE))
        texts = examples.as_text()
        return fmean(map(len, texts)) if texts else sizes.TYPICAL_WIDTH

    @cached_property
    def _sample_bytes(self) -> float:
        """The size of a sample as it is read. Images stay in their files."""
        examples = self._examples
        if isinstance(examples, TableRows):
            return SAMPLE_BYTES + FEATURE_BYTES * len(examples.columns)
        return SAMPLE_BYTES + (0 if isinstance(examples, Images) else self._width)


def _row_feature_bytes(model: ModelConfig, num_columns: int, width: float) -> float:
    """Return the size of a row's ``width`` features, for a model with these settings."""
    # Each float64 value comes with its index, or with its float32 original.
    expanded = (FEATURE_BYTES + FLOAT_BYTES) * model.num_stored_features(num_columns, width)
    return FEATURE_BYTES * num_columns + expanded
