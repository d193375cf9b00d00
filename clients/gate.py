"""The gate: everything that leaves a party passes here, under its policy and into its ledger."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace

import numpy as np
from flwr.app import RecordDict

from fedkd._flower.serde import content_bytes, encode_content
from fedkd.arrays import Float64Array
from fedkd.errors import BudgetError, PolicyError, expected
from fedkd.files import locked
from fedkd.privacy import laplace_threshold
from fedkd.privacy.accountant import Event, delta_of, epsilon_pld, epsilon_rdp
from fedkd.privacy.budget import LOCK, Budget, open_budget
from fedkd.privacy.guarantee import NOBODY, weakest_unit
from fedkd.privacy.keystream import Stream
from fedkd.privacy.ledger import LedgerEntry, figures_entry, release_entry
from fedkd.privacy.mechanisms import Mechanism, mechanism_of
from fedkd.privacy.near_duplicates import check_near_duplicates
from fedkd.privacy.policy import check_policy, open_policy, read_policy, require_own_texts
from fedkd.protocol.encoding import answered_rows, describe_encoding, encode
from fedkd.protocol.messages import (
    Fields,
    figure_names,
    metrics_content,
    metrics_figures,
    release_content,
)
from fedkd.protocol.party_config import DELIVERED
from fedkd.protocol.receipts import attach_receipt
from fedkd.protocol.release import Account, Release, RowRange
from fedkd.requests import REQUESTS, RequestKind
from fedkd.scenario.privacy import PrivacyPolicy

from .party import Party

_PROTECTED = ("probs", "bias")
_ROUNDING = 1e-9


@dataclass(frozen=True)
class Gate:
    """What stands between a party's handlers and the wire.

    Attributes:
        party: whose gate it is.
        policy: what the party allows. None where it has written none: then everything.
        budget: what has left so far, in this run and all others of the party.
    """

    party: Party
    policy: PrivacyPolicy | None
    budget: Budget

    def admit(self, kind: RequestKind, fields: Fields) -> None:
        """Raise :class:`PolicyError` for a request that the policy forbids, before any work."""
        policy = self.policy
        if policy is None:
            return
        if kind not in policy.allowed_requests:
            raise PolicyError(
                expected(
                    "request",
                    kind,
                    f"be one of {', '.join(policy.allowed_requests)}",
                    "another scenario",
                )
            )
        check_policy(policy, self.party.teacher_rows)
        if kind in ("train", "digest"):
            event = self._unpaid_training(mechanism_of(policy))
            if event is not None:
                self._check_budget(event)
        if REQUESTS[kind].spends_budget:
            rows = int(fields.get("start", 0)), int(fields.get("stop", 0))
            self._check_rows(rows, repeated=self._has_answered(fields))
            if REQUESTS[kind].public_set == "transfer" and policy.near_duplicates is not None:
                self._check_near_duplicates(policy)

    def let_out(self, kind: RequestKind, reply: Release | RecordDict, fields: Fields) -> RecordDict:
        """Apply the mechanism, check the budget, write the ledger, and return what may leave.

        Raises :class:`BudgetError` where the release would spend more than the cap, and
        :class:`PolicyError` for rows that were answered otherwise before.
        """
        request, name = str(fields.get("request_id", "")), self.party.config.name
        if isinstance(reply, Release):
            content, entry = self._let_out_release(reply, request)
            self._check_rows(reply.rows, repeated=self.budget.ledger.has_released(entry))
        else:
            content = self._limit_figures(kind, reply)
            data = encode_content(content)
            entry = figures_entry(name, request, kind, figure_names(content), data)
            entry = self.budget.place(entry)
        self._check_bytes(int(entry["wire_bytes"]))
        attach_receipt(content, self.budget.record(entry, self.party.sign_entry))
        return content

    def _let_out_release(self, release: Release, request: str) -> tuple[RecordDict, LedgerEntry]:
        """Return what crosses, and its entry; the same bytes for the same request cost once."""
        name = self.party.config.name
        self.budget.check_rows(self.party.folder / "private.jsonl")
        release = self._encode(self.protect(release))  # encoded last, so that it costs nothing
        draft = self.budget.place(release_entry(name, request, release, 0), release.origin)
        line = self.budget.ledger.find(draft)
        account = self._account(release, draft) if line is None else Account.of(line)
        release = replace(release, account=account, epsilon_spent=account.epsilon_rdp)
        content = release_content(release, request)
        entry = release_entry(name, request, release, content_bytes(content))
        return content, self.budget.place(entry, release.origin)

    def protect(self, release: Release) -> Release:
        """Return the release with the mechanism applied to its probabilities and bias vector."""
        mechanism = mechanism_of(self.policy or open_policy())
        if not mechanism.changes_answers:
            return replace(release, origin=release.origin or _teacher_origin(self.party.trained))
        self._check_repeats(release, mechanism)
        arrays, origin = dict(release.arrays), release.origin
        for name in _PROTECTED:
            if name in arrays:
                values = np.atleast_2d(np.asarray(arrays[name], np.float64))
                # Other rows, or the same ones under another setting, never meet the same noise.
                subject = (release.kind, name, release.transfer_id, release.rows)
                purpose = repr((*subject, mechanism.parameters))
                key = self.party.noise_key.tied_to(values.tobytes())
                stream = key.stream(purpose, mechanism.name)
                origin += self.party.origin_of(stream)
                changed = _protect(mechanism, values, stream).reshape(arrays[name].shape)
                arrays[name] = changed.astype(arrays[name].dtype)
        words = [release.mechanism] if release.mechanism != "none" else []
        made = "; ".join([*words, mechanism.name])
        return replace(release, arrays=arrays, mechanism=made, origin=origin)

    def _encode(self, release: Release) -> Release:
        """Return probabilities in the encoding that the party has agreed to."""
        if release.kind != "probabilities":
            return release
        encoding, top = self.party.config.encoding, self.party.config.top
        probs = np.asarray(release.arrays["probs"])
        words = describe_encoding(release.mechanism, encoding, top, probs.shape[1])
        return replace(release, arrays=encode(probs, encoding, top), mechanism=words)

    def _account(self, release: Release, draft: LedgerEntry) -> Account:
        """Return what a new release costs; raise :class:`BudgetError` where that is too much.

        ``draft`` is its entry as far as it is known: the same noise on the same values costs once.
        """
        policy, repeated = self.policy, self.budget.ledger.has_released(draft)
        if release.account.mechanism == laplace_threshold.NAME:
            return account_of_words(release.account, self._spent(), policy, repeated=repeated)
        if policy is None:
            return Account()
        mechanism = mechanism_of(policy)
        if mechanism.unit is None:
            return Account(mechanism.name, mechanism.parameters)
        name, parameters = mechanism.name, mechanism.parameters
        if release.account.event is None:
            event = self._event(release, mechanism, repeated=repeated)
        else:  # a statistic with noise of its own
            name, parameters = release.account.mechanism, dict(release.account.parameters)
            event = None if repeated else Event.of(release.account.event)
        if event is not None:
            self._check_budget(event)
        cost = None if event is None else event.values()
        unit = weakest_unit({*self.budget.ledger.units, mechanism.unit})
        if unit is None:  # something left without a guarantee before
            return Account(name, parameters, event=cost)
        spent = (*self._spent(), *(() if event is None else (event,)))
        return Account(
            name,
            parameters,
            unit,
            policy.delta,
            cost,
            _bounded(epsilon_rdp(spent, policy.delta)),
            epsilon_pld(spent, policy.delta),
        )

    def _event(self, release: Release, mechanism: Mechanism, *, repeated: bool) -> Event | None:
        """Return what this release newly spends: nothing for bytes that have left before."""
        if not mechanism.per_release:
            return self._unpaid_training(mechanism)
        if repeated:
            return None
        start, stop = release.rows
        rows = 1 if release.kind == "statistic" else stop - start
        return mechanism.event(rows, len(self.party.config.labels))

    def _unpaid_training(self, mechanism: Mechanism) -> Event | None:
        """Return what the teacher's training costs; None where that stands in the ledger already.

        A teacher of a later round was made from the one before. Where that has never answered,
        nobody has paid for it yet.
        """
        party, cost = self.party.trained, None
        while True:
            event = mechanism.training_event(party.teacher_setup)
            if event is None or self.budget.has_paid(event, _teacher_origin(party)):
                return cost
            cost = event if cost is None else _join_events(cost, event)
            if not party.round:
                return cost
            party = party.at_round(party.round - 1)

    def _check_budget(self, event: Event) -> None:
        """Raise :class:`BudgetError` where an event would spend more than the policy's cap."""
        policy = self.policy
        if policy is None or policy.epsilon is None:
            return
        if NOBODY in self.budget.ledger.units:
            raise BudgetError(
                expected(
                    "releases without a guarantee",
                    "some that left before",
                    f"be none under the party's cap of {policy.epsilon:g}",
                    "other rows after `fedkd deploy new-budget`, or a policy without epsilon",
                )
            )
        before = epsilon_rdp(self._spent(), policy.delta)
        after = epsilon_rdp((*self._spent(), event), policy.delta)
        if after > policy.epsilon:
            raise BudgetError(
                expected(
                    "epsilon after this release",
                    round(after, 4),
                    f"be at most the party's cap of {policy.epsilon:g} ({before:.4g} is spent)",
                    "going on without this party",
                )
            )

    def _spent(self) -> tuple[Event, ...]:
        """Return everything spent before; a deployed party adds up all its runs."""
        return self.budget.ledger.events

    def _answered(self, release: Release) -> dict[RowRange, LedgerEntry]:
        """Return the blocks of a kind and a public set that this run has answered, and entries."""
        public_set = (self.budget.run, release.kind, release.transfer_id)
        return self.budget.ledger.blocks.get(public_set, {})

    def _check_repeats(self, release: Release, mechanism: Mechanism) -> None:
        """Refuse rows that have left in another block or under another mechanism."""
        start, stop = release.rows
        current = ((start, stop), mechanism.name, mechanism.parameters)
        for (first, last), entry in self._answered(release).items():
            earlier = ((first, last), entry["mechanism"], entry["parameters"])
            if first < stop and start < last and earlier != current:
                raise PolicyError(
                    expected(
                        "rows",
                        (start, stop),
                        "be asked once, or again exactly as before",
                        f"the rows and mechanism of {entry['request']!r}",
                    )
                )

    def _has_answered(self, fields: Fields) -> bool:
        """Whether this run has answered the rows of a request before, by whichever teacher."""
        asked = self.budget.run, str(fields.get("transfer_id"))
        rows = int(fields.get("start", 0)), int(fields.get("stop", 0))
        answers = self.budget.ledger.blocks.items()
        return any(rows in blocks for (run, _, name), blocks in answers if (run, name) == asked)

    def _check_rows(self, rows: RowRange, *, repeated: bool) -> None:
        """Raise :class:`PolicyError` where new rows would exceed ``most_rows``."""
        policy = self.policy
        if policy is None or policy.most_rows is None:
            return
        after = self.budget.ledger.rows_out + rows[1] - rows[0]
        if not repeated and after > policy.most_rows:
            raise PolicyError(
                expected(
                    "rows after this request",
                    after,
                    f"be at most most_rows={policy.most_rows}",
                    "fewer rows",
                )
            )

    def _check_bytes(self, size: int) -> None:
        policy = self.policy
        if policy is None or policy.most_bytes is None:
            return
        after = self.budget.ledger.bytes_out + size
        if after > policy.most_bytes:
            raise PolicyError(
                expected("bytes after this reply", after, f"be at most {policy.most_bytes}", "less")
            )

    def _check_near_duplicates(self, policy: PrivacyPolicy) -> None:
        party = self.party
        require_own_texts(policy, delivered=party.config.public == DELIVERED)
        # It imports scikit-learn.
        check_near_duplicates(policy, party.folder, party.public_texts("transfer"))

    def _limit_figures(self, kind: RequestKind, content: RecordDict) -> RecordDict:
        """Keep to the row count where a guarantee is given: epochs tell about the data."""
        policy = self.policy
        if kind != "train" or policy is None or mechanism_of(policy).unit is None:
            return content
        return metrics_content({"rows": metrics_figures(content)["rows"]})


