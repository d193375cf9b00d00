"""``fedkd.personalize``: adapt a student to one site's labeled data."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray, FloatArray
from fedkd._utils.files import write_json
from fedkd._utils.host_process import own_process
from fedkd._utils.logs import warn_all
from fedkd.cache.text_embeddings import share_embeddings
from fedkd.calibration import Calibration
from fedkd.data.class_table import ClassTable
from fedkd.data.samples import Samples
from fedkd.data.types.base import Inputs
from fedkd.data.types.dataset_items import read_dataset
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.distillation.inputs import match_labels, read_labels
from fedkd.errors import ArgumentError, ModelError, Notice
from fedkd.models import parse_teacher, refuse_teacher_encoder
from fedkd.models.base import Classifier, EstimatorModel, TrainableModel
from fedkd.models.determinism import single_thread
from fedkd.models.hf.classifier import TransformerClassifier
from fedkd.models.output_calibration import apply_calibration
from fedkd.models.personalization.blend import MIN_SAMPLES, Blend
from fedkd.models.personalization.classifier import BLEND_FILE, PersonalizedClassifier
from fedkd.models.personalization.own_model import OwnModel, blend_with_own_model
from fedkd.models.personalization.temperature import fit_temperature
from fedkd.models.serialization import README_FILE, update_readme
from fedkd.models.single_module import as_transformer
from fedkd.models.spec import ModelSpec
from fedkd.models.standalone import copy_local_checkpoints, make_standalone
from fedkd.models.training.trainer import as_inputs, predict_proba

_WARNING = "It was fitted on one site's private data without any protection. Do not share it."
_DISTILLED = "It is the site's own architecture, distilled from the personalized student."
_UNCHECKED = f"Checking its confidence needs a test set of {MIN_SAMPLES} labeled samples."


@dataclass(frozen=True, eq=False)
class PersonalizedStudent(TrainedClassifier):
    """A student that was adapted to one site. It is as private as that site's data.

    Attributes:
        blend: The site's intercept and temperature, and the weight of its own model.
        is_distilled: Whether ``model`` is the site's own architecture after learning from the
            blend, instead of the blend itself.
    """

    blend: Blend = field(default_factory=Blend)
    is_distilled: bool = False

    @property
    def is_calibrated(self) -> bool:
        """Whether labels have checked its confidence, at this site or in the shared student."""
        is_checked = Calibration.from_records(self.records).is_checked
        return is_checked or self.blend.temperature is not None

    def describe(self) -> str:
        """Say what the model is, and whether its confidence is unchecked."""
        text = _DISTILLED if self.is_distilled else self.blend.describe()
        return f"{text} {_UNCHECKED}" if self.blend.intercept and not self.is_calibrated else text

    def _write(self, folder: Path) -> None:
        """Write the model and its blend, with a card that says that both are private."""
        self._save_parts(folder)
        if isinstance(self.model, TransformerClassifier):
            make_standalone(folder)
        copy_local_checkpoints(folder)
        write_json(folder / BLEND_FILE, asdict(self.blend))
        if (folder / README_FILE).is_file():
            update_readme(folder, {"Personalization": f"{self.describe()} {_WARNING}"}, {})


@own_process()
def personalize(
    student: TrainedClassifier,
    inputs: Any,
    y: Any,
    teacher: str | Mapping[str, Any] | None = "auto",
    *,
    groups: Sequence[Any] | None = None,
    seed: int = 0,
) -> PersonalizedStudent:
    """Add a site's own intercept to a student, and blend it with a model of the site's data.

    The weight of that model is selected by cross-validation. Classes that ``y`` lacks keep the
    student's probabilities. If no labels have checked the student's confidence, a temperature is
    fitted too. Nothing leaves this process. With fewer than 20 samples, the result predicts like
    ``student``, and a warning says so.

    Args:
        student: The result of ``fedkd.load_student`` or ``fedkd.distill``.
        inputs: The site's samples, in any form that ``student.predict`` accepts. The student
            should not have learned from them, or the temperature makes it overconfident.
        y: Their labels, shape (num_samples,). A Dataset's own are matched by their class names.
        teacher: The site's own model, as a name or the settings of a ``[teacher]`` table. "auto"
            is the default model of the input type, and None fits only the intercept. On a
            table, logistic regression or boosting replaces it if that cross-validates better.
        groups: The ID of each sample's person, shape (num_samples,). Folds keep them together.
        seed: Seed for training the site's own model.

    Returns:
        A classifier with the interface of ``student``. Its ``blend`` has the intercept, the
        weight and the temperature. It is as private as the site's data.

    Raises:
        ValueError: If a label is unknown, the lengths differ or ``teacher`` cannot be trained.

    Example:
        >>> from fedkd import distill
        >>> texts = ["fine", "poor"] * 50
        >>> teacher = np.array([[0.4, 0.6], [0.6, 0.4]] * 50)
        >>> student = distill([teacher], texts, class_names=["no", "yes"])
        >>> local = personalize(student, texts, ["no"] * 90 + ["yes"] * 10, teacher=None)
        >>> local.predict_proba(["fine"]).round(1)
        array([[0.9, 0.1]])
    """
    inputs = read_dataset(inputs, "inputs")
    samples = student.spec.read(inputs, "inputs")
    table = ClassTable.of(student.class_names, student.labels)
    y = match_labels(read_labels(y), inputs, student.labels.column, table).ravel()
    labels = table.find(y)
    is_labeled = table.is_labeled(y, is_table=samples.name == "table")
    _refuse_unknown(y[is_labeled & (labels < 0)], student.class_names)
    ids = [] if groups is None else list(map(str, groups))
    for key, values in {"y": labels, "groups": ids or labels}.items():
        if len(values) != len(samples):
            message = f"$key has $value values, but there are {len(samples)} samples."
            raise ArgumentError(message, key=key, value=len(values))
    if not isinstance(teacher, str | Mapping | None):
        message = "$key must name a model to train for cross-validation, but it is a $value."
        hint = "Register a function that returns your estimator with `fedkd.register`, and pass "
        hint += "{'model': 'sklearn', 'estimator': its_name}."
        raise ArgumentError(message, key="teacher", value=type(teacher).__name__, hint=hint)
    recipe = None
    if teacher is not None:
        name = samples.default_model if teacher == "auto" else teacher
        settings = {"model": name} if isinstance(name, str) else name
        config = parse_teacher(ModelSpec(**settings), "teacher")
        if not isinstance(config, TrainableModel | EstimatorModel):
            message = "$key is $value, which cannot be trained for cross-validation."
            raise ArgumentError(message, key="teacher", value=config.model, hint="Pass None.")
        refuse_teacher_encoder(dict(config), "teacher")
        config.check_inputs(samples, "teacher")
        recipe = OwnModel(config, len(student.class_names), seed, class_names=student.class_names)
    with share_embeddings():  # among the folds and the student
        data = Samples.of(samples, labels, ids).select(np.flatnonzero(is_labeled))
        result, _ = fit_personalized(student, data, recipe)
    if not result.blend.intercept:
        warn_all([Notice(result.blend.describe(), code="not_personalized")])
    return result


def fit_personalized(
    student: TrainedClassifier,
    data: Samples,
    recipe: OwnModel | None,
    queries: Inputs | None = None,
    test: Samples | None = None,
) -> tuple[PersonalizedStudent, OwnModel | None]:
    """Personalize a student on validated samples. Also return the own model's selected recipe.

    Args:
        student: The global student.
        data: The site's labeled samples, which may be empty.
        recipe: How to train the site's own model, or None to blend the student with no model.
        queries: Any inputs on which to distill the blend into the network of ``recipe``.
        test: The site's test set, which may be empty, if ``data`` has taught the student.
    """
    calibrates = not Calibration.from_records(student.records).is_checked
    held_out = test if calibrates and test is not None and len(test) >= MIN_SAMPLES else None
    selected, out_of_fold = recipe.select(data) if recipe and len(data) else (recipe, None)
    blend = blend_with_own_model(
        student.model,
        data,
        out_of_fold,
        calibrate=calibrates and held_out is None,
        is_unseen=test is None,
    )
    own = selected.fit(data) if selected and blend.weight else None
    with single_thread():
        own_probs = predict_proba(own, queries) if own is not None and queries else None
    model = distill_blend(student.model, blend, data, recipe, queries, own_probs=own_probs)
    if held_out is not None and blend.intercept:
        unscaled = model or PersonalizedClassifier(student.model, own, blend)
        blend = _add_temperature(blend, unscaled, held_out)
    blended = PersonalizedClassifier(student.model, own, blend)
    values = {part.name: getattr(student, part.name) for part in fields(TrainedClassifier)}
    values["model"] = model or as_transformer(blended) or blended
    values["is_private"] = True
    return PersonalizedStudent(**values, blend=blend, is_distilled=model is not None), selected


@single_thread()
def _add_temperature(blend: Blend, model: Classifier, test: Samples) -> Blend:
    """Fit a temperature on a site's test set. A network that was distilled gets it in place."""
    inputs = as_inputs(model, test.inputs)
    probs = predict_proba(model, inputs)
    temperature = fit_temperature(probs, test.label, blend.new_classes)
    if not isinstance(model, PersonalizedClassifier):
        try:
            apply_calibration(model, Calibration(temperature), inputs, probs)
        except ModelError:  # It does not end in a linear layer.
            return blend
    return replace(blend, temperature=temperature)


def distill_blend(
    student: Classifier,
    blend: Blend,
    data: Samples,
    recipe: OwnModel | None,
    queries: Inputs | None,
    *,
    own_probs: FloatArray | None,
) -> Classifier | None:
    """Distill a blend into the site's network, or return None if the site keeps the blend.

    Args:
        student: The global student.
        blend: The site's personalization.
        data: Its labeled samples.
        recipe: Its own architecture, if it trains one.
        queries: Part of the transfer set, if that is another network than the student.
        own_probs: Any predictions of its own model for them, shape (num_queries, num_classes).
    """
    if not (recipe and queries and blend.intercept):
        return None
    with single_thread():
        soft_labels = blend.soft_labels(predict_proba(student, queries), own_probs)
    return recipe.distill(data, queries, soft_labels)


def _refuse_unknown(labels: AnyArray, class_names: Sequence[str]) -> None:
    if unknown := sorted(set(map(str, labels.tolist()))):
        message = (
            f"$key has the labels $value, but the student's classes are {', '.join(class_names)}."
        )
        raise ArgumentError(message, key="y", value=unknown[:10])
