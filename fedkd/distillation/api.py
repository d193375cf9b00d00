"""The :func:`distill` function and its result."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from inspect import signature
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch

from fedkd._utils.array_checks import as_non_negative
from fedkd._utils.arrays import AnyArray, Float32Array
from fedkd._utils.host_process import own_process
from fedkd._utils.logs import warn_all
from fedkd._utils.progress import show_progress
from fedkd.aggregation.ensemble import ArrayEnsemble
from fedkd.aggregation.functional import as_ensemble
from fedkd.aggregation.robust import check_variation
from fedkd.calibration.scaling import Calibration
from fedkd.columns.alignment import Axis, align, align_columns, find_labels, is_labeled
from fedkd.data.checks.label_checks import check_labels
from fedkd.data.coverage.findings import Summary
from fedkd.data.labels import LabelSpec, pos_label_index
from fedkd.data.samples import Samples
from fedkd.data.schema import DataSchema
from fedkd.data.types.base import Inputs
from fedkd.data.types.embedded import Embedded
from fedkd.data.types.python_samples import column_names
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.table import TableRows
from fedkd.distillation.augmentation import (
    AugmentedSet,
    unwrap,
)
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.distillation.inputs import (
    default_columns,
    read_declared,
    read_inputs,
    typed_samples,
)
from fedkd.distillation.options import FollowUp, label_space, local_follow_up, parse_method
from fedkd.distillation.querying import query_teachers, user_samples
from fedkd.distillation.students import parse_student
from fedkd.distillation.teachers import (
    by_teacher,
    check_columns,
    find_label_type,
    wrap_paths,
)
from fedkd.distillation.top_up import add_samples
from fedkd.errors import ArgumentError, ArgumentTypeError, Notice, rescope_error_key
from fedkd.generators import Generator
from fedkd.methods import Method
from fedkd.methods.base import follow_up_queries
from fedkd.methods.requirement_checks import check_student_loss
from fedkd.methods.transfer import StudentSamples
from fedkd.models import TrainableModel
from fedkd.models.coverage import TextUse, check_coverage
from fedkd.models.determinism import fork_rng
from fedkd.models.hardware import choose_device
from fedkd.models.modules.adapter import ModuleClassifier
from fedkd.models.serialization import save_calibration
from fedkd.models.standalone import make_standalone
from fedkd.models.teachers.class_names import as_names
from fedkd.models.training.trainer import History
from fedkd.pipeline.fitting import StudentSetup
from fedkd.pipeline.lost_classes import check_lost_classes, find_declared
from fedkd.pipeline.queries import Queries
from fedkd.pipeline.settings import PipelineSettings
from fedkd.pipeline.student import TrainedStudent, default_positive, student_seed, train_student
from fedkd.pipeline.targets import Replies, aggregate, check_views

MAX_CHECKED_SAMPLES = 256


@dataclass(frozen=True, eq=False, kw_only=True)
class DistillResult(TrainedClassifier):
    """The result of :func:`distill`: a :class:`TrainedClassifier` with the record of its training.

    Attributes:
        soft_labels: The method's class targets for ``transfer``, in the order of ``class_names``,
            shape (num_samples, num_classes).
        history: The ``val_loss`` before training and after each epoch, and the ``best_epoch``.
        method: The distillation method, with the hyperparameters that tuning selected.
        calibration: The temperature and intercepts that the student includes, and their sources.
    """

    soft_labels: Float32Array = field(repr=False)
    history: History = field(repr=False)
    method: Method = field(repr=False)
    calibration: Calibration = field(repr=False)

    @property
    def student(self) -> Any:
        """Your trained module in evaluation mode, or this classifier if the student is built in."""
        return self.model.module if self._takes_raw_inputs else self

    def _write(self, folder: Path) -> None:
        """Write a built-in student, or the weights of the user's module as safetensors."""
        if self._takes_raw_inputs:
            ModuleClassifier(len(self.class_names), self.student).save(folder, self.class_names)
        else:
            self._save_parts(folder)
            make_standalone(folder)
        save_calibration(folder, self.class_names, self.calibration, self.rule)


