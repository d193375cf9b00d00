"""The additive statistic from which the server computes a student's federated test metrics."""

from collections.abc import Mapping
from typing import ClassVar, Literal

from fedkd._utils.arrays import AnyArray
from fedkd.federation.releases.base import Protections
from fedkd.federation.releases.metric_noise import noisy_sums
from fedkd.federation.releases.statistic import PREDICTIONS, PrivateData, Query, Shapes, Statistic
from fedkd.generators.perturbation import COUNT_NOISE
from fedkd.metrics.additive import SENSITIVITY, sum_shapes


class StudentEvaluation(Statistic):
    """Sums and histograms of the student's predictions on a client's test set.

    Its parameter is the hash of the student's weights. A masked sum is therefore over one student,
    and an earlier student's noisy values are never replayed for a new one. Without DP, a
    deployed client evaluates one student per job, since two releases could be subtracted.
    """

    name: Literal["evaluation"] = "evaluation"

    reveals: ClassVar[str] = (
        "class counts, summed losses and histograms of the student's predictions on the test set"
    )
    exact_note = f"with noise of {COUNT_NOISE:g} people in each count"
    protected_by: ClassVar[Protections] = frozenset({None, "noisy-sums"})
    parameter_names = ("sha256",)

    def shapes(self, query: Query) -> Shapes:
        """Declare the arrays of :func:`~fedkd.metrics.additive.sum_scores`."""
        return sum_shapes(query.num_classes)

    def sensitivity(self, query: Query) -> float:
        """Return the largest norm of one test sample's terms, whatever the student predicts."""
        return SENSITIVITY

    def compute(self, data: PrivateData, query: Query) -> Mapping[str, AnyArray]:
        """Sum over the test samples. Without DP, zero-mean noise hides small cells."""
        probs = data.samples.columns[PREDICTIONS]
        return noisy_sums(probs, data.labels, data.perturbation, data.groups)
