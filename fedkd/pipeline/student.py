"""The last stages: tune a method, train one student on its targets and calibrate it."""

from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, replace

import numpy as np
import torch

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array, softmax
from fedkd._utils.seeds import derive_seed, make_rng
from fedkd.aggregation.anchored_targets import DEFAULT_TEMPERATURE
from fedkd.aggregation.ensemble import Ensemble
from fedkd.calibration.decisions import DecisionRule
from fedkd.calibration.scaling import Calibration, fit_to_labels
from fedkd.calibration.shrinkage import fit_shrinkage
from fedkd.data.samples import format_truncated
from fedkd.errors import ModelError, Notice
from fedkd.generators.prototypes import ClassPrototypes
from fedkd.methods.base import Method, Targets, TunableMixin, checked_targets
from fedkd.methods.kd import KD
from fedkd.methods.transfer import StudentSamples
from fedkd.metrics.risk import positive_class
from fedkd.models import Classifier, TrainableModel
from fedkd.models.determinism import single_thread
from fedkd.models.head import output_layer
from fedkd.models.output_calibration import (
    apply_calibration,
    apply_shrinkage,
    calibrate,
    estimate_temperature,
    temper,
)
from fedkd.models.output_layout import DEFAULT_LAYOUT
from fedkd.models.training.rounding import round_weights
from fedkd.models.training.trainer import (
    History,
    predict_logits,
    predict_proba,
    train_val_split,
    validation_indices,
)
from fedkd.pipeline.fitting import StudentSetup, fit_student
from fedkd.pipeline.label_free_calibration import Population, fit_calibration
from fedkd.pipeline.queries import Queries
from fedkd.transport.ground_cost import LabelSpace

MIN_CLASS_SUPPORT = 5  # a student may miss a class that the teachers predict less often
MAX_PROBE_SAMPLES = 20  # per class
MAX_VERIFIED_SAMPLES = 256  # on which a calibrated student is compared with the intended one
NUM_COMPARED_SAMPLES = 4  # on which a student must equal the classifier that it starts from
TUNING_FRACTION = 0.25
MIN_QUICK_TUNING_SAMPLES = 1000  # with fewer, the selection is noisy and the default does well
MAX_TRIAL_SAMPLES = 1500  # of quick tuning


@dataclass(frozen=True)
class TrainedStudent:
    """The result of :func:`train_student`.

    Attributes:
        classifier: The student, with one output per class.
        method: The method with its selected hyperparameters, or ``kd`` if LELP fell back to it.
        targets: The targets that the student was trained on.
        history: Validation losses and the kept epoch.
        tuning_scores: Validation loss of each tuning candidate, or () if there were no trials.
        rule: The parameters of its decision rules.
        calibration: The calibration that ``classifier`` includes.
        is_shrunk: Whether its logits are also shrunk along the ground cost's minor axes.
    """

    classifier: Classifier
    method: Method
    targets: Targets
    history: History
    tuning_scores: tuple[float, ...]
    rule: DecisionRule
    calibration: Calibration
    is_shrunk: bool = False

    @property
    def warnings(self) -> tuple[str, ...]:
        """Warnings about the targets and about training."""
        return (*self.targets.warnings, *self.history.warnings)

    @property
    def improved(self) -> bool:
        """Whether training lowered the validation loss of the initial weights."""
        return bool(self.history.best_epoch or self.history.head_fitted)


def student_seed(seed: int, round_index: int = 0) -> int:
    """Derive the seed of a student's initialization and shuffling from a run's seed."""
    return derive_seed(seed, "server", round_index, "student")


def default_positive(predictions: Ensemble, samples: StudentSamples) -> int:
    """Return the index of the positive class, for two classes and no ``pos_label``.

    It follows from the class frequencies that students are calibrated to. These come from what the
    clients released, so no split of the labeled data plays a part.
    """
    if predictions.num_classes != 2:
        return 1
    population = Population(predictions, samples.representative(predictions))
    return positive_class(population.prior.frequencies)


def start_from_head(
    setup: StudentSetup, queries: Queries, head: Mapping[str, AnyArray] | None = None
) -> Classifier | None:
    """Return a student that equals a linear classifier, if it is linear on the same features.

    Args:
        setup: The student's model and data.
        queries: The samples, and the generator whose frozen features the classifier reads.
        head: The classifier's "weight", shape (num_classes, dim), and "bias", (num_classes,). By
            default, they are those of any class prototypes.
    """
    if head is None and isinstance(queries.generator, ClassPrototypes):
        head = queries.generator.parameters
    if head is None or setup.init_from is not None:
        return None
    student = setup.build()
    layer = output_layer(student.module)
    if layer is None or layer.bias is None or layer.in_features != head["weight"].shape[1]:
        return None
    layer.load_state_dict({name: torch.tensor(head[name]) for name in ("weight", "bias")})
    samples = queries.samples[:NUM_COMPARED_SAMPLES]
    expected = softmax(queries.embed(samples) @ head["weight"].T + head["bias"])
    return student if np.allclose(predict_proba(student, samples), expected, atol=1e-3) else None


