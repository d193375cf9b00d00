"""Decide from the blend loss whether the rounds go on, and with how large a step."""

from dataclasses import dataclass

PATIENCE = 2  # rounds in a row without a gain
MOMENTUM = 0.5  # It lowered the log loss at many small sites, and 0.8 did not.
# With so many held-out samples, the rounds must prove themselves; see `benefit_of_doubt`.
DECISIVE_SAMPLES = 50


def benefit_of_doubt(num_held_out: float) -> float:
    """Return the log prior odds that a round helps, in nats over all held-out samples.

    A dozen samples dislike a good round by chance, so they need clear evidence to reject it. The
    odds must fade as the samples grow, because the evidence against a round does not grow with
    them: a useless student's blends can ignore it, which costs only about two nats.

    Example:
        >>> [benefit_of_doubt(count) for count in (10, 25, 500)]
        [0.8, 0.5, 0.0]
    """
    return max(0.0, 1 - num_held_out / DECISIVE_SAMPLES)


@dataclass
class EarlyStopping:
    """Stop once validation shows that little is left to gain, and slow down after each setback.

    One worse round shows little: it may have overshot, or the few held-out samples may dislike it
    by chance. So the rounds go on, and stop after ``PATIENCE`` in a row without a gain. A round
    whose change is measurably close to zero is evidence enough on its own.

    A client that lies about its loss can end the rounds, or slow them down. It cannot make them go
    faster or further than those of honest clients who gain in every round.

    Attributes:
        num_setbacks: The rounds that raised the loss.
        num_stalled: The rounds since the last gain, each counted by the share of its teachers.
        momentum: The part of the student's last change that the next round repeats. As in adaptive
            restarts (O'Donoghue and Candès, 2015), it is 0 unless that change was a gain.

    Example:
        >>> rule = EarlyStopping()
        >>> rule.update(gain=-0.1, negligible=0.001)
        >>> rule.should_stop, rule.step_factor
        (False, 0.5)
        >>> rule.update(gain=0.0005, negligible=0.001)
        >>> rule.should_stop
        True
    """

    num_setbacks: int = 0
    num_stalled: float = 0.0
    momentum: float = 0.0

    def update(
        self, gain: float, negligible: float, *, error: float = 0.0, share: float = 1.0
    ) -> None:
        """Record a round.

        Args:
            gain: The previous student's blend loss minus this one's, in nats per sample. It
                includes any :func:`benefit_of_doubt`.
            negligible: A smaller gain is not worth a round. It is 0 if too few samples are held out
                to measure so small a one.
            error: The standard error of ``gain``, if only a sample of the clients validates.
            share: The fraction of the clients that taught. The others' data could still help.
        """
        self.num_setbacks += gain < -error
        self.momentum = MOMENTUM if gain > 0 else 0.0
        if gain > negligible:
            self.num_stalled = 0.0
        else:
            self.num_stalled += share * (PATIENCE if abs(gain) + error < negligible else 1)

    @property
    def should_stop(self) -> bool:
        """Whether another round is unlikely to pay."""
        return self.num_stalled >= PATIENCE

    @property
    def step_factor(self) -> float:
        """Multiplies the step size. Unlike halving, this decay never freezes (Kesten, 1958)."""
        return 1 / (1 + self.num_setbacks)
