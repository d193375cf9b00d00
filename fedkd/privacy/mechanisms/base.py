"""What a mechanism is: what is done to a teacher, or to its answers, before anything leaves.

A mechanism is one class. This one can be pasted as it stands into a file, ``noisy_label.py``::

    from typing import Literal

    import numpy as np

    from fedkd.privacy.accountant import Event
    from fedkd.privacy.mechanisms.base import NoisyAnswers


    class NoisyLabel(NoisyAnswers):
        name: Literal["noisy-label"] = "noisy-label"

        unit = "party"
        protection = "noisy labels"
        plain_words = "as noisy labels"
        proof = "Gaussian noise on every answer, of which the largest entry alone is released"

        def event(self, rows, labels):
            return Event("gaussian", self.scale / 2**0.5, rows)  # answers lie at most √2 apart

        def apply(self, probs, stream):
            noisy = probs + self.scale * stream.normal(probs.shape)
            return np.eye(probs.shape[1])[noisy.argmax(axis=1)]

and a scenario, or a party's own policy, asks for it with ::

    plugins = ["noisy_label.py"]

    [privacy]
    epsilon = 8
    mechanism = { name = "noisy-label" }
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Self

from pydantic import Field

from fedkd.arrays import Float64Array, Int64Array
from fedkd.errors import PolicyError, expected
from fedkd.models import parse_model, training
from fedkd.privacy.accountant import Event, calibrate
from fedkd.privacy.keystream import NoiseKey, Stream
from fedkd.requests import Protection
from fedkd.scenario.base import Frozen, Positive
from fedkd.scenario.privacy import MechanismSpec, Unit
from fedkd.scenario.tables import ModelSpec


@dataclass(frozen=True)
class TeacherSetup:
    """Where a party's teacher lies and how it is made, for mechanisms that train it themselves.

    Attributes:
        folder: the party's own; the teacher is saved in ``teacher`` below it.
        model: the kind of teacher and its settings.
        labels: names of all labels.
        seed: decides the first weights.
        noise: what protective noise is drawn from.
        epsilon: the party's cap, None where its policy has none.
        delta: the party's delta.
        beside: what else the party will pay for out of its budget.
        trainings: how many times the teacher will be trained, which all pay out of one budget.
        start: folder of the classifier that it begins as. None: with first weights.
        step: share of the usual step size that it is trained with.
        cache: folder for what is dear to compute again. None: nothing is kept.
    """

    folder: Path
    model: ModelSpec
    labels: tuple[str, ...]
    seed: int
    noise: NoiseKey
    epsilon: float | None
    delta: float
    beside: tuple[Event, ...] = ()
    trainings: int = 1
    start: Path | None = None
    step: float = 1.0
    cache: Path | None = None


class Mechanism(Frozen):
    """One mechanism with its settings, validated.

    It either changes every answer (:meth:`apply`, and :meth:`event` where that guarantees
    something), or trains the teacher itself (:meth:`fit_teacher` and :meth:`training_event`).

    Attributes:
        unit: whom the guarantee protects, one training record or the whole party; None where there
            is no guarantee.
        protection: how it protects: "noisy answers", "noisy labels", "private teacher" or
            "heuristic". :data:`fedkd.requests.REQUESTS` says which requests each does not cover.
            None where nothing is done.
        plain_words: how the ledger goes on after "label probabilities for public rows".
        proof: why the guarantee holds, in a line for ``fedkd check``.
        disclaimer: what else is not claimed, as a sentence.
        negative_baseline: whether it is kept for comparison only, because its noise leaves the
            student at chance accuracy at practical budgets.
        safer_larger: settings of which the larger value protects more.
        safer_smaller: settings of which the smaller value protects more.
        needs_linear_layers: whether the teacher must be a
            :class:`~fedkd.models.base.DenseClassifier`.
    """

    unit: ClassVar[Unit | None] = None
    protection: ClassVar[Protection | None] = None
    plain_words: ClassVar[str] = ""
    proof: ClassVar[str] = ""
    disclaimer: ClassVar[str] = ""
    negative_baseline: ClassVar[bool] = False
    safer_larger: ClassVar[tuple[str, ...]] = ()
    safer_smaller: ClassVar[tuple[str, ...]] = ()
    needs_linear_layers: ClassVar[bool] = False

    name: str

    @property
    def parameters(self) -> dict[str, Any]:
        """The settings that were given or calibrated, for the ledger."""
        return self.model_dump(exclude={"name"}, exclude_unset=True, exclude_none=True)

    @property
    def spec(self) -> MechanismSpec:
        """The table that a policy names this mechanism with."""
        return MechanismSpec(name=self.name, **self.parameters)

    @property
    def least_rows(self) -> int:
        """Private rows without which it cannot train what it needs."""
        return 1

    @property
    def per_release(self) -> bool:
        """Whether every answer costs; else training is paid for once, or nothing is guaranteed."""
        return self.protection in ("noisy answers", "noisy labels")

    @property
    def changes_answers(self) -> bool:
        """Whether :meth:`apply` does anything; a private teacher answers as any other."""
        return self.protection not in (None, "private teacher")

    @property
    def trains_teacher(self) -> bool:
        """Whether it protects by how teachers are trained."""
        return type(self).fit_teacher is not Mechanism.fit_teacher

    @property
    def calibrated(self) -> bool:
        """Whether the noise on answers is known already, or there is none."""
        return True

    def calibrate(self, rows: int, labels: int, epsilon: float, delta: float) -> Self:
        """Return the mechanism with the least noise that keeps a budget.

        Args:
            rows: how many rows will be answered in all.
            labels: number of labels.
            epsilon: what all these answers together may spend.
            delta: the δ at which that holds.
        """
        return self

    def merge(self, other: Self) -> Self:
        """Return these settings, and another's where those protect more.

        What is absent here counts as its default, so that nobody else can fill it with less.
        """
        values = other.parameters | self.parameters
        for keys, choose in ((self.safer_larger, max), (self.safer_smaller, min)):
            for key in set(keys) & set(values):
                choices = getattr(self, key), getattr(other, key)
                values[key] = choose(value for value in choices if value is not None)
        return type(self)(**values)

    def event(self, rows: int, labels: int) -> Event | None:
        """Return what answers for ``rows`` rows cost; None where they cost nothing."""
        return None

    def apply(self, probs: Float64Array, stream: Stream) -> Float64Array:
        """Return what leaves in place of probabilities (rows, labels), on the simplex as well."""
        return probs

    def training_event(self, setup: TeacherSetup) -> Event | None:
        """Return what training the teacher costs or has cost; None where it costs nothing."""
        return None

    def fit_teacher(
        self, setup: TeacherSetup, texts: Sequence[str], label: Int64Array, public: Sequence[str]
    ) -> bool:
        """Train the teacher and save it, or return False to leave that to plain training.

        Args:
            setup: where to save what kind of teacher.
            texts: the party's private texts.
            label: their labels, (texts,) int64.
            public: texts of the transfer set, on which features may be fitted for free.
        """
        return False

    def unseen_rows(self, setup: TeacherSetup, texts: Sequence[str]) -> Int64Array:
        """Return the private rows that only decided when training stopped, by number."""
        return training.unseen_rows(len(texts), parse_model(setup.model, "teacher"), setup.seed)

    def answer(self, setup: TeacherSetup, texts: Sequence[str]) -> Float64Array | None:
        """Return the answers (texts, labels) of several teachers; None where there is only one."""
        return None


class NoisyAnswers(Mechanism):
    """A mechanism that adds noise to every answer, as much as the budget asks for."""

    safer_larger = ("noise",)

    noise: Positive | None = Field(None, description="calibrated to the budget when absent")

    @property
    def calibrated(self) -> bool:
        """Whether the noise is known."""
        return self.noise is not None

    @property
    def scale(self) -> float:
        """The noise as a number; raises :class:`PolicyError` before it is calibrated."""
        return require(self.noise, "noise")

    def calibrate(self, rows: int, labels: int, epsilon: float, delta: float) -> Self:
        """Return the mechanism with the least noise that keeps a budget."""
        noise = calibrate(
            lambda noise: self.model_copy(update={"noise": noise}).event(rows, labels),
            epsilon,
            delta,
        )
        return self.model_copy(update={"noise": noise})

    @abstractmethod
    def event(self, rows: int, labels: int) -> Event:
        """Return what answers for ``rows`` rows cost."""


def require(setting: float | None, key: str) -> float:
    """Return a setting that calibration fills in; raises :class:`PolicyError` before that."""
    if setting is None:
        raise PolicyError(expected(f"mechanism.{key}", None, "be calibrated", f"{key} = 1"))
    return setting
