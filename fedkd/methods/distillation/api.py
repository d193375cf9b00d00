"""The :func:`distill` function and its result."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from inspect import getfullargspec
from pathlib import Path
from typing import Any, Literal

import numpy as np
import pandas as pd
import torch
from torch import Tensor, nn

from fedkd._utils.array_checks import as_array, as_non_negative, check_literal
from fedkd._utils.arrays import Float32Array
from fedkd._utils.progress import disable_progress, track
from fedkd._utils.validation import suggest
from fedkd.aggregation.ensemble import ArrayEnsemble
from fedkd.aggregation.functional import known_indices, soft_labels
from fedkd.aggregation.robust import check_variation
from fedkd.data.types.base import Inputs
from fedkd.errors import ArgumentError, ArgumentTypeError, Notice
from fedkd.losses import SubclassProjection, kd_loss, knot_loss, lelp_loss
from fedkd.losses.kd import soften
from fedkd.methods.distillation.inputs import default_columns, read_inputs, read_typed
from fedkd.methods.distillation.students import (
    ModuleClassifier,
    ModuleConfig,
    TrainedClassifier,
    parse_student,
)
from fedkd.methods.distillation.teachers import (
    Names,
    align_classes,
    as_names,
    by_teacher,
    infer_classes,
    predict_teacher,
)
from fedkd.methods.subclass.decoupled import subclass_balance
from fedkd.models import Classifier, TrainableModel
from fedkd.models.determinism import fork_rng
from fedkd.models.standalone import make_standalone
from fedkd.models.student import Prediction
from fedkd.models.subclass_head import LAYOUT_FILE, MarginalizedClassifier, OutputLayout
from fedkd.models.training.open_set import fit_open_set, open_set_config, predict_odds
from fedkd.models.training.trainer import History, LossFunction, fit, reindex

MethodName = Literal["knot", "cross-entropy", "kd", "lelp"]
DEFAULT_TEMPERATURES = {"kd": 2.0, "lelp": 4.0}
MAX_CHECKED_SAMPLES = 256


@dataclass(frozen=True, eq=False)
class DistillResult:
    """The result of :func:`distill`.

    Attributes:
        student: Your trained module in evaluation mode, or a ``Student`` of a built-in type.
        soft_labels: The aggregated teacher probabilities, shape (num_samples, num_classes).
        class_names: Class names, in column order.
        history: The ``val_loss`` before training and after each epoch, and the ``best_epoch``.
    """

    student: Any = field(repr=False)
    soft_labels: Float32Array = field(repr=False)
    class_names: tuple[str, ...]
    history: History = field(repr=False)
    _classifier: TrainedClassifier = field(repr=False)

    def predict(self, inputs: Any) -> Prediction:
        """Predict ``labels`` and ``probabilities`` for inputs like the transfer set."""
        return self._classifier.predict(inputs)

    def save(self, folder: str | Path) -> None:
        """Save a built-in student for ``load_student``, or your module's weights as safetensors."""
        folder, trained = Path(folder), self._classifier
        (folder / LAYOUT_FILE).unlink(missing_ok=True)  # of an earlier LELP student
        if isinstance(self.student, nn.Module):
            ModuleClassifier(len(self.class_names), self.student).save(folder, self.class_names)
        else:
            trained.model.save(folder, self.class_names)
            trained.spec.save(folder)
            make_standalone(folder)


