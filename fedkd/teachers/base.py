"""Teachers that exist already: they are asked for label probabilities, and never trained.

Such a kind is one class like any other (:mod:`fedkd.models.base`): it extends
:class:`PretrainedTeacher`, or :class:`LabelMappedTeacher` where the model has label names of its own.
"""

from __future__ import annotations

import hashlib
from abc import abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Literal

import numpy as np
from pydantic import Field

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd._utils.files import hash_file, list_files
from fedkd._utils.seeds import make_rng
from fedkd.errors import ModelError, closest, expected, one_of
from fedkd.models.base import ModelConfig
from fedkd.scenario.base import PositiveInt

LOCATION_KEYS = (
    "name",
    "path",
    "url",
    "function",
    "api_key_env",
    "trusted_types",
)  # settings that lead to a teacher
MIN_MASS = 1e-6  # on the labels of the scenario; a row with less has no answer
TOLERANCE = 1e-3  # how far a distribution that others made may be off the simplex


@dataclass(frozen=True)
class TeacherContext:
    """What a finished teacher may use at its client.

    Attributes:
        class_names: names of the labels, in the order that everybody shares.
        examples: the private texts that it is shown, each with the number of its label.
        cache_dir: folder for what is dear to ask again.
    """

    class_names: tuple[str, ...]
    examples: tuple[tuple[str, int], ...] = ()
    cache_dir: Path | None = None


class PretrainedTeacher(ModelConfig):
    """A kind of teacher that exists already.

    Attributes:
        sends_texts: whether the texts leave the client's machine, which only public ones may.
        accepts_any_text: whether it can be asked about texts that nobody has seen.
    """

    sends_texts: ClassVar[bool] = False
    accepts_any_text: ClassVar[bool] = True

    num_train_samples: PositiveInt | None = Field(
        None,
        description="rows that it was trained on, for weights by size; the median of the other "
        "teachers when absent",
    )

    @property
    def num_shots(self) -> int:
        """How many private rows of each label it is shown; of all others it learns nothing."""
        return 0

    @abstractmethod
    def predict_proba(self, texts: Sequence[str], context: TeacherContext) -> Float64Array:
        """Return the probability of each label, (texts, labels).

        A row may sum to less than one, where the teacher also knows other labels; a row of zeros
        has no answer.
        """

    def check(self, texts: Sequence[str], context: TeacherContext) -> Sequence[str]:
        """Return what its operator should know, before it is asked about these public texts.

        Raises a :class:`~fedkd.errors.FedkdError` where it cannot answer them.
        """
        require_predictions(self, query_teacher(self, sorted(texts, key=len)[-2:], context)[0])
        return ()

    def estimate_seconds(self, num_texts: int) -> float:
        """Return the least time in which it can answer so many texts, as far as it is known."""
        return 0.0

    def describe_usage(self, texts: Sequence[str], context: TeacherContext) -> str:
        """Return in words what its answers to these texts have cost; "" for nothing."""
        return ""

    def files(self) -> Iterable[Path]:
        """Return the files and folders that its answers follow from."""
        return ()

    def content_hash(self, context: TeacherContext) -> str:
        """Return the sha256 of its settings and of everything else that decides its answers."""
        files = list_files(self.files()).values()
        content = sorted((file.name, hash_file(file)) for file in files)
        return hashlib.sha256(f"{self.model_dump_json()}{content}".encode()).hexdigest()


