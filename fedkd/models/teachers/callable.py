"""A teacher that wraps a user-defined Python function."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field
from torch import Tensor

from fedkd._utils.arrays import Float64Array
from fedkd._utils.session import SESSION_MODULE, current_session
from fedkd.data.types import to_inputs
from fedkd.data.types.text import is_pair
from fedkd.errors import ModelError
from fedkd.models.teachers.base import PretrainedTeacher, parse_predictions
from fedkd.models.teachers.fitted_columns import model_behind, select_columns


class CallableTeacher(PretrainedTeacher):
    """A Python function that maps a list of texts, or other inputs, to class probabilities.

    It returns either a list of ``{class: probability}`` dicts, or an array of shape
    (num_samples, num_classes) whose columns are named by ``class_names``.
    """

    input_types = None

    model: Literal["callable"] = "callable"
    function: Annotated[str, Field(pattern=r"^\w+(\.\w+)*:\w+$")] = Field(
        description="Prediction function as 'package.module:function', importable on the client."
    )

    def files(self) -> Iterable[Path]:
        """Return the source file of the teacher's prediction function, if it has one."""
        if self.function.startswith(f"{SESSION_MODULE}:"):
            return ()
        function = inspect.unwrap(self._function())
        module = import_module(self.function.partition(":")[0])
        source = inspect.getsourcefile(function if inspect.isfunction(function) else module)
        return () if source is None else (Path(source),)

    def predict_raw(self, inputs: Sequence[Any]) -> tuple[tuple[str, ...] | None, Float64Array]:
        """Call the function and return its class names, if any, and probabilities.

        Raises:
            ModelError: If a table lacks a column that the model was fitted on, or the function
                does not return a two-dimensional array.
        """
        function = adapt_pipeline(self._function())
        samples, missing = select_columns(function, to_inputs(inputs).to_python())
        if missing:
            raise ModelError(
                "$key was fitted on the columns $value, which are not among the inputs.",
                key="teacher.function",
                value=missing,
                code="missing_columns",
                hint="Add them to the data and to `data.input_columns`, or fit it without them.",
            )
        output = function(samples)
        if hasattr(output, "columns"):  # a DataFrame with one column per class
            output = output.to_dict("records")
        names, probs = parse_predictions(output.tolist() if isinstance(output, Tensor) else output)
        if probs.ndim != 2:
            message = "$key must return an array of shape (num_samples, num_classes), got $value."
            raise ModelError(
                message, key="teacher.function", value=probs.shape, code="invalid_predictions"
            )
        classes = getattr(model_behind(function), "classes_", ())  # scikit-learn
        return names or tuple(map(str, classes)) or None, probs

    def _function(self) -> Callable[..., Any]:
        module, _, name = self.function.partition(":")
        if module == SESSION_MODULE:
            if name not in current_session().functions:
                message = "$key was passed to `fedkd.run` as an object and is no longer available."
                raise ModelError(message, key="teacher.function", value=self.function)
            return current_session().functions[name]
        try:
            function: Callable[..., Any] = getattr(import_module(module), name)
        except Exception as error:  # importing runs arbitrary user code
            raise ModelError(
                f"Cannot import the function $value given by $key ({error!r}).",
                key="teacher.function",
                value=self.function,
                hint="Install its package or add its directory to PYTHONPATH.",
            ) from error
        return function


def adapt_pipeline(teacher: Any) -> Any:
    """Make a Transformers text classification pipeline return every class's probability.

    By itself, it returns only the top label and its score. Other teachers are returned unchanged.
    """
    if getattr(teacher, "task", None) in ("text-classification", "sentiment-analysis"):
        return partial(_predict_pipeline, teacher)
    return teacher


def _predict_pipeline(pipeline: Any, texts: list[str]) -> list[dict[str, float]]:
    inputs = [{"text": x[0], "text_pair": x[1]} if is_pair(x) else x for x in texts]
    outputs = pipeline(inputs, top_k=None, truncation=True)  # sorted by score, not by class
    scores = [{item["label"]: item["score"] for item in row} for row in outputs]
    names = [name for _, name in sorted(pipeline.model.config.id2label.items())]
    return [{name: row[name] for name in names} for row in scores]
