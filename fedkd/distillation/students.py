"""Students for in-memory data: built-in classifiers and user-defined PyTorch modules."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import save_model
from torch import Tensor, nn

from fedkd._utils.arrays import AnyArray, Int64Array
from fedkd._utils.files import write_json
from fedkd._utils.registry import parse_config
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.table import TableRows
from fedkd.distillation.inputs import read_inputs, read_typed
from fedkd.errors import ArgumentError, ArgumentTypeError, ModelError, rescope_error_key
from fedkd.models import MODELS, Classifier, TrainableModel
from fedkd.models.base import Epochs, LearningRate, Patience
from fedkd.models.serialization import METADATA_FILE, WEIGHTS_FILE
from fedkd.models.training.trainer import EVAL_BATCH_SIZE
from fedkd.pipeline.fitting import min_epochs

TRANSFORMER_STUDENT = "`{'model': 'transformer', 'name': DIRECTORY_OR_HUB_ID}`"


@dataclass(frozen=True)
class RawInputs:
    """Texts, or a numeric array of shape (num_samples, ...), that need no featurizer."""

    values: list[str] | AnyArray
    lengths: None = None

    def __len__(self) -> int:
        return len(self.values)

    def batch(self, indices: Int64Array) -> Any:
        """Return a copy of the samples at ``indices``.

        Args:
            indices: Sample indices, shape (batch_size,).
        """
        values = self.values
        return [values[i] for i in indices] if isinstance(values, list) else values[indices]


def forward(module: nn.Module, batch: Any, key: str) -> Tensor:
    """Return a module's logits for a list of texts or an array, which is moved to its device."""
    if not isinstance(batch, list):
        batch = np.asarray(batch)
        if not np.isfinite(batch).all():
            message = "The inputs of $key contain NaN or infinity."
            raise ArgumentError(message, key=key, code="not_finite")
        batch = torch.from_numpy(batch.copy())
        like = next(module.parameters(), torch.empty(0))
        batch = batch.to(like) if batch.is_floating_point() else batch.to(like.device)
    try:
        output = module(batch)
    except (TypeError, AttributeError, RuntimeError) as error:
        if isinstance(error, torch.OutOfMemoryError):
            raise
        by_name = TRANSFORMER_STUDENT if key == "student" else "its pipeline, directory or Hub ID"
        hint = f"For texts, tokenize in `forward`. For a Transformers model, pass {by_name}."
        hint = hint if isinstance(batch, list) else f"The batch is {batch.dtype}, {batch.shape}."
        raise ArgumentTypeError("$key failed: $value.", key=key, value=error, hint=hint) from error
    logits = getattr(output, "logits", output)
    if not isinstance(logits, Tensor) or logits.shape[:-1] != (len(batch),):
        message = "$key must return logits of shape (batch_size, num_classes), got $value."
        raise ArgumentError(message, key=key, value=getattr(logits, "shape", type(logits).__name__))
    return logits


def eval_logits(module: nn.Module, inputs: Any, key: str) -> Tensor:
    """Return a module's logits in evaluation mode, and refuse outputs that are probabilities."""
    batches = (inputs[i : i + EVAL_BATCH_SIZE] for i in range(0, len(inputs), EVAL_BATCH_SIZE))
    modes = {child: child.training for child in module.modules()}
    try:
        with torch.no_grad():
            logits = torch.cat([forward(module.eval(), b, key).cpu().double() for b in batches])
    finally:
        for child, mode in modes.items():
            child.training = mode
    if logits.min() >= 0 and (logits.sum(dim=1) - 1).abs().max() < 5e-3:
        message = "$key must return logits, but it returns probabilities. Remove its softmax."
        raise ArgumentError(message, key=key, code="not_logits")
    return logits


def check_outputs(student: nn.Module, inputs: Any, num_classes: int) -> None:
    """Raise :class:`ArgumentError` unless a module returns ``num_classes`` logits per sample."""
    width = eval_logits(student, inputs, "student").shape[1]
    if width != num_classes:
        message = f"$key must have {num_classes} outputs, but it has $value."
        raise ArgumentError(message, key="student", value=width)


