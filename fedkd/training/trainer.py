"""The one training loop of teachers and students, and what they predict."""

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
from fedkd.errors import ModelError, expected
from fedkd.models.base import Classifier, Precision, StepConfig, TrainableModel
from fedkd.models.determinism import fork_rng
from fedkd.models.inputs import Inputs, eval_batches, training_batches
from fedkd.training.optimizer import Optimizer

LossFunction = Callable[["Tensor", "Tensor"], "Tensor"]
"""(logits (batch, labels) float32, rows (batch,) int64 on the CPU, numbered in the whole set)
→ scalar, the mean over the batch."""

MIN_VALIDATION_SAMPLES = 8
EVAL_BATCH_SIZE = 256
DEFAULT_STEP_CONFIG = StepConfig()


@dataclass(frozen=True)
class History:
    """How a training went.

    Attributes:
        val_loss: that of the untrained model, then that after each epoch.
        best_epoch: the entry of ``val_loss`` whose weights were kept.
        num_train: how many rows were trained on.
        num_val: how many decided when to stop.
        warnings: what the user should know.
        seconds: of an epoch, in the mean, for each part of its steps: ``forward``, ``loss``,
            ``backward`` and ``step``, the optimizer's. On a GPU, until the work was queued.
    """

    val_loss: tuple[float, ...]
    best_epoch: int
    num_train: int
    num_val: int
    warnings: tuple[str, ...] = ()
    seconds: Mapping[str, float] = field(default_factory=dict, compare=False)


class StepTimer:
    """Sums the seconds of each part of training steps."""

    def __init__(self) -> None:
        self._seconds = dict.fromkeys(("forward", "loss", "backward", "step"), 0.0)
        self._last = 0.0

    def start(self) -> None:
        """Begin a step."""
        self._last = time.perf_counter()

    def lap(self, phase: str) -> None:
        """End a part of a step, and begin the next."""
        now = time.perf_counter()
        self._seconds[phase] += now - self._last
        self._last = now

    def mean_per_epoch(self, epochs: float) -> dict[str, float]:
        """Return the seconds of each part that an epoch took."""
        return {part: seconds / epochs for part, seconds in self._seconds.items()}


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
    """Train a classifier in place and leave it with the weights of the lowest held-out loss.

    AdamW on shuffled batches (rows of like length together where that saves padding). A share of
    the rows is held out; the same loss on them decides when to stop and which weights are kept, the
    untrained ones included, so a student needs no labels. The same arguments give the same bits on
    one thread of the CPU; global generators are not touched.

    Args:
        classifier: what is trained.
        texts: the rows to train on, featurized or not.
        loss: of logits and row numbers.
        settings: those of training, such as ``epochs``.
        seed: what held-out rows, batches and dropout are drawn from.
        progress: title of the progress bar; None shows none.
        val_loss_fn: says how bad the classifier is by rows of its own; then no row is held out.

    Raises:
        ModelError: there are no rows, or the loss is not finite at the start.
    """
    inputs = as_inputs(classifier, texts)
    if settings.max_steps is not None:
        return _fit_steps(classifier, inputs, loss, settings, seed=seed, progress=progress)
    rows, held_out = train_val_split(len(inputs), settings.validation_fraction, seed)
    if val_loss_fn is None:
        val_loss_fn = partial(mean_loss, classifier, inputs, loss, held_out)
    else:
        rows, held_out = np.arange(len(inputs)), held_out[:0]
    generator = make_rng(seed, "", 0, "batches")
    module = classifier.module
    optimizer = make_optimizer(module, settings)
    steps, step = settings.epochs * math.ceil(len(rows) / settings.batch_size), 0
    losses = [val_loss_fn()]
    _check_start(losses[0])
    best, weights, timer = 0, _copy(module), StepTimer()
    with (
        fork_rng(derive_seed(seed, "", 0, "dropout"), _device(module)),
        Progress(progress, settings.epochs) as bar,
    ):
        for epoch in range(1, settings.epochs + 1):
            module.train()
            for batch in training_batches(rows, inputs.lengths, settings.batch_size, generator):
                if settings.step_config.warmup_ratio is not None:
                    optimizer.scale_lr(settings.step_config.lr_scale(step, steps))
                training_step(
                    classifier,
                    inputs,
                    loss,
                    batch,
                    optimizer,
                    step_config=settings.step_config,
                    timer=timer,
                )
                step += 1
                if settings.cosine_decay:
                    optimizer.cosine_anneal(step, steps)
            losses.append(val_loss_fn())
            bar.advance(postfix=f"held-out loss {losses[-1]:.4f}")
            if losses[-1] < losses[best]:
                best, weights = epoch, _copy(module)
            elif epoch - best >= settings.patience or not math.isfinite(losses[-1]):
                break
    module.load_state_dict(weights)
    module.eval()
    warnings: tuple[str, ...] = ()
    if np.array_equal(rows, held_out):
        few = f"{len(rows)} rows are too few to hold some out"
        warnings = (f"{few}: the same rows decide when to stop",)
    seconds = timer.mean_per_epoch(len(losses) - 1)
    return History(tuple(losses), best, len(rows), len(held_out), warnings, seconds)


