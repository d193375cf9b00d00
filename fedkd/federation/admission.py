"""Which steps of a schedule a client accepts under its policy."""

from collections.abc import Iterator
from dataclasses import KW_ONLY, dataclass

from fedkd.errors import PolicyError
from fedkd.federation.privacy.config import (
    PrivacyPolicy,
    get_mechanism,
)
from fedkd.federation.privacy.policy import check_accepts, check_statistics
from fedkd.federation.releases.steps import (
    StatisticSums,
)
from fedkd.federation.step import Step
from fedkd.models import is_trainable
from fedkd.models.spec import ModelSpec


@dataclass(frozen=True)
class Admission:
    """Decides which steps a client takes, from public settings alone.

    The server learns which steps a client declines, so the decision must not depend on private
    data.

    Attributes:
        policy: The client's policy for the job.
        teacher: The settings of the client's own model.
        deployed: Whether the client is deployed. Unlike a simulated one, it has to opt in to
            releases beyond the defaults.
        secure: Whether the job has secure aggregation.
    """

    policy: PrivacyPolicy
    teacher: ModelSpec
    _: KW_ONLY
    deployed: bool
    secure: bool

    def check(self, step: Step) -> None:
        """Raise ``PolicyError``, with the responsible key, if the client declines a step."""
        if error := self.refusal(step):
            raise error

    def refusal(self, step: Step) -> PolicyError | None:
        """Return the error of :meth:`check`, if any."""
        return next(self.refusals(step), None)

    def refusals(self, step: Step) -> Iterator[PolicyError]:
        """Yield every reason for which the client declines a step."""
        subject = f"the step {step.name!r}"
        is_statistic = isinstance(step.release, StatisticSums)
        mechanism = get_mechanism(self.policy.for_statistics() if is_statistic else self.policy)
        if mechanism.protection not in step.protections:
            yield PolicyError(
                f"$key is $value, which does not protect {subject}.",
                key="privacy.mechanism",
                value=mechanism.name,
                code="unprotected",
                hint="Choose another mechanism or method. A step that reads private samples needs "
                "'gaussian' and `ClippedSums`.",
            )
        try:
            check_accepts(self.policy, *step.consent, deployed=self.deployed)
            if is_statistic:
                check_statistics(self.policy, deployed=self.deployed)
            self.check_inputs(step)
        except PolicyError as error:
            yield error
        if step.individual and self.secure:
            message = f"$key hides each client's own reply, which {subject} needs."
            hint = "Turn it off, or use an algorithm that only needs sums."
            yield PolicyError(message, key="privacy.secure_aggregation", value=True, hint=hint)
        if step.weighted and self.secure and not step.release:
            # Clients verify the total size as part of a secure sum, and this step has none. With a
            # false total, the server could single out the largest client through the state that the
            # step leaves, and so in a later sum.
            message = f"$key cannot verify the total size for {subject}, which has no release."
            hint = "Read `site.share` in the step that releases the weighted values."
            yield PolicyError(message, key="privacy.secure_aggregation", value=True, hint=hint)
        is_ensemble = mechanism.trains_teacher and mechanism.spends_per_release
        if step.keeps_state and is_ensemble:
            message = f"$key is $value, whose ensemble of teachers cannot take {subject}."
            yield PolicyError(message, key="privacy.mechanism", value=mechanism.name)
        is_protected = mechanism.unit is None or mechanism.protection == "dp-training"
        if step.on_teacher and step.has_own_entry and not is_protected:
            # PATE protects only the teachers' votes, by adding noise to them. The teachers
            # themselves are not private, so a plugin's function on them would have no guarantee.
            yield PolicyError(
                f"$key is $value, whose teacher is not private, so {subject} may not read it.",
                key="privacy.mechanism",
                value=mechanism.name,
                code="unprotected",
                hint="Use 'dp-sgd', which makes the teacher itself private.",
            )
        if step.supports:
            is_supported = step.supports(self.teacher)
        else:
            is_supported = is_trainable(self.teacher.model) or not (
                step.trains and step.keeps_state
            )
        if not is_supported:
            message = f"$key is $value, which cannot take {subject}."
            hint = "Use a teacher that fedkd trains, with a hidden layer if it shares embeddings."
            yield PolicyError(message, key="teacher.model", value=self.teacher.model, hint=hint)

    def check_inputs(self, step: Step) -> None:
        """Raise ``PolicyError`` for per-client inputs in a job with secure aggregation.

        The server could send all but one client inputs for which it knows the outputs, and read the
        remaining client's release from the sum (Pasquini et al., 2022). A step without a release is
        refused too, because it can store its inputs for a later step.
        """
        if self.secure and step.has_per_client_inputs:
            message = f"$key cannot hide a client that gets its own inputs, as in {step.name!r}."
            hint = "Turn it off, or use an algorithm that sends all clients the same inputs."
            raise PolicyError(message, key="privacy.secure_aggregation", value=True, hint=hint)
