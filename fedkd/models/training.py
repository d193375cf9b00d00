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

from fedkd.arrays import Float64Array, Int64Array
from fedkd.errors import ModelError, expected
from fedkd.models import optimizer as optimizers
from fedkd.models.base import Classifier, Model, Precision, Stepping
from fedkd.models.determinism import forked_generator
from fedkd.models.inputs import Inputs, reading_batches, training_batches
from fedkd.progress import Progress
from fedkd.seeds import numpy_generator, seed_for

LossFunction = Callable[["Tensor", "Tensor"], "Tensor"]
"""(logits (batch, labels) float32, rows (batch,) int64 on the CPU, numbered in the whole set)
→ scalar, the mean over the batch."""

FEWEST_HELD_OUT = 8
READING_BATCH = 256
WHOLE = Stepping()


@dataclass(frozen=True)
class History:
    """How a training went.

    Attributes:
        held_out_loss: that of the untrained model, then that after each epoch.
        best: the entry of ``held_out_loss`` whose weights were kept.
        train_rows: how many rows were trained on.
        held_out_rows: how many decided when to stop.
        warnings: what the user should know.
        seconds: of an epoch, in the mean, for each part of its steps: ``forward``, ``loss``,
            ``backward`` and ``step``, the optimizer's. On a GPU, until the work was queued.
    """

    held_out_loss: tuple[float, ...]
    best: int
    train_rows: int
    held_out_rows: int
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

    def lap(self, part: str) -> None:
        """End a part of a step, and begin the next."""
        now = time.perf_counter()
        self._seconds[part] += now - self._last
        self._last = now

    def mean_over(self, epochs: float) -> dict[str, float]:
        """Return the seconds of each part that an epoch took."""
        return {part: seconds / epochs for part, seconds in self._seconds.items()}


def fit(
    classifier: Classifier,
    texts: Inputs | Sequence[str],
    loss: LossFunction,
    settings: Model,
    *,
    seed: int,
    progress: str | None = None,
    judge: Callable[[], float] | None = None,
) -> History:
    """Train a classifier in place and leave it with the weights of the lowest held-out loss.

    AdamW on shuffled batches (rows of like length together where that saves padding). A share of
    the rows is held out; the same loss on them decides when to stop and which weights are kept, the
    untrained ones included, so a student needs no labels. The same arguments give the same bits on
    one thread of the CPU; global generators are not touched.

    Args:
        classifier: what is trained.
        texts: the rows to train on, featurised or not.
        loss: of logits and row numbers.
        settings: those of training, such as ``epochs``.
        seed: what held-out rows, batches and dropout are drawn from.
        progress: title of the progress bar; None shows none.
        judge: says how bad the classifier is by rows of its own; then no row is held out.

    Raises:
        ModelError: there are no rows, or the loss is not finite at the start.
    """
    inputs = as_inputs(classifier, texts)
    if settings.steps is not None:
        return _fit_steps(classifier, inputs, loss, settings, seed=seed, progress=progress)
    rows, held_out = split_rows(len(inputs), settings.held_out, seed)
    if judge is None:
        judge = partial(mean_loss, classifier, inputs, loss, held_out)
    else:
        rows, held_out = np.arange(len(inputs)), held_out[:0]
    generator = numpy_generator(seed, "", 0, "batches")
    module = classifier.module
    optimizer = make_optimizer(module, settings)
    steps, step = settings.epochs * math.ceil(len(rows) / settings.batch_size), 0
    losses = [judge()]
    _check_start(losses[0])
    best, weights, timer = 0, _copy(module), StepTimer()
    with (
        forked_generator(seed_for(seed, "", 0, "dropout"), _device(module)),
        Progress(progress, settings.epochs) as bar,
    ):
        for epoch in range(1, settings.epochs + 1):
            module.train()
            for batch in training_batches(rows, inputs.lengths, settings.batch_size, generator):
                if settings.stepping.warm_up is not None:
                    optimizer.set_rate(settings.stepping.rate(step, steps))
                take_step(
                    classifier,
                    inputs,
                    loss,
                    batch,
                    optimizer,
                    stepping=settings.stepping,
                    timer=timer,
                )
                step += 1
                if settings.anneals:
                    optimizer.anneal(step, steps)
            losses.append(judge())
            bar.advance(note=f"held-out loss {losses[-1]:.4f}")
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
    seconds = timer.mean_over(len(losses) - 1)
    return History(tuple(losses), best, len(rows), len(held_out), warnings, seconds)


