"""A trained Transformers image classifier as a teacher."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from fedkd._utils.files import read_json_or_none
from fedkd.data.types import to_inputs
from fedkd.data.types.base import Inputs
from fedkd.data.types.dataset_items import from_tensor
from fedkd.data.types.spec import InputSpec
from fedkd.models.modules.adapter import evaluation_mode
from fedkd.models.teachers.text_classifier import TextClassifier


class PretrainedImageClassifier(TextClassifier):
    """A trained ``*ForImageClassification`` model, whose ``tokenizer`` is its image processor."""

    def _batches(self, samples: Sequence[Any]) -> Iterator[tuple[Any, dict[str, Any]]]:
        images = to_images(samples)
        # A pipeline always converts to RGB, which a model with one channel could not read.
        mode = "L" if getattr(self.module.config, "num_channels", 3) == 1 else "RGB"
        for start in range(0, len(images), self.batch_size):
            rows = slice(start, start + self.batch_size)
            batch = [image.convert(mode) for image in images[rows]]
            yield rows, self.tokenizer(batch, return_tensors="pt").to(self.module.dtype)


def to_images(samples: Any) -> Inputs:
    """Wrap images in any supported form, or raise :class:`DataError` for other samples."""
    inputs = to_inputs(from_tensor(samples))
    inputs = to_inputs(inputs.to_python()) if inputs.name == "array" else inputs
    return InputSpec("image").conform(inputs, "The image classifier's dataset")


def call_image_pipeline(pipeline: Any, samples: Any) -> list[dict[str, float]]:
    """Return each image's scores by class, from a pipeline with steps of its own."""
    with evaluation_mode(pipeline.model):
        rows = pipeline(list(to_images(samples)), top_k=pipeline.model.config.num_labels)
    return [dict(sorted((item["label"], item["score"]) for item in row)) for row in rows]


def is_image_classifier(folder: Path) -> bool:
    """Return whether a directory holds a Transformers or timm image classifier."""
    config = read_json_or_none(folder / "config.json")
    return isinstance(config, dict) and (
        "ForImageClassification" in str(config.get("architectures")) or "pretrained_cfg" in config
    )
