"""The base class for pretrained teachers, which fedkd queries but never trains.

To add a teacher type, subclass :class:`PretrainedTeacher`.
See :mod:`fedkd.models.base` for a plugin example.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar, Literal

import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Float64Array
from fedkd.config import PositiveInt
from fedkd.data.types import to_inputs
from fedkd.data.types.base import Inputs
from fedkd.data.types.table import TableRows
from fedkd.errors import FedkdError, ModelError, closest
from fedkd.models.base import ModelConfig
from fedkd.models.determinism import single_thread
from fedkd.models.teachers.class_names import are_placeholders

MAX_SUGGESTIONS = 10
MIN_MASS = 1e-6  # a prediction with less mass on the scenario's classes counts as missing
TOLERANCE = 1e-3  # allowed deviation of a sum of probabilities from 1


class PretrainedTeacher(ModelConfig):
    """Base class for inference-only teachers, whose classes are matched to the scenario's by name.

    Attributes:
        is_self_contained: Whether its settings and ``files`` determine its predictions. If not,
            other runs only reuse them under the same ``run.code_version``.
    """

    is_self_contained: ClassVar[bool] = False

    num_train_samples: PositiveInt | None = Field(
        None,
        description="Size of the pretrained teacher's training set, used to weight teachers by "
        "size, and as the size of the data in its client's statistics. The default is the size "
        "of that data without public samples, and otherwise the median of the other teachers.",
    )
    label_map: dict[str, str] = Field(
        {}, description="Maps teacher class names to the scenario's, as in { POSITIVE = 'good' }."
    )
    class_names: tuple[str, ...] | None = Field(
        None, description="The teacher's class names in output order, if the model provides none."
    )
    on_unmapped: Literal["error", "drop"] = Field(
        "error",
        description="Handling of teacher classes that are not in the scenario: 'error' fails, and "
        "'drop' discards their probability mass and reports the amount.",
    )

    @abstractmethod
    def predict_raw(self, inputs: Sequence[Any]) -> tuple[Sequence[str] | None, Float64Array]:
        """Return the model's class names (None if unknown) and its unmapped probabilities."""

    def predict_proba(self, inputs: Sequence[Any], class_names: Sequence[str]) -> Float64Array:
        """Return probabilities of the scenario's classes, shape (num_samples, num_classes).

        A row may sum to less than 1 if the teacher has extra classes. Zeros mean no prediction.
        """
        names, probs = self.predict_raw(inputs)
        columns = self.map_outputs(names, probs.shape[1], class_names)
        mass = np.zeros((len(probs), len(class_names)))
        for source, target in columns.items():
            mass[:, target] += probs[:, source]
        return mass

    def check(self, inputs: Sequence[Any], class_names: Sequence[str]) -> None:
        """Smoke-test the teacher on public texts.

        Raises:
            FedkdError: If the teacher cannot predict on these texts.
        """
        probs, _ = query_teacher(self, longest_samples(inputs), class_names)
        if not probs.any():
            raise ModelError(
                "The $value teacher has no prediction for the transfer samples that fedkd tried.",
                value=self.model,
                code="no_predictions",
                hint="Check that it gives the scenario's classes a nonzero probability.",
            )

    def map_outputs(
        self, names: Sequence[str] | None, num_outputs: int, class_names: Sequence[str]
    ) -> dict[int, int]:
        """Map the indices of the teacher's output ``names`` to indices into ``class_names``.

        Raises:
            ModelError: If the outputs are unnamed or a name cannot be matched.
        """
        names = self.class_names if self.class_names is not None else names
        if names is None or len(names) != num_outputs:
            raise ModelError(
                f"$key must name the teacher's {num_outputs} outputs in order, but it is $value.",
                key="teacher.class_names",
                value=None if names is None else list(names),
                hint="Look up the order in the model; it may differ from the scenario's.",
            )
        mapped = [self.label_map.get(name, name) for name in names]
        unknown = [name for name in names if self.label_map.get(name, name) not in class_names]
        if unknown and (self.on_unmapped == "error" or len(unknown) == len(names)):
            raise ModelError(
                f"The teacher's classes $value are not in the scenario ({', '.join(class_names)}).",
                key="teacher.label_map",
                value=unknown,
                code="unmapped_classes",
                hint=_suggest_mapping(unknown, class_names),
            )
        for name in self.label_map:
            if name not in names:
                raise ModelError(
                    f"$key contains $value, but the teacher's classes are {', '.join(names)}.",
                    key="teacher.label_map",
                    value=name,
                    suggestion=closest(name, names),
                )
        return {i: class_names.index(name) for i, name in enumerate(mapped) if name in class_names}


