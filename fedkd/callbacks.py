"""Callbacks that follow a run's rounds, and the record that they receive."""

import logging
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from fedkd.errors import ArgumentTypeError

logger = logging.getLogger(__name__)
UNANSWERED = "discarded: too few replies"  # the note of such a round


@dataclass(frozen=True)
class RoundMetrics:
    """The outcome of one round. Watching it asks nothing of the clients.

    Only a simulation has the four accuracies. It computes them from the raw test data, outside the
    protocol, so they are exact and no ε covers them. Each is None if the round has no such model,
    or if ``run.eval_every`` skips it.

    Attributes:
        round: Number of the round, as the terminal and the report show it. Round 0 is a student
            that precedes all teachers, because it comes from statistics or from an earlier job.
        max_rounds: Number of the last planned round. Early stopping may end the run sooner.
        val_loss: The *blend loss* on the held-out samples of the clients that replied, in nats per
            sample. It scores the student's best blends with student 0, and selects the round. It is
            not the student's own log loss: a useless student scores about as well as student 0.
            None if clients sent no loss, as is always the case under differential privacy.
        kept: Whether this round's student replaces the one kept so far.
        note: A short explanation for people, whose wording may change.
        seed: Seed of the run.
        name: In a simulation of classifiers, the row of the results that the round belongs to.
        student_accuracy: The accuracy of the round's student on all test data.
        client_own_accuracy: The mean accuracy of the models that the algorithm has left at the
            clients so far, each on its client's test data.
        client_all_accuracy: Their mean accuracy on the test data of all clients.
        client_pooled_accuracy: Like ``client_own_accuracy``, but each test sample counts the same,
            and not each client.

    Example:
        >>> print(RoundMetrics(2, 5, 0.41237, kept=True, note="best so far"))
        round 2/5  blend loss 0.4124  best so far
    """

    round: int
    max_rounds: int
    val_loss: float | None = None
    kept: bool = True
    note: str = ""
    seed: int = 0
    name: str = ""
    student_accuracy: float | None = None
    client_own_accuracy: float | None = None
    client_all_accuracy: float | None = None
    client_pooled_accuracy: float | None = None

    def __str__(self) -> str:
        position = f"{self.round}/{self.max_rounds}" if self.max_rounds else self.round
        scores = {
            "student": self.student_accuracy,
            "sites own": self.client_own_accuracy,
            "all": self.client_all_accuracy,
        }
        known = [f"{title} {value:.3f}" for title, value in scores.items() if value is not None]
        if self.val_loss is None and known:
            return f"round {position}  accuracy: {', '.join(known)}  {self.note}".rstrip()
        if self.val_loss is None:
            return f"round {position}  {self.note}".rstrip()
        return f"round {position}  blend loss {self.val_loss:.4f}  {self.note}".rstrip()


class Callback:
    """Base class for following a run live. Override any of its methods.

    They are called in your process, one at a time. On Ray, seeds and rows overlap, and each has its
    own thread. A row's rounds arrive in order, and ``metrics.name`` tells the rows apart. A resumed
    or reused seed reports its earlier rounds again, so every curve is complete.
    If a method raises an exception, it is shown on standard error and the run continues. A method
    may call fedkd. If it waits for such a call in another thread, it must pass on its context with
    ``contextvars.copy_context().run``.

    Example:
        >>> class PrintLoss(Callback):
        ...     def on_round_end(self, metrics):
        ...         print(metrics.round, metrics.val_loss)
    """

    def on_train_begin(self, seed: int) -> None:
        """Handle the start of a seed's run."""

    def on_round_end(self, metrics: RoundMetrics) -> None:
        """Handle the ``metrics`` of a round, before the next one starts."""

    def on_train_end(self, seed: int) -> None:
        """Handle the completion of a seed's students. It is not called if their training fails."""


class CallbackList(Callback):
    """Calls several callbacks in order, and keeps their exceptions from ending the run.

    Raises:
        TypeError: If ``callbacks`` is not a sequence of :class:`Callback` instances.
    """

    def __init__(self, callbacks: Sequence[Callback] = ()) -> None:
        if not (
            isinstance(callbacks, Sequence) and all(isinstance(c, Callback) for c in callbacks)
        ):
            raise ArgumentTypeError(
                "$key must be a list of `fedkd.Callback` instances, but is $value.",
                key="callbacks",
                value=callbacks,
                hint="Subclass it and pass `callbacks=[MyCallback()]`.",
            )
        self._callbacks = tuple(callbacks)
        self._shown: set[str] = set()

    def on_train_begin(self, seed: int) -> None:
        """Tell each callback that a seed starts."""
        self._call("on_train_begin", seed)

    def on_round_end(self, metrics: RoundMetrics) -> None:
        """Pass a round's outcome to each callback."""
        self._call("on_round_end", metrics)

    def on_train_end(self, seed: int) -> None:
        """Tell each callback that a seed is complete."""
        self._call("on_train_end", seed)

    def _call(self, method: str, argument: object) -> None:
        for callback in self._callbacks:
            try:
                getattr(callback, method)(argument)
            except Exception as error:  # It is still called next time, since a tracker may recover.
                name = f"{type(callback).__name__}.{method}"
                logger.debug("%s failed", name, exc_info=True)
                self._warn_once(f"warning: {name} raised {error!r}. The run continues.")

    def _warn_once(self, text: str) -> None:
        if text not in self._shown:
            self._shown.add(text)
            with suppress(OSError):  # Not `warnings.warn`, which a filter can turn into an error.
                print(text, file=sys.stderr)
