"""Select a method's hyperparameters by training trial students."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.seeds import make_rng
from fedkd.aggregation.ensemble import Ensemble
from fedkd.methods.base import Method, TunableMixin, checked_targets
from fedkd.models import TrainableModel
from fedkd.models.determinism import single_thread
from fedkd.models.output_calibration import estimate_temperature, temper
from fedkd.models.training.trainer import (
    predict_proba,
    train_val_split,
)
from fedkd.pipeline.fitting import StudentSetup, fit_student
from fedkd.transport.ground_cost import LabelSpace

TUNING_FRACTION = 0.25
MIN_QUICK_TUNING_SAMPLES = 1000  # with fewer, the selection is noisy and the default does well
MAX_TRIAL_SAMPLES = 1500  # of quick tuning


def num_tuning_trials(method: Method, model: TrainableModel, num_samples: int) -> int:
    """Return the number of trials in a method's hyperparameter search on a transfer set."""
    if not isinstance(method, TunableMixin) or len(method.tuning_candidates) == 1:
        return 0
    if not model.uses_gradients:  # The loss has no effect.
        return 0
    is_worthwhile = model.cheap_training and num_samples >= MIN_QUICK_TUNING_SAMPLES
    return len(method.tuning_candidates) if is_worthwhile or not method.quick_tuning else 0


def score_candidates(
    method: Method, predictions: Ensemble, space: LabelSpace, setup: StudentSetup
) -> tuple[float, ...]:
    """Score each of a method's tuning candidates, or return () to use the first one.

    Trials hold out the reserved validation samples, or else a quarter of the transfer set.

    Args:
        method: The distillation method.
        predictions: The teachers' transfer set predictions.
        space: Class names and the ground cost.
        setup: The student's model and data.
    """
    num_original = predictions.num_samples - predictions.num_augmented
    if not num_tuning_trials(method, setup.model, num_original):
        return ()
    assert isinstance(method, TunableMixin)
    train, val = setup.samples.split(predictions)
    if not len(val):
        train, val = (
            train[rows] for rows in train_val_split(len(train), TUNING_FRACTION, setup.seed)
        )
    if method.quick_tuning:
        rng = make_rng(setup.seed, "", 0, "tuning samples")
        train, val = (np.sort(rng.permutation(rows)[:MAX_TRIAL_SAMPLES]) for rows in (train, val))
    return tuple(
        _score(method.trial_method(candidate), predictions, space, setup, train=train, val=val)
        for candidate in method.tuning_candidates
    )


@single_thread()
def _score(
    method: Method,
    predictions: Ensemble,
    space: LabelSpace,
    setup: StudentSetup,
    *,
    train: Int64Array,
    val: Int64Array,
) -> float:
    """Train a trial student on the samples ``train`` and return its validation cross-entropy.

    This uses the soft labels of the samples ``val``.
    It is measured after temperature scaling, since the final student is scaled too.
    """
    trial = replace(setup, model=deepcopy(setup.model))  # a user's module is trained in place
    targets = checked_targets(method, predictions, space)
    student, _ = fit_student(
        method, targets, predictions, space, trial, subset=train, stage="tuning"
    )
    probs = predict_proba(student, setup.transfer_inputs(student, val))
    consensus = targets.probs.double().numpy()[val]
    probs = temper(probs, estimate_temperature(probs, consensus))
    return float(-(consensus * np.log(np.maximum(probs, 1e-12))).sum(axis=1).mean())
