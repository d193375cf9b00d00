"""A student's model and data, and one fit with fixed hyperparameters."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.arrays import Int64Array
from fedkd._utils.seeds import derive_seed
from fedkd.aggregation.ensemble import Ensemble
from fedkd.calibration.scaling import Calibration
from fedkd.data.samples import Samples
from fedkd.errors import ScenarioError
from fedkd.methods.base import Method, Targets, checked_targets
from fedkd.methods.baselines import CrossEntropy
from fedkd.methods.feature_distillation import FeatureMethod
from fedkd.methods.transfer import StudentSamples
from fedkd.models import Classifier, TrainableModel, saved_classifier
from fedkd.models.base import SCHEDULE_KEYS
from fedkd.models.determinism import fork_rng, single_thread
from fedkd.models.featurized import ModelInputs, Subset
from fedkd.models.hardware import compute_device
from fedkd.models.output_calibration import fold_calibration
from fedkd.models.output_layout import DEFAULT_LAYOUT, OutputLayout
from fedkd.models.shallow import ShallowModel
from fedkd.models.subclass_head import MarginalizedClassifier
from fedkd.models.training.feature_hooks import FeatureDistillationWrapper
from fedkd.models.training.trainer import (
    History,
    LossFunction,
    TargetLoss,
    as_inputs,
    fit,
    mean_loss,
    reindex,
)
from fedkd.models.training.whitened import PACE, WhitenedSGD, can_whiten, has_default_steps
from fedkd.transport.ground_cost import LabelSpace

ROUND_STEPS = 200  # of a student in an anchored round, and twice as many for student 0
ROUND_SAMPLES = 6000  # With more private samples, those steps grow with their square root.
MAX_STEP_GROWTH = 10  # Clients declare their sizes, so one could otherwise set the server's work.
WHITENED_RATE = 0.03  # Soft labels have less noise to follow than a teacher's labels.


@dataclass(frozen=True)
class StudentSetup:
    """The model and data of a student. All methods share them, so that they are comparable.

    Attributes:
        model: Model type and training hyperparameters.
        num_classes: Number of classes.
        transfer: The transfer set, in the order of the teachers' predictions.
        seed: Seed of initialization and shuffling; see ``student_seed``.
        samples: Which transfer samples to train and validate on.
        fit_inputs: Samples to fit the featurizer on, if not ``transfer``.
        calibration_set: Labeled data on which the calibration is refined, if any.
        init_from: Directory of a saved classifier to warm-start from, if any.
        is_continued: Whether that is the student of the method's own rounds.
        only_calibrates: Whether that student has learned the targets, and only needs calibration.
        cache_dir: Directory for caching expensive features, such as embeddings.
        positive: Index of the positive class, for the decision rules.
        num_private: The clients' declared total of training samples, or 0 if it is unknown.
        may_whiten: Whether a narrow table network takes a third of the steps, but whitened ones.
        features: Datasets that are already featurized, by name. Training adds to it.
    """

    model: TrainableModel
    num_classes: int
    transfer: Sequence[Any]
    seed: int
    samples: StudentSamples = field(default_factory=StudentSamples)
    fit_inputs: Sequence[Any] | None = None
    calibration_set: Samples | None = None
    init_from: Path | None = None
    is_continued: bool = False
    only_calibrates: bool = False
    cache_dir: Path | None = None
    positive: int = 1
    num_private: int = 0
    may_whiten: bool = False
    features: dict[str, ModelInputs] = field(default_factory=dict, repr=False)

    def for_round(self) -> StudentSetup:
        """Return a copy with the short, fixed schedule of anchored rounds, unless one is set.

        More private samples give the teachers finer things to say, which take more steps to fit.
        Only then may those be whitened, which would fit a small cohort's noise too.

        A fine-tuned student 0 keeps its full schedule with early stopping. The later students take
        one pass at a lower learning rate, which could not make up for an undertrained start.
        """
        model = self.model.for_refinement() if self.init_from else self.model
        if model.changed_keys(SCHEDULE_KEYS) or (model.is_fine_tuned and not self.init_from):
            return replace(self, model=model)
        if model.is_fine_tuned:
            return replace(self, model=model.with_default_epochs(1))
        num_steps = ROUND_STEPS if self.init_from else 2 * ROUND_STEPS
        growth = min(max(math.sqrt(self.num_private / ROUND_SAMPLES), 1), MAX_STEP_GROWTH)
        may_whiten = growth > 1 and has_default_steps(model)
        model = model.with_steps(round(growth * num_steps))
        return replace(self, model=model, may_whiten=may_whiten)

    def build(self, layout: OutputLayout = DEFAULT_LAYOUT) -> Classifier:
        """Initialize a student with the output heads in ``layout``, or load a warm start."""
        if self.init_from is not None and layout == DEFAULT_LAYOUT:
            student = saved_classifier.load_for_training(self.init_from, self.model, self.cache_dir)
            # Undo calibration: a sharpened student would barely learn, and the targets lack it.
            return fold_calibration(student, Calibration.load(self.init_from).inverse())
        inputs = self.transfer if self.fit_inputs is None else self.fit_inputs
        size = self.num_private or len(inputs)
        return self.model.sized_for(size, are_labeled=bool(self.num_private)).build(
            layout.num_outputs(self.num_classes),
            seed=self.seed,
            public_inputs=inputs,
            fit_inputs=inputs,
            cache_dir=self.cache_dir,
        )

    def featurize(self, student: Classifier, name: str, inputs: Sequence[Any]) -> ModelInputs:
        """Featurize a dataset once for all students, keeping the result under ``name``."""
        if name not in self.features:
            self.features[name] = as_inputs(student, inputs)
        return self.features[name]

    def transfer_inputs(self, student: Classifier, indices: Int64Array) -> ModelInputs:
        """Return the featurized transfer samples at the sorted ``indices``, shape (count,)."""
        inputs = self.featurize(student, "transfer", self.transfer)
        return inputs if len(indices) == len(inputs) else Subset(inputs, indices)


@single_thread()
@torch.enable_grad()
def fit_student(
    method: Method,
    targets: Targets,
    predictions: Ensemble,
    space: LabelSpace,
    setup: StudentSetup,
    *,
    subset: Int64Array | None = None,
    stage: str = "student",
) -> tuple[Classifier, History]:
    """Train a new student with a method's loss and fixed hyperparameters.

    Args:
        method: The distillation method.
        targets: The result of its ``build_targets``.
        predictions: The ensemble that the targets were built from.
        space: Class names and the ground cost.
        setup: The student's model and data.
        subset: For a trial or a round, the only samples to train and stop early on, shape (count,).
        stage: The start of the progress bar's title.

    Returns:
        The student, with any subclass outputs marginalized, and its training history.
    """
    title = f"{stage} {method.key}"
    student = setup.build(targets.layout)
    device = compute_device(student)
    targets = targets.to(device)
    result = student
    if targets.layout != DEFAULT_LAYOUT:
        result = MarginalizedClassifier(setup.num_classes, student, targets.layout)
    train, val = setup.samples.split(predictions) if subset is None else (subset, subset[:0])
    data = setup.transfer_inputs(student, train)
    loss = _checked_loss(method, targets)
    settings = setup.model
    if setup.init_from is None:
        settings = settings.sized_for(len(train), are_labeled=False)

    def fit_stage(
        trained: Classifier,
        loss: LossFunction,
        title: str,
        *,
        retry: bool = setup.init_from is None,
    ) -> History:
        val_loss_fn = None
        if len(val):
            inputs = setup.transfer_inputs(student, val)
            val_loss_fn = partial(
                mean_loss, trained, inputs, reindex(loss, val), np.arange(len(val))
            )
        train_loss = reindex(loss, train)
        if not setup.model.uses_gradients:
            train_loss = TargetLoss(train_loss, targets.probs.numpy()[train])
        schedule = settings
        optimizer = None
        if setup.may_whiten and settings.max_steps and can_whiten(trained):
            schedule = settings.with_steps(math.ceil(settings.max_steps / PACE))
            rows = np.arange(len(data))
            optimizer = WhitenedSGD(
                trained, data, rows, learning_rate=WHITENED_RATE, favors_rare_inputs=True
            )
        return fit(
            trained,
            data,
            train_loss,
            schedule,
            seed=setup.seed,
            progress=title,
            retry=retry,
            val_loss_fn=val_loss_fn,
            optimizer=optimizer,
        )

    start = method.starting_targets(predictions, space) if setup.model.uses_gradients else None
    if start is not None:
        first = fit_stage(student, _checked_loss(CrossEntropy(), Targets(start.to(device))), title)
        return result, _continued(first, fit_stage(student, loss, title, retry=False))
    smooth = method.smooth_part
    if smooth and isinstance(settings, ShallowModel) and settings.uses_lbfgs and settings.max_steps:
        settings = settings.model_copy(update={"max_steps": math.ceil(settings.max_steps / 2)})
        smooth_targets = checked_targets(smooth, predictions, space).to(device)
        fit_stage(student, _checked_loss(smooth, smooth_targets), title)
    if not isinstance(method, FeatureMethod):
        return result, fit_stage(student, loss, title)
    with fork_rng(derive_seed(setup.seed, "", 0, "beside")):
        auxiliary = method.auxiliary_module(predictions, space, student)
    wrapper = FeatureDistillationWrapper(student, auxiliary.to(device))
    if not method.pretrain_auxiliary:
        return result, fit_stage(wrapper, wrapper.with_auxiliary(loss), title)
    fit_stage(wrapper, wrapper.auxiliary_loss, f"{title}, hints")
    return result, fit_stage(student, loss, title)


def _continued(first: History, second: History) -> History:
    """Return the history of the stage that the student's weights are from."""
    return second if second.best_epoch else first


def _checked_loss(method: Method, targets: Targets) -> LossFunction:
    """Return a method's loss on its targets, which raises ``ScenarioError`` unless it is scalar."""

    def loss(logits: Tensor, indices: Tensor) -> Tensor:
        value = method.loss(logits, targets, indices)
        if not isinstance(value, Tensor) or value.numel() != 1:
            message = "`loss` of $key $value must return a scalar tensor."
            hint = "Average over the batch with `.mean()`."
            raise ScenarioError(message, key="method", value=method.key, hint=hint)
        return value

    return loss
