"""A client's own model, which the steps of an algorithm train and query from round to round."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import ArrayLike
from torch import Tensor, nn
from torch.nn import functional

from fedkd._utils.arrays import Float32Array, Float64Array, Int64Array
from fedkd._utils.seeds import derive_seed
from fedkd.data.types.spec import InputSpec
from fedkd.errors import ArgumentError
from fedkd.models.base import Classifier, TrainableModel
from fedkd.models.classifier import load_classifier
from fedkd.models.head import output_layer
from fedkd.models.inputs import take_rows
from fedkd.models.serialization import README_FILE
from fedkd.models.training import embeddings, trainer
from fedkd.models.training.divergence import check_divergence
from fedkd.models.training.feature_hooks import FeatureDistillationWrapper
from fedkd.pipeline.local_data import LocalData


@dataclass(frozen=True)
class Batch:
    """A minibatch as passed to an auxiliary loss, on the model's device.

    Attributes:
        logits: The model's outputs, shape (batch_size, num_classes).
        labels: The class indices, shape (batch_size,).
        features: The inputs of the output layer, shape (batch_size, dim). A linear bag of words
            has none, so ``dim`` is 0.
    """

    logits: Tensor
    labels: Tensor
    features: Tensor


@dataclass(frozen=True, eq=False)
class ClientModel:
    """A client's own model, which a step gets as ``site.model``.

    It never sees the words and categories of too few people, or any held-out sample.

    Attributes:
        settings: The client's ``[teacher]`` table.
        data: Its private samples.
        class_names: The classes, in the order of the logits.
        folder: Where an earlier step has saved the model. If none has, it starts untrained.
        seed: Seed for new weights, batches and dropout. Each training call draws other ones.
        queries: The transfer set, which then determines the preprocessing, or no samples.
        cache_dir: Directory for the features of frozen encoders.
    """

    settings: TrainableModel
    data: LocalData
    class_names: Sequence[str]
    folder: Path
    seed: int
    queries: Sequence[Any] = ()
    cache_dir: Path | None = None
    _calls: Iterator[int] = field(default_factory=count, init=False, repr=False)

    @cached_property
    def classifier(self) -> Classifier:
        """The featurizer and the PyTorch ``module``."""
        if self.folder.is_dir():
            return load_classifier(self.folder, self.cache_dir)
        return self.settings.build(
            len(self.class_names),
            seed=self.seed,
            public_inputs=self.queries or self._inputs,
            fit_inputs=self._inputs,
            cache_dir=self.cache_dir,
        )

    @property
    def labels(self) -> Int64Array:
        """The class indices of the training samples, shape (num_samples,)."""
        return self.data.training_labels

    def train(self, epochs: int, added_loss: Callable[[Batch], Tensor] | None = None) -> None:
        """Train on the private samples with cross-entropy, plus any ``added_loss`` of a batch.

        Args:
            epochs: Number of passes over the samples.
            added_loss: Maps a :class:`Batch` to a differentiable scalar. It is called once for each
                training batch, and at no other time.

        Raises:
            ModelError: If the weights become NaN, except at a deployed client.
        """
        classifier = self.classifier
        num_classes = classifier.num_classes
        labels = torch.from_numpy(self.labels)
        if added_loss and output_layer(classifier.module) is not None:
            classifier = FeatureDistillationWrapper(classifier, nn.Identity())

        def loss(outputs: Tensor, indices: Tensor) -> Tensor:
            y_true = take_rows(labels, indices, outputs.device)
            batch = Batch(outputs[:, :num_classes], y_true, outputs[:, num_classes:])
            cross_entropy = functional.cross_entropy(batch.logits, y_true)
            return cross_entropy + _checked(added_loss(batch)) if added_loss else cross_entropy

        head_loss = trainer.hard_label_loss(self.labels)
        self._fit(classifier, self._inputs, loss, epochs, head_loss=head_loss)

    def distill(self, queries: Sequence[Any], probs: ArrayLike, epochs: int) -> None:
        """Train on soft labels with cross-entropy.

        Args:
            queries: Samples such as ``site.queries[rows]``. If there are none, nothing changes.
            probs: Their soft labels, shape (len(queries), num_classes).
            epochs: The number of passes over them.

        Raises:
            ArgumentError: If ``probs`` has another shape, or negative values as logits do.
        """
        targets = np.asarray(probs, np.float32).copy()
        shape = (len(queries), len(self.class_names))
        if targets.shape != shape:
            message = f"$key must have the shape {shape}, got $value."
            raise ArgumentError(message, key="probs", value=targets.shape)
        if (targets < 0).any():
            message = "$key must hold probabilities, but contains $value."
            hint = "Apply softmax to logits, and clip rounding errors at 0."
            raise ArgumentError(message, key="probs", value=float(targets.min()), hint=hint)
        loss = trainer.soft_label_loss(targets)
        self._fit(self.classifier, queries, loss, epochs, head_loss=loss)

    def logits(self, inputs: Sequence[Any] | None = None) -> Float64Array:
        """Predict ``inputs``, or else the training samples, shape (num_samples, num_classes)."""
        logits = trainer.predict_logits(self.classifier, self._inputs if inputs is None else inputs)
        check_divergence(has_finite_outputs=not np.isnan(logits).any())
        return np.nan_to_num(logits, posinf=0, neginf=0)  # A deployed client hides its failure.

    def embeddings(self, inputs: Sequence[Any] | None = None) -> Float32Array:
        """Like ``logits``, but return the inputs of the output layer, shape (num_samples, dim)."""
        return embeddings.embed(self.classifier, self._inputs if inputs is None else inputs)

    def save(self, folder: Path) -> None:
        """Save to ``folder`` for ``fedkd.load_student``, as the runtime does after each step."""
        self.classifier.save(folder, self.class_names)
        InputSpec.of(self.data.inputs).save(folder)
        (folder / README_FILE).unlink(missing_ok=True)  # The card describes a shareable student.

    @cached_property
    def _inputs(self) -> Any:
        return self.data.training_inputs(self.settings)

    def _fit(
        self,
        classifier: Classifier,
        samples: Sequence[Any],
        loss: trainer.LossFunction,
        epochs: int,
        *,
        head_loss: trainer.LossFunction,
    ) -> None:
        """Minimize ``loss``, after fitting a pretrained network's new head with ``head_loss``."""
        num_steps = epochs * math.ceil(len(samples) / self.settings.batch_size)
        if num_steps <= 0:
            return
        call = next(self._calls)
        seed = derive_seed(self.seed, "", call, "training call") if call else self.seed
        settings = self.settings.with_sgd().with_steps(num_steps)
        inputs = trainer.as_inputs(classifier, samples)
        trainer.fit_new_head(self.classifier, inputs, head_loss, settings, seed=seed)
        trainer.fit_steps(classifier, inputs, loss, settings, seed=seed)


def _checked(added_loss: Tensor | float) -> Tensor:
    """Return an added loss as a scalar, or raise ``ArgumentError`` if it cannot be minimized."""
    loss = torch.as_tensor(added_loss)
    if loss.numel() != 1:
        message = "$key must return a scalar, such as a mean, but its shape is $value."
        raise ArgumentError(message, key="added_loss", value=tuple(loss.shape))
    if torch.is_grad_enabled() and not loss.requires_grad and loss != 0:  # Zero skips a batch.
        raise ArgumentError(
            "$key has no gradient, so it would have no effect.",
            key="added_loss",
            code="no_gradient",
            hint="Avoid `.item()`, `.detach()` and NumPy. A loss on `batch.features` needs a model "
            "with a hidden layer.",
        )
    return loss.squeeze()