def distill(
    teachers: Any,
    transfer: Any,
    student: str | Mapping[str, Any] | nn.Module | None = None,
    *,
    method: MethodName = "knot",
    class_names: Sequence[Any] | None = None,
    input_column: str | Sequence[str] = "text",
    sizes: Any = None,
    cost: Any = None,
    temperature: float | None = None,
    embeddings: Any = None,
    head_weights: Any = None,
    num_subclasses: int = 5,
    epochs: int | None = None,
    learning_rate: float | None = None,
    batch_size: int | None = None,
    seed: int = 0,
    device: str | torch.device | None = None,
    progress: bool = True,
    **aggregation: Any,
) -> DistillResult:
    """Train a student on the teachers' predictions for unlabeled data, in memory.

    Args:
        teachers: One teacher, a list or dict of them, or probabilities of shape (num_samples,
            num_teachers, num_classes). A teacher is an array or DataFrame of probabilities, a
            function that returns one, a scikit-learn classifier, a module that returns logits, a
            fedkd student, a Transformers pipeline, or a Hugging Face Hub ID or model directory.
        transfer: A list of texts, text pairs or images, an array or tensor, a DataFrame or Dataset.
        student: A built-in model type, a module that returns logits and is trained in place, or a
            dict of ``[student]`` keys. The default depends on the input type: ``bow`` for texts.
        method: ``knot`` (Bhardwaj et al., 2022), ``cross-entropy``, ``kd`` (Hinton et al., 2015)
            or ``lelp`` (Loo et al., 2024).
        class_names: Classes in the order of the student's outputs, ``cost`` and unnamed teacher
            columns. By default, they are inferred from the teachers if that is unambiguous.
        input_column: The input column of a DataFrame or Dataset, or a list for pairs or tables.
        sizes: Each teacher's training set size, for weighting. Equal by default.
        cost: KNOT's ground cost, shape (num_classes, num_classes). The default is uniform,
            which also adds a cross-entropy term.
        temperature: Softmax temperature, by default 2 for ``kd`` and 4 for ``lelp``.
        embeddings: For LELP, each teacher's embeddings of ``transfer``, shape (num_samples, dim).
        head_weights: For LELP's null-space projection, the weight of each teacher's output layer,
            shape (num_classes, dim).
        num_subclasses: Number of LELP subclasses per class and teacher.
        epochs: Maximum number of epochs. Training stops early based on held-out soft labels.
        learning_rate: Initial learning rate. Training defaults depend on the student.
        batch_size: Number of samples per optimizer step.
        seed: Seed of shuffling, dropout and a built-in student's initial weights.
        device: Device to train a module or ``transformer`` on. Other students train on the CPU.
        progress: Whether to show progress bars for slow steps.
        aggregation: Further keyword arguments of ``fedkd.aggregation.soft_labels``, such as
            ``odds``, ``class_counts``, ``weighting``, ``prior_strength`` and ``robust``.

    Raises:
        ValueError: If shapes or classes mismatch, a teacher's outputs are not probabilities, the
            input column is missing, or an option is invalid or does not apply to ``method``.
        TypeError: If a teacher, the transfer set or the student has an unsupported type.
        ModelError: If a pretrained model cannot be loaded.

    Example:
        >>> texts, probs = ["great film", "awful film"] * 20, np.tile(np.eye(2), (20, 1))
        >>> distill([probs], texts, class_names=["good", "bad"]).predict(["awful"]).labels
        ('bad',)
    """
    check_literal("method", method, MethodName)
    for key, value, methods in (
        ("cost", cost, ["knot"]),
        ("temperature", temperature, ["kd", "lelp"]),
        ("embeddings", embeddings, ["lelp"]),
        ("head_weights", head_weights, ["lelp"]),
    ):
        if value is not None and method not in methods:
            raise ArgumentError(f"$key does not apply to `method={method!r}`.", key=key)
    if method == "lelp" and embeddings is None:
        raise ArgumentError("$key is required with `method='lelp'`.", key="embeddings")
    temperature = DEFAULT_TEMPERATURES.get(method, 1.0) if temperature is None else temperature
    input_column = default_columns(transfer, input_column)
    if not len(inputs := read_inputs(transfer, input_column, "transfer")):
        raise ArgumentError("$key must not be empty.", key="transfer")
    training = {"epochs": epochs, "learning_rate": learning_rate, "batch_size": batch_size}
    data = transfer if isinstance(transfer, Inputs) else inputs
    config, samples, spec = parse_student(student, data, input_column, **training)
    is_movable = not config.cpu_only and config.model != "encoder"
    if torch.device("cpu" if device is None else device).type != "cpu" and not is_movable:
        raise ArgumentError(f"$key must be 'cpu' for a {config.model!r} student.", key="device")
    teachers = by_teacher(teachers, "teachers")
    sizes = None if sizes is None else list(by_teacher(sizes, "sizes", teachers).values())
    _check_option_names(aggregation)
    # Trial calls reject invalid options before any slow or paid teacher is queried.
    width = np.shape(aggregation.get("class_counts", aggregation.get("bias", 0)))[-1:] or (2,)
    shape = (len(inputs) if "odds" in aggregation else 2, len(teachers), *width)
    soft_labels(np.broadcast_to(1 / width[0], shape), sizes=sizes, **aggregation)
    kd_loss(torch.zeros(1, 2), [0], temperature=temperature)

    with fork_rng(seed), nullcontext() if progress else disable_progress():
        classes, probs = _query(teachers, inputs, transfer, class_names, cost)
        if "odds" not in aggregation:  # with odds, even a one-class teacher is informative
            _warn_if_constant(probs, [f"teachers[{name!r}]" for name in teachers])
        labels = soft_labels(probs, sizes=sizes, **aggregation)
        targets, layout = torch.from_numpy(labels), OutputLayout()
        if method == "lelp":
            layout = OutputLayout(len(teachers), num_subclasses)
            projection = SubclassProjection(num_subclasses, seed=seed)
            subclasses = _subclasses(projection, targets, teachers, embeddings, head_weights)
            loss = _lelp_loss(targets, subclasses, layout, temperature)
        elif method == "knot":
            loss = _knot_loss(targets, cost, classes)
        else:
            loss = _kd_loss(targets, temperature)
        num_outputs = layout.num_outputs(len(classes))
        known = samples
        if (odds := aggregation.get("odds")) is not None:
            rows = known_indices(probs, odds, aggregation.get("class_counts"))
            known = [known[row] for row in rows] if isinstance(known, list) else known[rows]
            loss = reindex(loss, rows)
        model, history = _train(config, known, loss, num_outputs, seed=seed, device=device)
    if method == "lelp":
        model = MarginalizedClassifier(len(classes), model, layout)
    trained = TrainedClassifier(model, classes, spec)
    _warn_if_untrained(trained, samples, labels, history)
    result = model.module if isinstance(config, ModuleConfig) else trained
    return DistillResult(result, labels, classes, history, trained)