def _fit_steps(
    classifier: Classifier,
    inputs: Inputs,
    loss: LossFunction,
    settings: TrainableModel,
    *,
    seed: int,
    progress: str | None,
) -> History:
    """Take a given number of steps on all rows, the step size falling to 0 as a cosine."""
    _check_rows(len(inputs))
    rows, steps = np.arange(len(inputs)), settings.max_steps or 0
    module, generator = classifier.module, make_rng(seed, "", 0, "batches")
    optimizer = make_optimizer(module, settings)
    before = mean_loss(classifier, inputs, loss, rows)
    _check_start(before)
    done, timer = 0, StepTimer()
    with (
        fork_rng(derive_seed(seed, "", 0, "dropout"), _device(module)),
        Progress(progress, steps) as bar,
    ):
        module.train()
        while done < steps:
            batches = training_batches(rows, inputs.lengths, settings.batch_size, generator)
            for batch in islice(batches, steps - done):
                training_step(
                    classifier,
                    inputs,
                    loss,
                    batch,
                    optimizer,
                    step_config=settings.step_config,
                    timer=timer,
                )
                done += 1
                optimizer.cosine_anneal(done, steps)
                bar.advance()
    module.eval()
    losses = before, mean_loss(classifier, inputs, loss, rows)
    seconds = timer.mean_per_epoch(steps / math.ceil(len(rows) / settings.batch_size))
    return History(losses, 1, len(rows), 0, seconds=seconds)


def predict_proba(
    classifier: Classifier,
    texts: Inputs | Sequence[str],
    batch_size: int = EVAL_BATCH_SIZE,
) -> Float64Array:
    """Return probabilities (texts, labels) float64 in the order given."""
    inputs = as_inputs(classifier, texts)
    probs = np.empty((len(inputs), classifier.num_classes))
    classifier.module.eval()
    with torch.inference_mode():
        for rows in eval_batches(np.arange(len(inputs)), inputs.lengths, batch_size):
            with _precision(classifier):
                logits = classifier.logits(inputs, rows)
            probs[rows] = torch.softmax(logits.double(), dim=-1).cpu().numpy()
    return probs


def hard_label_loss(label: Int64Array) -> LossFunction:
    """Return the mean cross-entropy to labels (rows,) int64 of the whole set.

    Raises :class:`ModelError` where a label is unknown (below 0).
    """
    unknown = int((label < 0).sum())
    if unknown:
        raise ModelError(
            expected(
                "rows without a label", unknown, "equal 0 to train on them", "leaving them out"
            )
        )
    truth = torch.from_numpy(label.astype(np.int64))
    return lambda logits, rows: functional.cross_entropy(logits, truth[rows].to(logits.device))


def as_inputs(classifier: Classifier, texts: Inputs | Sequence[str]) -> Inputs:
    """Return ``texts`` featurized, or as they are where that was done before."""
    return texts if isinstance(texts, Inputs) else classifier.featurize(texts)


