"""What an algorithm's step sees on a client: its site, or one record at a time."""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.data.types.base import Inputs
from fedkd.federation.facts import Facts
from fedkd.models.base import Classifier, ModelConfig, TrainableModel

if TYPE_CHECKING:
    from fedkd.models.decoded import DecodedStudent
    from fedkd.pipeline.client_model import ClientModel
    from fedkd.pipeline.local_data import LocalData


@dataclass(frozen=True)
class ReceivedStudent:
    """The global student, as a client's step receives it from the server.

    The server is untrusted, so it sends only weights. The client checks them, and builds the
    architecture itself from the job that it approved.

    Attributes:
        settings: The student's settings in the approved job.
        sha256: The hash of its weights.
    """

    settings: TrainableModel
    sha256: str
    _folder: Path
    _cache_dir: Path
    _scope: ExitStack | None = None
    _teacher: ModelConfig | None = None
    _is_simulated: bool = False

    def load(self) -> Classifier:
        """Return a new copy, which the step may train. It is on its device until the step ends."""
        from fedkd.models.hardware import keep_on_device  # noqa: PLC0415
        from fedkd.models.saved_classifier import (  # noqa: PLC0415  # imports PyTorch
            load_for_training,
        )

        if self._decoded:
            classifier = self._decoded.copy()
        else:
            classifier = load_for_training(self._folder, self.settings, self._cache_dir)
        if self._scope is not None:
            self._scope.enter_context(keep_on_device(classifier))
        return self._teacher.limit_batches(classifier) if self._teacher else classifier

    def logits(self, inputs: Inputs) -> Float64Array:
        """Return the logits of any ``inputs``, shape (num_samples, num_classes).

        Simulated clients compute those of ``site.queries`` once, if the features are frozen.
        """
        from fedkd.models.training.trainer import predict_logits  # noqa: PLC0415  # imports PyTorch

        if self._decoded:
            return self._decoded.logits(inputs)
        return predict_logits(self._classifier, inputs)

    @cached_property
    def _decoded(self) -> DecodedStudent | None:
        """The student that this process's clients share. A deployed one checks its own files."""
        from fedkd.models import decoded  # noqa: PLC0415  # imports PyTorch

        if not (self._is_simulated and decoded.has_frozen_features(self.settings)):
            return None
        return decoded.decode_student(self._folder, self.sha256, self.settings, self._cache_dir)

    @cached_property
    def _classifier(self) -> Classifier:
        return self.load()


@dataclass(frozen=True)
class Record:
    """One private sample, which a step that releases ``ClippedSums`` gets in place of a ``Site``.

    The runtime calls such a step once per sample, and clips the results before it sums them. That
    bounds each sample's influence, as differential privacy requires.

    Attributes:
        inputs: One private sample, as inputs of length 1.
        label: Its class index.
        facts: The job's public sizes and schema.
        embedding: If the step ``reads_embeddings``, the layer-normalized output of the job's frozen
            encoder for this sample, shape (dim,).
    """

    inputs: Inputs
    label: int
    facts: Facts
    embedding: Float64Array = field(default_factory=lambda: np.empty(0))


class Site(Protocol):
    """A step's view of the client that it runs on: private data, own model and storage.

    It is the first argument of a step's function, unless the step gets a :class:`Record` or a
    ``Teacher``. It has no access to messages or to the client's privacy policy.

    Nor does it get its client's position. A step could use that to select from a shared input,
    which would defeat secure aggregation just as inputs that are ``per_client`` do.
    """

    @property
    def facts(self) -> Facts:
        """The job's public sizes and schema."""

    @property
    def data(self) -> LocalData:
        """The private samples."""

    @property
    def queries(self) -> Inputs:
        """The queries that the step's ``Predictions`` cover, or else all of them."""

    @property
    def teacher(self) -> ModelConfig:
        """The settings of the client's own model."""

    @property
    def model(self) -> ClientModel:
        """In a step that ``keeps_state``, the client's own model as the last such step left it."""

    @property
    def share(self) -> float:
        """In a ``weighted`` step, the client's fraction of the samples of all who take it."""

    @property
    def state_dir(self) -> Path:
        """In a step that ``keeps_state``, a private directory with the last such step's files.

        If the step is interrupted, it starts again from the same files.
        """

    @property
    def cache_dir(self) -> Path:
        """A private directory for the features of frozen encoders."""

    @property
    def public_cache_dir(self) -> Path:
        """Like ``cache_dir``, for the queries.

        If they shared a cache with the private samples, the time of a step could tell the server
        whether one of its queries is among those.
        """

    def seed(self, purpose: str, *, secret: bool = False) -> int:
        """Derive a seed for this run, client, round and ``purpose``, which the server can too.

        With ``secret``, a deployed client instead draws it at random, and keeps it for a resumed
        run. A simulation stays reproducible.
        """

    def cached(self, key: str, compute: Callable[[], Float64Array]) -> Float64Array:
        """Return the array that the client has stored under ``key``, or ``compute`` and store it.

        The array stays private. It may depend only on the client's data and on ``key``, because
        later steps reuse it.
        """

    def log(self, error: Exception) -> None:
        """Record an error for the client's operator, without telling the server."""