def open_set_odds(
    private: Any,
    labels: Any,
    transfer: Any,
    model: str | Mapping[str, Any] | None = None,
    *,
    input_column: str | Sequence[str] = "text",
    seed: int = 0,
) -> Float32Array:
    """Estimate how typical each transfer sample is of a client's data, shape (num_samples,).

    Trains a classifier with the transfer set as an extra class (compare Diao et al., 2023). Stack
    the clients' results as columns and pass them as ``odds`` to ``distill`` or ``soft_labels``.

    Args:
        private: The client's training inputs, in any format that ``distill`` accepts.
        labels: Their class names or indices, shape (num_private,).
        transfer: The public transfer set.
        model: A built-in model type or its settings, by default ``bow`` or ``mlp``.
        input_column: The input column of a DataFrame or Dataset, or a list for pairs or tables.
        seed: Seed of initialization and shuffling.

    Raises:
        ValueError: If a dataset is empty, or its inputs or labels do not match.

    Example:
        >>> odds = open_set_odds(["good film"] * 5, [0] * 5, ["fine film", "rainy day"])
        >>> bool(odds[0] > odds[1])
        True
    """
    input_column = default_columns(transfer, input_column)
    config, public, spec = parse_student(model, transfer, input_column)
    own, _ = read_typed(private, input_column, "private")
    if isinstance(config, ModuleConfig):
        raise ArgumentTypeError("$key must be a built-in model type.", key="model")
    if not (own and public) or own.name != public.name:
        raise ArgumentError("$key and `transfer` need samples of the same kind.", key="private")
    if np.shape(labels) != (len(own),):
        raise ArgumentError(f"$key must have shape ({len(own)},).", key="labels")
    own = spec.conform(own, "private")
    with torch.enable_grad():
        trained = fit_open_set(open_set_config(config, public), own, labels, public, seed=seed)
    return predict_odds(trained, public).astype(np.float32)


def _warn_if_constant(probs: Float32Array, names: list[str]) -> None:
    ensemble = ArrayEnsemble(len(probs), probs.shape[2], np.ones(len(names)), probs=probs)
    for notice in check_variation(ensemble, names):
        warnings.warn(notice, RuntimeWarning, stacklevel=3)


