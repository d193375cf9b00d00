"""Compute the privacy cost of a client's training and releases, and enforce its budget.

The gate (:mod:`clients.gate`) calls this module before a release leaves. Each use of DP noise is a
``PrivacyEvent`` in the client's ledger, and ε is computed by composing all events of the budget.
DP-SGD is charged per training, whereas noisy sums and predictions are charged by what is released.

An *origin* is the ID of one training or one draw of noise. The ledger stores it with the event, so
that a retry or a later job that reuses the same noise is not charged again.
"""

import math
import secrets
from dataclasses import dataclass, replace
from pathlib import Path

from fedkd._utils.file_access import is_file
from fedkd._utils.files import read_json, read_json_or_none, write_json, write_text
from fedkd.errors import BudgetError
from fedkd.federation.client_config import (
    CLIENT_CONFIG_FILE,
    FORECAST_FILE,
    TRAINING_FILE,
    is_teacher_paid,
)
from fedkd.federation.privacy.accountant import (
    PrivacyEvent,
    as_gaussian,
    compute_epsilon,
    compute_unmasked_epsilon,
)
from fedkd.federation.privacy.budget import (
    Budget,
    check_protected,
    check_unit,
)
from fedkd.federation.privacy.config import PrivacyPolicy, get_mechanism
from fedkd.federation.privacy.guarantee import weakest_unit
from fedkd.federation.privacy.ledger import (
    LedgerEntry,
    training_entry,
)
from fedkd.federation.privacy.mechanisms import Mechanism
from fedkd.federation.privacy.policy import (
    read_client_policy,
)
from fedkd.federation.privacy.remaining import (
    check_coordinator_epsilon,
    check_unmasked_epsilon,
    describe_remaining,
)
from fedkd.federation.privacy.secure_aggregation.terms import plan_tolerance
from fedkd.federation.protocol.job import JOB_FILE
from fedkd.federation.protocol.release import PrivacyCost, Release
from fedkd.federation.run_directory import run_name

from .client import RELEASES_DIR, Client