@own_process()
def distill(
    teachers: Any,
    transfer: Any,
    student: Any = None,
    *,
    method: str | Method | type[Method] = "knot",
    plugins: Iterable[str | Path] = (),
    class_names: Sequence[Any] | None = None,
    pos_label: Any = None,
    input_column: str | Sequence[str] = "text",
    schema: DataSchema | str | Path | None = None,
    sizes: Any = None,
    odds: Any = None,
    class_counts: Any = None,
    class_prior: Any = None,
    generator: Generator | None = None,
    bias: Any = None,
    label_maps: Mapping[Any, Mapping[Any, Any]] | None = None,
    cost: Any = None,
    embeddings: Any = None,
    head_weights: Any = None,
    num_augmented: int | None = None,
    epochs: int | None = None,
    learning_rate: float | None = None,
    batch_size: int | None = None,
    code_version: str | None = None,
    seed: int = 0,
    device: str | torch.device | None = None,
    progress: bool = True,
    **options: Any,
) -> DistillResult:
    """Train a student on the teachers' predictions for unlabeled data, in memory.

    This runs the same stages as a scenario's server, with the same defaults. An argument with
    an entry per class or teacher is matched by name if it is a Series, DataFrame or dict, and else
    read in the order of ``class_names`` and ``teachers``.

    Args:
        teachers: One teacher, a list or dict of them, or probabilities of shape (num_samples,
            num_teachers, num_classes). A teacher is a trained model, its file, directory or
            Hugging Face Hub ID, a function, or the answers that one has given; see "Pretrained
            teachers" in the manual. Its classes are matched by name. Only a bare array, given or
            returned, is read in the order of ``class_names``.
        transfer: A list of texts, text pairs or images, an array or tensor, a DataFrame or Dataset,
            or the result of ``augment``.
        student: A built-in model type, a module that returns logits and is trained in place, or a
            dict of ``[student]`` keys. The default depends on the input type: ``bow`` for texts.
            For tables, it may be a scikit-learn estimator such as ``DecisionTreeClassifier()``. A
            copy is fit on the soft labels, without the method's loss.
        method: The name of a method, such as ``knot``, ``kd`` or ``lelp``, or a ``Method``.
        plugins: Python files that define further methods.
        class_names: Classes in the order of the student's outputs, ``cost`` and bare arrays.
            By default, they are inferred from the teachers if that is unambiguous.
            Predicted labels have the same type.
        pos_label: The positive class among two, to which thresholds and coefficients refer. The
            default is the second class, unless the first is rare (under 30%).
        input_column: The input column of a DataFrame or Dataset, or a list for pairs or tables.
        schema: For a table and a built-in student, the data schema or its JSON file. It sets the
            column types, the preprocessing and the default input columns.
        sizes: Training set sizes for weighting, shape (num_teachers,). Equal by default.
        odds: Each client's ``open_set_odds``, shape (num_samples, num_teachers).
        class_counts: Samples per class, shape (num_teachers, num_classes), to calibrate ``odds``
            and the student's probabilities.
        class_prior: Class counts or frequencies of all teachers' data together, shape
            (num_classes,). Without these or ``class_counts``, the student is calibrated to
            frequencies estimated from the teachers' predictions.
        generator: The fitted generator that ``transfer`` was drawn from, if any. The student is
            then calibrated to its class frequencies.
        bias: Mean predictions on random inputs, shape (num_teachers, num_classes), for the
            ``bias`` weights or prior correction.
        label_maps: For each teacher that names the classes differently, by name or index, their
            names in ``class_names``, as in ``{0: {"LABEL_0": "bad", "LABEL_1": "good"}}``. A
            list names the finer classes that one includes, and ``[]`` keeps it from including any.
        cost: KNOT's ground cost, ``cost[true][predicted]``, shape (num_classes, num_classes). The
            student's ``min-cost`` rule uses it too. The default is uniform.
        embeddings: For LELP and feature distillation, each teacher's embeddings of ``transfer``,
            shape (num_samples, dim).
        head_weights: For LELP's null-space projection, the weight of each teacher's output layer,
            shape (num_classes, dim).
        num_augmented: Number of samples that ``augment`` adds before the teachers predict. By
            default, texts are topped up to 4,000 and with the classes' names, unless a teacher is
            an array or a function, which may charge, or the student is fine-tuned or a module.
        epochs: Maximum number of epochs. Training stops early based on held-out soft labels.
        learning_rate: Initial learning rate. Training defaults depend on the student.
        batch_size: Number of samples per optimizer step. Your own modules, whether student or
            teachers, also predict at most this many at once.
        code_version: Keep each answer of a teacher function in the cache under this version, and
            reuse it. Without one, a failed call keeps its answers, and names their version.
        seed: Seed of shuffling, dropout and a built-in student's initial weights.
        device: Device to train a module or ``transformer`` on. Other students train on the CPU.
            Your module then returns to the device that it came from.
        progress: Whether to show progress bars for slow steps.
        options: Keys of the method's ``[[method]]`` table, such as ``temperature`` and ``weights``,
            and of the ``[aggregation]`` table, such as ``prior_strength`` and ``robust``.

    Returns:
        The student, with scikit-learn's ``predict`` and ``predict_proba``, and the record of its
        training.

    Raises:
        ValueError: If shapes or classes mismatch, a teacher's outputs are no classes, the
            input column is missing, or an option is invalid or does not apply to ``method``.
        TypeError: If a teacher, the transfer set or the student has an unsupported type.
        ModelError: If a pretrained model cannot be loaded.

    Example:
        >>> texts, probs = ["great film", "awful film"] * 20, np.tile(np.eye(2), (20, 1))
        >>> distill([probs], texts, class_names=["good", "bad"]).predict(["awful"])
        array(['bad'], dtype=object)
    """
    keywords = [p.name for p in signature(distill).parameters.values() if p.kind is p.KEYWORD_ONLY]
    method, aggregation = parse_method(method, options, plugins=plugins, other_names=keywords)
    follow_ups = {"embeddings": embeddings, "head_weights": head_weights}
    _check_arguments(method, {"cost": cost, "bias": bias, **follow_ups})
    teachers = wrap_paths(by_teacher(teachers, "teachers"))
    is_fixed = isinstance(transfer, AugmentedSet) or any(
        value is not None for value in (odds, *follow_ups.values())
    )
    transfer, num_given = _unwrap_transfer(transfer)
    schema = DataSchema.read(schema) if isinstance(schema, str | Path) else schema
    columns = default_columns(transfer, input_column, schema)
    if class_names is None:
        class_names = cost.columns if isinstance(cost, pd.DataFrame) else find_labels(cost)
    added = add_samples(
        transfer,
        0 if generator and num_augmented is None else num_augmented,
        teachers,
        student=student,
        class_names=class_names,
        columns=columns,
        seed=seed,
        is_fixed=is_fixed,
    )
    transfer = added.samples
    num_generated = num_given + added.num_augmented
    inputs = _read_transfer_inputs(transfer, columns)
    data = typed_samples(transfer, inputs, input_column)
    data = data if schema is None else read_declared(transfer, columns, schema, "transfer")
    config, samples, spec = parse_student(
        student, data, columns, epochs=epochs, learning_rate=learning_rate, batch_size=batch_size
    )
    _check_device(device, config)
    reference = _check_transfer(samples[: len(samples) - num_generated], config)
    warn_all(check_columns(teachers, transfer, columns))
    _check_student(method, config, has_cost=cost is not None)
    follow_up = None
    if embeddings is not None:
        follow_up = local_follow_up(
            teachers, embeddings, head_weights, num_samples=len(inputs), seed=seed
        )
    sizes = None if sizes is None else list(by_teacher(sizes, "sizes", teachers).values())
    arrays = {"sizes": sizes, "odds": align_columns("odds", odds, list(teachers))}
    arrays |= {"bias": bias, "class_counts": class_counts, "class_prior": class_prior}
    _check_before_queries(arrays, len(inputs), list(teachers), class_names)
    _check_classes(class_names, cost, pos_label)
    _check_generator(generator, class_names)

    with fork_rng(seed, None if device is None else torch.device(device)), show_progress(progress):
        classes, probs, coverage, nesting = query_teachers(
            teachers,
            user_samples(transfer, inputs, columns),
            transfer,
            class_names=class_names,
            label_maps=label_maps or {},
            order_matters=cost is not None,
            batch_size=config.samples_per_step,
            num_generated=num_generated,
            code_version=code_version,
            has_counts=class_counts is not None,
        )
        limitations = method.limitations(
            num_classes=len(classes),
            num_teachers=len(teachers),
            has_hidden_layer=config.has_hidden_layer,
        )
        warn_all([*_check_leaks(samples, spec, probs[: len(inputs) - num_generated]), *limitations])
        ensemble = _build_ensemble(probs, arrays, list(teachers), classes)
        if odds is None:  # with odds, even a one-class teacher is informative
            warn_all(check_variation(ensemble, [f"teachers[{name!r}]" for name in teachers]))
        ensemble = replace(
            ensemble,
            names=tuple(map(str, teachers)),
            num_augmented=num_generated,
            coverage=coverage,
            nesting=nesting,
        )
        settings = PipelineSettings(
            [method],
            aggregation,
            {method.key: label_space(cost, classes)},
            positive=None if pos_label is None else pos_label_index(pos_label, classes),
        )
        drawn = _generator_inputs(generator, transfer, samples)
        queries = Queries(drawn, generator, is_drawn=generator is not None)
        roles = StudentSamples.of(len(inputs) - num_generated, num_generated)
        setup = StudentSetup(
            config,
            len(classes),
            samples,
            student_seed(seed),
            roles,
            # Without statistics of the same samples, the sizes may be mere weights.
            num_private=round(sum(sizes or ())) if generator else 0,
        )
        with rescope_error_key("model", "student"), choose_device(device):
            trained, notices = _train(
                Replies(ensemble), queries, settings, setup, respond=follow_up
            )
    result = DistillResult(
        trained.classifier,
        classes,
        spec,
        reference=reference,
        rule=trained.rule,
        labels=LabelSpec(type=find_label_type(class_names, teachers.values())),
        soft_labels=trained.targets.probs.numpy()[: len(inputs) - added.num_augmented],
        history=trained.history,
        method=trained.method,
        calibration=trained.calibration,
    )
    with choose_device(device):
        warn_all([*notices, *trained.warnings, *_check_trained(trained, result, samples)])
    return result