@dataclass(frozen=True)
class ModuleClassifier:
    """Adapter from a user's PyTorch module to the ``Classifier`` protocol."""

    num_classes: int
    module: nn.Module

    def featurize(self, inputs: Any) -> RawInputs:
        """Wrap the inputs without preprocessing, for a user-defined ``nn.Module`` student."""
        return inputs if isinstance(inputs, RawInputs) else RawInputs(inputs)

    @property
    def weights(self) -> dict[str, Tensor]:
        """The module's own parameters and buffers, named as if it were not compiled."""
        weights = dict(self.module.state_dict())
        _remove_compile_prefix(self.module, weights)
        return weights

    def load_weights(self, weights: Mapping[str, Tensor]) -> None:
        """Overwrite :attr:`weights` with tensors of the same names and shapes."""
        for name, tensor in self.weights.items():
            tensor.copy_(weights[name])

    def logits(self, inputs: RawInputs, indices: Int64Array) -> Tensor:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes)."""
        if self.module.training:  # batch normalization cannot train on a batch of one sample
            for child in self.module.modules():
                if isinstance(child, nn.modules.batchnorm._BatchNorm):
                    child.train(len(indices) > 1)
        return forward(self.module, inputs.batch(indices), "student")

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the weights for ``safetensors.torch.load_model``, and the class names."""
        folder.mkdir(parents=True, exist_ok=True)
        (folder / METADATA_FILE).unlink(missing_ok=True)
        with self.module.register_state_dict_post_hook(_remove_compile_prefix):  # type: ignore[no-untyped-call]  # untyped in PyTorch
            save_model(self.module, str(folder / WEIGHTS_FILE))
        write_json(folder / "classes.json", {"class_names": list(class_names)})


def _remove_compile_prefix(module: nn.Module, weights: dict[str, Tensor], *_: object) -> None:
    """Name the weights as if neither the module nor its children were wrapped by the compiler."""
    for key in list(weights):
        weights[key.replace("_orig_mod.", "")] = weights.pop(key)


class ModuleConfig(TrainableModel):
    """A user's PyTorch module and its training hyperparameters."""

    cosine_decay = fixed_outputs = True

    model: Any
    epochs: Epochs = 100
    learning_rate: LearningRate = 0.003
    patience: Patience = 10

    def build(self, num_classes: int, *, fit_inputs: Any, **_: Any) -> Classifier:
        """Wrap the module after checking its outputs on a few samples."""
        check_outputs(self.model, fit_inputs[:8], num_classes)
        return ModuleClassifier(num_classes, self.model)

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> Classifier:
        """Raise ``NotImplementedError``: a user-defined ``nn.Module`` cannot be rebuilt here."""
        raise NotImplementedError


def parse_student(
    student: Any, data: Any, columns: list[str], **overrides: Any
) -> tuple[TrainableModel, Any, InputSpec]:
    """Return the ``student`` with all set ``overrides``, its inputs and their specification.

    Args:
        student: A module, an estimator, the name of a model type, or a table of model settings.
        data: The user's transfer set.
        columns: The input columns, if ``data`` is a table.
        **overrides: Settings that replace those of ``student``, unless they are None.
    """
    given = student if isinstance(student, Mapping) else {"model": student}
    if hasattr(given.get("model"), "get_params"):
        from fedkd.models.tabular.estimator import describe_estimator  # noqa: PLC0415  # slow

        given = {**given, **describe_estimator(given["model"], "student")}
    table = {k: v for k, v in (*given.items(), *overrides.items()) if v is not None}
    for key in ("num_subclasses", "loss"):
        if key in table:
            raise ArgumentError("$key only applies to teachers.", key=f"student.{key}")
    model = table.get("model")
    if isinstance(model, nn.Module) and any(p.requires_grad for p in model.parameters()):
        if isinstance(data, TableRows) and data.data_schema:
            message = "$key only applies to built-in students, since a module gets the raw cells."
            raise ArgumentError(message, key="schema", hint="Use `student='mlp'`, or omit it.")
        inputs = read_inputs(data, columns, "transfer")
        module = parse_config(ModuleConfig, table, "student")
        if "patience" not in table:  # Batch normalization statistics take many steps to settle.
            patience = max(module.patience, min_epochs(len(inputs), module.batch_size))
            module = module.model_copy(update={"patience": patience})
        return module, inputs, _raw_spec(inputs, columns)
    inputs, spec = read_typed(data, columns, "transfer")
    model = table.setdefault("model", inputs.default_model)
    if isinstance(model, str) and "/" in model:
        message = "$key must be a model type, but $value looks like a pretrained model."
        hint = f"To fine-tune it, pass {TRANSFORMER_STUDENT}."
        raise ArgumentError(message, key="student", value=model, hint=hint)
    config = MODELS.parse(table, "student").as_student() if isinstance(model, str) else None
    if config is None:
        message = "$key must be a trainable `nn.Module` or model type such as 'bow', got $value."
        raise ArgumentTypeError(message, key="student", value=str(model))
    try:
        config.check_inputs(inputs, "student")
    except ModelError as error:
        raise ArgumentError.from_errors([error]) from None
    with rescope_error_key("model", "student"):
        config.check_files()
    return config, inputs, spec


def _raw_spec(inputs: Any, columns: list[str]) -> InputSpec:
    """Describe the inputs of a user's module, numbering an array's columns if they lack names."""
    if getattr(inputs, "ndim", 1) != 2 or inputs.shape[1] == len(columns):
        return InputSpec(columns=columns)
    return InputSpec(columns=columns, schema={"columns": [f"x{i}" for i in range(inputs.shape[1])]})