@dataclass(frozen=True)
class ClientAccountant:
    """The privacy accounting of one client, on behalf of its :class:`~clients.gate.Gate`.

    Attributes:
        policy: The client's privacy policy.
        budget: Privacy budget usage across all of the client's runs.
    """

    client: Client
    policy: PrivacyPolicy
    budget: Budget

    def check_planned_spending(self) -> None:
        """Refuse to start a deployed run if its job no longer fits into the budget.

        Approval sets a job's noise but reserves no budget, so another job may have spent it since.
        If the client only refused the first step that exceeds the budget, it would already have
        paid for a part of a job, and its peers for a sum that may never be unmasked.

        Raises:
            BudgetError: If this run has spent nothing yet, and the budget does not cover all of the
                job's seeds that have not started.
        """
        client = self.client
        mechanism = get_mechanism(self.policy)
        forecast = read_json_or_none(client.teacher_dir / FORECAST_FILE)
        is_planned = mechanism.unit and forecast and forecast["approved"]
        if not is_planned or self._has_started(client.folder):
            return
        event = mechanism.event(forecast["approved"], len(client.config.class_names))
        if training := mechanism.training_event(client.teacher_setup):
            event = replace(training, count=training.count * client.teacher_setup.num_trainings)
        if event is None:
            return
        shared = self.policy.shared_mechanism
        count_per_seed = event.count + (shared.statistics_cost if shared else 0)
        configs = client.folder.parent.glob(f"*/{CLIENT_CONFIG_FILE}")
        num_seeds = sum(not self._has_started(file.parent) for file in configs)
        event = replace(event, count=num_seeds * count_per_seed)
        if client.config.secure_aggregation and mechanism.protection == "noisy-sums":
            # Clients that enrolled after the job was submitted add no share of its noise.
            num_members = len(read_json(client.folder.parent / JOB_FILE)["clients"])
            num_enrolled = len(list(client.peers_dir.glob("*.pub")))
            tolerance = plan_tolerance(self.policy, num_members, num_enrolled)
            event = replace(event, num_honest=tolerance.num_honest)
        try:
            self.check_budget(event)
        except BudgetError as error:
            error.add_hint(f"The operator of {client.config.name} must approve this job again.")
            raise

    def _has_started(self, run_dir: Path) -> bool:
        """Return whether a seed has released anything, or has a teacher that is paid for."""
        teacher_dir = run_dir / read_json(run_dir / CLIENT_CONFIG_FILE)["teacher_dir"]
        answered = {run for run, _, _ in self.budget.ledger.chunks}
        return is_teacher_paid(teacher_dir) or run_name(run_dir) in answered

    def charge_training(self) -> None:
        """Charge a DP training that is about to start, unless it resumes one that is paid for."""
        policy = self.policy
        mechanism = get_mechanism(policy)
        event = self.unaccounted_training(mechanism)
        if event is None:
            return
        self.check_budget(event)
        self.budget.bind_dataset(self.client.folder / "private.jsonl")
        origin = teacher_origin(self.client)
        write_text(self.client.round_dir / TRAINING_FILE, origin)
        total = compute_epsilon((*self.budget.ledger.events, event), policy.delta)
        bound = total if math.isfinite(total) else None
        cost = PrivacyCost(
            mechanism.name,
            mechanism.parameters,
            weakest_unit({*self.budget.ledger.units, policy.protected_unit}),
            policy.delta,
            event.to_dict(),
            bound,
        )
        entry = training_entry(self.client.config.name, origin, cost)
        self.budget.record(self.budget.tag_entry(entry, origin), self.client.sign_entry)

    def reserve(self, purpose: str, count: int) -> None:
        """Count new noisy predictions against the number that was approved for this teacher.

        Approving a deployed job can store that number in the teacher's forecast file. Predictions
        may be paid for in advance, so any beyond it could go uncharged. Without the file, this does
        nothing. ``purpose`` identifies the ``count`` predictions, so a retry counts once.

        Raises:
            BudgetError: If they exceed the approved number.
        """
        file = self.client.teacher_dir / FORECAST_FILE
        forecast = read_json_or_none(file)
        if forecast:
            forecast["drawn"][f"{self.client.round} {purpose}"] = count
            if sum(forecast["drawn"].values()) > forecast["approved"]:
                message = "This request exceeds the $value predictions approved for the teacher."
                hint = "Keep the [release] settings of the earlier jobs, or use another seed."
                raise BudgetError(message, value=forecast["approved"], code="unplanned", hint=hint)
            write_json(file, forecast)

    def release_cost(self, release: Release, draft: LedgerEntry) -> PrivacyCost:
        """Return a release's privacy cost, raising :class:`BudgetError` if it is over budget."""
        policy = self.policy
        ledger = self.budget.ledger
        repeated = ledger.has_released(draft)  # The same noise on the same values is charged once.
        mechanism = get_mechanism(policy)
        if mechanism.unit is None:
            return PrivacyCost(mechanism.name, mechanism.parameters)
        name = mechanism.name
        parameters = {**mechanism.parameters, **release.privacy_cost.parameters}
        event = self.release_event(release, mechanism, repeated=repeated)
        if event is not None:
            self.check_budget(event)
        cost = None if event is None else event.to_dict()
        unit = weakest_unit({*ledger.units, policy.protected_unit})
        if unit is None:  # An earlier unprotected release voided the guarantee.
            return PrivacyCost(name, parameters, event=cost)
        spent = ledger.events if event is None else (*ledger.events, event)
        if any(other.num_honest for other in spent):
            unmasked = compute_unmasked_epsilon(spent, policy.delta)
            parameters["epsilon_unmasked"] = unmasked if math.isfinite(unmasked) else None
        total = compute_epsilon(spent, policy.delta)
        # Epsilon is infinite if vocabularies released by an older fedkd have used up delta.
        bound = total if math.isfinite(total) else None
        return PrivacyCost(name, parameters, unit, policy.delta, cost, bound)

    def release_event(
        self, release: Release, mechanism: Mechanism, *, repeated: bool
    ) -> PrivacyEvent | None:
        """Return the DP accounting event for outgoing predictions, or None if they cost nothing."""
        if not mechanism.spends_per_release:
            return self.unaccounted_training(mechanism)
        if repeated or self.is_prepaid(mechanism):
            return None
        start, stop = release.row_range
        event = mechanism.event(stop - start, len(self.client.config.class_names))
        if release.privacy_cost.event:  # The handler has added the noise, and knows its level.
            event = PrivacyEvent.from_dict(release.privacy_cost.event)
        # A replay is free in any encoding, and whether or not it is masked.
        is_replay = event and release.origin and self.budget.is_accounted(event, release.origin)
        return None if is_replay else event

    def unaccounted_training(self, mechanism: Mechanism) -> PrivacyEvent | None:
        """Return the teacher's DP training cost not yet charged to the privacy budget, or None.

        This includes teachers of earlier rounds that never released anything, since each round's
        teacher is initialized from the previous one.
        """
        client = self.client.last_trained
        planned = self._planned_predictions(mechanism)
        if planned is not None:
            is_paid = is_file(client.round_dir / "teacher.json") or self.is_prepaid(mechanism)
            return None if is_paid else planned
        cost = None
        while True:
            event = mechanism.training_event(client.teacher_setup)
            if event is None or self.budget.is_accounted(event, teacher_origin(client)):
                return cost
            cost = event if cost is None else _merge_events(cost, event)
            if not client.round:
                return cost
            client = client.at_round(client.round - 1)

    def _planned_predictions(self, mechanism: Mechanism) -> PrivacyEvent | None:
        """Return the cost of all approved predictions if they are paid in advance, or else None.

        This applies to a mechanism such as PATE, which trains the teacher at no privacy cost and
        adds noise to its predictions. They are charged when training starts, as DP-SGD is, and
        :meth:`reserve` allows no more than were paid for.
        """
        if not (mechanism.trains_teacher and mechanism.spends_per_release):
            return None
        forecast = read_json_or_none(self.client.teacher_dir / FORECAST_FILE)
        has_own_cost = mechanism.training_event(self.client.teacher_setup) is not None
        if has_own_cost or not (forecast and forecast["approved"]):
            return None
        return mechanism.event(forecast["approved"], len(self.client.config.class_names))

    def is_prepaid(self, mechanism: Mechanism) -> bool:
        """Return whether the teacher's noisy predictions were charged when its training started."""
        event = self._planned_predictions(mechanism)
        return event is not None and self.budget.is_accounted(event, teacher_origin(self.client))

    def check_budget(self, event: PrivacyEvent) -> None:
        """Raise :class:`BudgetError` if ``event`` would exceed any of the client's budgets."""
        policy = self.policy
        check_unit(self.budget.ledger, policy.protected_unit)
        if policy.epsilon is not None:
            self._check_epsilon(event, policy.epsilon, policy.delta)
        spent = self.budget.ledger.events
        check_unmasked_epsilon(spent, [event], policy)
        # Without a budget of its own, a client caps the epsilon that jobs can choose. Check that
        # cap here too, because jobs that were approved together may exceed it only in total.
        if self.client.config.deployed:
            own = read_client_policy(self.client.root.parent)
            check_coordinator_epsilon(spent, [event], own, policy.delta)

    def _check_epsilon(self, event: PrivacyEvent, epsilon: float, delta: float) -> None:
        ledger = self.budget.ledger
        check_protected(ledger, epsilon)
        before = compute_epsilon(ledger.events, delta)
        after = compute_epsilon((*ledger.events, event), delta)
        if after > epsilon:
            raise BudgetError(
                f"This release would raise $key from {before:.4g} to $value, exceeding the "
                f"client's privacy budget of {epsilon:g}.",
                key="epsilon",
                value=round(after, 4),
                hint=describe_remaining(ledger.events, [event], self.policy),
            )


