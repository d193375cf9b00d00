"""Settings and protocols of models that are a few linear layers on frozen features."""

from collections.abc import Callable
from dataclasses import dataclass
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

from pydantic import Field, model_validator

from fedkd._utils.arrays import Int64Array
from fedkd.config import automatic
from fedkd.errors import ScenarioError
from fedkd.models.base import BatchSize, Classifier, Patience, TrainableModel, WeightDecay
from fedkd.models.featurized import ModelInputs

if TYPE_CHECKING:
    from torch import Tensor, nn

L2Strength = Annotated[
    float,
    Field(
        ge=0,
        description="L2 penalty of `lbfgs`. On features of unit norm, scikit-learn's `C` is the "
        "number of classes divided by this value.",
    ),
]

SGD_KEYS = ("epochs", "patience", "learning_rate", "weight_decay", "batch_size")
MAX_LBFGS_ITERATIONS = 100
MAX_LBFGS_PARAMETERS = 2**24  # It keeps about 20 copies of the weights.
STEPS_PER_ITERATION = 8  # minibatch steps that achieve about as much as one of L-BFGS


class ShallowModel(TrainableModel):
    """Base class for a linear classifier, or one with a hidden layer, on frozen features."""

    max_small_samples = 1000
    anchored_iterations: ClassVar[int] = 15  # of L-BFGS, for a teacher in one round
    open_set_iterations: ClassVar[int] = 12

    hidden_size: Annotated[int, Field(ge=0)] = Field(
        0, description="Size of the hidden layer, or 0 for a linear model."
    )
    solver: Literal["lbfgs", "sgd"] = automatic(
        "lbfgs",
        description="`lbfgs` fits a linear model on the full batch with L2 regularization, for at "
        "most `max_steps` iterations. `sgd` takes minibatch steps. It is the default if you set "
        "`hidden_size`, `epochs`, `patience`, `learning_rate`, `weight_decay`, "
        "`batch_size` or `max_steps`, and otherwise `lbfgs` is.",
    )
    l2_strength: L2Strength = 0.5
    # Any value of these keys selects `sgd`, so they are unset by default.
    weight_decay: WeightDecay = automatic(0.01, "Weight decay of `sgd` (0.01 if unset).")
    batch_size: BatchSize = automatic(64, "Samples per step of `sgd` (64 if unset).")
    patience: Patience = automatic(5, "Early stopping patience of `sgd`, in epochs (5 if unset).")

    @model_validator(mode="before")
    @classmethod
    def _default_solver(cls, settings: dict[str, Any]) -> dict[str, Any]:
        is_linear = not settings.get("hidden_size")
        if is_linear and all(settings.get(key) is None for key in (*SGD_KEYS, "max_steps")):
            return settings
        return {"solver": "sgd"} | settings

    @model_validator(mode="after")
    def _check_solver(self) -> Self:
        sgd_only = ("hidden_size", *SGD_KEYS)
        for key in self.changed_keys(sgd_only if self.uses_lbfgs else ["l2_strength"]):
            message = f"$key is $value, which does not apply to `solver = '{self.solver}'`."
            hint = "Remove it, or choose the other solver."
            raise ScenarioError(message, key=key, value=getattr(self, key), hint=hint)
        return self

    @property
    def feature_dim(self) -> int | None:
        """Size of the hidden layer, or None for a linear model."""
        return self.hidden_size or None

    @property
    def has_hidden_layer(self) -> bool:
        """Whether ``hidden_size`` is set."""
        return self.feature_dim is not None

    @property
    def uses_lbfgs(self) -> bool:
        """Whether the model is fitted with full-batch L-BFGS instead of minibatches."""
        return self.solver == "lbfgs"

    def with_sgd(self) -> Self:
        """Return settings that train on minibatches, so that ``epochs`` applies."""
        return self.model_copy(update={"solver": "sgd"})

    def fixed_steps(self, num_samples: int) -> int:
        """Return the length of a fixed schedule. L-BFGS stops earlier once it has converged."""
        return MAX_LBFGS_ITERATIONS if self.uses_lbfgs else super().fixed_steps(num_samples)

    def with_steps(self, num_steps: int) -> Self:
        """Return settings for a fixed schedule as long as ``num_steps`` minibatch steps."""
        divisor = STEPS_PER_ITERATION if self.uses_lbfgs else 1
        return super().with_steps(max(1, num_steps // divisor))

    def open_set_steps(self, num_samples: int) -> int:
        """Return the length of an open-set model's schedule."""
        if self.uses_lbfgs:
            return self.open_set_iterations
        return super().open_set_steps(num_samples)


@dataclass(frozen=True)
class DenseNetwork:
    """A classifier expressed as linear layers on frozen features, for DP-SGD and L-BFGS.

    Attributes:
        layers: The network to train.
        features: Maps inputs and indices to float32 features, shape (batch_size, num_features).
            For a bag of words, the tensor is sparse, with its entries in the order of the rows.
    """

    layers: nn.Sequential
    features: Callable[[ModelInputs, Int64Array], Tensor]


@runtime_checkable
class DenseClassifier(Classifier, Protocol):
    """A classifier that can be trained with DP-SGD."""

    def as_dense(self) -> DenseNetwork:
        """Return the linear layers of the classifier."""