def _train(
    replies: Replies[ArrayEnsemble],
    queries: Queries,
    settings: PipelineSettings,
    setup: StudentSetup,
    *,
    respond: FollowUp | None,
) -> tuple[TrainedStudent, list[Notice]]:
    """Aggregate the predictions, and return their student with any warnings about the teachers."""
    (method,) = settings.methods
    space = settings.spaces[method.key]
    view = aggregate(replies, queries, settings)[method.key]
    notices = list(check_views(replies, [view], space.names))
    positive = settings.positive
    if positive is None:
        positive = default_positive(view, setup.samples)
    if respond is not None:
        responses = {query.name: respond(query) for query in follow_up_queries(method, view, space)}
        view = replace(view, follow_ups=responses)
    student = train_student(method, view, space, replace(setup, positive=positive))
    declared = find_declared(replies.predictions)
    if declared is not None and not declared.all():
        lost = check_lost_classes(student.classifier, setup.transfer, space.names, ~declared)
        notices += [lost] if lost else []
    return student, notices


def _unwrap_transfer(transfer: Any) -> tuple[Any, int]:
    """Return the transfer set's samples and how many of them are augmented."""
    if transfer is None:
        hint = "Pass unlabeled samples, or let `fedkd.run` generate them from the clients' data."
        raise ArgumentTypeError("$key is required to query teachers.", key="transfer", hint=hint)
    if isinstance(transfer, Embedded):
        message = "$key holds a run's synthetic embeddings, but teachers read $value samples."
        hint = "Pass unlabeled samples of that type, such as a site's own."
        raise ArgumentTypeError(message, key="transfer", value=transfer.source_type, hint=hint)
    return unwrap(transfer)


