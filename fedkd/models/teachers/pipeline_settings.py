"""Find the arguments with which a Transformers pipeline was created, through its public methods."""

import copy
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from torch import nn


@dataclass(frozen=True)
class PipelineOptions:
    """What a pipeline passes to its steps.

    Attributes:
        batch_size: Number of samples per forward pass.
        preprocess: The arguments of ``preprocess``, such as a tokenizer's or the candidate labels.
        postprocess: The arguments of ``postprocess``.
    """

    batch_size: int
    preprocess: Mapping[str, Any]
    postprocess: Mapping[str, Any]


def stock_settings(pipeline: Any) -> PipelineOptions | None:
    """Return the settings of a pipeline that is no more than a PyTorch model and its tokenizer.

    A pipeline has no attribute for them, but hands them to ``get_iterator``. A copy is therefore
    called with that method replaced, so the model does not run.

    Returns:
        None if the pipeline has steps of its own, or if its release of Transformers works
        otherwise. The caller must then call the pipeline itself.
    """
    is_subclass = not type(pipeline).__module__.startswith("transformers.")
    if is_subclass or not isinstance(pipeline.model, nn.Module):
        return None
    found = []

    def record(  # noqa: PLR0917  # the library's signature
        inputs: object,
        num_workers: int,
        batch_size: int,
        preprocess_params: Mapping[str, Any],
        forward_params: Mapping[str, Any],
        postprocess_params: Mapping[str, Any],
    ) -> list[Any]:
        found.append(PipelineOptions(batch_size, preprocess_params, postprocess_params))
        return []

    probe = copy.copy(pipeline)
    probe.get_iterator = record
    with suppress(Exception):  # A real call reports whatever is wrong with the pipeline.
        probe([""])
    return found[0] if found else None
