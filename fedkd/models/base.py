"""What a kind of model is: its settings, and how a classifier is built and loaded by them.

A kind is one class, and a classifier that it builds. These can be pasted as they stand into a file,
``letters.py``::

    from typing import Literal

    import numpy as np
    from pydantic import Field
    from torch import nn

    from fedkd.models.base import TrainableModel
    from fedkd.models.determinism import fork_rng
    from fedkd.models.inputs import VectorInputs, as_indices
    from fedkd.models.serialization import ModelMetadata, read_metadata, write_metadata
    from fedkd.models.serialization import check_class_names, read_weights, write_weights


    class Letters(TrainableModel):
        model: Literal["letters"] = "letters"
        alphabet: str = Field("etaoinshrdlu", description="letters that are counted")

        def build(self, num_classes, *, seed, public_texts, fit_texts, cache_dir=None):
            with fork_rng(seed):
                return LettersClassifier(num_classes, self.alphabet)

        @classmethod
        def load(cls, folder, cache_dir=None):
            metadata = read_metadata(folder)
            classifier = LettersClassifier(len(metadata.class_names), metadata.values["alphabet"])
            classifier.module.load_state_dict(read_weights(folder))
            return classifier


    class LettersClassifier:
        def __init__(self, num_classes, alphabet):
            self.num_classes, self.alphabet = num_classes, alphabet
            self.module = nn.Linear(len(alphabet), num_classes)

        def featurize(self, texts):
            counts = [[text.lower().count(letter) for letter in self.alphabet] for text in texts]
            return VectorInputs(np.array(counts, np.float32).reshape(len(texts), -1))

        def logits(self, inputs, indices):
            return self.module(inputs.batch(as_indices(indices))["vectors"])

        def save(self, folder, class_names):
            names, values = check_class_names(class_names, self.num_classes), {"alphabet": self.alphabet}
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

from fedkd._utils.arrays import Int64Array
from fedkd.errors import expected
from fedkd.models.inputs import Inputs
from fedkd.scenario.base import BaseConfig, Fraction, PositiveInt

Epochs = Annotated[int, Field(ge=1, description="most passes over the training rows")]
LearningRate = Annotated[float, Field(gt=0, description="AdamW step size")]
BatchSize = Annotated[int, Field(ge=1, description="rows of one step")]
Patience = Annotated[int, Field(ge=1, description="epochs without gain before stopping")]
Precision = Literal["float32", "bfloat16"]


class Classifier(Protocol):
    """A classifier of texts, trained or not: features, made once, and a torch module on them."""

    @property
    def num_classes(self) -> int:
        """Number of its outputs, one for each label."""

    @property
    def module(self) -> nn.Module:
        """The weights that training changes."""

    def featurize(self, texts: Sequence[str]) -> Any:
        """Return the texts featurized, as :class:`~fedkd.models.inputs.Inputs` of its own kind.

        A classifier with the same features may read them too, such as another student.
        """

    def logits(self, inputs: Any, indices: Tensor | Int64Array) -> Tensor:
        """Return logits (batch, labels) of the row numbers (batch,) int64 of ``inputs``."""

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Write weights (safetensors), label names and a README; :meth:`Model.load` reads them."""


class ModelConfig(BaseConfig):
    """A kind of model with its settings: what a ``[teacher]`` or ``[student]`` table describes.

    Attributes:
        relative_cost: how dear it is beside other kinds; Ray begins with the dearest teachers.
        text_inputs: whether people can read the inputs, so that reports may show some.
    """

    relative_cost: ClassVar[int] = 0
    text_inputs: ClassVar[bool] = True

    model: str

    @property
    def feature_dim(self) -> int | None:
        """Width of what the last layer reads, where the settings tell."""
        return None

    def check_files(self) -> None:
        """Raise :class:`~fedkd.errors.ModelError` where a file that the model needs is missing."""


@dataclass(frozen=True)
class StepConfig:
    """How a large model takes its steps.

    Attributes:
        num_microbatches: in how many parts a batch is read, whose gradients are added up.
        max_grad_norm: largest Euclidean norm of a step's gradient. None: any.
        warmup_ratio: share of the steps over which the step size rises in a line, to fall to 0 in
            another. None: it stays.
    """

    num_microbatches: int = 1
    max_grad_norm: float | None = None
    warmup_ratio: float | None = None

    def lr_scale(self, step: int, steps: int) -> float:
        """Return the share of the step size that the ``step``-th of all steps has, from 0 on."""
        if self.warmup_ratio is None:
            return 1.0
        rising = round(self.warmup_ratio * steps)
        return (step + 1) / (rising + 1) if step < rising else (steps - step) / (steps - rising)


