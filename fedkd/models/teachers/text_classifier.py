"""Query a Transformers classifier, whether it came as a directory, a pipeline or an adapter.

All of them become a :class:`TextClassifier`. The same weights therefore give the same
probabilities, with dropout off and long texts truncated, however the user passed them.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pandas as pd
import torch
from torch import Tensor

from fedkd._utils.arrays import Float64Array
from fedkd.errors import ModelError
from fedkd.models.hardware import use_hardware
from fedkd.models.head import capture_inputs, output_layer
from fedkd.models.hf.hub import locate
from fedkd.models.hf.loading import load_config, load_tokenizer, token_limit
from fedkd.models.modules.adapter import evaluation_mode
from fedkd.models.prefetch import collect_rows, to_device
from fedkd.models.teachers.base import no_embeddings_error
from fedkd.models.teachers.pipeline_settings import PipelineOptions
from fedkd.models.teachers.text_batches import text_batches


@dataclass(frozen=True)
class TextClassifier:
    """A trained ``*ForSequenceClassification`` model with its tokenizer.

    Attributes:
        module: The model, perhaps with a PEFT adapter. It keeps its mode and its device.
        tokenizer: Its tokenizer.
        batch_size: Maximum number of texts per forward pass.
        options: Arguments of the tokenizer. The model's own limit caps ``max_length``.
        device: The device to compute on. By default, the module stays where it is.
    """

    module: Any
    tokenizer: Any
    batch_size: int = 1
    options: Mapping[str, Any] = field(default_factory=dict)
    device: torch.device | None = None

    @property
    def max_tokens(self) -> int:
        """The number of tokens after which a text is truncated."""
        return token_limit(self.tokenizer, self.module.config, self.options.get("max_length"))

    def logits(self, texts: Sequence[Any]) -> Tensor:
        """Return the float64 logits of texts or text pairs, shape (num_samples, num_outputs)."""
        return self._run(texts, self.module.config.num_labels, lambda logits: logits)

    def embed(self, texts: Sequence[Any]) -> tuple[Float64Array, Float64Array]:
        """Return the inputs and the weights of the output layer, as LELP needs them.

        Returns:
            Embeddings of shape (num_samples, dim), and weights of shape (num_outputs, dim).

        Raises:
            ModelError: If the model does not end in a linear layer.
        """
        layer = output_layer(self.module)
        if layer is None or layer.out_features != self.module.config.num_labels:
            raise no_embeddings_error(type(self.module).__name__)

        def read(logits: Tensor) -> Tensor:
            features = captured.pop()
            if features.ndim == 2:
                return features
            # A decoder applies the layer to every token. Take the one that it read the logits from.
            errors = (layer.forward(features).cpu() - logits[:, None].cpu()).abs().sum(dim=2)
            return features[torch.arange(len(features)), errors.argmin(dim=1)]

        with capture_inputs(layer) as captured:
            embeddings = self._run(texts, layer.in_features, read)
        with ExitStack() as stack:
            if layer.weight.is_meta:  # `device_map` has offloaded it, which needs Accelerate.
                from accelerate.utils import align_module_device  # noqa: PLC0415  # optional

                stack.enter_context(align_module_device(layer, torch.device("cpu")))
            return embeddings.numpy(), layer.weight.detach().cpu().double().numpy()

    def _run(self, texts: Sequence[Any], dim: int, read: Callable[[Tensor], Tensor]) -> Tensor:
        """Return what ``read`` makes of each batch's logits, with shape (num_samples, dim)."""
        module = self.module
        results = np.empty((len(texts), dim))

        def classify(batch: dict[str, Any]) -> Tensor:
            inputs = {key: to_device(torch.as_tensor(x), module.device) for key, x in batch.items()}
            return read(module(**inputs).logits)

        hardware = use_hardware(module, "teacher.batch_size", self.device)
        with hardware, evaluation_mode(module), torch.no_grad():
            positions = np.arange(len(texts))
            batches = self._batches(texts)
            collect_rows(((positions[rows], classify(batch)) for rows, batch in batches), results)
        return torch.from_numpy(results)

    def _batches(self, samples: Sequence[Any]) -> Iterator[tuple[Any, dict[str, Any]]]:
        """Yield the positions of each batch's samples, and the model's arguments for them."""
        options = {**self.options, "max_length": self.max_tokens, "padding": False}
        options.pop("truncation", None)  # `text_batches` always truncates.
        return text_batches(self.module, self.tokenizer, samples, self.batch_size, **options)

    def __call__(self, texts: Sequence[Any]) -> pd.DataFrame:
        """Return probabilities, shape (num_samples, num_outputs), with ``id2label`` as columns."""
        config = self.module.config
        logits = self.logits(texts)
        if config.num_labels == 1:
            return pd.DataFrame(logits.sigmoid().numpy(), columns=[str(config.id2label[0])])
        if config.problem_type == "multi_label_classification":
            logits = torch.nn.functional.logsigmoid(logits)  # The softmax normalizes the sigmoids.
        names = [str(config.id2label[index]) for index in range(config.num_labels)]
        return pd.DataFrame(logits.softmax(dim=1).numpy(), columns=names)