@contextmanager
def open_gate(party: Party, fields: Fields) -> Iterator[Gate]:
    """Yield the gate of a party to one request at a time, over all runs that share its budget.

    Args:
        party: whose gate it is.
        fields: of the request; on real machines they name the newest entry of the party's ledger
            that the server has seen.
    Raises:
        PolicyError: the policy does not parse.
        LedgerError: the ledger was changed, or somebody has seen more than it holds.
    """
    with locked(party.root / LOCK):
        gate = gate_of(party)
        if "ledger_number" in fields:
            gate.budget.check_server(int(fields["ledger_number"]), str(fields["ledger_hash"]))
        yield gate


def gate_of(party: Party) -> Gate:
    """Return the gate of a party that answers a request at this moment."""
    return Gate(party, read_policy(party.folder), open_budget(party.root, party.run))


def _teacher_origin(party: Party) -> str:
    """Return the name of the noise in the teacher: one trained anew is another teacher."""
    if not party.names_origins:
        return ""
    key = party.noise_key.tied_to(party.teacher_digest.encode())
    return party.origin_of(key.stream("teacher", "origin"))


def _join_events(first: Event, second: Event) -> Event:
    """Return one event that costs no less than two trainings together."""
    noise, rate = min(first.noise, second.noise), max(first.rate, second.rate)
    return replace(first, noise=noise, rate=rate, count=first.count + second.count)


