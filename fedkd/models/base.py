"""Base classes and protocols for models.

A model type consists of a configuration class and the classifier that it builds.
A user's own module needs neither; see :mod:`fedkd.models.modules.model`.
"""

import math
from abc import abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import (
    TYPE_CHECKING,
    Annotated,
    Any,
    ClassVar,
    Literal,
    Protocol,
    Self,
    runtime_checkable,
)

from pydantic import Field, PrivateAttr

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd.config import BaseConfig, Fraction, PositiveInt
from fedkd.data.types.base import Inputs
from fedkd.errors import ModelError

if TYPE_CHECKING:
    from torch import Tensor, nn

    from fedkd.data.types.table import TableRows

Epochs = PositiveInt | None  # None selects the model's default; see `TrainableModel.max_epochs`.
LearningRate = Annotated[float, Field(gt=0, description="Learning rate of the AdamW optimizer.")]
WeightDecay = Annotated[float, Field(ge=0, description="Weight decay of the AdamW optimizer.")]
BatchSize = Annotated[int, Field(ge=1, description="Number of samples per optimizer step.")]
Patience = Annotated[
    int, Field(ge=1, description="Stop early after this many epochs with no lower validation loss.")
]
ValidationFraction = Annotated[
    Fraction, Field(description="Fraction of the training samples held out for early stopping.")
]
MaxLength = Annotated[
    PositiveInt | None,
    Field(description="Texts are truncated to this many tokens, or else to the model's own limit."),
]
DEFAULT_BATCH_SIZE = 64

Precision = Literal["float32", "bfloat16", "float16"]

SCHEDULE_KEYS = ("epochs", "patience", "validation_fraction", "max_steps")
DEFAULT_MIN_STEPS = 200
MIN_OPEN_SET_EPOCHS = 8
MIN_STEPS_PER_EPOCH = 25
MAX_PASSES_PER_EPOCH = 2


def epochs_field(default_epochs: int, min_steps: int = DEFAULT_MIN_STEPS) -> Any:
    """Return a model's ``epochs`` setting, whose description gives these defaults."""
    defaults = f"The default is {default_epochs}, or as many as make {min_steps} steps."
    return Field(None, description=f"Maximum training epochs. {defaults}")


def min_fine_tuning_steps(epoch_steps: int, epochs: int = 1) -> int:
    """Return the fewest steps of a default fine-tuning schedule, for teachers, students and rounds.

    An epoch of a small dataset has too few steps to move a pretrained network, so each epoch is
    extended to 25 steps. It is at most doubled, since further passes mostly memorize the samples.

    Args:
        epoch_steps: The number of steps in one pass over the data.
        epochs: The default number of epochs of this training phase.

    Example:
        >>> [min_fine_tuning_steps(epoch_steps, 4) for epoch_steps in (4, 20, 1000)]
        [32, 100, 100]
    """
    return epochs * min(MIN_STEPS_PER_EPOCH, MAX_PASSES_PER_EPOCH * epoch_steps)


class Classifier(Protocol):
    """A classifier, consisting of a featurizer and a PyTorch module.

    To use a GPU, build the module on the CPU and set the class attribute ``uses_device = True``.
    It is then on ``run.device`` while it computes, and :meth:`logits` must move its batch there.
    """

    @property
    def num_classes(self) -> int:
        """Number of output logits."""

    @property
    def module(self) -> nn.Module:
        """The PyTorch module with the trainable parameters."""

    def featurize(self, samples: Sequence[Any], /) -> Any:
        """Convert samples to model inputs, which classifiers with one featurizer can share."""

    def logits(self, inputs: Any, indices: Int64Array) -> Tensor:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes).

        Args:
            inputs: Output of :meth:`featurize`.
            indices: The batch, as indices into ``inputs``, shape (batch_size,).
        """

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the weights, class names and a model card for :meth:`TrainableModel.load`."""


