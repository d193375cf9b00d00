"""What a kind of model is: its settings, and how a classifier is built and loaded by them.

A kind is one class, and a classifier that it builds. These can be pasted as they stand into a file,
``letters.py``::

    from typing import Literal

    import numpy as np
    from pydantic import Field
    from torch import nn

    from fedkd.models.base import Model
    from fedkd.models.determinism import forked_generator
    from fedkd.models.inputs import VectorInputs, as_rows
    from fedkd.models.model_card import ModelMetadata, read_metadata, write_metadata
    from fedkd.models.model_card import check_names, read_weights, write_weights


    class Letters(Model):
        model: Literal["letters"] = "letters"
        alphabet: str = Field("etaoinshrdlu", description="letters that are counted")

        def build(self, labels, *, seed, public_text, fit_text, cache=None):
            with forked_generator(seed):
                return LettersClassifier(labels, self.alphabet)

        @classmethod
        def load(cls, folder, cache=None):
            metadata = read_metadata(folder)
            classifier = LettersClassifier(len(metadata.labels), metadata.values["alphabet"])
            classifier.module.load_state_dict(read_weights(folder))
            return classifier


    class LettersClassifier:
        def __init__(self, labels, alphabet):
            self.labels, self.alphabet = labels, alphabet
            self.module = nn.Linear(len(alphabet), labels)

        def inputs(self, texts):
            counts = [[text.lower().count(letter) for letter in self.alphabet] for text in texts]
            return VectorInputs(np.array(counts, np.float32).reshape(len(texts), -1))

        def logits(self, inputs, rows):
            return self.module(inputs.batch(as_rows(rows))["vectors"])

        def save(self, folder, label_names):
            names, values = check_names(label_names, self.labels), {"alphabet": self.alphabet}
            write_metadata(folder, ModelMetadata("letters", names, values))
            write_weights(folder, self.module.state_dict())

and a scenario uses it with ::

    plugins = ["letters.py"]

    [teacher]
    model = "letters"
    alphabet = "aeiou"
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import (
    Annotated,
    Any,
    ClassVar,
    Literal,
    Protocol,
    Self,
    runtime_checkable,
)

from pydantic import Field, model_validator
from torch import Tensor, nn

from fedkd.arrays import Int64Array
from fedkd.errors import expected
from fedkd.models.inputs import Inputs
from fedkd.scenario.base import Count, Fraction, Frozen

Epochs = Annotated[int, Field(ge=1, description="most passes over the training rows")]
LearningRate = Annotated[float, Field(gt=0, description="AdamW step size")]
BatchSize = Annotated[int, Field(ge=1, description="rows of one step")]
Patience = Annotated[int, Field(ge=1, description="epochs without gain before stopping")]
Precision = Literal["float32", "bfloat16"]


class Classifier(Protocol):
    """A classifier of texts, trained or not: features, made once, and a torch module on them."""

    @property
    def labels(self) -> int:
        """Number of its outputs, one for each label."""

    @property
    def module(self) -> nn.Module:
        """The weights that training changes."""

    def inputs(self, texts: Sequence[str]) -> Any:
        """Return the texts featurised, as :class:`~fedkd.models.inputs.Inputs` of its own kind.

        A classifier with the same features may read them too, such as another student.
        """

    def logits(self, inputs: Any, rows: Tensor | Int64Array) -> Tensor:
        """Return logits (batch, labels) of the row numbers (batch,) int64 of ``inputs``."""

    def save(self, folder: Path, label_names: Sequence[str]) -> None:
        """Write weights (safetensors), label names and a README; :meth:`Model.load` reads them."""


class ModelKind(Frozen):
    """A kind of model with its settings: what a ``[teacher]`` or ``[student]`` table describes.

    Attributes:
        cost: how dear it is beside other kinds; Ray begins with the dearest teachers.
        prose: whether people can read the inputs, so that reports may show some.
    """

    cost: ClassVar[int] = 0
    prose: ClassVar[bool] = True

    model: str

    @property
    def embedding_width(self) -> int | None:
        """Width of what the last layer reads, where the settings tell."""
        return None

    def check_files(self) -> None:
        """Raise :class:`~fedkd.errors.ModelError` where a file that the model needs is missing."""


@dataclass(frozen=True)
class Stepping:
    """How a large model takes its steps.

    Attributes:
        parts: in how many parts a batch is read, whose gradients are added up.
        clip: largest Euclidean norm of a step's gradient. None: any.
        warm_up: share of the steps over which the step size rises in a line, to fall to 0 in
            another. None: it stays.
    """

    parts: int = 1
    clip: float | None = None
    warm_up: float | None = None

    def rate(self, step: int, steps: int) -> float:
        """Return the share of the step size that the ``step``-th of all steps has, from 0 on."""
        if self.warm_up is None:
            return 1.0
        rising = round(self.warm_up * steps)
        return (step + 1) / (rising + 1) if step < rising else (steps - step) / (steps - rising)


class Model(ModelKind):
    """A kind of model that is trained here.

    The settings here are those of training, which all such kinds share. A kind sets ``model`` to
    its name, adds settings of its own, and gives the shared ones the defaults that suit it.

    Attributes:
        anneals: whether the step size falls to 0 over the epochs, as it does over ``steps``.
        needs_trial: whether files or texts may keep it from answering, so that one who checks a
            scenario builds it and lets it answer a few texts.
        travels: whether its weights and the settings are all that another machine needs to have the
            same classifier; see :mod:`fedkd.models.received`.
        word_weights: names of the weights with a row for each feature that its texts have, where
            these are no part of the settings.
    """

    anneals: ClassVar[bool] = False
    needs_trial: ClassVar[bool] = True
    travels: ClassVar[bool] = False
    word_weights: ClassVar[tuple[str, ...]] = ()

    epochs: Epochs = 60
    learning_rate: LearningRate = 0.001
    weight_decay: Annotated[float, Field(ge=0)] = Field(0.01, description="AdamW decay")
    batch_size: BatchSize = 64
    patience: Patience = 5
    held_out: Fraction = Field(0.12, description="share of rows that decides when to stop")
    steps: Count | None = Field(
        None, description="so many steps on all rows, the rate falling as a cosine, instead"
    )
    subclasses: Annotated[int, Field(ge=2)] | None = Field(
        None, description="subclasses of each label that a teacher learns with its labels"
    )
    loss: Literal["cross-entropy", "transport"] = Field(
        "cross-entropy",
        description="what a teacher learns by; transport is what its answer costs to become the "
        "label, for labels in an order",
    )
    class_weights: bool = Field(
        False, description="a teacher's labels weigh alike, however many rows each has"
    )

    @model_validator(mode="after")
    def _check_loss(self) -> Self:
        if self.subclasses is not None and (self.loss != "cross-entropy" or self.class_weights):
            relation = "be absent beside loss and class_weights, which subclasses are not learnt by"
            raise ValueError(expected("subclasses", self.subclasses, relation, "one of them"))
        return self

    @property
    def stepping(self) -> Stepping:
        """How it takes its steps."""
        return Stepping()

    @abstractmethod
    def build(
        self,
        labels: int,
        *,
        seed: int,
        public_text: Sequence[str],
        fit_text: Sequence[str],
        cache: Path | None = None,
    ) -> Classifier:
        """Return an untrained classifier.

        Args:
            labels: number of its outputs.
            seed: what its initial weights are drawn from.
            public_text: the transfer set, for what must not be learnt from private rows.
            fit_text: the rows that it will be trained on, for statistics such as an idf.
            cache: folder for what is dear to compute again, such as embeddings.

        Raises:
            ModelError: a file is missing, or there is no text where some is needed.
        """

    @classmethod
    @abstractmethod
    def load(cls, folder: Path, cache: Path | None = None) -> Classifier:
        """Return the classifier that :meth:`Classifier.save` wrote, in evaluation mode."""


@dataclass(frozen=True)
class DenseNetwork:
    """A classifier as linear layers on dense rows, which is what DP-SGD can train.

    Attributes:
        layers: the network; training changes its weights.
        features: gives its input (batch, columns) float32 for row numbers (batch,) int64.
        learning_rate: step size of noisy SGD that suits it.
        copy_back: gives the classifier the trained weights where ``layers`` does not share them.
    """

    layers: nn.Sequential
    features: Callable[[Inputs, Int64Array], Tensor]
    learning_rate: float
    copy_back: Callable[[], None] | None = None


@runtime_checkable
class DenseClassifier(Classifier, Protocol):
    """A classifier that can be trained with DP-SGD."""

    def dense(self) -> DenseNetwork:
        """Return the linear layers of the classifier."""


# What an exported graph tells of itself: the names of its labels as a JSON list, where texts are
# cut, whether they have to be lower-cased, and whether it can read a text of no tokens; and how its
# output is called.
LABEL_NAMES, LONGEST, LOWER_CASE, READS_NOTHING = "labels", "max_tokens", "lower_case", "empty"
PROBABILITIES = "probabilities"


@dataclass(frozen=True)
class TensorNetwork:
    """A classifier as one network on tensors, and how texts become these: what an export needs.

    Attributes:
        module: gives logits (rows, outputs) of the inputs, in their order.
        inputs: an example of each by name, with two rows or more.
        reads: what a row is, in words.
        snippet: Python that makes the dict ``inputs`` for the exported graph.
        probe: texts on which the graph is compared with the classifier. None: any prose.
        free_axes: how many leading axes of the inputs may have any length: rows, then tokens.
        tokenizer: that of transformers, where the inputs are tokens.
        before: makes an ONNX model from texts to the inputs, where a graph can do that too.
        facts: what a reader of the graph has to know besides.
    """

    module: nn.Module
    inputs: Mapping[str, Tensor]
    reads: str
    snippet: str
    probe: Sequence[str] | None = None
    free_axes: int = 1
    tokenizer: Any = None
    before: Callable[[], Any] | None = None
    facts: Mapping[str, str] = field(default_factory=dict)


@runtime_checkable
class ExportableClassifier(Classifier, Protocol):
    """A classifier that other programs can use, as an ONNX graph."""

    def network(self) -> TensorNetwork:
        """Return the classifier as a network on tensors; it shares the weights."""
