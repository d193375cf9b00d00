"""Replies that consist of named scalars, such as metrics. They never carry DP noise."""

from collections.abc import Collection, Mapping
from typing import ClassVar

from fedkd.errors import ReleaseError
from fedkd.federation.releases.base import (
    ANY_PROTECTION,
    WITHOUT_DP,
    WITHOUT_MECHANISM,
    Declaration,
    Protection,
)
from fedkd.federation.releases.predictions import Probabilities
from fedkd.metrics.additive import MAX_NLL

SCORES = ("accuracy", "nll")
MAX_SAMPLES = 10**12
_SCORE_LIMITS = {"accuracy": 1, "nll": MAX_NLL}
_TOLERANCE = 1e-9


class ScalarReply(Declaration):
    """A kind of reply that consists of named numbers and strings.

    Attributes:
        kind: Its name in ledgers, if a step releases it.
        public_fields: Fields that do not depend on private data, or that count as public.
        private_fields: Functions of private data, which are never sent under DP.
    """

    kind: ClassVar[str] = "step"
    public_fields: ClassVar[frozenset[str]] = frozenset()
    private_fields: ClassVar[frozenset[str]] = frozenset()

    @classmethod
    def check_fields(cls, names: Collection[str], protection: Protection | None = None) -> None:
        """Raise ``ReleaseError`` if a field is undeclared, or is private and DP is required."""
        allowed = cls.public_fields
        if protection in WITHOUT_DP:
            allowed |= cls.private_fields
        undeclared = sorted(set(names) - allowed)
        if undeclared:
            message = f"The reply may only contain {', '.join(sorted(allowed))}, but it has $value."
            raise ReleaseError(message, key="metrics", value=undeclared[:20])


class Description(ScalarReply):
    """The client's identity and public settings."""

    reveals = "client name, number of private samples and teacher type"
    protected_by = ANY_PROTECTION
    public_fields = frozenset(
        {"client", "num_samples", "label_id", "teacher"}
        | {"pretrains", "noise_multiplier", "sends_statistics", "shares_noise"}
        | {"steps", "student_architecture"}
    )


class TrainingMetrics(ScalarReply):
    """The result of training a teacher."""

    kind = "train"
    reveals = "teacher training metrics"
    protected_by = Probabilities.protected_by
    public_fields = frozenset({"num_samples"})
    private_fields = frozenset({"epochs"})


class TrainingReceipt(TrainingMetrics):
    """Confirms that a model is trained, with nothing but the client's public size."""

    reveals = "confirmation that the teacher is trained, with the number of private samples"
    private_fields = frozenset()


class CodistillationMetrics(TrainingMetrics):
    """The result of training on the server's targets."""

    kind = "codistill"
    reveals = "co-distillation metrics"


class Evaluation(ScalarReply):
    """Metrics of a teacher or a co-distilled model on private test data.

    A classifier's have the noise of :func:`~fedkd.federation.releases.metric_noise.noisy_sums`.
    """

    kind = "evaluate"
    reveals = "metrics on the client's local test set (a classifier's are noisy, but not DP)"
    protected_by = WITHOUT_DP
    private_fields = frozenset({"num_samples", *SCORES})


def check_scores(metrics: Mapping[str, float]) -> None:
    """Raise ``ReleaseError`` if a classifier's :class:`Evaluation` has invalid names or values."""
    if metrics == {"num_samples": 0}:
        return
    limits = {"num_samples": MAX_SAMPLES, **_SCORE_LIMITS}
    if metrics.keys() != limits.keys():
        message = f"$key must contain exactly {', '.join(limits)}, got $value."
        raise ReleaseError(message, key="metrics", value=sorted(metrics)[:20])
    for name, value in metrics.items():
        if not 0 <= value <= limits[name] + _TOLERANCE:
            message = f"$key must be between 0 and {limits[name]:g}, got $value."
            raise ReleaseError(message, key=name, value=value)


class InputReceipt(ScalarReply):
    """Confirms a chunk of a step's input."""

    reveals = "number of bytes of a step's input received"
    protected_by = ANY_PROTECTION
    public_fields = frozenset({"bytes"})


class StepReceipt(ScalarReply):
    """Confirms a step that releases nothing."""

    reveals = "confirmation of a step whose result stays on the client"
    protected_by = WITHOUT_MECHANISM
    public_fields = frozenset({"round"})


class PublicKeys(ScalarReply):
    """The first step of secure aggregation."""

    reveals = "public keys for secure aggregation"
    protected_by = ANY_PROTECTION
    public_fields = frozenset({"mask", "self", "seal", "confirm", "signature"})


class EncryptedShares(ScalarReply):
    """The steps of secure aggregation that distribute shares, and confirm who takes part."""

    reveals = "secret shares or confirmations, independent of private data"
    protected_by = ANY_PROTECTION
    public_fields = frozenset({"messages", "signature"})


class RevealedShares(ScalarReply):
    """The last step of secure aggregation."""

    reveals = "secret shares for unmasking the aggregate"
    protected_by = ANY_PROTECTION
    public_fields = frozenset({"messages"})


# The replies of steps, by their name in ledgers.
SCALAR_REPLIES = {
    reply.kind: reply for reply in (TrainingMetrics, CodistillationMetrics, Evaluation, StepReceipt)
}
