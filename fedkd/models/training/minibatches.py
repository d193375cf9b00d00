"""Minibatch training: the optimizer step, and the loop over epochs with early stopping."""

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from itertools import islice

import numpy as np
import torch
from torch import Tensor, nn

from fedkd._utils.arrays import Int64Array
from fedkd._utils.compute_settings import current_runtime
from fedkd._utils.gradient_steps import count_steps
from fedkd._utils.progress import Progress
from fedkd._utils.seeds import make_rng
from fedkd.errors import ModelError
from fedkd.models.base import (
    Classifier,
    StepConfig,
    TrainableModel,
)
from fedkd.models.device import module_device
from fedkd.models.featurized import ModelInputs, prefetch, training_batches
from fedkd.models.hardware import autocast, autocast_to
from fedkd.models.head import output_layer
from fedkd.models.training.checkpoints import Checkpoint, copy_weights
from fedkd.models.training.optimizer import Optimizer
from fedkd.models.wrappers import classifier_option, unwrap

DEFAULT_STEP_CONFIG = StepConfig()
MIN_IMPROVEMENT = 0.002
# Fine-tuning wins a near tie with its linear probe. On SST-5, a student's probe fitted the soft
# labels slightly better and the true labels worse, probably because it has the same features as its
# teachers' probes and copies their noise. Epochs that lost by 0.017 were better than their probe,
# and one that lost by 0.055 was worse.
PROBE_MARGIN = 0.03  # of the probe's gain, since a loss such as KNOT's has a large constant part


@dataclass
class MinibatchLoop:
    """The optimizer and learning rate schedule of one training run.

    Attributes:
        classifier: The classifier to train in place.
        inputs: The featurized dataset.
        loss: Maps logits and sample indices to the mean batch loss.
        settings: Training hyperparameters. Setting ``max_steps`` disables early stopping.
        indices: The samples to train on, shape (num_train,).
        probe_gain: By how much a linear probe has already lowered the loss, or 0 without one.
    """

    classifier: Classifier
    inputs: ModelInputs
    loss: Callable[[Tensor, Tensor], Tensor]
    settings: TrainableModel
    indices: Int64Array
    probe_gain: float = 0.0

    def __post_init__(self) -> None:
        settings = self.settings
        config = settings.step_config
        module = self.classifier.module
        precision = classifier_option(self.classifier, "precision")
        for weight in module.parameters():
            if precision and weight.requires_grad:  # small updates vanish in half precision
                weight.data = weight.data.float()
        learning_rate = settings.peak_learning_rate
        lr_scales = {}
        if config.head_learning_rate:
            head = output_layer(unwrap(self.classifier).module)
            if head is not None:
                head_scale = config.head_learning_rate / learning_rate
                lr_scales = dict.fromkeys(head.parameters(), head_scale)
        self.optimizer = Optimizer(
            module,
            learning_rate,
            settings.weight_decay,
            scale_loss=precision == "float16",
            lr_scales=lr_scales,
        )
        epoch_size = settings.epoch_size(len(self.indices))
        self.epoch_steps = math.ceil(epoch_size / settings.samples_per_step)
        required_epochs = math.ceil(settings.required_steps(self.epoch_steps) / self.epoch_steps)
        self.min_epochs = 0 if settings.has_strict_patience else required_epochs
        num_epochs = max(settings.max_epochs, required_epochs)
        self.steps = settings.max_steps or num_epochs * self.epoch_steps

    def run(
        self, evaluate: Callable[[], float], seed: int, title: str | None
    ) -> tuple[list[float], int]:
        """Train, and return the validation losses and the index of the kept weights' loss.

        Args:
            evaluate: Computes the validation loss.
            seed: Seed for shuffling.
            title: Title of the progress bar, or None to hide it.

        Raises:
            ModelError: If the initial loss is not finite.
        """
        settings = self.settings
        module = self.classifier.module
        losses = [evaluate()]
        if not math.isfinite(losses[0]):
            message = "The loss is $value before training. Check the targets for NaN or infinity."
            raise ModelError(message, value=losses[0], code="non_finite_loss")
        rng = make_rng(seed, "", 0, "batches")
        lengths = self.inputs.lengths
        checkpoint = Checkpoint((title, settings, seed, len(self.inputs)), module, self.optimizer)
        step, losses, best, weights, rng.bit_generator.state = checkpoint.restore(
            (0, losses, 0, copy_weights(module), rng.bit_generator.state)
        )
        count_steps(step)  # those before the checkpoint
        # Fine-tuning often falls behind its linear probe until the learning rate has decayed. Its
        # patience therefore starts after the first epoch, or it would never get past the probe.
        first = 1 if self.probe_gain else 0
        # By how much an epoch's validation loss may exceed the initial one, and still replace it.
        # In a round, a few validation samples cannot show a small gain. Returning to the initial
        # weights would waste the round, which the clients can judge better.
        margin = math.inf if settings.is_refining else PROBE_MARGIN * self.probe_gain
        with Progress(title, self.steps) as bar:
            bar.advance(step)
            while step < self.steps:
                if self._stops_early(losses, first):
                    break
                module.train()
                if settings.is_refining:
                    train_without_noise(module)
                torch.clear_autocast_cache()  # Older PyTorch caches no-grad casts of the weights.
                status = f"epoch {step // self.epoch_steps + 1}, validation loss {losses[-1]:.4f}"
                batches = training_batches(self.indices, lengths, settings.samples_per_step, rng)
                num_steps = min(self.epoch_steps, self.steps - step)
                for batch in prefetch(self.inputs, islice(batches, num_steps)):
                    self.step(step, batch)
                    step += 1
                    bar.advance(postfix="" if settings.max_steps else status)
                if not settings.max_steps or step == self.steps:
                    losses.append(evaluate())
                    to_beat = losses[best] if best else losses[0] + margin
                    if losses[-1] < to_beat or settings.max_steps:
                        best = len(losses) - 1
                        weights = copy_weights(module)
                    elif not math.isfinite(losses[-1]):
                        break
                checkpoint.save((step, losses, best, weights, rng.bit_generator.state))
        module.load_state_dict(weights, strict=False)
        torch.clear_autocast_cache()
        return losses, best

    def _stops_early(self, losses: Sequence[float], first: int) -> bool:
        """Whether patience has run out, given the losses so far and the epoch where it starts."""
        num_epochs = len(losses) - 1
        stale_epochs = num_epochs - first - last_gain(losses[first:])
        is_conclusive = stale_epochs * self.epoch_steps >= self.settings.max_stale_steps
        has_minimum = num_epochs >= self.min_epochs
        return stale_epochs >= self.settings.patience and (has_minimum or is_conclusive)

    def step(self, index: int, batch: Int64Array) -> None:
        """Take the optimizer step ``index`` at its scheduled learning rate.

        Args:
            index: Zero-based number of the step.
            batch: Sample indices, shape (batch_size,).
        """
        settings = self.settings
        config = settings.step_config
        if config.warmup_ratio is not None:
            self.optimizer.scale_lr(config.lr_scale(index, self.steps))
        training_step(
            self.classifier,
            self.inputs,
            self.loss,
            batch,
            self.optimizer,
            step_config=config,
        )
        if settings.cosine_decay or settings.max_steps:
            self.optimizer.cosine_anneal(index + 1, self.steps)