def is_regressor(config: Any) -> bool:
    """Return whether a Transformers model with a classification head predicts scores instead."""
    return bool(config.problem_type == "regression")


def predict_zero_shot(
    pipeline: Any, settings: PipelineOptions, texts: Sequence[str]
) -> pd.DataFrame:
    """Return a zero-shot pipeline's scores, shape (num_samples, num_candidate_labels).

    As in the pipeline, a label's logit says how strongly the text entails a sentence about that
    label (Yin et al., 2019). With ``multi_label``, the independent scores are normalized.
    """
    labels = settings.preprocess.get("candidate_labels")
    if labels is None:
        raise ModelError(
            "$key is a zero-shot pipeline without classes.",
            key="teacher.function",
            code="no_candidate_labels",
            hint="Create it with `pipeline('zero-shot-classification', candidate_labels=[...])`.",
        )
    template = settings.preprocess.get("hypothesis_template", "This example is {}.")
    pairs = [(text, template.format(label)) for text in texts for label in labels]
    logits = TextClassifier(pipeline.model, pipeline.tokenizer, settings.batch_size).logits(pairs)
    scores = logits[:, pipeline.entailment_id]
    if settings.postprocess.get("multi_label"):
        contradiction = logits[:, -1 if pipeline.entailment_id == 0 else 0]
        scores = torch.nn.functional.logsigmoid(scores - contradiction)
    return pd.DataFrame(scores.reshape(len(texts), -1).softmax(dim=1).numpy(), columns=labels)


def is_text_adapter(model: Any) -> bool:
    """Return whether an object is a Transformers text classifier with a PEFT adapter."""
    is_classifier = type(model).__name__.endswith("ForSequenceClassification")
    return is_classifier and hasattr(model, "peft_config") and not is_regressor(model.config)


def from_adapter(model: Any) -> TextClassifier:
    """Complete a PEFT model with the tokenizer of the checkpoint that it was loaded from.

    Raises:
        ModelError: If the adapter is untrained, or that tokenizer cannot be the model's.
    """
    # LoRA initializes these to zero. Its user may expect the clients to train it.
    updates = [weight.any() for key, weight in model.named_parameters() if "lora_B" in key]
    if updates and not any(updates):
        message = "$key is an untrained adapter, but fedkd uses such a teacher as it is."
        hint = "Train it first. To let clients train one, pass "
        hint += "`{'model': 'transformer', 'name': DIRECTORY_OR_HUB_ID, 'lora_rank': 8}`."
        raise ModelError(message, key="teacher.function", code="untrained_adapter", hint=hint)
    name = model.name_or_path
    if not name or load_config(locate(name), name).vocab_size != model.config.vocab_size:
        message = "$key has no checkpoint with its vocabulary, so its tokenizer is unknown."
        hint = "Pass `pipeline('text-classification', model=model, tokenizer=tokenizer)`."
        raise ModelError(message, key="teacher.function", code="unknown_tokenizer", hint=hint)
    return TextClassifier(model, load_tokenizer(locate(name), name))