def _suggest_mapping(unknown: Sequence[str], class_names: Sequence[str]) -> str:
    """Say how to map a teacher's ``unknown`` classes to the scenario's."""
    if are_placeholders(unknown):
        return "List its classes in `teacher.class_names`, in the order that it was trained with."
    # Only suggest similar names, because users would copy an arbitrary guess.
    matches = {name: closest(name, class_names) for name in unknown[:MAX_SUGGESTIONS]}
    entries = (f"{name!r} = {repr(match) if match else '…'}" for name, match in matches.items())
    return f"Set `teacher.label_map = {{ {', '.join(entries)} }}` or `on_unmapped = 'drop'`."


def longest_samples(samples: Sequence[Any]) -> Inputs:
    """Return the two longest samples, on which a model is most likely to fail."""
    inputs = to_inputs(samples)
    if isinstance(inputs, TableRows):  # All rows are equally long.
        return inputs[-2:]
    return inputs[np.argsort(list(map(len, inputs.content_keys())), kind="stable")[-2:]]


def query_teacher(
    teacher: PretrainedTeacher, inputs: Sequence[Any], class_names: Sequence[str]
) -> tuple[Float64Array, Float64Array]:
    """Query a pretrained teacher, then validate and renormalize its predictions.

    Returns:
        Probabilities of shape (num_samples, num_classes), with zero rows for missing predictions,
        and the mass on the scenario's classes before renormalization, shape (num_samples,).

    Raises:
        ModelError: If the teacher's outputs are not valid probabilities.
    """
    if not inputs:
        return np.zeros((0, len(class_names))), np.zeros(0)
    mass = np.asarray(teacher.predict_proba(inputs, class_names), np.float64)
    shape = (len(inputs), len(class_names))
    total = mass.sum(axis=1) if mass.shape == shape else np.zeros(0)
    if mass.shape != shape or not (mass >= 0).all() or not (total <= 1 + TOLERANCE).all():
        got = mass.shape if mass.shape != shape else (float(mass.min()), float(total.max()))
        what = "their shape is" if mass.shape != shape else "their minimum and largest row sum are"
        message = f"The teacher must return probabilities of shape {shape}, but {what} $value."
        raise ModelError(message, value=got, code="invalid_predictions")
    mask = total >= MIN_MASS
    probs = np.where(mask[:, None], mass, 0.0) / np.where(mask, total, 1.0)[:, None]
    return probs, np.where(mask, total, 0.0)


def parse_predictions(predictions: Any) -> tuple[tuple[str, ...] | None, Float64Array]:
    """Convert an array or a list of ``{class: probability}`` dicts to names and probabilities.

    The names are None for an array. Classes missing from a dict get probability 0.
    """
    if len(predictions) and isinstance(predictions[0], Mapping):
        names = tuple(dict.fromkeys(name for row in predictions for name in row))
        rows = [[row.get(name, 0.0) for name in names] for row in predictions]
        return tuple(str(name) for name in names), np.array(rows, np.float64)
    return None, np.asarray(predictions, np.float64)


@contextmanager
def model_errors(model: ModelConfig) -> Iterator[None]:
    """Run the block on one thread and convert unexpected exceptions to :class:`ModelError`."""
    try:
        with single_thread():
            yield
    except FedkdError:
        raise
    except Exception as error:  # inconsistent model files can raise any exception
        key = "model.name"
        name = getattr(model, "name", None)
        if name is None:
            key = "model.model"
            name = model.model
        cause = f"{type(error).__name__}: {' '.join(str(error).split())}"
        if model.model == "callable":
            message = f"$key did not return probabilities for the inputs ({cause})."
            raise ModelError(message, key="teacher.function", code="invalid_predictions") from error
        message = f"$key = $value failed on a sample ({cause}). Use another model or tokenizer."
        raise ModelError(message, key=key, value=name) from error