def _read_transfer_inputs(transfer: Any, columns: Sequence[str]) -> Any:
    inputs = read_inputs(transfer, columns, "transfer")
    if not len(inputs):
        raise ArgumentError("$key must not be empty.", key="transfer")
    return inputs


def _check_arguments(method: Method, values: Mapping[str, Any]) -> None:
    """Refuse the arguments that the method would ignore, and require those that it needs."""
    needs = method.requirements
    given = [key for key, value in values.items() if value is not None]
    for key in given:
        if key != "bias" and not (needs.ground_cost if key == "cost" else needs.follow_ups):
            raise ArgumentError(f"$key does not apply to `method={method.name!r}`.", key=key)
    if needs.follow_ups and "embeddings" not in given:
        message = f"`method={method.name!r}` requires $key."
        hint = "Pass each teacher's hidden features of `transfer`, or use 'knot' or 'kd'."
        raise ArgumentError(message, key="embeddings", hint=hint)
    if "bias" not in given and method.weighting.uses_bias:
        raise ArgumentError("$key is required for `weights='bias'`.", key="bias")


def _build_ensemble(
    probs: AnyArray, arrays: Mapping[str, Any], teachers: Axis, classes: Axis
) -> ArrayEnsemble:
    """Align and validate the arguments that describe the teachers.

    Args:
        probs: Probabilities, shape (num_samples, num_teachers, num_classes). Zeros are no answer.
        arrays: The arguments of ``as_ensemble``, and ``class_prior``.
        teachers: The teachers' names.
        classes: The classes' names, or their number.
    """
    has_answer = probs.any(axis=2)
    if not has_answer.all():
        probs = np.where(has_answer[..., None], probs, np.float32(1 / probs.shape[2]))
    bias = align("bias", arrays["bias"], teachers, classes, match="subset")
    counts = align("class_counts", arrays["class_counts"], teachers, classes, match="subset")
    ensemble = as_ensemble(
        probs, sizes=arrays["sizes"], odds=arrays["odds"], bias=bias, class_counts=counts
    )
    ensemble = ensemble if has_answer.all() else replace(ensemble, mask=has_answer.T)
    prior = align("class_prior", arrays["class_prior"], classes)
    if prior is None:
        return ensemble
    prior = as_non_negative("class_prior", prior, probs.shape[2:])
    if not prior.any():
        raise ArgumentError("$key must not be all zero.", key="class_prior")
    return replace(ensemble, class_prior=prior)