def _warn_if_untrained(model: TrainedClassifier, inputs: Any, labels: Any, log: History) -> None:
    rows = slice(None, None, 1 + len(inputs) // MAX_CHECKED_SAMPLES)
    is_constant = len(set(model.predict(inputs[rows]).labels)) == 1
    for notice in log.warnings:
        warnings.warn(notice, RuntimeWarning, stacklevel=3)
    is_trained = log.best_epoch or log.head_fitted
    if not is_trained or (is_constant and np.ptp(labels[rows].argmax(axis=1))):
        text = "The student did not improve, or it always predicts the same class. "
        text += "Standardize numeric inputs, add samples or change `learning_rate`."
        warnings.warn(Notice(text, code="student_untrained"), RuntimeWarning, stacklevel=3)


def _check_option_names(options: Mapping[str, Any]) -> None:
    valid = getfullargspec(distill).kwonlyargs + getfullargspec(soft_labels).kwonlyargs
    for key in options:
        if key not in valid:
            message = "`distill` has no argument $key."
            raise ArgumentTypeError(message, key=key, suggestion=suggest(key, valid))


def _query(
    teachers: Mapping[Any, Any], inputs: Any, transfer: Any, class_names: Any, cost: Any
) -> tuple[Names, Float32Array]:
    """Run all teachers; return class names and probabilities indexed [sample, teacher, class]."""
    if class_names is None and isinstance(cost, pd.DataFrame):
        class_names = cost.columns
    classes = () if class_names is None else as_names(class_names, "class_names")
    outputs = {}
    for name, teacher in track(teachers.items(), "teachers"):
        key = f"teachers[{name!r}]"
        model = teacher._classifier if isinstance(teacher, DistillResult) else teacher
        outputs[key] = predict_teacher(model, inputs, transfer, key)
    classes = classes or infer_classes(outputs, order_matters=cost is not None)
    return classes, np.stack([align_classes(out, classes, key) for key, out in outputs.items()], 1)


def _kd_loss(targets: Tensor, temperature: float) -> LossFunction:
    return lambda logits, rows: kd_loss(logits, targets[rows], temperature=temperature)


def _knot_loss(targets: Tensor, cost: Any, classes: Names) -> LossFunction:
    if isinstance(cost, pd.DataFrame):
        cost = pd.DataFrame(cost.to_numpy(), *(as_names(axis, "cost") for axis in cost.axes))
        if missing := [name for name in classes if name not in cost or name not in cost.index]:
            raise ArgumentError("$key lacks the classes $value.", key="cost", value=missing)
        cost = cost.loc[list(classes), list(classes)]
    uniform = 1 - np.eye(len(classes))
    cost = uniform if cost is None else as_non_negative("cost", cost, uniform.shape)
    cost = torch.from_numpy(cost / (cost.max() or 1))  # so that learning rates suit any unit
    is_uniform = np.array_equal(cost, uniform)

    def loss(logits: Tensor, rows: Tensor) -> Tensor:
        value = knot_loss(logits, targets[rows], cost, tolerance=1e-2)
        return value + kd_loss(logits, targets[rows], temperature=1.0) if is_uniform else value

    return loss


def _subclasses(
    projection: SubclassProjection, targets: Tensor, teachers: Any, embeddings: Any, heads: Any
) -> Tensor:
    """Return LELP's p(pseudo-subclass | class), shape (samples, teachers, classes, subclasses)."""
    heads = {} if heads is None else by_teacher(heads, "head_weights", teachers)
    parts = []
    for name, values in by_teacher(embeddings, "embeddings", teachers).items():
        features = as_array("embeddings", values)
        if features.shape[:-1] != (len(targets),):
            message = f"Each teacher's $key must have shape ({len(targets)}, dim), got $value."
            raise ArgumentError(message, key="embeddings", value=features.shape)
        parts.append(projection.fit_transform(features, targets, heads.get(name)))
    return torch.from_numpy(np.stack(parts, axis=1, dtype=np.float32))


def _lelp_loss(targets: Tensor, probs: Tensor, layout: OutputLayout, tau: float) -> LossFunction:
    soft = soften(targets, tau)
    weight = subclass_balance(soft, soft[:, None, :, None] * probs / layout.num_heads, tau)

    def loss(outputs: Tensor, rows: Tensor) -> Tensor:
        split = layout.subclass_logits(outputs)
        return lelp_loss(split, targets[rows], probs[rows], temperature=tau, subclass_weight=weight)

    return loss


def _train(
    config: TrainableModel, inputs: Any, loss: LossFunction, width: int, *, seed: int, device: Any
) -> tuple[Classifier, History]:
    model = config.build(width, seed=seed, public_inputs=inputs, fit_inputs=inputs)
    model.module.to(device=device)
    with torch.enable_grad():
        history = fit(model, inputs, loss, config, seed=seed, progress="student", retry=True)
    return model, history