def teacher_origin(client: Client) -> str:
    """Return an ID of the teacher's training run, so that its privacy cost is charged once."""
    if not client.config.deployed:
        return client.noise_key.stream("teacher", "origin").name if client.round else ""
    # The ID is random, and not a hash of the weights. Otherwise, a second training that gave equal
    # weights would be free, and the missing charge would reveal that they are equal.
    file = client.round_dir / RELEASES_DIR / "origin"
    paid = client.round_dir / TRAINING_FILE
    is_trained = is_file(client.round_dir / "teacher.json")
    if not is_trained and get_mechanism(client.policy).trains_teacher:
        return paid.read_text(encoding="utf-8") if is_file(paid) else secrets.token_hex(16)
    # The `paid` file lets an interrupted training resume for free. Move it away once the teacher is
    # finished and can release outputs, so that another training is charged again.
    if is_trained and is_file(paid):
        file.parent.mkdir(exist_ok=True)
        paid.replace(file)
    if not is_file(file):
        write_text(file, secrets.token_hex(16))
    return file.read_text(encoding="utf-8")


def _merge_events(first: PrivacyEvent, second: PrivacyEvent) -> PrivacyEvent:
    """Return a single event that upper-bounds the privacy cost of two training runs."""
    noise = min(as_gaussian(first).noise, as_gaussian(second).noise)
    return PrivacyEvent("gaussian", noise, first.count + second.count)