def train_without_noise(module: nn.Module) -> None:
    """Prepare to train without dropout and batch statistics, which predictions do not have."""
    for child in module.modules():
        # Neither cuDNN's backward pass nor gradient checkpointing runs in evaluation mode.
        is_checkpointed = bool(getattr(child, "gradient_checkpointing", False))
        uses_cudnn = isinstance(child, nn.RNNBase) and module_device(child).type == "cuda"
        child.training = uses_cudnn or is_checkpointed


def last_gain(losses: Sequence[float]) -> int:
    """Return the last epoch that lowered the loss by ``MIN_IMPROVEMENT`` of its total decrease.

    Small gains add up until they count. The scale and offset of the loss do not matter.
    """
    last = 0
    for epoch, loss in enumerate(losses):
        if losses[last] - loss > MIN_IMPROVEMENT * (losses[0] - losses[last]):
            last = epoch
    return last


def cpu_has_bfloat16() -> bool:
    """Return whether the CPU has instructions for bfloat16, which PyTorch uses through oneDNN."""
    capabilities = torch.cpu.get_capabilities()
    has_instructions = any(map(capabilities.get, ("avx512_bf16", "amx_bf16", "bf16")))
    return has_instructions and bool(torch.backends.mkldnn.is_available())  # type: ignore[no-untyped-call]


def training_autocast(classifier: Classifier) -> AbstractContextManager[object]:
    """Like :func:`~fedkd.models.hardware.autocast`, but by default in bfloat16 on some CPUs too.

    Predictions on a CPU stay in float32, so that a saved model gives the same ones on every CPU.
    """
    if classifier_option(classifier, "gains_from_bfloat16") and not current_runtime().deterministic:
        device = module_device(classifier.module)
        if device.type == "cpu" and cpu_has_bfloat16():
            return autocast_to("bfloat16", device)
    return autocast(classifier)


def training_step(
    classifier: Classifier,
    inputs: ModelInputs,
    loss: Callable[[Tensor, Tensor], Tensor],
    indices: Int64Array,
    optimizer: Optimizer,
    *,
    step_config: StepConfig = DEFAULT_STEP_CONFIG,
) -> None:
    """Take one optimizer step on a batch.

    Args:
        classifier: The classifier to update in place.
        inputs: The featurized dataset.
        loss: Maps logits and sample indices to the mean batch loss.
        indices: The batch, as indices into ``inputs``, shape (batch_size,).
        optimizer: The optimizer of the classifier's parameters.
        step_config: Gradient accumulation, and any custom forward pass.
    """
    optimizer.zero_grad()
    num_parts = step_config.num_microbatches
    if num_parts > 1 and step_config.merged_tokens and (lengths := inputs.lengths) is not None:
        num_tokens = len(indices) * int(lengths[indices].max())
        num_parts = min(num_parts, math.ceil(num_tokens / step_config.merged_tokens))
    for micro in filter(len, np.array_split(indices, num_parts) if num_parts > 1 else [indices]):
        if step_config.training_step:
            value = step_config.training_step(classifier, inputs, loss, micro)
        else:
            with training_autocast(classifier):
                logits = classifier.logits(inputs, micro)
            value = loss(logits.float(), torch.from_numpy(micro))
        if len(micro) < len(indices):
            value = value * (len(micro) / len(indices))
        torch.autograd.backward(optimizer.scaler.scale(value))
    optimizer.step()
    count_steps(1)
    torch.clear_autocast_cache()  # or a caller's autocast keeps using copies of the old weights