def continues_rounds(method: Method) -> bool:
    """Return whether a method's loss can train the student that anchored teachers start from."""
    requirements = method.requirements
    return requirements.one_output_per_class and not requirements.follow_ups


def round_method(method: Method) -> Method:
    """Return the loss that stands for a method in anchored rounds, without tuning.

    A method that needs the teachers' layers only applies to the final student. The rounds before
    it use standard distillation.

    >>> from fedkd.methods.lelp import LELP
    >>> round_method(KD()).key, round_method(LELP()).key
    ('kd/2', 'kd/2')
    """
    if not continues_rounds(method):
        return KD(temperature=DEFAULT_TEMPERATURE)
    candidates = method.tuning_candidates if isinstance(method, TunableMixin) else (method,)
    matching = (c for c in candidates if dict(c).get("temperature") == DEFAULT_TEMPERATURE)
    return next(matching, candidates[0])


@single_thread()
def refit_student(
    method: Method,
    predictions: Ensemble,
    space: LabelSpace,
    setup: StudentSetup,
    rows: Int64Array | None,
) -> tuple[Classifier, Float64Array, History]:
    """Train the student of an anchored round, continuing from any ``setup.init_from``.

    Clients download this student, so its weights are rounded where that preserves its logits.

    Args:
        method: The main distillation method.
        predictions: The round's soft labels, or the ensemble that student 0 learns from.
        space: Class names and the ground cost.
        setup: The student's model and data.
        rows: The queries of the round, shape (count,), or None for all.

    Returns:
        The student, its logits on the transfer set, shape (num_samples, num_classes), and its
        training history.
    """
    method = round_method(method)
    subset = np.sort(np.concatenate(setup.samples.split(predictions)))
    if rows is not None and np.isin(rows, subset).any():
        subset = np.intersect1d(subset, rows)
    targets = checked_targets(method, predictions, space)
    student, history = fit_student(
        method, targets, predictions, space, setup.for_round(), subset=subset
    )
    inputs = setup.featurize(student, "transfer", setup.transfer)
    # The server measures each teacher's update from these logits. If the clients got other weights,
    # every update would include the rounding error, and their sum would multiply it.
    round_weights(student, inputs)
    return student, predict_logits(student, inputs), history


def train_student(
    method: Method, predictions: Ensemble, space: LabelSpace, setup: StudentSetup
) -> TrainedStudent:
    """Select a method's hyperparameters, train a student on its targets and calibrate it.

    Args:
        method: The distillation method.
        predictions: The teachers' transfer set predictions, with the aggregation settings applied
            and with the responses to the method's follow-up queries, if it has any.
        space: Class names and the ground cost.
        setup: The student's model and data.

    Raises:
        ScenarioError: If the method returns invalid targets, or a loss that is not a scalar.
        ModelError: If the student cannot be built or trained.
    """
    if setup.is_continued and continues_rounds(method):
        method = round_method(method)
        setup = setup.for_round()
    candidates = method.tuning_candidates if isinstance(method, TunableMixin) else (method,)
    scores = score_candidates(method, predictions, space, setup)
    tuned = candidates[int(np.argmin(scores)) if scores else 0]
    if _differ_in_outputs(method, tuned):
        # Train the student that the winner would give alone, with its own tuning or rounds.
        plain = train_student(tuned, predictions, space, setup)
        text = (
            "The subclasses did not help on held-out transfer samples, so this is the student of "
            "plain distillation. The teachers' embeddings know no more than the student learns "
            "from their probabilities. Pass `teachers` that know more, such as a pretrained "
            f"encoder, or choose the method {tuned.name!r}, with which sites release less."
        )
        causes = checked_targets(method, predictions, space).warnings  # such as a missing teacher
        notices = (*plain.history.warnings, *causes, Notice(text, code="fell_back"))
        history = replace(plain.history, warnings=notices)
        return replace(plain, history=history, tuning_scores=scores)
    targets = checked_targets(tuned, predictions, space)
    # More training on the queries alone could undo what the clients have validated.
    is_trained = setup.only_calibrates and continues_rounds(tuned)
    if is_trained:
        student = setup.build()
        history = History(val_loss=(), best_epoch=0, num_train=0, num_val=0)
    else:
        student, history = fit_student(tuned, targets, predictions, space, setup)
    if len(candidates) > 1 or targets.layout != DEFAULT_LAYOUT:
        student = _match_confidence(student, targets, predictions, setup)
    if is_trained or history.best_epoch or history.head_fitted:
        notes = _missed_classes(student, targets, predictions, space, setup)
        history = replace(history, warnings=(*history.warnings, *notes))
    trained = TrainedStudent(
        student, tuned, targets, history, scores, DecisionRule(), Calibration()
    )
    return _calibrate(trained, predictions, space, setup)


def _differ_in_outputs(*methods: Method) -> bool:
    """Return whether some of the methods train subclass outputs, and others do not."""
    return len({method.requirements.one_output_per_class for method in methods}) > 1


