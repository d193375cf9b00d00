"""A trained student as a scikit-learn classifier.

The interface is implemented without scikit-learn's base classes, whose import takes a second.
"""

import traceback
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, Self

import numpy as np

from fedkd._utils.arrays import AnyArray, BoolArray, Float64Array, Int64Array
from fedkd._utils.host_process import own_process
from fedkd._utils.logs import warn_all
from fedkd._utils.model_records import corrupt_model_error
from fedkd.calibration import Calibration
from fedkd.calibration.abstention import threshold_for_accuracy
from fedkd.calibration.decisions import RULE_FILE, DecisionRule, RuleName, as_probability
from fedkd.calibration.scaling import CALIBRATION_FILE
from fedkd.columns.alignment import align_cost, find_labels
from fedkd.data.bins import BINS_FILE, Bins
from fedkd.data.coverage.findings import Summary
from fedkd.data.labels import LabelSpec, pos_label_index
from fedkd.data.types.base import Inputs, single_sample_error
from fedkd.data.types.dataset_items import read_dataset
from fedkd.data.types.python_samples import select_samples
from fedkd.data.types.spec import InputSpec
from fedkd.errors import ArgumentError, ArgumentTypeError, Notice
from fedkd.metrics.scores import expected_values
from fedkd.models import Classifier
from fedkd.models.base import SoftLabelClassifier
from fedkd.models.completeness import check_complete
from fedkd.models.coverage import (
    TextUse,
    check_coverage,
    load_reference,
    save_reference,
)
from fedkd.models.model_directory import is_private_model, staged_model
from fedkd.models.personalization.classifier import (
    PersonalizedClassifier,
)
from fedkd.models.saved_classifier import find_tokenizer, load_class_names, load_classifier
from fedkd.models.serialization import (
    EXPERIENCE_FILE,
    README_FILE,
    REPLAY_FILE,
    SETTINGS_FILE,
    save_calibration,
)
from fedkd.models.training.prediction import needs_torch, predict_proba
from fedkd.models.wrappers import classifier_option, unwrap

if TYPE_CHECKING:
    import pandas as pd

# ruff: noqa: PLC0415  # A student imports PyTorch, pandas and scikit-learn only if it needs them.

_INSPECTION_MODULES = ("sklearn.inspection.", "shap.")
_RECORD_FILES = (
    README_FILE,
    CALIBRATION_FILE,
    RULE_FILE,
    EXPERIENCE_FILE,
    SETTINGS_FILE,
    REPLAY_FILE,
)