@runtime_checkable
class SoftLabelClassifier(Protocol):
    """A classifier that fits class probabilities itself, instead of following a gradient."""

    def fit_soft_labels(
        self, inputs: Any, indices: Int64Array, probs: AnyArray, *, seed: int
    ) -> None:
        """Fit the classifier from scratch.

        Args:
            inputs: Output of ``featurize``.
            indices: The samples to fit on, shape (num_selected,).
            probs: Their soft labels, shape (num_selected, num_classes).
            seed: Seed of any randomness.
        """


class ModelConfig(BaseConfig):
    """Base class for the validated settings of a ``[teacher]`` or ``[student]`` table.

    Attributes:
        relative_cost: Rank by compute cost. Ray schedules the most expensive teachers first.
        input_types: Names of the input types that the model accepts, or None for any.
        cpu_only: Whether the model is too small to benefit from a GPU.
        cheap_training: Whether it trains fast enough for trial runs that are only a refinement.
    """

    relative_cost: ClassVar[int] = 0
    input_types: ClassVar[tuple[str, ...] | None] = ("text",)
    cpu_only: ClassVar[bool] = False
    cheap_training: ClassVar[bool] = False

    model: str

    @property
    def feature_dim(self) -> int | None:
        """Input size of the output layer, or None if the settings do not determine it."""
        return None

    def files(self) -> Iterable[Path]:
        """Return the files and directories whose content the model depends on, for cache keys."""
        return ()

    def check_inputs(self, inputs: Inputs | type[Inputs], key: str) -> None:
        """Raise :class:`ModelError` for the setting ``key`` if the input type is not accepted."""
        if self.input_types is not None and inputs.name not in self.input_types:
            message = f"$key is $value, which does not accept {inputs.name!r} inputs."
            hint = (
                f"Use a model such as {inputs.default_model!r}. If the data has another type, set "
                f"that, as in `data.input_type = {self.input_types[0]!r}`."
            )
            raise ModelError(message, key=key, value=self.model, code="wrong_input_type", hint=hint)

    def code_columns(self, rows: TableRows) -> Collection[str]:
        """Return the columns of a table that the model reads as categories, even if numeric."""
        return ()

    def check_packages(self) -> None:
        """Raise :class:`~fedkd.errors.ModelError` if the settings need a missing extra.

        This reads no files, so a client can call it on the model of an unapproved job.
        """

    def check_files(self) -> None:
        """Raise :class:`~fedkd.errors.ModelError` if a required model file is missing."""

    def limit_batches(self, student: Classifier) -> Classifier:
        """Return a received student that predicts within the memory that this teacher may use."""
        return student

    def save_trained(
        self, classifier: Classifier, folder: Path, class_names: Sequence[str]
    ) -> None:
        """Save a classifier that will only be loaded with these settings at hand.

        Weights that the settings determine, such as the base model of LoRA, may be left out.
        """
        classifier.save(folder, class_names)

    def load_adapter(self, folder: Path) -> Classifier | None:
        """Load a saved classifier with its LoRA adapters unmerged, or return None without LoRA."""
        return None

    def adopt(self, classifier: Classifier) -> Classifier:
        """Return a saved classifier as one on these settings' checkpoint, if it is equivalent.

        Clients build a student from the settings, so one that continues a saved model must name
        the same checkpoint. Its predictions do not change.
        """
        return classifier

    def as_student(self) -> TrainableModel | None:
        """Return the settings to train a student with, or None if this can only be a teacher."""
        return None