def _check_before_queries(
    arrays: Mapping[str, Any], num_samples: int, teachers: Sequence[Any], class_names: Any
) -> None:
    """Reject invalid arguments before any slow or paid teacher is queried.

    Args:
        arrays: The arguments of ``as_ensemble``, and ``class_prior``.
        num_samples: Size of the transfer set.
        teachers: The teachers' names.
        class_names: The classes. If they are not known yet, labeled arguments are checked later.
    """
    classes: Axis
    if class_names is None:
        arrays = {key: None if is_labeled(value) else value for key, value in arrays.items()}
        shapes = (np.shape(arrays[key]) for key in ("class_counts", "bias", "class_prior"))
        classes = width = next((shape[-1] for shape in shapes if shape), 0) or 2
    else:
        classes = as_names(class_names, "class_names")
        width = len(classes)
    uniform = np.broadcast_to(1 / width, (num_samples, len(teachers), width))
    _build_ensemble(uniform, arrays, teachers, classes)


def _check_classes(class_names: Any, cost: Any, pos_label: Any) -> None:
    """Reject a cost or a positive class that does not fit the classes, if those are known."""
    if class_names is None:
        return
    classes = as_names(class_names, "class_names")
    label_space(cost, classes)
    if pos_label is not None:
        pos_label_index(pos_label, classes)