def _fit_steps(
    classifier: Classifier,
    inputs: Inputs,
    loss: LossFunction,
    settings: Model,
    *,
    seed: int,
    progress: str | None,
) -> History:
    """Take a given number of steps on all rows, the step size falling to 0 as a cosine."""
    _check_rows(len(inputs))
    rows, steps = np.arange(len(inputs)), settings.steps or 0
    module, generator = classifier.module, numpy_generator(seed, "", 0, "batches")
    optimizer = make_optimizer(module, settings)
    before = mean_loss(classifier, inputs, loss, rows)
    _check_start(before)
    done, timer = 0, StepTimer()
    with (
        forked_generator(seed_for(seed, "", 0, "dropout"), _device(module)),
        Progress(progress, steps) as bar,
    ):
        module.train()
        while done < steps:
            batches = training_batches(rows, inputs.lengths, settings.batch_size, generator)
            for batch in islice(batches, steps - done):
                take_step(
                    classifier,
                    inputs,
                    loss,
                    batch,
                    optimizer,
                    stepping=settings.stepping,
                    timer=timer,
                )
                done += 1
                optimizer.anneal(done, steps)
                bar.advance()
    module.eval()
    losses = before, mean_loss(classifier, inputs, loss, rows)
    seconds = timer.mean_over(steps / math.ceil(len(rows) / settings.batch_size))
    return History(losses, 1, len(rows), 0, seconds=seconds)


def predict(
    classifier: Classifier,
    texts: Inputs | Sequence[str],
    batch_size: int = READING_BATCH,
) -> Float64Array:
    """Return probabilities (texts, labels) float64 in the order given."""
    inputs = as_inputs(classifier, texts)
    probs = np.empty((len(inputs), classifier.labels))
    classifier.module.eval()
    with torch.inference_mode():
        for rows in reading_batches(np.arange(len(inputs)), inputs.lengths, batch_size):
            with _precision(classifier):
                logits = classifier.logits(inputs, rows)
            probs[rows] = torch.softmax(logits.double(), dim=-1).cpu().numpy()
    return probs


def hard_labels(label: Int64Array) -> LossFunction:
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
    """Return ``texts`` featurised, or as they are where that was done before."""
    return texts if isinstance(texts, Inputs) else classifier.inputs(texts)


def split_rows(count: int, held_out: float, seed: int) -> tuple[Int64Array, Int64Array]:
    """Return the rows trained on and those held out, both sorted.

    ``held_out`` of the rows are held out; of few rows at least eight, or a quarter where that is
    less. Fewer than four rows are trained on and held out alike.
    """
    _check_rows(count)
    size = min(max(round(count * held_out), min(FEWEST_HELD_OUT, count // 4)), count - 1)
    order = numpy_generator(seed, "", 0, "held-out rows").permutation(count)
    if count < 4:
        return np.arange(count), np.arange(count)
    return np.sort(order[size:]), np.sort(order[:size])


def unseen_rows(count: int, settings: Model, seed: int) -> Int64Array:
    """Return the rows on which :func:`fit` took no step; none where it trains on all of them."""
    if settings.steps is not None or count < 4:
        return np.empty(0, np.int64)
    return split_rows(count, settings.held_out, seed)[1]


def mean_loss(
    classifier: Classifier, inputs: Inputs, loss: LossFunction, rows: Int64Array
) -> float:
    """Return the mean loss over some rows, without gradient, in evaluation mode.

    Args:
        classifier: what is measured.
        inputs: the whole set, featurised.
        loss: of logits and row numbers.
        rows: numbers of the rows, (n,) int64.
    """
    classifier.module.eval()
    total = 0.0
    with torch.no_grad():
        for batch in reading_batches(rows, inputs.lengths, READING_BATCH):
            with _precision(classifier):
                logits = classifier.logits(inputs, batch)
            total += float(loss(logits.float(), torch.from_numpy(batch))) * len(batch)
    return total / len(rows)


def make_optimizer(module: torch.nn.Module, settings: Model) -> optimizers.Optimizer:
    """Return the optimizer of what is not frozen, with the settings' step size and decay."""
    return optimizers.Optimizer(module, settings.learning_rate, settings.weight_decay)


def take_step(
    classifier: Classifier,
    inputs: Inputs,
    loss: LossFunction,
    rows: Int64Array,
    optimizer: optimizers.Optimizer,
    *,
    stepping: Stepping = WHOLE,
    timer: StepTimer | None = None,
) -> None:
    """Take one step of the optimizer against the loss of a batch.

    Args:
        classifier: what is trained.
        inputs: the whole set, featurised.
        loss: of logits and row numbers.
        rows: numbers of the batch's rows, (batch,) int64.
        optimizer: from :func:`make_optimizer`.
        stepping: in how many parts the batch is read, and how long its gradient may be.
        timer: told of the parts of the step.
    """
    timer = timer or StepTimer()
    timer.start()
    optimizer.zero_grad()
    for part in np.array_split(rows, min(stepping.parts, len(rows))):
        with _precision(classifier):
            logits = classifier.logits(inputs, part)
        timer.lap("forward")
        share = loss(logits.float(), torch.from_numpy(part)) * (len(part) / len(rows))
        timer.lap("loss")
        share.backward()  # type: ignore[no-untyped-call]  # torch's
        timer.lap("backward")
    if stepping.clip is not None:
        optimizer.clip(stepping.clip)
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
            expected("rows", count, "be at least 1 to train a model", "more data or fewer parties")
        )


def _check_start(loss: float) -> None:
    if not math.isfinite(loss):
        raise ModelError(
            expected("held-out loss", loss, "be finite before training", "targets without NaN")
        )