@dataclass(frozen=True)
class StepConfig:
    """Settings for gradient accumulation and learning rate warmup.

    Attributes:
        num_microbatches: Number of microbatches over which a batch's gradient is accumulated.
        merged_tokens: A batch of texts has no more microbatches than it needs to keep each within
            this many tokens. None always splits it into ``num_microbatches``.
        warmup_ratio: Fraction of steps with linear warmup, followed by linear decay to 0. None
            keeps the learning rate constant.
        head_learning_rate: Separate learning rate of the output layer, if any.
        training_step: Replaces the forward pass. It maps the classifier, its inputs, the loss
            function and the indices of a batch to the loss.
    """

    num_microbatches: int = 1
    warmup_ratio: float | None = None
    head_learning_rate: float | None = None
    training_step: Callable[..., Tensor] | None = None
    merged_tokens: int | None = None

    def lr_scale(self, step: int, steps: int) -> float:
        """Return the learning rate multiplier at the zero-based ``step`` out of ``steps``."""
        if self.warmup_ratio is None:
            return 1.0
        warmup = round(self.warmup_ratio * steps)
        return (step + 1) / (warmup + 1) if step < warmup else (steps - step) / (steps - warmup)


class TrainableModel(ModelConfig):
    """Base class for models that fedkd trains, with their shared hyperparameters.

    A subclass sets ``model`` to its name, adds settings and may override the defaults.

    Attributes:
        default_epochs: The maximum number of epochs if ``epochs`` is not set.
        default_min_steps: The defaults of ``epochs`` and ``patience`` do not end training before
            this many optimizer steps; see :meth:`required_steps`.
        max_stale_steps: After this many steps without a gain, ``patience`` ignores that minimum.
        cosine_decay: Whether to use a cosine learning rate schedule even without ``max_steps``.
        uses_gradients: Whether it can minimize any loss. If not, it is a
            :class:`SoftLabelClassifier`.
        wraps_module: Whether it is a ``ModuleModel``, which runs a user's PyTorch module.
        is_portable: Whether another machine can rebuild the classifier from only its settings and
            weights; see :mod:`fedkd.models.safe_load`.
        vocab_weight_names: Tensors whose first dimension depends on the training data, as a
            vocabulary's does.
        fixed_outputs: Whether the user, and not the method, determines the number of outputs.
        has_rare_inputs: Whether its first linear layer reads features that are mostly 0, such as
            one-hot categories.
        max_epoch_samples: Number of random samples after which an epoch of the default schedule
            ends, so that early stopping need not wait for passes over millions. None means all.
        max_small_samples: Size up to which a client trains on all its data with a fixed schedule,
            because a validation set would be too small to select a checkpoint.
    """

    default_epochs: ClassVar[int] = 60
    default_min_steps: ClassVar[int] = DEFAULT_MIN_STEPS
    cosine_decay: ClassVar[bool] = False
    uses_gradients: ClassVar[bool] = True
    wraps_module: ClassVar[bool] = False
    is_portable: ClassVar[bool] = False
    vocab_weight_names: ClassVar[tuple[str, ...]] = ()
    fixed_outputs: ClassVar[bool] = False
    has_rare_inputs: ClassVar[bool] = False
    max_epoch_samples: ClassVar[int | None] = None
    max_small_samples: ClassVar[int] = 0
    max_stale_steps: ClassVar[float] = math.inf

    epochs: Epochs = epochs_field(default_epochs)
    learning_rate: LearningRate = 0.001
    weight_decay: WeightDecay = 0.01
    batch_size: BatchSize = DEFAULT_BATCH_SIZE
    patience: Patience = 5
    validation_fraction: ValidationFraction = 0.12
    max_steps: PositiveInt | None = Field(
        None,
        description="Train for exactly this many steps with a decaying learning rate, "
        "instead of using `epochs` and early stopping. In anchored rounds, it applies to each "
        "round. There, a teacher's default is one pass over its samples, but at least 60 to 120 "
        "steps unless it is fine-tuned. A student's is 200, or up to 2,000 beyond 6,000 private "
        "samples, or one pass if it is fine-tuned. An `mlp` often takes a third or fewer.",
    )
    loss: Literal["cross-entropy", "transport"] = Field(
        "cross-entropy",
        description="Training loss of a teacher. `transport` adds the optimal transport cost to "
        "the label under `labels.geometry`, as in KNOT's reference implementation.",
    )
    _phase_epochs: int | None = PrivateAttr(None)  # see `with_default_epochs`

    @property
    def has_linear_path(self) -> bool:
        """Whether a linear path, which starts at zero, bypasses the hidden layers."""
        return False

    @property
    def max_epochs(self) -> int:
        """The value of ``epochs``, or else the default of the training phase or of the model."""
        return self.epochs or self._phase_epochs or self.default_epochs

    def required_steps(self, epoch_steps: int) -> int:
        """Return the steps before which neither ``max_epochs`` nor ``patience`` ends training.

        An epoch of a small dataset has only a step or two. A few epochs without a gain then mean
        nothing, and all of them together are too short to train a model or to settle the running
        statistics of BatchNorm. If ``epochs`` is set, even to the default number, it is never
        exceeded. For a ``patience`` that is set, see :attr:`has_strict_patience`.

        Args:
            epoch_steps: The number of steps in one pass over the data.
        """
        is_brief_phase = self._phase_epochs is not None and not self.is_deep
        if self.is_fine_tuned or is_brief_phase:  # Both only adjust weights that are trained.
            return 0
        if self.epochs is None:
            return self.default_min_steps
        return min(self.default_min_steps, self.epochs * epoch_steps)

    @property
    def has_strict_patience(self) -> bool:
        """Whether the user has set ``patience``, which may then end training at any step."""
        return bool(self.changed_keys(["patience"]))

    @property
    def has_hidden_layer(self) -> bool:
        """Whether the model learns a representation, rather than being linear in fixed features."""
        return True

    @property
    def is_fine_tuned(self) -> bool:
        """Whether training adapts a pretrained network, which needs few passes over the data."""
        return False

    @property
    def is_refining(self) -> bool:
        """Whether :meth:`for_refinement` has changed these settings."""
        return False

    @property
    def is_deep(self) -> bool:
        """Whether it trains a deep network, which makes training it again for baselines opt-in."""
        return self.is_fine_tuned

    @property
    def samples_per_step(self) -> int:
        """The value of ``batch_size``, which some models leave to :meth:`with_batches_for`."""
        return self.batch_size

    @property
    def peak_learning_rate(self) -> float:
        """The value of ``learning_rate``, with any default that depends on the model's files."""
        return self.learning_rate

    @property
    def step_config(self) -> StepConfig:
        """Gradient accumulation and warmup settings."""
        return StepConfig()

    def as_student(self) -> TrainableModel:
        """Return these settings."""
        return self

    def check_dp_sgd(self, samples: Sequence[Any]) -> list[str]:
        """Return warnings about DP-SGD on such samples, or raise :class:`ModelError`."""
        return []

    def with_sgd(self) -> Self:
        """Return settings that train on minibatches, so that ``epochs`` applies."""
        return self

    def with_epochs(self, epochs: int) -> Self:
        """Return settings for a training phase that the user has limited to ``epochs`` epochs."""
        return self.model_copy(update={"epochs": epochs, "max_steps": None})

    def with_default_epochs(self, epochs: int) -> Self:
        """Return settings for a training phase whose number of epochs is one of fedkd's defaults.

        Unlike :meth:`with_epochs`, this keeps a deep model's minimum number of steps.
        """
        settings = self.model_copy(update={"epochs": None, "max_steps": None})
        settings._phase_epochs = epochs
        return settings

    def for_refinement(self) -> Self:
        """Return settings for a small correction to a trained student, as in anchored rounds.

        Most models need no others. A fine-tuned transformer takes fewer and smaller steps without
        dropout, because the noise of its usual training is larger than a round's correction.
        """
        return self

    def with_batches_for(self, num_samples: int) -> Self:
        """Return the settings for passes over this many samples. Most have one ``batch_size``."""
        return self

    def freezing(self, classifier: Classifier, inputs: Any) -> AbstractContextManager[Self]:
        """Return a context that freezes what these settings do not train. Most freeze nothing.

        Args:
            classifier: The classifier that is trained in the block, on the device that it is on.
            inputs: The featurized samples that the block reads repeatedly, or None.

        Returns:
            A context that yields the settings to train with.
        """
        return nullcontext(self)

    @property
    def needs_smoke_test(self) -> bool:
        """Whether a check should build the model and predict, to find unusable files or inputs."""
        return True

    def changed_keys(self, keys: Iterable[str]) -> list[str]:
        """Return those of ``keys`` whose values differ from the defaults.

        Cache keys only see values, so spelling out a default must not change training. That is why
        the default of ``epochs`` is None: any number there is the user's choice.
        """
        fields = type(self).model_fields
        defaults = {key: fields[key].get_default(call_default_factory=True) for key in keys}
        return [key for key, default in defaults.items() if getattr(self, key) != default]

    def epoch_size(self, num_samples: int) -> int:
        """Return the size of the subsample that one epoch or one anchored round draws from."""
        if self.max_epoch_samples is None or self.changed_keys(["epochs", "max_steps"]):
            return num_samples
        return min(num_samples, self.max_epoch_samples)

    def fixed_steps(self, num_samples: int) -> int:
        """Return the length of a fixed schedule that fits ``num_samples`` samples."""
        epoch_steps = math.ceil(num_samples / self.with_batches_for(num_samples).batch_size)
        # No validation set picks the checkpoint here, so more steps could overfit a shallow model.
        min_steps = self.required_steps(epoch_steps) if self.is_deep else 0
        return max(min_steps, self.max_epochs * epoch_steps)

    def open_set_steps(self, num_samples: int) -> int:
        """Return the length of an open-set model's schedule, too short to memorize its samples."""
        epochs = max(MIN_OPEN_SET_EPOCHS, self.max_epochs // 4)
        return epochs * math.ceil(num_samples / self.samples_per_step)

    def with_steps(self, num_steps: int) -> Self:
        """Return settings for a fixed schedule as long as ``num_steps`` minibatch steps."""
        return self.model_copy(update={"max_steps": num_steps})

    def without_validation(self, num_samples: int) -> Self:
        """Return settings that train on all ``num_samples`` samples with a fixed schedule."""
        return self.with_batches_for(num_samples).model_copy(
            update={"max_steps": self.fixed_steps(num_samples)}
        )

    def for_client(self, num_samples: int, num_classes: int) -> Self:
        """Return a teacher's settings: a small client's default is :meth:`without_validation`."""
        if num_samples > self.max_small_samples or self.changed_keys(SCHEDULE_KEYS):
            return self
        return self.without_validation(num_samples)

    def sized_for(self, num_samples: int, *, are_labeled: bool = True) -> Self:
        """Return the settings of a model that stands for this many labeled samples.

        A student's :meth:`build` only gets the queries, whose number says nothing about the data.
        Where that is all that is known, ``are_labeled`` is False.
        """
        return self

    def open_set_model(self) -> TrainableModel | None:
        """Return this teacher's open-set model, or None for the input type's default model."""
        return self

    @abstractmethod
    def build(
        self,
        num_classes: int,
        *,
        seed: int,
        public_inputs: Sequence[Any],
        fit_inputs: Sequence[Any],
        cache_dir: Path | None = None,
    ) -> Classifier:
        """Build an untrained classifier.

        Args:
            num_classes: Number of output logits.
            seed: Seed for weight initialization.
            public_inputs: The transfer set, for components that must not be fit on private data.
            fit_inputs: Training samples, for feature statistics such as IDF weights.
            cache_dir: Directory for caching expensive results such as embeddings.

        Raises:
            ModelError: If a model file is missing or the required texts are empty.
        """

    @classmethod
    @abstractmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> Classifier:
        """Load a classifier saved by :meth:`Classifier.save`, in evaluation mode."""


class EstimatorModel(ModelConfig):
    """Base class for teachers that fit themselves on hard labels, without fedkd's training loop."""

    @property
    def can_anchor(self) -> bool:
        """Whether it implements :meth:`regress`, which anchored rounds need."""
        return False

    @abstractmethod
    def fit(
        self,
        inputs: Any,
        label: Int64Array,
        num_classes: int,
        *,
        public: Any,
        seed: int,
        class_names: Sequence[str] = (),
    ) -> Classifier:
        """Train a classifier on hard labels.

        Args:
            inputs: The client's private training samples.
            label: Their class indices, shape (num_samples,). Some classes may be absent.
            num_classes: Number of classes that the classifier must predict.
            public: The transfer set, for preprocessing that must not be fit on private data.
            seed: Seed for the estimator.
            class_names: The names of the classes, for settings that refer to them.
        """

    def regress(
        self, queries: Any, private: Any, targets: Float64Array, weights: Float64Array, *, seed: int
    ) -> Float64Array:
        """Fit weighted least squares with the same model family. Only called if ``can_anchor``.

        Args:
            queries: Public samples, which also determine any preprocessing.
            private: The client's training samples.
            targets: One column per regression, for the queries and then the private samples,
                shape (num_queries + num_samples, num_outputs).
            weights: The weight of each target, of the same shape.
            seed: Seed for the regressors.

        Returns:
            The fitted values of the queries, shape (num_queries, num_outputs).
        """
        raise NotImplementedError

    @classmethod
    @abstractmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> Classifier:
        """Load a classifier saved by :meth:`Classifier.save`."""


# Metadata keys of an exported ONNX model.
CLASS_NAMES_KEY = "labels"  # a JSON list
MAX_TOKENS_KEY = "max_length"
LOWERCASE_KEY = "lower_case"  # present if the caller must normalize and lowercase the texts
PROMPT_KEY = "prompt"  # prepended to each text before tokenization
PAIRS_KEY = "text_pairs"  # present if each sample is a pair of texts
SPEC_KEY = "inputs"  # the columns of a table model, as JSON
OUTPUT_NAME = "probabilities"
# The server chooses a table network's number of bins, the first dimension of these saved tensors.
BIN_TENSORS = ("inputs.bin_columns", "inputs.bin_centers", "inputs.bin_slopes", "bin_weights")


@dataclass(frozen=True)
class ExportSpec:
    """The module and preprocessing needed to export a classifier to ONNX.

    Attributes:
        module: Maps the positional input tensors to logits, shape (batch_size, num_outputs).
        example_inputs: Example tensors by input name, with a batch size of at least 2.
        input_description: Human-readable description of the inputs.
        snippet: Example Python code that builds the ``inputs`` dict for the exported model.
        probe_texts: Inputs for verifying the export, or None to use generic texts.
        num_dynamic_axes: 1 for a dynamic batch axis, or 2 for a dynamic sequence axis as well.
        tokenizer: The Transformers tokenizer, if the inputs are token IDs.
        preprocessor: Builds an ONNX model that converts raw texts to the input tensors.
        metadata: Additional metadata to store in the ONNX file.
    """

    module: nn.Module
    example_inputs: Mapping[str, Tensor]
    input_description: str
    snippet: str
    probe_texts: Sequence[Any] | None = None
    num_dynamic_axes: int = 1
    tokenizer: Any = None
    preprocessor: Callable[[], Any] | None = None
    metadata: Mapping[str, str] = field(default_factory=dict)


@runtime_checkable
class ExportableClassifier(Classifier, Protocol):
    """A classifier that can be exported to ONNX."""

    def export_spec(self) -> ExportSpec:
        """Return the ONNX export specification, which may share the classifier's weights."""