def _check_generator(generator: Any, class_names: Any) -> None:
    if generator is None:
        return
    if not (isinstance(generator, Generator) and generator.has_classifier):
        message = "$key must be a `Generator` that was fitted to statistics."
        raise ArgumentTypeError(message, key="generator")
    if class_names is None or len(class_names) != generator.kind.num_classes:
        message = "$key must list the generator's $value classes, in its order."
        raise ArgumentError(message, key="class_names", value=generator.kind.num_classes)


def _generator_inputs(generator: Generator | None, transfer: Any, samples: Any) -> Any:
    """Return the transfer set as a generator reads it. A module's samples are plain arrays."""
    schema = getattr(generator and generator.kind, "schema", None)
    if schema is None or isinstance(transfer, Inputs):
        return transfer if isinstance(transfer, Inputs | np.ndarray) else samples
    if column_names(transfer) is None:
        transfer = pd.DataFrame(np.asarray(transfer), columns=schema.names)
    return read_declared(transfer, list(schema.names), schema, "transfer")


def _check_student(method: Method, student: TrainableModel, *, has_cost: bool) -> None:
    """Refuse a method that an estimator cannot fit, and warn if it would not use the loss."""
    needs = method.requirements
    if not student.uses_gradients and (needs.follow_ups or not needs.one_output_per_class):
        message = "$key cannot be $value for a scikit-learn student, which only fits soft labels."
        hint = "Use `method='cross-entropy'`, or `student='mlp'`."
        raise ArgumentError(message, key="method", value=method.name, hint=hint)
    warn_all(check_student_loss(method, student, has_cost=has_cost))


def _check_device(device: str | torch.device | None, config: TrainableModel) -> None:
    is_movable = not config.cpu_only and config.model != "encoder"
    if torch.device("cpu" if device is None else device).type != "cpu" and not is_movable:
        raise ArgumentError(f"$key must be 'cpu' for a {config.model!r} student.", key="device")


def _check_transfer(samples: Any, student: TrainableModel) -> Summary | None:
    """Run the coverage check for a built-in student, and return the summary that it keeps."""
    if not isinstance(samples, Inputs):  # A user's module does its own preprocessing.
        return None
    use = TextUse("student", student, train=samples.as_text())
    notices = check_coverage({}, {"transfer": samples}, texts=[use])
    warn_all(notice for notice in notices if notice.code)
    return samples.summarize()


def _check_leaks(samples: Any, spec: InputSpec, probs: AnyArray) -> list[Notice]:
    """Check a table's real rows, with the teachers' most probable class as their label.

    Args:
        samples: The student's inputs, starting with the real ones.
        spec: Their specification.
        probs: The teachers' probabilities, shape (num_real, num_teachers, num_classes).
    """
    rows = samples[: len(probs)]
    if isinstance(rows, np.ndarray) and rows.shape[1:] == (len(spec.columns),):  # for a module
        rows = TableRows.from_arrays(dict(zip(spec.columns, rows.T, strict=True)))
    if not isinstance(rows, TableRows):
        return []
    return check_labels({"transfer": Samples.of(rows, probs.mean(axis=1).argmax(axis=1))})


def _check_trained(trained: TrainedStudent, model: TrainedClassifier, inputs: Any) -> list[str]:
    """Return a warning if the student did not learn."""
    rows = slice(None, None, 1 + len(inputs) // MAX_CHECKED_SAMPLES)
    probs = replace(model, reference=None).output_probabilities(inputs[rows])
    # After calibration, a rare class may rightly never be the most probable one.
    is_constant = np.ptp(trained.calibration.inverse().apply(probs).argmax(axis=1)) == 0
    has_several_classes = np.ptp(trained.targets.probs.numpy()[rows].argmax(axis=1)) > 0
    if trained.improved and not (is_constant and has_several_classes):
        return []
    text = "The student did not improve, or it always predicts the same class. "
    text += "Standardize numeric inputs, add samples or change `learning_rate`."
    return [Notice(text, code="student_untrained")]
