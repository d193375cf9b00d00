"""A client's own model, which the steps of an algorithm train and query from round to round."""

import math
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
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
from fedkd._utils.files import read_arrays, write_arrays
from fedkd._utils.seeds import derive_seed, make_rng
from fedkd.data.types.base import Inputs
from fedkd.data.types.spec import InputSpec
from fedkd.errors import ArgumentError, ModelError
from fedkd.models.base import Classifier, TrainableModel
from fedkd.models.bow.sparse_layer import SparseEmbeddingBag
from fedkd.models.determinism import fork_rng
from fedkd.models.device import module_device
from fedkd.models.featurized import ModelInputs, eval_batches, prefetch, take_rows, training_batches
from fedkd.models.hardware import autocast_to, keep_on_device, use_hardware
from fedkd.models.head import capture_inputs, output_layer, pool_features
from fedkd.models.module_snapshots import load_snapshot
from fedkd.models.modules.model import FactoryClassifier, LinearHeadClassifier, ModuleModel
from fedkd.models.prediction_head import HeadWeights, swap_head
from fedkd.models.saved_classifier import load_for_training
from fedkd.models.serialization import README_FILE
from fedkd.models.training import embeddings, trainer
from fedkd.models.training.divergence import check_divergence
from fedkd.models.training.feature_hooks import FeatureDistillationWrapper
from fedkd.models.wrappers import classifier_option
from fedkd.pipeline.batches import Batch, InputBatch
from fedkd.pipeline.local_data import LocalData

# The output layer to go on training with, if the saved model predicts with another one
TRAINING_HEAD_FILE = "training_head.npz"