def train_val_split(
    num_samples: int, validation_fraction: float, seed: int
) -> tuple[Int64Array, Int64Array]:
    """Return the rows trained on and those held out, both sorted.

    ``validation_fraction`` of the rows are held out; of few rows at least eight, or a quarter where that is
    less. Fewer than four rows are trained on and held out alike.
    """
    _check_rows(num_samples)
    size = min(
        max(
            round(num_samples * validation_fraction), min(MIN_VALIDATION_SAMPLES, num_samples // 4)
        ),
        num_samples - 1,
    )
    order = make_rng(seed, "", 0, "held-out rows").permutation(num_samples)
    if num_samples < 4:
        return np.arange(num_samples), np.arange(num_samples)
    return np.sort(order[size:]), np.sort(order[:size])


def validation_indices(num_samples: int, settings: TrainableModel, seed: int) -> Int64Array:
    """Return the rows on which :func:`fit` took no step; none where it trains on all of them."""
    if settings.max_steps is not None or num_samples < 4:
        return np.empty(0, np.int64)
    return train_val_split(num_samples, settings.validation_fraction, seed)[1]


def mean_loss(
    classifier: Classifier, inputs: Inputs, loss: LossFunction, indices: Int64Array
) -> float:
    """Return the mean loss over some rows, without gradient, in evaluation mode.

    Args:
        classifier: what is measured.
        inputs: the whole set, featurized.
        loss: of logits and row numbers.
        indices: numbers of the rows, (n,) int64.
    """
    classifier.module.eval()
    total = 0.0
    with torch.no_grad():
        for batch in eval_batches(indices, inputs.lengths, EVAL_BATCH_SIZE):
            with _precision(classifier):
                logits = classifier.logits(inputs, batch)
            total += float(loss(logits.float(), torch.from_numpy(batch))) * len(batch)
    return total / len(indices)


def make_optimizer(module: torch.nn.Module, settings: TrainableModel) -> Optimizer:
    """Return the optimizer of what is not frozen, with the settings' step size and decay."""
    return Optimizer(module, settings.learning_rate, settings.weight_decay)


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
    """Take one step of the optimizer against the loss of a batch.

    Args:
        classifier: what is trained.
        inputs: the whole set, featurized.
        loss: of logits and row numbers.
        indices: numbers of the batch's rows, (batch,) int64.
        optimizer: from :func:`make_optimizer`.
        step_config: in how many parts the batch is read, and how long its gradient may be.
        timer: told of the parts of the step.
    """
    timer = timer or StepTimer()
    timer.start()
    optimizer.zero_grad()
    for part in np.array_split(indices, min(step_config.num_microbatches, len(indices))):
        with _precision(classifier):
            logits = classifier.logits(inputs, part)
        timer.lap("forward")
        share = loss(logits.float(), torch.from_numpy(part)) * (len(part) / len(indices))
        timer.lap("loss")
        share.backward()  # type: ignore[no-untyped-call]  # torch's
        timer.lap("backward")
    if step_config.max_grad_norm is not None:
        optimizer.clip_grad_norm(step_config.max_grad_norm)
    optimizer.step()
    timer.lap("step")


def _precision(classifier: Classifier) -> AbstractContextManager[object]:
    """Compute in the precision that the model names, else in bfloat16 on a GPU that can."""
    device, innermost = _device(classifier.module).type, classifier
    while hasattr(innermost, "inner"):
        innermost = innermost.inner
    precision: Precision | None = getattr(innermost, "precision", None)
    if precision is None and device == "cuda" and torch.cuda.is_bf16_supported():
        precision = "bfloat16"
    return torch.autocast(device, torch.bfloat16) if precision == "bfloat16" else nullcontext()


def _device(module: torch.nn.Module) -> torch.device:
    return next(module.parameters()).device


def _copy(module: torch.nn.Module) -> dict[str, Tensor]:
    return {name: tensor.detach().clone() for name, tensor in module.state_dict().items()}


def _check_rows(count: int) -> None:
    if not count:
        raise ModelError(
            expected("rows", count, "be at least 1 to train a model", "more data or fewer clients")
        )


def _check_start(loss: float) -> None:
    if not math.isfinite(loss):
        raise ModelError(
            expected("held-out loss", loss, "be finite before training", "targets without NaN")
        )