class TrainableModel(ModelConfig):
    """A kind of model that is trained here.

    The settings here are those of training, which all such kinds share. A kind sets ``model`` to
    its name, adds settings of its own, and gives the shared ones the defaults that suit it.

    Attributes:
        cosine_decay: whether the step size falls to 0 over the epochs, as it does over ``max_steps``.
        needs_smoke_test: whether files or texts may keep it from answering, so that one who checks a
            scenario builds it and lets it answer a few texts.
        is_portable: whether its weights and the settings are all that another machine needs to have the
            same classifier; see :mod:`fedkd.models.safe_load`.
        vocab_weight_names: names of the weights with a row for each feature that its texts have, where
            these are no part of the settings.
    """

    cosine_decay: ClassVar[bool] = False
    needs_smoke_test: ClassVar[bool] = True
    is_portable: ClassVar[bool] = False
    vocab_weight_names: ClassVar[tuple[str, ...]] = ()

    epochs: Epochs = 60
    learning_rate: LearningRate = 0.001
    weight_decay: Annotated[float, Field(ge=0)] = Field(0.01, description="AdamW decay")
    batch_size: BatchSize = 64
    patience: Patience = 5
    validation_fraction: Fraction = Field(
        0.12, description="share of rows that decides when to stop"
    )
    max_steps: PositiveInt | None = Field(
        None, description="so many steps on all rows, the rate falling as a cosine, instead"
    )
    num_subclasses: Annotated[int, Field(ge=2)] | None = Field(
        None, description="subclasses of each label that a teacher learns with its labels"
    )
    loss: Literal["cross-entropy", "transport"] = Field(
        "cross-entropy",
        description="what a teacher learns by; transport is what its answer costs to become the "
        "label, for labels in an order",
    )
    balance_classes: bool = Field(
        False, description="a teacher's labels weigh alike, however many rows each has"
    )

    @model_validator(mode="after")
    def _check_loss(self) -> Self:
        if self.num_subclasses is not None and (
            self.loss != "cross-entropy" or self.balance_classes
        ):
            relation = (
                "be absent beside loss and balance_classes, which subclasses are not learned by"
            )
            raise ValueError(
                expected("num_subclasses", self.num_subclasses, relation, "one of them")
            )
        return self

    @property
    def step_config(self) -> StepConfig:
        """How it takes its steps."""
        return StepConfig()

    @abstractmethod
    def build(
        self,
        num_classes: int,
        *,
        seed: int,
        public_texts: Sequence[str],
        fit_texts: Sequence[str],
        cache_dir: Path | None = None,
    ) -> Classifier:
        """Return an untrained classifier.

        Args:
            num_classes: number of its outputs.
            seed: what its initial weights are drawn from.
            public_texts: the transfer set, for what must not be learned from private rows.
            fit_texts: the rows that it will be trained on, for statistics such as an idf.
            cache_dir: folder for what is dear to compute again, such as embeddings.

        Raises:
            ModelError: a file is missing, or there is no text where some is needed.
        """

    @classmethod
    @abstractmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> Classifier:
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

    def as_dense(self) -> DenseNetwork:
        """Return the linear layers of the classifier."""


# What an exported graph tells of itself: the names of its labels as a JSON list, where texts are
# cut, whether they have to be lower-cased, and whether it can read a text of no tokens; and how its
# output is called.
CLASS_NAMES_KEY, MAX_TOKENS_KEY, LOWERCASE_KEY, EMPTY_INPUT_KEY = (
    "labels",
    "max_length",
    "lower_case",
    "empty",
)
OUTPUT_NAME = "probabilities"


@dataclass(frozen=True)
class ExportSpec:
    """A classifier as one network on tensors, and how texts become these: what an export needs.

    Attributes:
        module: gives logits (rows, outputs) of the inputs, in their order.
        example_inputs: an example of each by name, with two rows or more.
        input_description: what a row is, in words.
        snippet: Python that makes the dict ``example_inputs`` for the exported graph.
        probe_texts: texts on which the graph is compared with the classifier. None: any prose.
        num_dynamic_axes: how many leading axes of the inputs may have any length: rows, then tokens.
        tokenizer: that of transformers, where the inputs are tokens.
        preprocessor: makes an ONNX model from texts to the inputs, where a graph can do that too.
        metadata: what a reader of the graph has to know besides.
    """

    module: nn.Module
    example_inputs: Mapping[str, Tensor]
    input_description: str
    snippet: str
    probe_texts: Sequence[str] | None = None
    num_dynamic_axes: int = 1
    tokenizer: Any = None
    preprocessor: Callable[[], Any] | None = None
    metadata: Mapping[str, str] = field(default_factory=dict)


@runtime_checkable
class ExportableClassifier(Classifier, Protocol):
    """A classifier that other programs can use, as an ONNX graph."""

    def export_spec(self) -> ExportSpec:
        """Return the classifier as a network on tensors; it shares the weights."""
