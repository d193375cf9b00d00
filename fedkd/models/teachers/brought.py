"""The one door to a trained model or function, whichever entry point it came through."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import pandas as pd
import torch
from torch import nn

from fedkd._utils.arrays import BoolArray
from fedkd.errors import FedkdError, ModelError
from fedkd.models.base import DEFAULT_BATCH_SIZE
from fedkd.models.modules.adapter import call_module, evaluation_mode, split_batches
from fedkd.models.teachers.answer_store import AnswerStore, take_rows
from fedkd.models.teachers.answers import Answers, NamedProbs, invalid_answers_error, read_answers
from fedkd.models.teachers.class_names import SeenNames, as_names
from fedkd.models.teachers.fitted_categories import respell, with_fitted_dtypes
from fedkd.models.teachers.fitted_columns import (
    fitted_columns,
    model_behind,
    needed_columns,
    select_columns,
)
from fedkd.models.teachers.locality import is_local
from fedkd.models.teachers.originals import UserSamples
from fedkd.models.teachers.pipelines import from_transformers

# In order of preference. The first is a student's. XGBoost's `Booster.predict` needs a `DMatrix`.
METHODS = (
    "output_probabilities",
    "predict_proba",
    "decision_function",
    "inplace_predict",
    "predict",
)
MAX_PROBES = 500  # calls that look for the cells that a model refuses


def can_answer(model: Any) -> bool:
    """Return whether an object has a method that a teacher could be asked through."""
    is_program = isinstance(model, torch.export.ExportedProgram)
    return is_program or callable(model) or any(hasattr(model, name) for name in METHODS)


@dataclass(frozen=True)
class BroughtModel:
    """A trained model or a function, with the way to ask it.

    Attributes:
        model: The user's object, or a method of it.
        key: Its name in errors.
        batch_size: The most samples that an ``nn.Module`` gets at once.
    """

    model: Any
    key: str
    batch_size: int = DEFAULT_BATCH_SIZE

    @cached_property
    def is_local(self) -> bool:
        """Whether it computes on this machine. If not, it may cost money, or leak its inputs."""
        return is_local(self.model)

    @property
    def kind(self) -> str:
        """What it is, for messages, such as "a Pipeline"."""
        name = type(model_behind(self.model)).__name__
        return f"{'an' if name[0] in 'AEIOU' else 'a'} {name}"

    @cached_property
    def _function(self) -> Any:
        model = self.model
        if isinstance(model, torch.export.ExportedProgram):
            return model.module()
        tags = getattr(model_behind(model), "__sklearn_tags__", None)
        if tags and self.is_local and tags().estimator_type == "regressor":
            raise invalid_answers_error(self.key, self.kind, "a quantity instead of a class")
        if (function := from_transformers(model)) is not None:
            return function
        names = METHODS[:3] if callable(model) else METHODS
        return next((getattr(model, name) for name in names if hasattr(model, name)), model)

    def predict(
        self,
        samples: UserSamples,
        store: AnswerStore | None = None,
        check: Callable[[NamedProbs], object] = lambda _: None,
    ) -> NamedProbs:
        """Return the model's class names, if it has any, and its probabilities for the samples.

        Args:
            samples: The user's samples, which must be public unless the model may see others.
            store: Has and keeps the answers of a model that is not local.
            check: Raises if the first few predictions of such a model are useless.

        Raises:
            ModelError: If a column is missing, or the answers are no classes.
        """
        inputs = self._choose_inputs(samples)
        if self.is_local:
            return self._interpret(self._ask_where_possible(inputs))
        store = AnswerStore() if store is None else store
        return self._interpret(store.ask(self._ask, inputs, lambda a: check(self._interpret(a))))

    def _choose_inputs(self, samples: UserSamples) -> Any:
        """Return the samples in the form that the model was fitted on, as far as it tells."""
        table = samples.table
        if table is None:
            return samples.given
        if needed_columns(self.model, list(table)):
            frame, missing = select_columns(self.model, table)
            if missing:
                raise ModelError(
                    "$key was fitted on the columns $value, which the samples lack.",
                    key=self.key,
                    value=missing,
                    code="missing_columns",
                    hint="Add them to the data, or fit it without them.",
                )
            if not samples.are_exact:
                frame = respell(frame, self.model, has_parsed_gaps=samples.has_parsed_gaps)
            return with_fitted_dtypes(frame, self.model)
        if not isinstance(samples.given, pd.DataFrame):
            return samples.given
        frames = table[list(samples.input_columns)], samples.given, table
        model = model_behind(self.model)
        width = len(fitted_columns(model)) or getattr(model, "n_features_in_", None)
        if isinstance(self._function, nn.Module):
            return np.array(frames[0].infer_objects().astype(float, errors="ignore"))
        if not width:
            return samples.given
        frame = next((frame for frame in frames if frame.shape[1] == width), frames[0])
        if not samples.are_exact:
            frame = respell(frame, model, has_parsed_gaps=samples.has_parsed_gaps)
        has_names = hasattr(model, "feature_names_in_") and width == frame.shape[1]
        return frame.set_axis(fitted_columns(model), axis=1) if has_names else np.array(frame)

    def _ask(self, inputs: Any) -> Answers:
        function = self._function
        with torch.no_grad():
            if not isinstance(function, nn.Module):
                return self._read(function(inputs), len(inputs))
            array = inputs.detach().cpu() if isinstance(inputs, torch.Tensor) else inputs
            with evaluation_mode(function):
                return Answers.concat(
                    [
                        self._read(call_module(function, batch, self.key), len(batch))
                        for batch in split_batches(array, self.batch_size)
                    ]
                )

    def _read(self, output: Any, num_samples: int) -> Answers:
        try:
            return read_answers(output, num_samples)
        except ValueError as error:
            raise invalid_answers_error(self.key, self.kind, error) from error

    def _ask_where_possible(self, inputs: Any) -> Answers:
        """Ask a local model, which abstains on a row with a cell that it refuses.

        An encoder may refuse a category of another site, and many models refuse a gap.
        """
        try:
            return self._ask(take_rows(inputs, list(range(len(inputs)))))
        except FedkdError, MemoryError:
            raise
        except Exception:  # It depends on the model's library.
            is_refused = self._find_refused(inputs)
            if is_refused.all() or not is_refused.any():
                raise
        accepted = self._ask(take_rows(inputs, np.flatnonzero(~is_refused).tolist()))
        scores = np.full((len(inputs), accepted.scores.shape[1]), np.nan)
        scores[~is_refused] = accepted.scores
        return Answers(accepted.names, scores, accepted.are_labels)

    def _find_refused(self, inputs: Any) -> BoolArray:
        """Mark the rows of a table that have a cell with which an accepted row is refused."""
        is_refused = np.zeros(len(inputs), bool)
        if getattr(inputs, "ndim", 0) != 2 or isinstance(inputs, torch.Tensor):
            return is_refused
        frame = pd.DataFrame(inputs).reset_index(drop=True)
        probes = iter(range(MAX_PROBES))

        def accepts(rows: pd.DataFrame) -> bool:
            if next(probes, None) is None:
                return True
            try:
                self._ask(rows if isinstance(inputs, pd.DataFrame) else np.array(rows))
            except Exception:  # as above
                return False
            return True

        def bisect(column: int, rows: Sequence[int]) -> Iterator[int]:
            trial = frame.iloc[[example] * len(rows)].reset_index(drop=True)
            trial.isetitem(column, frame.iloc[rows, column].reset_index(drop=True))
            if accepts(trial):
                return
            if len(rows) == 1:
                yield from rows
            else:
                yield from bisect(column, rows[: len(rows) // 2])
                yield from bisect(column, rows[len(rows) // 2 :])

        complete_first = np.argsort(frame.isna().sum(axis=1).to_numpy(), kind="stable")
        candidates = complete_first[: MAX_PROBES // 5].tolist()
        example = next((row for row in candidates if accepts(frame.iloc[[row]])), None)
        for column in range(frame.shape[1]) if example is not None else ():
            codes = pd.factorize(frame.iloc[:, column], use_na_sentinel=False)[0]
            first_rows = np.unique(codes, return_index=True)[1].tolist()
            is_refused |= np.isin(codes, codes[list(bisect(column, first_rows))])
        return is_refused

    def _interpret(self, answers: Answers) -> NamedProbs:
        method = getattr(self._function, "__name__", "")
        try:
            names, probs = answers.to_probabilities(are_margins=method == "decision_function")
        except ValueError as error:
            raise invalid_answers_error(self.key, self.kind, error) from error
        model = model_behind(self.model)
        classes = model.class_names if method == METHODS[0] else _own_classes(model)
        if classes is None or not len(classes):
            return names, probs
        own = as_names(classes, self.key)
        if isinstance(names, SeenNames) and set(names) <= set(own):
            return own, probs @ np.equal.outer(np.array(names, object), np.array(own, object))
        if names is None and len(own) != probs.shape[1]:
            returned = f"{probs.shape[1]} outputs for its {len(own)} classes"
            raise invalid_answers_error(self.key, self.kind, returned)
        return own if names is None else names, probs


def _own_classes(model: Any) -> Any:
    """Return the classes of the columns of ``predict_proba``, or None if the model names none.

    scikit-learn keeps them in ``classes_``, and Transformers in ``id2label``. A SetFit model has
    ``labels``, and a head that was fitted on strings or on some of the indices into those.
    """
    if id2label := getattr(getattr(model, "config", None), "id2label", None):
        return [id2label[index] for index in range(len(id2label))] if len(id2label) > 1 else None
    classes = getattr(getattr(model, "model_head", model), "classes_", None)
    labels = getattr(model, "labels", None)
    if hasattr(model, "classes_") or not isinstance(labels, list | tuple):
        return classes
    if classes is None:
        return labels
    return [name if isinstance(name, str) else labels[int(name)] for name in classes]