def _protect(mechanism: Mechanism, probs: Float64Array, stream: Stream) -> Float64Array:
    """Return what leaves in place of probabilities (rows, labels), some of which have no answer.

    Those rows, of zeros, stay as they are, unless there is a guarantee: it covers which they are.
    """
    missing = ~answered_rows(probs)
    if not missing.any():
        return mechanism.apply(probs, stream)
    protected = mechanism.apply(np.where(missing[:, None], 1 / probs.shape[1], probs), stream)
    return protected if mechanism.unit else np.where(missing[:, None], 0.0, protected)


def _bounded(epsilon: float) -> float | None:
    """Return epsilon, None where earlier lists of words have left nothing of delta."""
    return epsilon if math.isfinite(epsilon) else None


def account_of_words(
    cost: Account, before: Iterable[Event], policy: PrivacyPolicy | None, *, repeated: bool
) -> Account:
    """Return the account of a list of released words (topic models), with its totals filled in.

    Args:
        cost: what the list says of itself: mechanism, parameters, unit and event.
        before: everything the party has spent; other lists of words alone count here.
        policy: the party's policy, whose ``words_epsilon`` and ``delta`` cap all lists together.
        repeated: whether the same bytes have left before, which costs nothing more.
    Raises:
        BudgetError: all lists together would spend more than the policy allows.
    """
    event = Event.of(dict(cost.event or {}))
    spent = [other for other in before if other.name == event.name]
    spent += [] if repeated else [event]
    delta = delta_of(spent)
    epsilon = epsilon_rdp(spent, delta)
    if policy is not None and policy.words_epsilon is not None:
        for name, after, cap in (
            ("epsilon of all released words", epsilon, policy.words_epsilon),
            ("delta of all released words", delta, policy.delta),
        ):
            if after > cap * (1 + _ROUNDING):
                raise BudgetError(
                    expected(
                        name,
                        f"{after:.4g}",
                        f"be at most the party's cap of {cap:g}",
                        "going on without this party",
                    )
                )
    return replace(
        cost,
        delta=delta,
        event=None if repeated else cost.event,
        epsilon_rdp=epsilon,
        epsilon_pld=epsilon,
    )