@dataclass(eq=False)
class ClientModel:
    """A client's own model, which a step gets as ``site.model``.

    Train it with :meth:`train` and :meth:`distill`, or in your own loop with :attr:`module`,
    :meth:`batches` and :meth:`forward`. The runtime saves it when the step ends. It never sees the
    words and categories of too few people, or any held-out sample.

    Attributes:
        settings: The client's ``[teacher]`` table.
        data: Its private samples.
        class_names: The classes, in the order of the logits.
        folder: Where an earlier step has saved the model. If none has, it starts untrained.
        seed: Seed for new weights, batches and dropout. Each training call draws other ones.
        queries: The transfer set, which then determines the preprocessing, or no samples.
        cache_dir: Directory for the features of frozen encoders.
        scope: Stays open until the step ends. Until then, the model is on ``run.device``, and the
            run's other hardware settings apply to your loop.
        simulation_id: Identifies a simulated run, whose steps pass on your own module more cheaply.
        is_module_used: Whether the step has had :attr:`module`, and so may have trained it itself.

    Example:
        >>> def step(site):
        ...     model = site.model
        ...     optimizer = torch.optim.SGD(model.module.parameters(), lr=0.01)
        ...     for batch in model.batches():
        ...         logits, features = model.forward(batch)
        ...         optimizer.zero_grad()
        ...         functional.cross_entropy(logits, batch.labels).backward()
        ...         optimizer.step()
    """

    settings: TrainableModel
    data: LocalData
    class_names: Sequence[str]
    folder: Path
    seed: int
    queries: Sequence[Any] = ()
    cache_dir: Path | None = None
    scope: ExitStack | None = None
    simulation_id: Hashable = None
    is_module_used: bool = field(default=False, init=False)
    _has_own_loop: bool = field(default=False, init=False, repr=False)
    _prediction_head: HeadWeights | None = field(default=None, init=False, repr=False)
    _calls: Iterator[int] = field(default_factory=count, init=False, repr=False)

    @cached_property
    def classifier(self) -> Classifier:
        """The featurizer and the PyTorch ``module``."""
        classifier = self._load() if self.folder.is_dir() else self._build()
        if self.scope is not None:
            self.scope.enter_context(keep_on_device(classifier))
        return classifier

    @property
    def labels(self) -> Int64Array:
        """The class indices of the training samples, shape (num_samples,)."""
        return self.data.training_labels

    @property
    def module(self) -> nn.Module:
        """The PyTorch module, to be changed in place. In each step, it starts in training mode."""
        self.is_module_used = True
        self._prepare_own_loop()
        return self.classifier.module

    @property
    def head(self) -> nn.Linear:
        """The module's linear output layer, which maps the penultimate features to the logits."""
        self._prepare_own_loop()
        return embeddings.last_layer(self.classifier)

    @property
    def device(self) -> torch.device:
        """The device of the module and of its batches."""
        return module_device(self.classifier.module)

    def batches(
        self,
        samples: Any = None,
        *,
        batch_size: int | None = None,
        shuffle: bool = True,
        drop_last: bool = False,
    ) -> Iterator[InputBatch]:
        """Yield one epoch of minibatches, like a ``DataLoader``.

        Args:
            samples: By default, the private training samples. Otherwise, ``site.queries`` or any
                list, array or DataFrame of samples like the private ones. These have no labels.
            batch_size: The number of samples per batch, by default ``teacher.batch_size``.
            shuffle: Whether to draw a new, reproducible order.
            drop_last: Whether to leave out an incomplete batch.

        Raises:
            ValueError: If ``batch_size`` is not positive.
        """
        size = self.settings.samples_per_step if batch_size is None else batch_size
        if size < 1:
            raise ArgumentError("$key must be positive, got $value.", key="batch_size", value=size)
        dataset = self._featurize(samples)
        labels = self.labels if samples is None else None
        rows = np.arange(len(dataset))
        if shuffle:
            rng = make_rng(self.seed, "", next(self._calls), "own batches")
            batches = training_batches(rows, dataset.lengths, size, rng)
        else:
            batches = eval_batches(rows, None, size)
        device = self.device
        for indices in prefetch(dataset, batches):
            if len(indices) == size or not drop_last:
                yield InputBatch(indices, dataset, labels, self.module, device)

    def forward(self, batch: InputBatch | Tensor) -> tuple[Tensor, Tensor]:
        """Call the module in its current mode, and return logits and features with gradients.

        Args:
            batch: One of :meth:`batches`, or a tensor like its ``inputs``, such as augmented or
                generated samples, shape (batch_size, ...).

        Returns:
            The logits, shape (batch_size, num_classes), and the inputs of :attr:`head`, shape
            (batch_size, dim). A linear bag of words has no such layer, so its ``dim`` is 0.
        """
        module = self.module
        layer = self._output_layer
        with ExitStack() as stack:
            # Your loop has no gradient scaler, which float16 would need.
            if classifier_option(self.classifier, "precision") in ("float16", "bfloat16"):
                stack.enter_context(autocast_to("bfloat16", self.device))
            captured = [] if layer is None else stack.enter_context(capture_inputs(layer))
            if isinstance(batch, InputBatch):
                logits = self.classifier.logits(batch.dataset, batch.indices)
                captured = [pool_features(x, batch.dataset, batch.indices) for x in captured]
            else:
                output = module(batch)
                logits = getattr(output, "logits", output)
        features = captured[-1] if captured else logits[:, :0]
        return logits.float(), features.float()

    def predict_with(self, weight: ArrayLike, bias: ArrayLike) -> None:
        """Make the saved model predict with another linear layer, such as ``nearest_prototype``.

        This holds for all scores and for ``fedkd.load_student``, until a step calls it again.
        Within steps, the model keeps its own :attr:`head`, so training is not affected.

        Args:
            weight: The weights of the penultimate features, shape (num_classes, dim).
            bias: The intercepts, shape (num_classes,).

        Raises:
            ValueError: If an argument has another shape, or is not finite.
            ModelError: If the module does not end in a linear layer with a bias.
        """
        classifier = self.classifier
        layer = embeddings.last_layer(classifier)
        is_own = isinstance(classifier, FactoryClassifier)
        ends_in_layer = isinstance(classifier, LinearHeadClassifier) or not is_own
        if not ends_in_layer or layer.bias is None:
            raise ModelError(
                "The algorithm replaces the output layer of the $key, which has no suitable one.",
                key="teacher",
                code="no_linear_head",
                hint="Return the outputs of a trainable float32 `nn.Linear` that has a bias.",
            )
        head = HeadWeights(np.array(weight, np.float64), np.array(bias, np.float64))
        for name, values in head._asdict().items():
            shape = tuple(layer.get_parameter(name).shape)
            if values.shape != shape or not np.isfinite(values).all():
                message = f"$key must be finite and have the shape {shape}. Its shape is $value."
                raise ArgumentError(message, key=name, value=values.shape)
        self._prediction_head = head

    def train(self, epochs: int, added_loss: Callable[[Batch], Tensor] | None = None) -> None:
        """Train on the private samples with cross-entropy, plus any ``added_loss`` of a batch.

        Each call starts AdamW anew, with a decaying learning rate.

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
        self._fit(classifier, None, loss, epochs, head_loss=head_loss)

    def distill(self, queries: Any, probs: ArrayLike, epochs: int) -> None:
        """Train on soft labels with cross-entropy.

        Args:
            queries: Samples such as ``site.queries[rows]``, or an array of generated ones. If there
                are none, nothing changes.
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

    def logits(self, inputs: Any = None) -> Float64Array:
        """Predict ``inputs``, or else the training samples, shape (num_samples, num_classes)."""
        with self._outside_own_loop():
            logits = trainer.predict_logits(self.classifier, self._featurize(inputs))
        check_divergence(has_finite_outputs=not np.isnan(logits).any())
        return np.nan_to_num(logits, posinf=0, neginf=0)  # A deployed client hides its failure.

    def embeddings(self, inputs: Any = None) -> Float32Array:
        """Like ``logits``, but return the inputs of the output layer, shape (num_samples, dim)."""
        with self._outside_own_loop():
            features = embeddings.embed(self.classifier, self._featurize(inputs))
        check_divergence(has_finite_outputs=not np.isnan(features).any())
        return np.nan_to_num(features, posinf=0, neginf=0)

    def save(self, folder: Path) -> None:
        """Save to ``folder`` for ``fedkd.load_student``, as the runtime does after each step."""
        classifier = self.classifier
        with self._outside_own_loop(), ExitStack() as undo:
            if self._prediction_head is not None:
                layer = embeddings.last_layer(classifier)
                training_head = swap_head(layer, self._prediction_head)
                undo.callback(swap_head, layer, training_head)
                write_arrays(folder / TRAINING_HEAD_FILE, training_head._asdict())
            if isinstance(classifier, FactoryClassifier) and self._uses_snapshots:
                classifier.save(folder, self.class_names, is_snapshot=True)
            else:
                classifier.save(folder, self.class_names)
        InputSpec.of(self.data.inputs).save(folder)
        (folder / README_FILE).unlink(missing_ok=True)  # The card describes a shareable student.

    @cached_property
    def _inputs(self) -> Any:
        return self.data.training_inputs(self.settings)

    @cached_property
    def _private_dataset(self) -> ModelInputs:
        return trainer.as_inputs(self.classifier, self._inputs)

    @cached_property
    def _output_layer(self) -> nn.Linear | None:
        return output_layer(self.classifier.module)

    def _featurize(self, samples: Any) -> ModelInputs:
        """Preprocess any samples for the module, or the private ones for None."""
        if samples is None:
            return self._private_dataset
        if not isinstance(samples, Inputs | ModelInputs):
            samples = InputSpec.of(self.data.inputs).read(samples, "samples")
        return trainer.as_inputs(self.classifier, samples)

    @property
    def _uses_snapshots(self) -> bool:
        """Whether this is a later step of a simulation, with the user's own module."""
        is_own = isinstance(self.settings, ModuleModel)
        return is_own and self.simulation_id is not None and self.folder.is_dir()

    def _build(self) -> Classifier:
        return self.settings.build(
            len(self.class_names),
            seed=self.seed,
            public_inputs=self.queries or self._inputs,
            fit_inputs=self._inputs,
            cache_dir=self.cache_dir,
        )

    def _load(self) -> Classifier:
        if self._uses_snapshots:
            classifier: Classifier = load_snapshot(self.folder, self.simulation_id)
        else:
            classifier = load_for_training(self.folder, self.settings, self.cache_dir)
        file = self.folder / TRAINING_HEAD_FILE
        if file.is_file():
            arrays: dict[str, Any] = read_arrays(file)
            self._prediction_head = swap_head(
                embeddings.last_layer(classifier), HeadWeights(**arrays)
            )
        return classifier

    def _prepare_own_loop(self) -> None:
        """Make the module behave like any other, without the help of fedkd's trainer."""
        if self._has_own_loop:
            return
        self._has_own_loop = True
        module = self.classifier.module
        module.train()
        _set_sparse_gradients(module, enabled=True)
        if classifier_option(self.classifier, "precision"):
            for weight in module.parameters():
                if weight.requires_grad:  # Small updates vanish in half precision.
                    weight.data = weight.data.float()
        if self._output_layer is not None:  # A later `train` must not overwrite the loop's head.
            vars(self._output_layer).pop("needs_probe", None)
        if self.scope is not None:
            self.scope.enter_context(use_hardware(module, "model.batch_size"))
            if self.device.type != "cpu":  # The step has only seeded the CPU's generator.
                self.scope.enter_context(fork_rng(int(torch.randint(2**62, ())), self.device))

    @contextmanager
    def _outside_own_loop(self) -> Iterator[None]:
        """Let fedkd use the module, and then return it to the user's loop as that has left it."""
        if not self._has_own_loop:
            yield
            return
        module = self.classifier.module
        modes = {layer: layer.training for layer in module.modules()}
        _set_sparse_gradients(module, enabled=False)
        try:
            yield
        finally:
            _set_sparse_gradients(module, enabled=True)
            module.train(modes[module])  # An overridden `train` may do more than set the flags.
            for layer, is_training in modes.items():
                layer.training = is_training

    def _fit(
        self,
        classifier: Classifier,
        samples: Any,
        loss: trainer.LossFunction,
        epochs: int,
        *,
        head_loss: trainer.LossFunction,
    ) -> None:
        """Minimize ``loss``, after fitting a pretrained network's new head with ``head_loss``."""
        num_samples = len(self.labels if samples is None else samples)
        num_steps = epochs * math.ceil(num_samples / self.settings.samples_per_step)
        if num_steps <= 0:
            return
        call = next(self._calls)
        seed = derive_seed(self.seed, "", call, "training call") if call else self.seed
        settings = self.settings.with_sgd().with_steps(num_steps)
        inputs = self._featurize(samples)
        groups = self.data.training_groups if samples is None else ()
        with self._outside_own_loop():
            trainer.fit_new_head(
                self.classifier, inputs, head_loss, settings, seed=seed, groups=groups
            )
            trainer.fit_steps(classifier, inputs, loss, settings, seed=seed)


def _set_sparse_gradients(module: nn.Module, *, enabled: bool) -> None:
    """Switch a bag of words between autograd and the sparse updates of fedkd's own optimizer."""
    if isinstance(module, SparseEmbeddingBag):
        module.reset_state()
        for weight in module.parameters(recurse=False):
            weight.requires_grad_(enabled)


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
