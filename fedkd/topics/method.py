"""Configuration of the ``[[method]]`` tables in a topic modeling scenario."""

from collections.abc import Sequence
from typing import Literal, Self

from pydantic import Field, model_validator

from fedkd._utils.registry import parse_config
from fedkd.config import BaseConfig, PositiveFloat
from fedkd.errors import ScenarioError
from fedkd.methods.spec import MethodSpec

DEFAULT_TEMPERATURES = {"sharp": 0.5, "paper": 2.0}
DEFAULT_ALPHA = 0.9
# The keys that each control never reads, since it takes nothing from the teachers.
_UNREAD_BY_CONTROL = {
    "uniform": ("latent_weight",),
    "undistilled": ("latent_weight", "alpha", "temperature"),
}


class TopicMethod(BaseConfig):
    """The loss of one student in topic distillation. All students share the same teachers."""

    name: Literal["topics"] = "topics"
    display_name: str | None = Field(
        None, description="Name of the student in results. Derived from its settings by default."
    )
    loss: Literal["sharp", "paper"] = Field(
        "sharp",
        description="Add a sharp soft label that counts as 10 words to each document, and start "
        "from a factorization (sharp). Or train as Adhya & Sanyal do: from a random start, with a "
        "label that counts as one word, and with the decoder's top words (paper).",
    )
    temperature: PositiveFloat | None = Field(
        None,
        description="Softmax temperature of the teachers' word distributions. Defaults to 0.5, or "
        "to 2 for the paper's loss, which also applies it to the student.",
    )
    alpha: float | None = Field(
        None,
        gt=0,
        le=1,
        description="In the paper's loss, the weight of distillation. The ELBO gets 1 - alpha. "
        "Defaults to 0.9. For no distillation, use `control = 'undistilled'`.",
    )
    latent_weight: float | None = Field(
        None,
        ge=0,
        description="Weight of the squared 2-Wasserstein distance between the student's and the "
        "teacher's posteriors. Defaults to 1 with one client. Several clients cannot have it.",
    )
    control: Literal["uniform", "undistilled"] | None = Field(
        None,
        description="Take nothing from the teachers: make the soft labels uniform, or train on "
        "the public documents alone (undistilled).",
    )

    @model_validator(mode="after")
    def _check_keys_are_read(self) -> Self:
        if self.alpha is not None and self.loss != "paper":
            message = "$key = $value only applies to the paper's loss."
            hint = "Remove it, or set `loss = 'paper'`."
            raise ScenarioError(message, key="alpha", value=self.alpha, hint=hint)
        unread = _UNREAD_BY_CONTROL.get(self.control or "", ())
        if self.control == "uniform" and self.loss == "sharp":
            unread += ("temperature",)
        for key in unread:
            if getattr(self, key):
                message = f"$key = $value has no effect on the control {self.control!r}."
                raise ScenarioError(message, key=key, value=getattr(self, key), hint="Remove it.")
        return self

    @property
    def teacher_temperature(self) -> float:
        """The temperature of the teachers' word distributions."""
        return self.temperature or DEFAULT_TEMPERATURES[self.loss]

    def wasserstein_weight(self, num_teachers: int) -> float:
        """Return the weight λ of the 2-Wasserstein term, with the default applied."""
        if self.latent_weight is None:
            return float(num_teachers == 1 and not self.control)
        return self.latent_weight

    def key(self, algorithm: str) -> str:
        """Return the name of the student in results, given that of its algorithm."""
        parts = [algorithm, "paper" if self.loss == "paper" else None, self.control]
        if self.latent_weight is not None:
            parts.append(f"w2-{self.latent_weight:g}")
        return self.display_name or "/".join(filter(None, parts))


def parse_topic_methods(specs: Sequence[MethodSpec]) -> tuple[TopicMethod, ...]:
    """Validate a topic scenario's ``[[method]]`` tables."""
    return tuple(
        parse_config(TopicMethod, spec.model_dump(), f"method.{index}")
        for index, spec in enumerate(specs)
    )
