"""A teacher that wraps a Python function, or a model that is a Python object."""

import inspect
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any, Literal

import torch
from pydantic import Field
from torch import nn

from fedkd._utils.arrays import FloatArray
from fedkd._utils.session import SESSION_MODULE, current_session
from fedkd.data.types import to_inputs
from fedkd.data.types.text import is_pair
from fedkd.errors import ModelError
from fedkd.models.modules.adapter import evaluation_mode
from fedkd.models.teachers import text_classifier
from fedkd.models.teachers.base import NamedProbs, PretrainedTeacher, parse_predictions
from fedkd.models.teachers.class_names import as_names
from fedkd.models.teachers.fitted_columns import model_behind, select_columns
from fedkd.models.teachers.image_classifier import PretrainedImageClassifier, call_image_pipeline
from fedkd.models.teachers.pipeline_settings import stock_settings


class CallableTeacher(PretrainedTeacher):
    """A Python function that maps a list of texts, or other inputs, to class probabilities.

    It returns either a list of ``{class: probability}`` dicts, or an array of shape
    (num_samples, num_classes) whose columns are named by ``class_names``.
    """

    input_types = None

    model: Literal["callable"] = "callable"
    function: Annotated[str, Field(pattern=r"^\w+(\.\w+)*:\w+$")] = Field(
        description="Prediction function as 'package.module:function', importable on the client. "
        "At a deployed site, both the service and the operator's commands import it. It gets a "
        "table's columns in the order of `data.input_columns`, or by name if it is a fitted "
        "estimator's method."
    )

    def files(self) -> Iterable[Path]:
        """Return the source file of the teacher's prediction function, if it has one."""
        if self.function.startswith(f"{SESSION_MODULE}:"):
            return ()
        function = inspect.unwrap(self._function())
        module = import_module(self.function.partition(":")[0])
        source = inspect.getsourcefile(function if inspect.isfunction(function) else module)
        return () if source is None else (Path(source),)

    def predict_raw(self, inputs: Sequence[Any]) -> NamedProbs:
        """Call the function and return its class names, if any, and probabilities."""
        return predict_inputs(self._function(), inputs, "teacher.function")

    def embed(self, inputs: Sequence[Any]) -> tuple[FloatArray, FloatArray]:
        """Return the embeddings and output weights of a Transformers pipeline or PEFT model."""
        classifier = as_function(self._function())
        if isinstance(classifier, text_classifier.TextClassifier):
            return classifier.embed(to_inputs(inputs).to_python())
        return super().embed(inputs)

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


def predict_inputs(model: Any, inputs: Sequence[Any], key: str) -> NamedProbs:
    """Apply :func:`predict_with` to a job's inputs, or to the columns that the model reads.

    Raises:
        ModelError: If a table lacks a column that the model was fitted on.
        TypeError: If the model does not return a table of numbers.
    """
    samples, missing = select_columns(model, to_inputs(inputs).to_python())
    if missing:
        raise ModelError(
            "$key was fitted on the columns $value, which are not among the inputs.",
            key=key,
            value=missing,
            code="missing_columns",
            hint="Add them to the data and to `data.input_columns`, or fit it without them.",
        )
    return predict_with(model, samples, key)


def predict_with(model: Any, samples: Any, key: str) -> NamedProbs:
    """Return a model's class names, if it has any, and its probabilities for the samples.

    Args:
        model: A function, an object with ``predict_proba`` such as a scikit-learn classifier or a
            SetFit model, a Transformers pipeline, or a PEFT model.
        samples: The inputs, in the format that the model takes.
        key: Name of the model in errors.
    """
    with torch.no_grad():
        names, probs = parse_predictions(as_function(model)(samples), key)
    classes = names or _own_classes(model_behind(model))
    return None if classes is None else as_names(classes, key), probs


def as_function(model: Any) -> Any:
    """Return a function from samples to the probabilities of all classes of a model.

    Calling the model itself would not do: a pipeline or a SetFit model returns only the top class.
    """
    task = getattr(model, "task", None)
    if task == "zero-shot-classification":
        settings = stock_settings(model)
        if settings is None:
            return partial(_call_zero_shot, model)
        return partial(text_classifier.predict_zero_shot, model, settings)
    if task in ("text-classification", "sentiment-analysis", "image-classification"):
        return _from_classification_pipeline(model)
    if text_classifier.is_text_adapter(model):
        return text_classifier.from_adapter(model)
    return getattr(model, "predict_proba", model)


def _from_classification_pipeline(pipeline: Any) -> Any:
    settings = stock_settings(pipeline)
    model = pipeline.model
    if pipeline.task == "image-classification":
        if settings is None:
            return partial(call_image_pipeline, pipeline)
        return PretrainedImageClassifier(model, pipeline.image_processor, settings.batch_size)
    if settings is None or text_classifier.is_regressor(model.config):
        return partial(_call_pipeline, pipeline)
    options = settings.preprocess
    return text_classifier.TextClassifier(model, pipeline.tokenizer, settings.batch_size, options)


def find_text_classifier(model: Any) -> text_classifier.TextClassifier | None:
    """Return the network and tokenizer with which a pipeline or an adapter reads texts, if any."""
    function = as_function(model)
    if isinstance(function, partial) and function.func is text_classifier.predict_zero_shot:
        return text_classifier.TextClassifier(model.model, model.tokenizer)
    return function if type(function) is text_classifier.TextClassifier else None


def _call_zero_shot(pipeline: Any, texts: list[str]) -> list[dict[str, float]]:
    """Call a zero-shot pipeline with steps of its own, which sorts each text's labels by score."""
    with evaluation_mode(pipeline.model if isinstance(pipeline.model, nn.Module) else nn.Module()):
        outputs = pipeline(list(texts))
    rows = [dict(sorted(zip(row["labels"], row["scores"], strict=True))) for row in outputs]
    return [{name: score / sum(row.values()) for name, score in row.items()} for row in rows]


def _call_pipeline(pipeline: Any, texts: list[str]) -> list[dict[str, float]]:
    """Call a pipeline with steps of its own, such as preprocessing, which must not be skipped."""
    inputs = [{"text": x[0], "text_pair": x[1]} if is_pair(x) else x for x in texts]
    with evaluation_mode(pipeline.model if isinstance(pipeline.model, nn.Module) else nn.Module()):
        outputs = pipeline(inputs, top_k=None, truncation=True)  # sorted by score, not by class
    scores = [{item["label"]: item["score"] for item in row} for row in outputs]
    names = [name for _, name in sorted(pipeline.model.config.id2label.items())]
    return [{name: row[name] for name in names} for row in scores]


def _own_classes(model: Any) -> Any:
    """Return the classes of the columns of ``predict_proba``, or None if the model names none.

    scikit-learn keeps them in ``classes_``. A SetFit model has ``labels``, and a head that was
    fitted either on strings or on some of the indices into ``labels``.
    """
    classes = getattr(getattr(model, "model_head", model), "classes_", None)
    labels = getattr(model, "labels", None)
    if hasattr(model, "classes_") or not isinstance(labels, list | tuple):
        return classes
    if classes is None:
        return labels
    return [name if isinstance(name, str) else labels[int(name)] for name in classes]