class LabelMappedTeacher(PretrainedTeacher):
    """A finished teacher with label names of its own, which lead to ours by name alone."""

    label_map: dict[str, str] = Field(
        {}, description="our name for each of its labels where they differ, { POSITIVE = 'good' }"
    )
    class_names: tuple[str, ...] | None = Field(
        None, description="names of its outputs, in their order, where it does not tell them"
    )
    on_unmapped: Literal["error", "drop"] = Field(
        "error",
        description="what happens to its labels that are none of ours: an error, or their "
        "probability is dropped and counted",
    )

    @abstractmethod
    def predict_raw(self, texts: Sequence[str]) -> tuple[Sequence[str] | None, Float64Array]:
        """Return its label names, None where it tells none, and their probabilities by text."""

    def predict_proba(self, texts: Sequence[str], context: TeacherContext) -> Float64Array:
        """Return the probability of each of our labels, (texts, labels)."""
        names, probs = self.predict_raw(texts)
        columns = self.map_outputs(names, probs.shape[1], context.class_names)
        mass = np.zeros((len(probs), len(context.class_names)))
        for source, target in columns.items():
            mass[:, target] += probs[:, source]
        return mass

    def map_outputs(
        self, names: Sequence[str] | None, num_outputs: int, class_names: Sequence[str]
    ) -> dict[int, int]:
        """Return which of its outputs belongs to which of our labels.

        Args:
            names: what it calls its outputs; None where it does not tell.
            num_outputs: how many there are.
            class_names: our names.
        Raises:
            ModelError: its outputs have no names, or a name is none of ours.
        """
        names = self.class_names if self.class_names is not None else names
        if names is None or len(names) != num_outputs:
            raise ModelError(
                expected(
                    "teacher.class_names",
                    None if names is None else list(names),
                    f"name the {num_outputs} outputs of this model, which does not tell them itself",
                    "their names in order, never those of the scenario by guess",
                )
            )
        ours = [self.label_map.get(name, name) for name in names]
        unknown = [name for name, our in zip(names, ours, strict=True) if our not in class_names]
        if unknown and (self.on_unmapped == "error" or len(unknown) == len(names)):
            meant = closest(
                unknown[0], class_names
            )  # never the first by guess: it would be believed
            raise ModelError(
                expected(
                    "labels of the teacher",
                    unknown,
                    f"be among the scenario's, {', '.join(class_names)}",
                    f"teacher.label_map = {{ {_quoted(unknown[0])} = {repr(meant) if meant else '…'} "
                    "}, or on_unmapped = 'drop'",
                )
            )
        for name in self.label_map:
            if name not in names:
                relation = "be a label of the teacher"
                raise ModelError(expected("teacher.label_map", name, relation, one_of(name, names)))
        return {i: class_names.index(our) for i, our in enumerate(ours) if our in class_names}


def sample_few_shot(
    shots_per_class: int, label: Int64Array, num_classes: int, seed: int
) -> list[int]:
    """Return the private rows that a teacher is shown, by number, in the order in which it is.

    Args:
        shots_per_class: how many of each label there are at most.
        label: of the client's private rows, (rows,).
        num_classes: how many labels there are.
        seed: what they are drawn from.
    """
    draw = make_rng(seed, "", 0, "examples")
    order = draw.permutation(len(label))
    rows = [order[label[order] == number][:shots_per_class] for number in range(num_classes)]
    return [int(row) for row in draw.permutation(np.concatenate([np.empty(0, np.int64), *rows]))]


def query_teacher(
    teacher: PretrainedTeacher, texts: Sequence[str], context: TeacherContext
) -> tuple[Float64Array, Float64Array]:
    """Return a finished teacher's answers as distributions, and what they were before.

    Args:
        teacher: who is asked.
        texts: what about.
        context: what it may use.

    Returns:
        Probabilities (texts, labels), a row of zeros where there is no answer; and the probability
        (texts,) that it had on our labels together.

    Raises:
        ModelError: it gives something else than probabilities.
    """
    if not texts:
        return np.zeros((0, len(context.class_names))), np.zeros(0)
    mass = np.asarray(teacher.predict_proba(texts, context), np.float64)
    shape = (len(texts), len(context.class_names))
    kept = mass.sum(axis=1) if mass.shape == shape else np.zeros(0)
    if mass.shape != shape or not (mass >= 0).all() or not (kept <= 1 + TOLERANCE).all():
        got = mass.shape if mass.shape != shape else (float(mass.min()), float(kept.max()))
        relation = f"be probabilities of shape {shape} (smallest value and largest sum are shown)"
        remedy = "a model that gives the probability of each label"
        raise ModelError(expected(f"answers of teacher {teacher.model!r}", got, relation, remedy))
    answered = kept >= MIN_MASS
    probs = np.where(answered[:, None], mass, 0.0) / np.where(answered, kept, 1.0)[:, None]
    return probs, np.where(answered, kept, 0.0)


def require_predictions(teacher: PretrainedTeacher, probs: AnyArray) -> None:
    """Raise :class:`ModelError` for answers (texts, labels) without any."""
    if not probs.any():
        relation = "be there for some row of the transfer set"
        remedy = "answers for these very texts"
        raise ModelError(expected("answers of teacher", teacher.model, relation, remedy))


def parse_predictions(predictions: Any) -> tuple[tuple[str, ...] | None, Float64Array]:
    """Return label names, None where there are none, and probabilities (rows, labels).

    ``predictions`` is an array, or a list of ``{label: probability}`` that may leave labels out.
    """
    if len(predictions) and isinstance(predictions[0], Mapping):
        names = tuple(dict.fromkeys(name for row in predictions for name in row))
        rows = [[row.get(name, 0.0) for name in names] for row in predictions]
        return tuple(str(name) for name in names), np.array(rows, np.float64)
    return None, np.asarray(predictions, np.float64)


def _quoted(name: str) -> str:
    return name if name.isidentifier() and name.isascii() else f"'{name}'"
