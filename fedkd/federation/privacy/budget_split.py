"""Divide a privacy budget between a generator's statistics, rounds of teachers and validation.

Gaussian releases compose by adding 1/σ². A client calibrates σ as if the statistics were its only
release, and a release with the share s of the budget has the noise σ/√s. The shares sum to 1, so
a job costs the same ε with and without teachers. The server can therefore choose once it knows the
clients' declared sizes, after they have approved the job.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Self

from fedkd._utils.files import read_json_or_none, write_json
from fedkd.calibration.noisy_validation import NUM_PASSES, SAMPLE_NORM
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice, PolicyError

DEFAULT_NUM_PRIVATE_ROUNDS = 4
STATISTICS_SHARE = 0.4  # if there are teachers
VALIDATION_SHARE = 0.09
PASS_SHARE = VALIDATION_SHARE / NUM_PASSES
TEACHERS_SHARE = 1 - STATISTICS_SHARE - VALIDATION_SHARE
MIN_GRADIENT_SNR = 20.0  # The noise in the mean gradient is then 5% of the clipping norm.
MIN_VALIDATION_SNR = 30.0  # That in the class frequencies is then about 0.03.


def share_noise(noise_multiplier: float, share: float) -> float:
    """Return the noise with which a release costs ``share`` of one with ``noise_multiplier``.

    >>> share_noise(3.0, 0.25)
    6.0
    """
    return noise_multiplier / math.sqrt(share)


def gradient_snr(sizes: Sequence[int], noise_multiplier: float, num_weights: int) -> float:
    """Return the clipping norm divided by the norm of the noise in the pooled mean gradient.

    Its inverse, σ √p / n, is the rate of the excess risk in private convex optimization (Bassily
    et al., 2014). Every teacher carries its full noise, so that of K clients is √K times larger.

    Args:
        sizes: The declared number of records or people of each client.
        noise_multiplier: The noise of one release that spends a client's whole budget.
        num_weights: The number of weights that a teacher trains.

    Example:
        >>> gradient_snr([250] * 4, 2.0, 100)
        25.0
    """
    return sum(sizes) / (noise_multiplier * math.sqrt(len(sizes) * num_weights))


def validation_snr(num_samples: int, total_noise: float, num_classes: int) -> float:
    """Return the inverse norm of the noise in the class frequencies that one validation gives.

    Args:
        num_samples: The declared size of all clients together.
        total_noise: The noise multiplier in their sum of a statistic with the whole budget.
        num_classes: Number of classes.

    Example:
        >>> round(validation_snr(1000, 1.0, num_classes=4))
        50
    """
    stddev = SAMPLE_NORM * share_noise(total_noise, PASS_SHARE)
    return num_samples / (stddev * math.sqrt(num_classes))


@dataclass(frozen=True)
class BudgetSplit:
    """How a run spends the budget of its generator's statistics.

    Attributes:
        num_rounds: The number of rounds with teachers, or 0.
        reason: Why, as a clause. It is empty if the plan rules out teachers in any case.
        snr: The :func:`gradient_snr` that the choice was based on, if any.
        validates: Whether the clients calibrate the student. They do if there are teachers.
    """

    num_rounds: int = 0
    reason: str = ""
    snr: float | None = None
    validates: bool = False

    @classmethod
    def choose(
        cls,
        num_rounds: int,
        snr: float,
        *,
        is_required: bool,
        can_validate: bool = False,
        declining: Collection[str] = (),
    ) -> Self:
        """Train teachers if the scenario requires them, or if their gradients stand out from noise.

        Args:
            num_rounds: The number of rounds that teachers would get.
            snr: The result of :func:`gradient_snr`.
            is_required: Whether the scenario asks for teachers.
            can_validate: Whether validation would stand out from noise, even without teachers.
            declining: The clients that do not accept such rounds.

        Raises:
            PolicyError: If teachers are required, but a client declines.

        Example:
            >>> [BudgetSplit.choose(4, snr, is_required=False).num_rounds for snr in (5, 50)]
            [0, 4]
        """
        if declining and is_required:
            raise PolicyError(
                "The scenario asks for teachers under DP, but $value decline them. See $key.",
                key="privacy.allow",
                value=sorted(declining),
                hint="Each needs a trainable teacher and 'anchored_rounds' in `allow` in its "
                "policy. After editing policy.toml, its operator must approve the job again.",
            )
        if declining:
            names = format_truncated(sorted(declining))
            return cls(0, f"they need 'anchored_rounds' in `allow` on {names}", snr)
        ratio = f"their gradients' signal-to-noise ratio is {snr:.1f}"
        if is_required:
            return cls(num_rounds, f"the scenario asks for them; {ratio}", snr, validates=True)
        if snr >= MIN_GRADIENT_SNR:
            return cls(
                num_rounds, f"{ratio}, and {MIN_GRADIENT_SNR:g} is enough", snr, validates=True
            )
        reason = (
            f"the budget is too small: {ratio}, and they need {MIN_GRADIENT_SNR:g}. "
            "`privacy.statistics_only = false` trains them anyway"
        )
        return cls(0, reason, snr, validates=can_validate)

    @classmethod
    def read(cls, file: Path) -> Self:
        """Load a run's choice. A run that has not stored one has no teachers under this budget."""
        return cls(**(read_json_or_none(file) or {}))

    def write(self, file: Path) -> None:
        """Store the choice, which must not change when the run resumes."""
        write_json(file, asdict(self))

    @property
    def statistics_share(self) -> float:
        """The fraction of the budget, in terms of 1/σ², that the statistics get."""
        if self.num_rounds:
            return STATISTICS_SHARE
        return 1 - VALIDATION_SHARE if self.validates else 1.0

    def describe(self) -> Notice:
        """Say what was chosen and why."""
        choice = "teachers are not trained, and the statistics get the whole budget"
        if self.num_rounds:
            choice = (
                f"teachers get {TEACHERS_SHARE:.0%} of the budget in {self.num_rounds} rounds, the "
                f"statistics {STATISTICS_SHARE:.0%} and validation {VALIDATION_SHARE:.0%}"
            )
        elif self.validates:
            choice = f"teachers are not trained, and validation gets {VALIDATION_SHARE:.0%}"
        text = f"{choice}, because {self.reason}"
        return Notice(text, code="dp_teachers", num_rounds=self.num_rounds, snr=self.snr)

    def warnings(self) -> list[Notice]:
        """Warn if teachers were asked for although the statistics alone should do better."""
        if not self.num_rounds or self.snr is None or self.snr >= MIN_GRADIENT_SNR:
            return []
        text = (
            f"The teachers' gradients have a signal-to-noise ratio of {self.snr:.1f}. Below "
            f"{MIN_GRADIENT_SNR:g}, the statistics alone may give a better student. Raise "
            "`privacy.epsilon`, or sweep over it to compare the two."
        )
        return [Notice(text, code="noisy_teachers", snr=self.snr)]
