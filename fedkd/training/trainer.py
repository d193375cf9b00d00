"""Training and prediction loops shared by teachers and students."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.progress import Progress
from fedkd._utils.seeds import derive_seed, make_rng
from fedkd.errors import ModelError, Notice
from fedkd.models.base import Classifier, Precision, StepConfig, TrainableModel
from fedkd.models.determinism import fork_rng
from fedkd.models.inputs import Inputs, eval_batches, training_batches
from fedkd.training.optimizer import Optimizer

LossFunction = Callable[["Tensor", "Tensor"], "Tensor"]
"""Maps float32 logits and the samples' dataset indices (int64, CPU) to the mean batch loss."""

MIN_VALIDATION_SAMPLES = 8
EVAL_BATCH_SIZE = 256
DEFAULT_STEP_CONFIG = StepConfig()


@dataclass(frozen=True)
class History:
    """Summary of a training run.

    Attributes:
        val_loss: Validation loss before training and after each epoch.
        best_epoch: Index into ``val_loss`` of the checkpoint that was kept.
        seconds: Mean time per epoch spent in ``forward``, ``loss``, ``backward`` and the optimizer
            ``step``. GPU work is not synchronized before timing.
    """

    val_loss: tuple[float, ...]
    best_epoch: int
    num_train: int
    num_val: int
    warnings: tuple[str, ...] = ()
    seconds: Mapping[str, float] = field(default_factory=dict, compare=False)


class StepTimer:
    """Timer that accumulates the time spent in each phase of a training step."""

    def __init__(self) -> None:
        self._seconds = dict.fromkeys(("forward", "loss", "backward", "step"), 0.0)
        self._last = 0.0

    def start(self) -> None:
        """Start timing a training step."""
        self._last = time.perf_counter()

    def lap(self, phase: str) -> None:
        """Add the time since the previous call to ``phase``."""
        now = time.perf_counter()
        self._seconds[phase] += now - self._last
        self._last = now

    def mean_per_epoch(self, epochs: float) -> dict[str, float]:
        """Return the mean seconds per epoch for each phase."""
        return {phase: seconds / epochs for phase, seconds in self._seconds.items()}


def fit(
    classifier: Classifier,
    texts: Inputs | Sequence[str],
    loss: LossFunction,
    settings: TrainableModel,
    *,
    seed: int,
    progress: str | None = None,
    val_loss_fn: Callable[[], float] | None = None,
) -> History:
    """Train a classifier in place with early stopping and restore its best checkpoint.

    The validation split uses the training loss function, so a student needs no labels. The initial
    weights also count as a checkpoint. Training is bitwise reproducible on one CPU thread and does
    not change the global random state.

    Args:
        classifier: The classifier to train.
        texts: Training texts, raw or featurized.
        loss: Maps logits and sample indices to the mean batch loss.
        settings: Training hyperparameters. Setting ``max_steps`` disables early stopping.
        seed: Seed for the validation split, shuffling and dropout.
        progress: Title of the progress bar, or None to hide it.
        val_loss_fn: Computes the loss on external validation data, replacing the validation split.

    Raises:
        ModelError: If there are no samples or the initial loss is not finite.
    """
    inputs = as_inputs(classifier, texts)
    if settings.max_steps is not None:
        return _fit_steps(classifier, inputs, loss, settings, seed=seed, progress=progress)
    indices, val_indices = train_val_split(len(inputs), settings.validation_fraction, seed)
    if val_loss_fn is None:
        val_loss_fn = partial(mean_loss, classifier, inputs, loss, val_indices)
    else:
        indices, val_indices = np.arange(len(inputs)), val_indices[:0]
    generator = make_rng(seed, "", 0, "batches")
    module = classifier.module
    optimizer = Optimizer(module, settings.learning_rate, settings.weight_decay)
    steps, step = settings.epochs * math.ceil(len(indices) / settings.batch_size), 0
    losses = [val_loss_fn()]
    _check_initial_loss(losses[0])
    best, weights, timer = 0, _checkpoint(module), StepTimer()
    train_batch = partial(training_step, step_config=settings.step_config, timer=timer)
    with (
        fork_rng(derive_seed(seed, "", 0, "dropout"), _device(module)),
        Progress(progress, settings.epochs) as bar,
    ):
        for epoch in range(1, settings.epochs + 1):
            module.train()
            for batch in training_batches(indices, inputs.lengths, settings.batch_size, generator):
                if settings.step_config.warmup_ratio is not None:
                    optimizer.scale_lr(settings.step_config.lr_scale(step, steps))
                train_batch(classifier, inputs, loss, batch, optimizer)
                step += 1
                if settings.cosine_decay:
                    optimizer.cosine_anneal(step, steps)
            losses.append(val_loss_fn())
            bar.advance(postfix=f"validation loss {losses[-1]:.4f}")
            if losses[-1] < losses[best]:
                best, weights = epoch, _checkpoint(module)
            elif epoch - best >= settings.patience or not math.isfinite(losses[-1]):
                break
    module.load_state_dict(weights)
    module.eval()
    warnings: tuple[str, ...] = ()
    if np.array_equal(indices, val_indices):
        message = f"With only {len(indices)} samples, early stopping uses the training set."
        warnings = (Notice(message, code="no_validation_set"),)
    seconds = timer.mean_per_epoch(len(losses) - 1)
    return History(tuple(losses), best, len(indices), len(val_indices), warnings, seconds)


