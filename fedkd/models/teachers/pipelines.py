"""Ask a Transformers pipeline or a PEFT model for the scores of all its classes.

Calling a pipeline would not do, since it returns only the top class.
"""

from functools import partial
from typing import Any

from torch import nn

from fedkd.data.types.text import is_pair
from fedkd.models.modules.adapter import evaluation_mode
from fedkd.models.teachers import text_classifier
from fedkd.models.teachers.image_classifier import PretrainedImageClassifier, call_image_pipeline
from fedkd.models.teachers.pipeline_settings import stock_settings


def from_transformers(model: Any) -> Any:
    """Return a function from samples to all classes' scores, or None for any other model."""
    task = getattr(model, "task", None)
    if task == "zero-shot-classification":
        settings = stock_settings(model)
        if settings is None:
            return partial(_call_zero_shot, model)
        return partial(text_classifier.predict_zero_shot, model, settings)
    if task in ("text-classification", "sentiment-analysis", "image-classification"):
        return _from_classification_pipeline(model)
    return text_classifier.from_adapter(model) if text_classifier.is_text_adapter(model) else None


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
    function = from_transformers(model)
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
