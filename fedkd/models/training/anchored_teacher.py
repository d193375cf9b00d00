"""Train an anchored teacher, which learns what the student gets wrong on one client's data.

With the student's probabilities f at the temperature T, and the client's share s of all training
samples, the teacher minimizes::

    T² · mean over anchors of CE(f, teacher at T)  +  3 s · mean over its own samples of CE

The first term, the anchor, stands in for the other clients' data. Its samples are the queries and,
for a network at one of many clients, its own samples; see :func:`own_anchor_weight`. The
labels of a small cohort weigh less; see :func:`label_weight`. For how the server combines the
teachers, see :mod:`fedkd.aggregation.anchored_targets`.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.arrays import Float64Array, Int64Array, softmax
from fedkd._utils.progress import track
from fedkd._utils.seeds import derive_seed, make_rng
from fedkd.aggregation.anchored_targets import DEFAULT_TEMPERATURE
from fedkd.data.samples import Samples
from fedkd.data.types.base import Inputs
from fedkd.data.types.embedded import Embedded
from fedkd.models.base import Classifier, EstimatorModel, TrainableModel, min_fine_tuning_steps
from fedkd.models.bow.classifier import BowClassifier
from fedkd.models.determinism import fork_rng
from fedkd.models.featurized import ModelInputs, Subset, take_rows
from fedkd.models.frozen_features import FeatureClassifier
from fedkd.models.hardware import computing
from fedkd.models.head import output_layer
from fedkd.models.shallow import DenseClassifier, ShallowModel
from fedkd.models.training.linear import fit_linear
from fedkd.models.training.minibatches import MinibatchLoop, train_without_noise, training_step
from fedkd.models.training.trainer import LossFunction, predict_logits
from fedkd.models.training.whitened import can_whiten, has_default_steps
from fedkd.models.training.whitened_teacher import WHITENED_WARMUP_STEPS, WhitenedSchedule

PRIVATE_WEIGHT = 3.0
# See `label_weight`. It lowers the log loss of small cohorts. Three times as much costs accuracy.
MIN_ANCHOR_BITS = 120
MAX_OWN_ANCHOR_WEIGHT = 0.15  # Twice as much slows the rounds, and at 0 many sites overshoot.
PRIVATE_BATCH_FRACTION = 0.25
REFINING_PRIVATE_FRACTION = 0.5  # Smaller steps need fewer queries to hold the teacher in place.
MIN_STEPS = 120
FULL_STEPS_SHARE = 0.1  # A smaller client takes fewer of them, down to half.
WARMUP_STEPS = 5  # The first steps of Adam move every weight, and the server sums all such errors.
DAMPING = 1e-3  # added to the curvature of a Newton step, which vanishes for a confident student


def anchored_schedule(
    settings: TrainableModel, num_samples: int, share: float = 1.0
) -> tuple[int, tuple[int, int]]:
    """Return the number of steps in a round, and the queries and private samples in each step.

    Unless ``max_steps`` is set, a teacher draws at least as many private samples as one epoch has.
    A teacher with a small share stays close to the student. Further steps would mostly let it drift
    where nothing anchors it, and the server would add up that drift over many such clients.

    Args:
        settings: The hyperparameters of the model that the round trains.
        num_samples: The number of the client's training samples.
        share: Their fraction of the samples of all clients in the round.
    """
    settings = settings.with_batches_for(num_samples)
    fraction = REFINING_PRIVATE_FRACTION if settings.is_refining else PRIVATE_BATCH_FRACTION
    num_private = math.ceil(fraction * settings.batch_size)
    epoch_steps = math.ceil(settings.epoch_size(num_samples) / num_private)
    min_steps = round(MIN_STEPS * min(max(share / FULL_STEPS_SHARE, 0.5), 1))
    if settings.is_fine_tuned:
        min_steps = min_fine_tuning_steps(epoch_steps)
    num_steps = settings.max_steps or max(epoch_steps, min_steps)
    return num_steps, (max(1, settings.batch_size - num_private), num_private)


def label_weight(share: float, num_samples: int, num_classes: int) -> float:
    """Return the weight of the mean loss on a client's own samples, where the anchor has 1.

    The anchor counts as much as a third of all clients' samples. In a small cohort, that is too
    little to keep the teachers from memorizing theirs. So it counts as at least
    ``MIN_ANCHOR_BITS`` of labels, just as a ridge penalty does not shrink with the data.

    Example:
        >>> [label_weight(0.25, num_samples, num_classes=2) for num_samples in (30, 500)]
        [0.25, 0.75]
    """
    return min(PRIVATE_WEIGHT * share, num_samples * math.log2(num_classes) / MIN_ANCHOR_BITS)


def own_anchor_weight(share: float) -> float:
    """Return the part of the anchor that lies on a client's own samples, and not on the queries.

    Where real samples differ from the queries, only this part restrains a teacher. Without it, each
    of K teachers would correct the whole error there, and their sum would overshoot K-fold. A
    client with a third of the data needs none. Compare the safe sum of CoCoA+ (Ma et al., 2015).

    Example:
        >>> [round(own_anchor_weight(share), 2) for share in (0.5, 1 / 9, 0.001)]
        [0.0, 0.1, 0.15]
    """
    return MAX_OWN_ANCHOR_WEIGHT * max(0.0, 1 - PRIVATE_WEIGHT * share)


@dataclass(frozen=True)
class AnchoredTask:
    """The training inputs of a client's teacher in one round.

    Attributes:
        queries: The round's queries.
        private: The client's training samples, without rare features.
        share: The client's fraction of the training samples of all clients in the round.
        seed: Seed for batches, dropout and any new weights.
        temperature: T, which softens both the anchor and the returned probabilities.
    """

    queries: Inputs
    private: Samples
    share: float
    seed: int
    temperature: float = DEFAULT_TEMPERATURE

    def teach_from_student(self, student: Classifier, settings: TrainableModel) -> Float64Array:
        """Continue training the student in place, and return its new probabilities.

        Args:
            student: The current student, which becomes the teacher.
            settings: The teacher's hyperparameters.

        Returns:
            Probabilities at ``temperature``, shape (num_queries, num_classes).
        """
        inputs: ModelInputs
        # A large client's standardized samples could fill the memory, and are read only once.
        if self._whitened(student, settings) and len(self.private) <= len(self.queries):
            assert isinstance(student, FeatureClassifier)
            student, inputs = student.standardized(self.queries, self.private.inputs)
        else:
            inputs = self._featurize(student)
        settings = settings.for_refinement().with_batches_for(len(self.private))
        queries = np.arange(len(self.queries))
        drawn = np.arange(len(inputs))
        # Few steps read only some samples, so the rest are skipped.
        if settings.is_refining or self._whitened(student, settings):
            drawn = np.unique(self._batches(student, inputs, settings))
        anchored = drawn
        if settings.is_refining and not own_anchor_weight(self.share):
            anchored = np.intersect1d(drawn, queries)
        anchor = np.zeros((len(inputs), student.num_classes))
        with (
            computing(student, "model.batch_size"),
            settings.freezing(student, Subset(inputs, np.union1d(drawn, queries))) as trained,
        ):
            anchor[anchored] = predict_logits(student, Subset(inputs, anchored))
            self._fit(student, inputs, trained, anchor, offsets=None)
            return softmax(predict_logits(student, self._queries(inputs)), self.temperature)

    def teach_correction(
        self,
        offsets: Float64Array,
        settings: TrainableModel | EstimatorModel,
        cache_dir: Path | None = None,
    ) -> Float64Array:
        """Train a model of another architecture, whose logits are added to the student's.

        Imitating the student instead would make errors, which the server's sum would multiply. An
        estimator cannot follow gradients, so it fits one Newton step on the same objective.

        Args:
            offsets: The student's logits on the queries and then on the private samples, shape
                (num_queries + num_samples, num_classes).
            settings: The teacher's model type and hyperparameters.
            cache_dir: Directory for the features of frozen encoders.

        Returns:
            The same as :meth:`teach_from_student`.
        """
        if isinstance(settings, EstimatorModel):
            return self._newton_step(offsets, settings)
        is_embedded = isinstance(self.queries, Embedded)
        private = self.private.inputs
        correction = settings.build(
            offsets.shape[1],
            seed=self.seed,
            public_inputs=self.queries,
            fit_inputs=private if is_embedded else self.queries.concat([private]),
            cache_dir=cache_dir,
        )
        layer = output_layer(correction.module)
        head = [] if layer is None else list(layer.parameters())
        inputs = self._featurize(correction)
        anchor = offsets
        # The correction must start at zero. Zeros in the output layer would block every gradient if
        # it is frozen, and those of a table network's linear path, whose weights are zero too.
        is_trainable = all(weight.requires_grad for weight in head)
        if is_trainable and not settings.has_linear_path:
            for weight in head:
                weight.detach().zero_()
        else:
            offsets = offsets - predict_logits(correction, inputs)
        self._fit(correction, inputs, settings, anchor, offsets)
        change = predict_logits(correction, self._queries(inputs))
        return softmax(offsets[: len(self.queries)] + change, self.temperature)

    def _newton_step(self, offsets: Float64Array, settings: EstimatorModel) -> Float64Array:
        """Regress each class's working response, as in LogitBoost (Friedman et al., 2000).

        The queries have no gradient yet, so they only add the anchor's curvature.
        """
        num_queries = len(self.queries)
        anchor = softmax(offsets[:num_queries], self.temperature)
        own = softmax(offsets[num_queries:])
        one_hot = np.equal.outer(self.private.label, np.arange(own.shape[1]))
        residuals = np.concatenate([np.zeros_like(anchor), one_hot - own])
        probs = np.concatenate([anchor, own])
        curvature = probs * (1 - probs) + DAMPING
        weights = curvature.copy()
        weights[num_queries:] *= label_weight(self.share, *own.shape) * num_queries / len(own)

        is_binary = own.shape[1] == 2  # The second step is then the negative of the first.
        columns = slice(1 if is_binary else None)
        responses = (residuals / curvature)[:, columns]
        step = settings.regress(
            self.queries, self.private.inputs, responses, weights[:, columns], seed=self.seed
        )
        if is_binary:
            step = np.hstack([step, -step])
        # Added to the logits, the step would overshoot where the student is confidently wrong.
        # Its first-order effect needs no line search, and opposite errors of clients cancel.
        corrected = np.maximum(anchor + curvature[:num_queries] * step / self.temperature, 0)
        return np.asarray(corrected / corrected.sum(axis=1, keepdims=True))

    def _featurize(self, model: Classifier) -> ModelInputs:
        """Return the model's inputs for the queries and then the private samples."""
        private = self.private.inputs
        if isinstance(model, BowClassifier):  # It remembers both parts from earlier rounds.
            return model.featurize(self.queries).concat(model.featurize(private))
        if isinstance(self.queries, Embedded):
            private = Embedded(model.featurize(private).values)
        inputs: ModelInputs = model.featurize(self.queries.concat([private]))
        return inputs

    def _queries(self, inputs: ModelInputs) -> ModelInputs:
        return Subset(inputs, np.arange(len(self.queries)))

    def _fit(
        self,
        model: Classifier,
        inputs: ModelInputs,
        settings: TrainableModel,
        anchor: Float64Array,
        offsets: Float64Array | None,
    ) -> None:
        loss = partial(self._loss, anchor, offsets)
        dropout_seed = derive_seed(self.seed, "", 0, "dropout")
        with computing(model, "model.batch_size") as device, fork_rng(dropout_seed, device):
            if not self._fit_linear(model, inputs, settings, loss):
                self._fit_minibatches(model, inputs, settings.with_sgd(), loss)

    def _loss(
        self,
        anchor: Float64Array,
        offsets: Float64Array | None,
        private_fraction: float,
        own: float,
        weight: float,
    ) -> LossFunction:
        """Return the objective for batches in which this fraction of the samples is private.

        ``anchor`` has the student's logits on the queries and then on the private samples, which
        get the part ``own`` of its weight. Their labels get ``weight``.
        """
        counts = len(self.queries), len(self.private)
        weights = np.repeat([(1 - own) / (1 - private_fraction), own / private_fraction], counts)
        # Both cross-entropies are one sum, over the log-probabilities at T and at 1.
        targets = np.zeros((len(anchor), 2, anchor.shape[1]), np.float32)
        targets[:, 0] = self.temperature**2 * weights[:, None] * softmax(anchor, self.temperature)
        targets[counts[0] + np.arange(counts[1]), 1, self.private.label] = weight / private_fraction
        coefficients = torch.from_numpy(-targets)
        scales = torch.tensor([1 / self.temperature, 1])[:, None, None]
        base = None if offsets is None else torch.from_numpy(offsets).float()

        def loss(logits: Tensor, indices: Tensor) -> Tensor:
            device = logits.device
            if base is not None:
                logits = logits + take_rows(base, indices, device)
            # With the samples last, the CPU's softmax is vectorized however few classes there are.
            scaled = logits.T.contiguous() * scales.to(device, non_blocking=logits.is_cuda)
            own = take_rows(coefficients, indices, device).permute(1, 2, 0)
            return (scaled.log_softmax(dim=1) * own).sum() / len(logits)

        return loss

    def _fit_linear(
        self,
        model: Classifier,
        inputs: ModelInputs,
        settings: TrainableModel,
        loss: Callable[[float, float, float], LossFunction],
    ) -> bool:
        """Fit a linear model with L-BFGS, or return False if that does not apply."""
        if not (isinstance(settings, ShallowModel) and settings.uses_lbfgs):
            return False
        # The penalty pulls toward the student, as strongly as pooled training would toward zero.
        # It restrains every direction, so anchoring the private samples, or giving few labels less
        # weight, would only slow it down.
        l2_strength = settings.l2_strength * len(inputs) * self.share / len(self.private)
        max_steps = settings.max_steps or settings.anchored_iterations
        short = settings.model_copy(update={"max_steps": max_steps, "l2_strength": l2_strength})
        full_batch = loss(len(self.private) / len(inputs), 0.0, PRIVATE_WEIGHT * self.share)
        rows = np.arange(len(inputs))
        with torch.autocast("cpu", enabled=False):  # a line search needs precise losses
            return bool(fit_linear(model, inputs, full_batch, rows, short, val_loss_fn=float))

    def _fit_minibatches(
        self,
        model: Classifier,
        inputs: ModelInputs,
        settings: TrainableModel,
        loss: Callable[[float, float, float], LossFunction],
    ) -> None:
        """Take steps on batches that always mix queries and private samples in one proportion."""
        batches = self._batches(model, inputs, settings)
        private_fraction = float(np.mean(batches[0] >= len(self.queries)))
        weight = label_weight(self.share, len(self.private), model.num_classes)
        mixed = loss(private_fraction, own_anchor_weight(self.share), weight)
        optimizer = MinibatchLoop(model, inputs, mixed, settings, np.arange(len(inputs))).optimizer
        warmup_steps = WARMUP_STEPS
        if whitened := self._whitened(model, settings):
            optimizer = whitened.optimizer(model, inputs, np.concatenate(batches))
            warmup_steps = WHITENED_WARMUP_STEPS
        elif settings.has_rare_inputs and isinstance(model, DenseClassifier):
            optimizer.damp_rare_inputs(model.as_dense().layers[0].get_parameter("weight"))
        config = settings.step_config
        if settings.batch_size == 1:  # A step needs a query and a private sample, one at a time.
            config = replace(config, num_microbatches=2, merged_tokens=None)
        # Dropout would move every teacher away from the student alike, and the server sums that.
        train_without_noise(model.module)
        for step, batch in enumerate(track(batches, "anchored teacher")):
            warmup = min(1, (step + 1) / warmup_steps)
            optimizer.scale_lr(warmup * (1 + math.cos(math.pi * step / len(batches))) / 2)
            training_step(model, inputs, mixed, batch, optimizer, step_config=config)

    def _whitened(self, model: Classifier, settings: TrainableModel) -> WhitenedSchedule | None:
        """Return the schedule of a table network that takes whitened steps instead of AdamW's."""
        if not (has_default_steps(settings) and can_whiten(model)):
            return None
        return WhitenedSchedule.of(len(self.private), self.share)

    def _batches(
        self, model: Classifier, inputs: ModelInputs, settings: TrainableModel
    ) -> list[Int64Array]:
        """Return each step's indices into ``inputs``: some queries, then some private samples."""
        num_steps, sizes = anchored_schedule(settings, len(self.private), self.share)
        rng = make_rng(self.seed, "", 0, "batches")
        parts = list(zip(np.split(np.arange(len(inputs)), [len(self.queries)]), sizes, strict=True))
        if whitened := self._whitened(model, settings):
            (queries, _), (private, _) = parts
            return whitened.batches(queries, private, rng)
        lengths = inputs.lengths
        if lengths is None or not settings.is_fine_tuned:
            return [
                np.concatenate([rows[rng.integers(len(rows), size=size)] for rows, size in parts])
                for _ in range(num_steps)
            ]
        # In a single pass, sampling with replacement would miss a third of the texts. Texts of
        # similar length share a batch, or nearly half of its tokens would be padding.
        columns = []
        for rows, size in parts:
            drawn = np.resize(rng.permutation(rows), num_steps * size)
            columns.append(drawn[np.argsort(lengths[drawn], kind="stable")].reshape(-1, size))
        return list(rng.permutation(np.hstack(columns)))