@single_thread()
def _calibrate(
    trained: TrainedStudent, predictions: Ensemble, space: LabelSpace, setup: StudentSetup
) -> TrainedStudent:
    """Calibrate a student in place, if wanted and possible, and fit its decision rules."""
    student = trained.classifier
    rows = setup.samples.representative(predictions)
    population = Population(predictions, rows)
    probs = predict_proba(student, setup.transfer_inputs(student, rows))
    calibration = Calibration()
    if trained.method.calibration != "none":
        # A user sums their own module's subclass outputs, at the temperature of training.
        is_fixed = setup.model.fixed_outputs and trained.targets.layout != DEFAULT_LAYOUT
        calibration = fit_calibration(
            probs, population, method=trained.method, keep_temperature=is_fixed
        )
    if setup.calibration_set is not None:
        inputs = setup.featurize(student, "calibration", setup.calibration_set.inputs)
        held_out = calibration.apply(predict_proba(student, inputs))
        calibration = calibration.then(fit_to_labels(held_out, setup.calibration_set.label))
    if calibration != Calibration():
        inputs = setup.transfer_inputs(student, rows[:MAX_VERIFIED_SAMPLES])
        try:
            student = apply_calibration(student, calibration, inputs, probs[: len(inputs)])
            probs = calibration.apply(probs)
            trained = replace(trained, classifier=student, calibration=calibration)
        except ModelError as error:
            notices = (*trained.history.warnings, Notice(str(error), code="calibration_failed"))
            trained = replace(trained, history=replace(trained.history, warnings=notices))
    has_labels = setup.calibration_set is not None or (
        predictions.soft_labels is not None and predictions.is_validated
    )
    variances = predictions.axis_variances
    can_shrink = not has_labels and trained.targets.layout == DEFAULT_LAYOUT
    if can_shrink and variances is not None:
        shrinkage = fit_shrinkage(probs, variances, space.cost)
        if shrinkage is not None:
            inputs = setup.transfer_inputs(student, rows[:MAX_VERIFIED_SAMPLES])
            with suppress(ModelError):  # The output layer is not linear, as calibration has said.
                apply_shrinkage(student, shrinkage, inputs, probs[: len(inputs)])
                probs = shrinkage.apply(probs)
                trained = replace(trained, is_shrunk=True)
    rule = DecisionRule.fit(probs, space.cost, population.weights)
    return replace(trained, rule=replace(rule, positive=setup.positive))


@single_thread()
def _match_confidence(
    student: Classifier, targets: Targets, predictions: Ensemble, setup: StudentSetup
) -> Classifier:
    """Scale a student's logits to fit the soft labels of the samples that it was not trained on.

    A high training temperature leaves a student overconfident, and subclasses underconfident.
    """
    train, val = setup.samples.split(predictions)
    if not len(val):
        val = train[validation_indices(len(train), setup.model, setup.seed)]
    # The user sums the subclass outputs of their own module, at the temperature that they expect.
    has_fixed_layout = setup.model.fixed_outputs and targets.layout != DEFAULT_LAYOUT
    if not len(val) or has_fixed_layout:
        return student
    with suppress(ModelError):  # The output layer is not linear.
        inputs = setup.transfer_inputs(student, val)
        student, _ = calibrate(student, inputs, targets.probs.numpy()[val])
    return student


@single_thread()
def _missed_classes(
    student: Classifier,
    targets: Targets,
    predictions: Ensemble,
    space: LabelSpace,
    setup: StudentSetup,
) -> tuple[Notice, ...]:
    """Warn about classes that the student does not predict even on the most confident samples."""
    train, _ = setup.samples.split(predictions)
    confidence, votes = (values.numpy()[train] for values in targets.probs.max(dim=1))
    order = np.argsort(-confidence, kind="stable")
    # A rare class that only just wins the vote is not missed if it only just loses the student's.
    best, second = targets.probs.topk(2, dim=1).values.numpy()[train].T
    common = np.flatnonzero(np.bincount(votes[best >= 2 * second]) >= MIN_CLASS_SUPPORT)
    if not len(common):
        return ()
    probes = [train[order[votes[order] == label][:MAX_PROBE_SAMPLES]] for label in common]
    inputs = setup.transfer_inputs(student, np.sort(np.concatenate(probes)))
    missed = np.setdiff1d(common, predict_proba(student, inputs).argmax(axis=1))
    if not len(missed):
        return ()
    names = [space.names[label] for label in missed]
    text = (
        "The student never predicts these classes, even where the soft labels clearly favor "
        f"them: {format_truncated(names)}. Train it longer or, with KNOT, raise `ce_weight`."
    )
    return (Notice(text, code="classes_never_predicted", classes=names),)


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
    if _differ_in_outputs(*method.tuning_candidates):
        if setup.model.fixed_outputs:  # A user's module only has the outputs of the first.
            return ()
        # Only one candidate could continue from an earlier student. That student has seen the
        # held-out samples, and after anchored rounds, the soft labels are its own predictions.
        setup = replace(setup, init_from=None)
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