@dataclass(frozen=True, eq=False)
class TrainedClassifier:
    """A distilled student, with the interface of a fitted scikit-learn classifier.

    Its methods take samples like those it was trained on: a DataFrame or Dataset with the input
    columns in any order, an array with them in the order of ``feature_names_in_``, or a list of
    texts, text pairs or images. It does its own preprocessing. Calling it is the same as
    ``predict_proba``, as SHAP expects.

    Attributes:
        model: The trained model.
        class_names: Class names as strings, in the order of the model's outputs.
        spec: The input type, columns and schema.
        bins: The bins of a continuous target, or None for classes.
        reference: The summary of the transfer set for the coverage check, or None to skip it.
        rule: The decision rule that turns probabilities into labels.
        labels: The name of the label column and the type of the labels.
        records: The contents of the files that describe a loaded student, such as its model card.
        is_private: Whether it is a teacher or a personalized model, saved for its owner only.

    Example:
        >>> from fedkd import distill
        >>> texts, probs = ["great film", "awful film"] * 20, np.tile(np.eye(2), (20, 1))
        >>> student = distill([probs], texts, class_names=[True, False])
        >>> student.classes_, student.predict(["awful"]), student.score(["great"], [True])
        (array([False,  True]), array([False]), 1.0)
    """

    model: Classifier = field(repr=False)
    class_names: tuple[str, ...]
    spec: InputSpec = field(default_factory=InputSpec, repr=False)
    bins: Bins | None = field(default=None, repr=False)
    reference: Summary | None = field(default=None, repr=False)
    rule: DecisionRule = field(default_factory=DecisionRule, repr=False)
    labels: LabelSpec = field(default_factory=LabelSpec, repr=False)
    records: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    is_private: bool = field(default=False, repr=False, kw_only=True)

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> TrainedClassifier:
        """Load a student's directory. ``fedkd.load_student`` also finds it in a run.

        Args:
            folder: The directory of a saved student.
            cache_dir: A directory in which to cache a frozen encoder's embeddings.

        Raises:
            ModelError: If a file that predictions depend on is missing or damaged.
        """
        check_complete(folder)
        files = [folder / name for name in _RECORD_FILES]
        student = cls(
            load_classifier(folder, cache_dir),
            load_class_names(folder),
            InputSpec.load(folder),
            Bins.load(folder),
            load_reference(folder),
            DecisionRule.load(folder),
            LabelSpec.load(folder),
            {file.name: file.read_bytes() for file in files if file.is_file()},
            is_private=is_private_model(folder),
        )
        student._check_shapes(folder)
        return student

    def _check_shapes(self, folder: Path) -> None:
        """Refuse a decision rule or bins that are for another number of classes."""
        size = len(self.class_names)
        for file, key, values, shape in (
            (RULE_FILE, "class_weights", self.rule.class_weights, (size,)),
            (RULE_FILE, "cost", self.rule.cost, (size, size)),
            (BINS_FILE, "bins", self.bins.values if self.bins else None, (size,)),
        ):
            if values is not None and not (np.shape(values) == shape and np.isfinite(values).all()):
                reason = f"it must be finite, of shape {shape}"
                raise corrupt_model_error(key, folder / file, reason)

    @own_process()
    def save(self, folder: str | Path) -> None:
        """Save the student and its model card, for ``fedkd.load_student`` and ``fedkd predict``.

        The copy does not need the run directory. Read its card before you share it: the card says
        whether the files have values from private data, such as a drafted schema. If you passed
        your own module to ``fedkd.distill``, its weights are saved as safetensors instead.

        The files follow the umask, unless the model ``is_private``.

        Args:
            folder: A new or empty directory, or that of an earlier model. Only that model's files
                are replaced.

        Raises:
            FedkdError: If the directory cannot be written, or other files are in the way.
        """
        with staged_model(Path(folder), private=self.is_private) as staging:
            self._write(staging)

    def _write(self, folder: Path) -> None:
        """Write all that :meth:`save` saves to an empty directory."""
        from fedkd.models.standalone import make_standalone

        self._save_parts(folder)
        for name, content in self.records.items():
            (folder / name).write_bytes(content)
        make_standalone(folder)  # An older card's example may be for another format.
        if DecisionRule.load(folder) != self.rule:  # The records predate `with_rule`.
            save_calibration(folder, self.class_names, Calibration.load(folder), self.rule)

    def _save_parts(self, folder: Path) -> None:
        """Write the model and everything else that its predictions depend on."""
        self.model.save(folder, self.class_names)
        for part in (self.spec, self.rule, self.labels, self.bins):
            if part is not None:
                part.save(folder)
        save_reference(folder, self.reference or {})

    @property
    def classes_(self) -> AnyArray:
        """The labels in their original type, shape (num_classes,).

        They are sorted, because scikit-learn's metrics assume it. ``class_names`` may not be.
        """
        return self.labels.decode(self.class_names)[self._class_order]

    @property
    def pos_label(self) -> Any:
        """The label to which thresholds and coefficients refer, or None unless there are two."""
        labels = self.labels.decode(self.class_names).tolist()
        return labels[self.rule.positive] if len(labels) == 2 else None

    @property
    def feature_names_in_(self) -> AnyArray:
        """The input columns, shape (num_features,). Those of an array are named x0, x1, ..."""
        if self._takes_raw_inputs and "columns" in self.spec.schema:
            return np.array(self.spec.schema["columns"], object)
        return np.array(self.spec.columns or ["text"], object)

    @property
    def n_features_in_(self) -> int:
        """The number of input columns."""
        return len(self.spec.schema.get("columns", self.feature_names_in_))

    def predict(self, inputs: Any) -> AnyArray:
        """Return the label that ``rule`` picks for each sample, shape (num_samples,).

        Under the rule ``abstain``, the array has objects, and None for each unsure sample.

        Args:
            inputs: A batch of raw samples like those in training, such as a DataFrame, an array, or
                a list of texts or images. The student does its own preprocessing.
        """
        return self.decide(self.output_probabilities(inputs))

    def decide(self, probs: Float64Array) -> AnyArray:
        """Return the labels of :meth:`predict` for the result of :meth:`output_probabilities`."""
        labels: AnyArray = self.labels.decode(self.class_names)
        if self.rule.name == "abstain":
            labels = np.array([*labels.tolist(), None], object)  # The last has the index -1.
        return labels[self.rule.decide(probs)]

    def predict_proba(self, inputs: Any) -> Float64Array:
        """Return probabilities in the order of ``classes_``, shape (num_samples, num_classes).

        Args:
            inputs: Raw samples, as in :meth:`predict`.
        """
        return self.output_probabilities(inputs)[:, self._class_order]

    def predict_log_proba(self, inputs: Any) -> Float64Array:
        """Return the logarithm of :meth:`predict_proba`, shape (num_samples, num_classes).

        Args:
            inputs: Raw samples, as in :meth:`predict`.
        """
        probs = self.predict_proba(inputs)
        with np.errstate(divide="ignore"):  # As in scikit-learn, a probability of 0 gives -inf.
            return np.log(probs)

    def __call__(self, inputs: Any) -> Float64Array:
        """Return :meth:`predict_proba`, so that ``shap.Explainer`` accepts the student."""
        return self.predict_proba(inputs)

    def predict_expected(self, inputs: Any) -> Float64Array:
        """Return the expected value of a binned continuous target, shape (num_samples,).

        Args:
            inputs: Raw samples, as in :meth:`predict`.

        Raises:
            TypeError: If the student was not trained with ``labels.bins``.
        """
        if self.bins is None:
            message = "The student has classes, not the $key of a continuous target."
            raise ArgumentTypeError(message, key="labels.bins", hint="Use `predict_proba`.")
        return expected_values(self.output_probabilities(inputs), np.array(self.bins.values))

    def score(self, inputs: Any, y: Any, sample_weight: Any = None) -> float:
        """Return the accuracy of :meth:`predict`, in which an abstention counts as an error.

        Args:
            inputs: Raw samples, as in :meth:`predict`.
            y: True labels, shape (num_samples,). They are matched to the classes by their names.
                Unlabeled samples, such as those with -1, are left out as in training.
            sample_weight: Weights of the samples, shape (num_samples,). They are equal by default.

        Raises:
            ValueError: If ``y`` has another shape, or neither the type nor any name of a class.
        """
        probs, truth, is_labeled = self._predict_labeled(inputs, y)
        # scikit-learn's `accuracy_score` refuses classes such as 0.5.
        is_correct = (truth == self.rule.decide(probs)) & (truth >= 0)
        weights = None if sample_weight is None else np.asarray(sample_weight)[is_labeled]
        return float(np.average(is_correct[is_labeled], weights=weights))

    def _predict_labeled(self, inputs: Any, y: Any) -> tuple[Float64Array, Int64Array, BoolArray]:
        """Return the probabilities, each label's class or else -1, and which rows have a label."""
        from fedkd.data.class_table import ClassTable
        from fedkd.distillation.inputs import match_labels, read_labels

        inputs = read_dataset(inputs, "inputs", allow_random=True)
        table = ClassTable.of(self.class_names, self.labels)
        y = match_labels(read_labels(y), inputs, self.labels.column, table)
        probs = self.output_probabilities(inputs)
        if y.shape != probs.shape[:1]:
            message = f"$key must have shape {probs.shape[:1]}, got $value."
            raise ArgumentError(message, key="y", value=y.shape)
        truth = table.find(y)
        is_other_type = (isinstance(label, str) != (self.classes_.dtype == object) for label in y)
        if len(y) and truth.max() < 0 and all(is_other_type):
            message = "$key must have labels like those of `classes_`, which is $value."
            raise ArgumentError(message, key="y", value=self.classes_.tolist())
        is_labeled = table.is_labeled(y, is_table=self.spec.input_type == "table")
        if len(y) and not is_labeled.any():
            raise ArgumentError("$key has no labeled sample.", key="y")
        return probs, truth, is_labeled

    def fit(self, *_: Any, **__: Any) -> NoReturn:
        """Raise ``TypeError``: a student learns from teachers, so it cannot be fit on labels."""
        raise ArgumentTypeError(
            "A distilled student cannot be fit again.",
            code="already_fitted",
            hint="In a meta-estimator, wrap it in `sklearn.frozen.FrozenEstimator`.",
        )

    def get_params(self, deep: bool = True) -> dict[str, Any]:
        """Return no hyperparameters, whatever ``deep`` is, since a student cannot be fit again."""
        return {}

    def set_params(self, **params: Any) -> Self:
        """Return the student, or raise ``ValueError`` for any ``params``, since it has none."""
        for name, value in params.items():
            hint = "Use `with_rule` to change its decisions, or distill another student."
            message = "Cannot set $key of a distilled student."
            raise ArgumentError(message, key=name, value=value, hint=hint)
        return self

    @own_process(wait=False)
    def output_probabilities(self, inputs: Any) -> Float64Array:
        """Return probabilities in the order of ``class_names``, shape (num_samples, num_classes).

        This is the order of soft labels, ground costs and exported models.

        Raises:
            ValueError: If an input column is missing, or ``inputs`` is one sample.
            TypeError: If a sample has the wrong type.
        """
        self._check_batch(inputs)
        if self._takes_raw_inputs:
            from fedkd.distillation.inputs import read_inputs

            inputs = read_inputs(inputs, self.spec.columns, "inputs")
        else:
            inputs = self.spec.read(inputs, "inputs")
            if not _is_inspecting():
                warn_all(self.check_coverage({"inputs": inputs}))
        if not needs_torch(self.model):  # A sparse product only ever has one thread.
            return predict_proba(self.model, inputs)
        from fedkd.models.determinism import single_thread

        with single_thread():
            return predict_proba(self.model, inputs)

    def with_rule(
        self,
        rule: RuleName | None = None,
        *,
        threshold: float | None = None,
        cost: Any = None,
        pos_label: Any = None,
    ) -> Self:
        """Return a student with the same probabilities, whose ``predict`` uses another rule.

        Args:
            rule: ``argmax``, ``balanced``, ``threshold``, ``min-cost`` or ``abstain``.
            threshold: Predict ``pos_label`` if its probability is at least this. With ``abstain``,
                predict the most probable class if it reaches this, and otherwise None.
            cost: Minimize this cost instead of the saved one, shape (num_classes, num_classes).
                Rows are the true class and columns the predicted one, ordered as ``class_names``.
                A DataFrame or nested dict is matched by name instead.
            pos_label: A positive class instead of the saved one, also for :meth:`coefficients`.

        Raises:
            ValueError: If an argument does not apply to the rule, or ``pos_label`` is not one of
                exactly two classes.
        """
        labels = self.labels.decode(self.class_names).tolist()
        has_original_labels = set(labels) <= set(find_labels(cost) or ())
        cost = align_cost(cost, labels if has_original_labels else self.class_names)
        selected = self.rule.select(rule, threshold=threshold, cost=cost)
        if pos_label is not None:
            selected = replace(selected, positive=pos_label_index(pos_label, self.class_names))
        selected.decide(np.zeros((0, len(labels))))  # Refuse a rule for another number of classes.
        return replace(self, rule=selected)

    def tune_threshold(self, inputs: Any, y: Any, *, accuracy: float) -> Self:
        """Return a student that abstains on as few samples as it must to reach an accuracy.

        Its ``rule.threshold`` is the lowest at which the answered samples, at least 20, have that
        accuracy. On new samples, the accuracy varies around it.

        Args:
            inputs: Raw samples that the student has not learned from, as in :meth:`predict`.
            y: Their labels, as in :meth:`score`. A label that is no class counts as an error.
            accuracy: The wanted accuracy on the samples that get an answer, from 0 to 1.

        Raises:
            ValueError: If no threshold reaches ``accuracy``. The message has the best one.
        """
        accuracy = as_probability("accuracy", accuracy)
        probs, truth, is_labeled = self._predict_labeled(inputs, y)
        threshold = threshold_for_accuracy(probs[is_labeled], truth[is_labeled], accuracy)
        return self.with_rule("abstain", threshold=threshold)

    @property
    def estimator_(self) -> Any:
        """The fitted estimator of a scikit-learn student. It takes encoded features."""
        model: Any = unwrap(self.model)
        if not isinstance(unwrap(self.model), SoftLabelClassifier):
            raise AttributeError("Only a scikit-learn student has `estimator_`.")
        return model.estimator

    @property
    def module_(self) -> Any:
        """Your own trained ``nn.Module``, whose logits are in the order of ``class_names``.

        After LELP, it is followed by a layer that merges the subclasses. A personalized blend wraps
        your modules as ``student`` and ``own``.
        """
        from fedkd.models.modules.adapter import ModuleClassifier
        from fedkd.models.single_module import as_module, class_module

        if isinstance(self.model, PersonalizedClassifier):
            if (module := as_module(self.model)) is None:
                raise AttributeError("This blend is not one PyTorch module. Use `predict_proba`.")
            return module
        if not isinstance(unwrap(self.model), ModuleClassifier):
            raise AttributeError("Only a model from your own PyTorch module has `module_`.")
        return class_module(self.model)

    @property
    def reference_class(self) -> int:
        """The index in ``class_names`` against which :meth:`coefficients` measures the odds."""
        return 1 - self.rule.positive if len(self.class_names) == 2 else 0

    @own_process(wait=False)
    def coefficients(self) -> "pd.DataFrame":  # noqa: UP037  # `inspect` would evaluate it.
        """Return a logistic regression student's log-odds per original unit of each feature.

        The first row is the intercept. With two classes, the only column is ``pos_label``. With
        more, there is one for each of ``class_names`` but the first, against which the odds are
        measured. Calibration is included. A column that was never missing in the transfer set has
        no "is missing" row, since nothing was learned about that.

        Raises:
            TypeError: If the student is not a ``LogisticRegression``.
        """
        from fedkd.models.tabular import inspection

        student = self._require_estimator("coef_", "LogisticRegression")
        labels = self.labels.decode(self.class_names).tolist()
        table = inspection.linear_coefficients(self.model, student, labels, self.reference_class)
        columns = (self.reference or {}).get("columns", {})
        complete = [name for name, cells in columns.items() if cells["present"] == cells["total"]]
        return table.drop(list(map(inspection.missing_indicator, complete)), errors="ignore")

    def format_tree(self, max_depth: int = 10) -> str:
        """Return the top ``max_depth`` levels of a tree student as text, in the original units.

        Raises:
            TypeError: If the student is not a ``DecisionTreeClassifier``.
        """
        from fedkd.models.tabular import inspection

        student = self._require_estimator("tree_", "DecisionTreeClassifier")
        return inspection.format_tree(student, self.class_names, max_depth)

    def shap_masker(self, background: Any) -> TableMasker:
        """Return a masker for ``shap.Explainer``, whose own only handles numeric columns.

        Args:
            background: A DataFrame or array of up to about 100 typical rows. The rows to explain
                must have the same columns, in the same order.

        Raises:
            ValueError: If an input column is missing.
        """
        import pandas as pd

        columns = self.feature_names_in_.tolist()
        if not isinstance(background, pd.DataFrame):
            background = pd.DataFrame(background, columns=columns)
        select_samples(background, columns, "background")
        return TableMasker(background, columns)

    def check_coverage(self, datasets: Mapping[str, Inputs]) -> list[Notice]:
        """Return warnings about what the model cannot see in named inputs, or has never seen.

        Args:
            datasets: The inputs to check, by the name to use in warnings.
        """
        if self.reference is None:
            return []
        texts = [text for inputs in datasets.values() for text in inputs.as_text()]
        uses = [TextUse("student", self.model, other=texts)] if find_tokenizer(self.model) else []
        notices = check_coverage(self.reference, {}, others=datasets, texts=uses)
        return [notice for notice in notices if notice.code]

    def __sklearn_clone__(self) -> Self:
        # As for `FrozenEstimator`, a clone stays fitted. The student is immutable, so it is shared.
        return self

    def __sklearn_is_fitted__(self) -> bool:
        return True

    def __sklearn_tags__(self) -> Any:
        from sklearn import utils

        is_table = self.spec.input_type == "table" and not self._takes_raw_inputs
        return utils.Tags(
            estimator_type="classifier",
            target_tags=utils.TargetTags(required=True),
            classifier_tags=utils.ClassifierTags(),
            input_tags=utils.InputTags(allow_nan=is_table, categorical=is_table, string=True),
        )

    @property
    def _class_order(self) -> Int64Array:
        """The model's output for each of ``classes_``, shape (num_classes,)."""
        return np.argsort(self.labels.decode(self.class_names))

    @property
    def _takes_raw_inputs(self) -> bool:
        """Whether the model is a user's module, which does its own preprocessing."""
        return bool(classifier_option(self.model, "takes_raw_inputs"))

    def _check_batch(self, inputs: Any) -> None:
        """Refuse one sample whose shape would be that of a batch for another student."""
        shape = tuple(getattr(inputs, "shape", ()))
        is_rgb = (self.reference or {}).get("rgb", False)
        is_one_image = is_rgb and len(shape) == 3 and shape[0] == 3  # not three grayscale ones
        is_one_row = "columns" in self.spec.schema and shape == (self.n_features_in_,)
        if is_one_image or (is_one_row and self._takes_raw_inputs and shape != (1,)):
            raise single_sample_error("inputs", shape)

    def _require_estimator(self, attribute: str, name: str) -> Any:
        if not hasattr(getattr(self, "estimator_", None), attribute):
            hint = f"Distill into `{name}()`, or use `sklearn.inspection` or SHAP."
            raise ArgumentTypeError(f"$key is not a {name}.", key="student", hint=hint)
        return unwrap(self.model)


def _is_inspecting() -> bool:
    """Whether an inspection tool is calling, whose many inputs are unfamiliar on purpose."""
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None))
    return any(module.startswith(_INSPECTION_MODULES) for module in modules)


@dataclass(frozen=True, eq=False)
class TableMasker:
    """Replace the hidden cells of a row with those of each background row.

    SHAP's own maskers cannot compare text or categories.

    Attributes:
        background: The rows that stand in for unknown values. The time is proportional to them.
        columns: The model's input columns. SHAP passes an array, so their order matters.
    """

    background: pd.DataFrame
    columns: list[str]

    @property
    def shape(self) -> tuple[int, int]:
        """The numbers of background rows and of columns."""
        return len(self.background), len(self.background.columns)

    def __call__(self, mask: BoolArray, row: AnyArray) -> tuple[AnyArray]:
        """Return the model's argument: the background, with the cells of ``row`` where ``mask``.

        Args:
            mask: Which columns are known, shape (num_columns,).
            row: The sample to explain, shape (num_columns,).
        """
        cells = np.where(mask, np.asarray(row, object), self.background.to_numpy(object))
        names = list(map(str, self.background.columns))
        return (cells[:, [names.index(name) for name in self.columns]],)