def _fit_steps(
    classifier: Classifier,
    inputs: Inputs,
    loss: LossFunction,
    settings: TrainableModel,
    *,
    seed: int,
    progress: str | None,
) -> History:
    """Train on all samples for ``max_steps`` steps with a cosine learning rate schedule."""
    _check_not_empty(len(inputs))
    indices, steps = np.arange(len(inputs)), settings.max_steps or 0
    module, generator = classifier.module, make_rng(seed, "", 0, "batches")
    optimizer = Optimizer(module, settings.learning_rate, settings.weight_decay)
    before = mean_loss(classifier, inputs, loss, indices)
    _check_initial_loss(before)
    step, timer = 0, StepTimer()
    train_batch = partial(training_step, step_config=settings.step_config, timer=timer)
    with (
        fork_rng(derive_seed(seed, "", 0, "dropout"), _device(module)),
        Progress(progress, steps) as bar,
    ):
        module.train()
        while step < steps:
            batches = training_batches(indices, inputs.lengths, settings.batch_size, generator)
            for batch in islice(batches, steps - step):
                train_batch(classifier, inputs, loss, batch, optimizer)
                step += 1
                optimizer.cosine_anneal(step, steps)
                bar.advance()
    module.eval()
    losses = before, mean_loss(classifier, inputs, loss, indices)
    seconds = timer.mean_per_epoch(steps / math.ceil(len(indices) / settings.batch_size))
    return History(losses, 1, len(indices), 0, seconds=seconds)


def predict_proba(
    classifier: Classifier,
    texts: Inputs | Sequence[str],
    batch_size: int = EVAL_BATCH_SIZE,
) -> Float64Array:
    """Return float64 class probabilities, shape (num_texts, num_classes)."""
    inputs = as_inputs(classifier, texts)
    probs = np.empty((len(inputs), classifier.num_classes))
    classifier.module.eval()
    with torch.inference_mode():
        for indices in eval_batches(np.arange(len(inputs)), inputs.lengths, batch_size):
            with _autocast(classifier):
                logits = classifier.logits(inputs, indices)
            probs[indices] = torch.softmax(logits.double(), dim=-1).cpu().numpy()
    return probs


def hard_label_loss(label: Int64Array) -> LossFunction:
    """Build a cross-entropy loss for a dataset's labels, which must all be non-negative."""
    unknown = int((label < 0).sum())
    if unknown:
        message = "$value training samples have no label. Label or remove them."
        raise ModelError(message, value=unknown, code="unlabeled_samples")
    y_true = torch.from_numpy(label.astype(np.int64))
    return lambda logits, indices: functional.cross_entropy(
        logits, y_true[indices].to(logits.device)
    )


def as_inputs(classifier: Classifier, texts: Inputs | Sequence[str]) -> Inputs:
    """Featurize ``texts`` unless they are already featurized."""
    return texts if isinstance(texts, Inputs) else classifier.featurize(texts)


def train_val_split(
    num_samples: int, validation_fraction: float, seed: int
) -> tuple[Int64Array, Int64Array]:
    """Return sorted training and validation indices.

    The validation set has at least ``min(8, num_samples // 4)`` samples. With fewer than four
    samples, both sets contain all of them.
    """
    _check_not_empty(num_samples)
    min_size = min(MIN_VALIDATION_SAMPLES, num_samples // 4)
    size = min(max(round(num_samples * validation_fraction), min_size), num_samples - 1)
    order = make_rng(seed, "", 0, "held-out rows").permutation(num_samples)
    if num_samples < 4:
        return np.arange(num_samples), np.arange(num_samples)
    return np.sort(order[size:]), np.sort(order[:size])


def validation_indices(num_samples: int, settings: TrainableModel, seed: int) -> Int64Array:
    """Return the indices of the samples that :func:`fit` excludes from gradient updates."""
    if settings.max_steps is not None or num_samples < 4:
        return np.empty(0, np.int64)
    return train_val_split(num_samples, settings.validation_fraction, seed)[1]


def mean_loss(
    classifier: Classifier, inputs: Inputs, loss: LossFunction, indices: Int64Array
) -> float:
    """Return the mean loss of the samples at ``indices``, in evaluation mode."""
    classifier.module.eval()
    total = 0.0
    with torch.no_grad():
        for batch in eval_batches(indices, inputs.lengths, EVAL_BATCH_SIZE):
            with _autocast(classifier):
                logits = classifier.logits(inputs, batch)
            total += float(loss(logits.float(), torch.from_numpy(batch))) * len(batch)
    return total / len(indices)


def training_step(
    classifier: Classifier,
    inputs: Inputs,
    loss: LossFunction,
    indices: Int64Array,
    optimizer: Optimizer,
    *,
    step_config: StepConfig = DEFAULT_STEP_CONFIG,
    timer: StepTimer | None = None,
) -> None:
    """Take one optimizer step on a batch, with optional gradient accumulation and clipping."""
    timer = timer or StepTimer()
    timer.start()
    optimizer.zero_grad()
    for micro in np.array_split(indices, min(step_config.num_microbatches, len(indices))):
        with _autocast(classifier):
            logits = classifier.logits(inputs, micro)
        timer.lap("forward")
        scaled_loss = loss(logits.float(), torch.from_numpy(micro)) * (len(micro) / len(indices))
        timer.lap("loss")
        scaled_loss.backward()  # type: ignore[no-untyped-call]  # untyped in PyTorch
        timer.lap("backward")
    if step_config.max_grad_norm is not None:
        optimizer.clip_grad_norm(step_config.max_grad_norm)
    optimizer.step()
    timer.lap("step")


def _autocast(classifier: Classifier) -> AbstractContextManager[object]:
    """Autocast to the model's precision, by default bfloat16 on GPUs that support it."""
    device, innermost = _device(classifier.module).type, classifier
    while hasattr(innermost, "inner"):
        innermost = innermost.inner
    precision: Precision | None = getattr(innermost, "precision", None)
    if precision is None and device == "cuda" and torch.cuda.is_bf16_supported():
        precision = "bfloat16"
    return torch.autocast(device, torch.bfloat16) if precision == "bfloat16" else nullcontext()


def _device(module: torch.nn.Module) -> torch.device:
    return next(module.parameters()).device


def _checkpoint(module: torch.nn.Module) -> dict[str, Tensor]:
    return {name: tensor.detach().clone() for name, tensor in module.state_dict().items()}


def _check_not_empty(count: int) -> None:
    if not count:
        hint = "Use more data or fewer clients."
        raise ModelError("There are no samples to train on.", code="no_samples", hint=hint)


def _check_initial_loss(loss: float) -> None:
    if not math.isfinite(loss):
        message = "The loss is $value before training. Check the targets for NaN or infinity."
        raise ModelError(message, value=loss, code="non_finite_loss")
