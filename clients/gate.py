"""The gate: everything that leaves a client passes here, under its policy and into its ledger."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace

import numpy as np
from flwr.app import RecordDict

from fedkd._flower.serde import content_bytes, encode_content
from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import file_lock
from fedkd.errors import BudgetError, PolicyError, expected
from fedkd.privacy import laplace_threshold
from fedkd.privacy.accountant import PrivacyEvent, epsilon_pld, epsilon_rdp, threshold_delta
from fedkd.privacy.budget import LOCK_FILE, Budget, open_budget
from fedkd.privacy.guarantee import UNPROTECTED, weakest_unit
from fedkd.privacy.keystream import NoiseStream
from fedkd.privacy.ledger import LedgerEntry, metrics_entry, release_entry
from fedkd.privacy.mechanisms import Mechanism, get_mechanism
from fedkd.privacy.near_duplicates import check_near_duplicates
from fedkd.privacy.policy import check_policy, permissive_policy, read_policy, require_local_texts
from fedkd.protocol.client_config import DELIVERED_DIR
from fedkd.protocol.encoding import describe_encoding, encode, prediction_mask
from fedkd.protocol.messages import (
    Fields,
    get_metric_names,
    metrics_content,
    parse_metrics,
    release_content,
)
from fedkd.protocol.receipts import attach_receipt
from fedkd.protocol.release import PrivacyCost, Release, RowRange
from fedkd.requests import REQUESTS, RequestKind
from fedkd.scenario.privacy import PrivacyPolicy

from .client import Client

_PROTECTED = ("probs", "bias")
_ROUNDING = 1e-9


@dataclass(frozen=True)
class Gate:
    """What stands between a client's handlers and the wire.

    Attributes:
        client: whose gate it is.
        policy: what the client allows. None where it has written none: then everything.
        budget: what has left so far, in this run and all others of the client.
    """

    client: Client
    policy: PrivacyPolicy | None
    budget: Budget

    def authorize(self, kind: RequestKind, fields: Fields) -> None:
        """Raise :class:`PolicyError` for a request that the policy forbids, before any work."""
        policy = self.policy
        if policy is None:
            return
        if kind not in policy.effective_requests:
            raise PolicyError(
                expected(
                    "request",
                    kind,
                    f"be one of {', '.join(policy.effective_requests)}",
                    "another scenario",
                )
            )
        check_policy(policy, self.client.num_teacher_samples)
        if kind in ("train", "codistill"):
            event = self._unpaid_training(get_mechanism(policy))
            if event is not None:
                self._check_budget(event)
        if REQUESTS[kind].spends_budget:
            rows = int(fields.get("start", 0)), int(fields.get("stop", 0))
            self._check_rows(rows, repeated=self._has_answered(fields))
            if (
                REQUESTS[kind].public_set == "transfer"
                and policy.max_near_duplicate_fraction is not None
            ):
                self._check_near_duplicates(policy)

    def release_reply(
        self, kind: RequestKind, reply: Release | RecordDict, fields: Fields
    ) -> RecordDict:
        """Apply the mechanism, check the budget, write the ledger, and return what may leave.

        Raises :class:`BudgetError` where the release would spend more than the cap, and
        :class:`PolicyError` for rows that were answered otherwise before.
        """
        request, name = str(fields.get("request_id", "")), self.client.config.name
        if isinstance(reply, Release):
            content, entry = self._let_out_release(reply, request)
            self._check_rows(reply.row_range, repeated=self.budget.ledger.has_released(entry))
        else:
            content = self._limit_figures(kind, reply)
            data = encode_content(content)
            entry = metrics_entry(name, request, kind, get_metric_names(content), data)
            entry = self.budget.tag_entry(entry)
        self._check_bytes(int(entry["wire_bytes"]))
        attach_receipt(content, self.budget.record(entry, self.client.sign_entry))
        return content

    def _let_out_release(self, release: Release, request: str) -> tuple[RecordDict, LedgerEntry]:
        """Return what crosses, and its entry; the same bytes for the same request cost once."""
        name = self.client.config.name
        self.budget.bind_dataset(self.client.folder / "private.jsonl")
        release = self._encode(
            self.apply_mechanism(release)
        )  # encoded last, so that it costs nothing
        draft = self.budget.tag_entry(release_entry(name, request, release, 0), release.origin)
        line = self.budget.ledger.find(draft)
        account = self._account(release, draft) if line is None else PrivacyCost.from_entry(line)
        release = replace(release, privacy_cost=account, epsilon_spent=account.epsilon_rdp)
        content = release_content(release, request)
        entry = release_entry(name, request, release, content_bytes(content))
        return content, self.budget.tag_entry(entry, release.origin)

    def apply_mechanism(self, release: Release) -> Release:
        """Return the release with the mechanism applied to its probabilities and bias vector."""
        mechanism = get_mechanism(self.policy or permissive_policy())
        if not mechanism.perturbs_predictions:
            return replace(
                release, origin=release.origin or _teacher_origin(self.client.last_trained)
            )
        self._check_repeats(release, mechanism)
        arrays, origin = dict(release.arrays), release.origin
        for name in _PROTECTED:
            if name in arrays:
                values = np.atleast_2d(np.asarray(arrays[name], np.float64))
                # Other rows, or the same ones under another setting, never meet the same noise.
                subject = (release.kind, name, release.transfer_id, release.row_range)
                purpose = repr((*subject, mechanism.parameters))
                key = self.client.noise_key.bind(values.tobytes())
                stream = key.stream(purpose, mechanism.name)
                origin += self.client.get_noise_origin(stream)
                changed = _protect(mechanism, values, stream).reshape(arrays[name].shape)
                arrays[name] = changed.astype(arrays[name].dtype)
        words = [release.mechanism] if release.mechanism != "none" else []
        made = "; ".join([*words, mechanism.name])
        return replace(release, arrays=arrays, mechanism=made, origin=origin)

    def _encode(self, release: Release) -> Release:
        """Return probabilities in the encoding that the client has agreed to."""
        if release.kind != "probabilities":
            return release
        encoding, top = self.client.config.encoding, self.client.config.top_k
        probs = np.asarray(release.arrays["probs"])
        words = describe_encoding(release.mechanism, encoding, top, probs.shape[1])
        return replace(release, arrays=encode(probs, encoding, top), mechanism=words)

    def _account(self, release: Release, draft: LedgerEntry) -> PrivacyCost:
        """Return what a new release costs; raise :class:`BudgetError` where that is too much.

        ``draft`` is its entry as far as it is known: the same noise on the same values costs once.
        """
        policy, repeated = self.policy, self.budget.ledger.has_released(draft)
        if release.privacy_cost.mechanism == laplace_threshold.NAME:
            return word_release_cost(release.privacy_cost, self._spent(), policy, repeated=repeated)
        if policy is None:
            return PrivacyCost()
        mechanism = get_mechanism(policy)
        if mechanism.unit is None:
            return PrivacyCost(mechanism.name, mechanism.parameters)
        name, parameters = mechanism.name, mechanism.parameters
        if release.privacy_cost.event is None:
            event = self._event(release, mechanism, repeated=repeated)
        else:  # a statistic with noise of its own
            name, parameters = release.privacy_cost.mechanism, dict(release.privacy_cost.parameters)
            event = None if repeated else PrivacyEvent.from_dict(release.privacy_cost.event)
        if event is not None:
            self._check_budget(event)
        cost = None if event is None else event.to_dict()
        unit = weakest_unit({*self.budget.ledger.units, mechanism.unit})
        if unit is None:  # something left without a guarantee before
            return PrivacyCost(name, parameters, event=cost)
        spent = (*self._spent(), *(() if event is None else (event,)))
        return PrivacyCost(
            name,
            parameters,
            unit,
            policy.delta,
            cost,
            _bounded(epsilon_rdp(spent, policy.delta)),
            epsilon_pld(spent, policy.delta),
        )

    def _event(
        self, release: Release, mechanism: Mechanism, *, repeated: bool
    ) -> PrivacyEvent | None:
        """Return what this release newly spends: nothing for bytes that have left before."""
        if not mechanism.spends_per_release:
            return self._unpaid_training(mechanism)
        if repeated:
            return None
        start, stop = release.row_range
        rows = 1 if release.kind == "statistic" else stop - start
        return mechanism.event(rows, len(self.client.config.class_names))

    def _unpaid_training(self, mechanism: Mechanism) -> PrivacyEvent | None:
        """Return what the teacher's training costs; None where that stands in the ledger already.

        A teacher of a later round was made from the one before. Where that has never answered,
        nobody has paid for it yet.
        """
        client, cost = self.client.last_trained, None
        while True:
            event = mechanism.training_event(client.teacher_setup)
            if event is None or self.budget.is_accounted(event, _teacher_origin(client)):
                return cost
            cost = event if cost is None else _join_events(cost, event)
            if not client.round:
                return cost
            client = client.at_round(client.round - 1)

    def _check_budget(self, event: PrivacyEvent) -> None:
        """Raise :class:`BudgetError` where an event would spend more than the policy's cap."""
        policy = self.policy
        if policy is None or policy.epsilon is None:
            return
        if UNPROTECTED in self.budget.ledger.units:
            raise BudgetError(
                expected(
                    "releases without a guarantee",
                    "some that left before",
                    f"be none under the client's cap of {policy.epsilon:g}",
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
                    f"be at most the client's cap of {policy.epsilon:g} ({before:.4g} is spent)",
                    "going on without this client",
                )
            )

    def _spent(self) -> tuple[PrivacyEvent, ...]:
        """Return everything spent before; a deployed client adds up all its runs."""
        return self.budget.ledger.events

    def _answered(self, release: Release) -> dict[RowRange, LedgerEntry]:
        """Return the blocks of a kind and a public set that this run has answered, and entries."""
        public_set = (self.budget.run, release.kind, release.transfer_id)
        return self.budget.ledger.chunks.get(public_set, {})

    def _check_repeats(self, release: Release, mechanism: Mechanism) -> None:
        """Refuse rows that have left in another block or under another mechanism."""
        start, stop = release.row_range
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
        answers = self.budget.ledger.chunks.items()
        return any(rows in blocks for (run, _, name), blocks in answers if (run, name) == asked)

    def _check_rows(self, row_range: RowRange, *, repeated: bool) -> None:
        """Raise :class:`PolicyError` where new rows would exceed ``max_queries``."""
        policy = self.policy
        if policy is None or policy.max_queries is None:
            return
        after = self.budget.ledger.samples_released + row_range[1] - row_range[0]
        if not repeated and after > policy.max_queries:
            raise PolicyError(
                expected(
                    "rows after this request",
                    after,
                    f"be at most max_queries={policy.max_queries}",
                    "fewer rows",
                )
            )

    def _check_bytes(self, size: int) -> None:
        policy = self.policy
        if policy is None or policy.max_bytes is None:
            return
        after = self.budget.ledger.bytes_sent + size
        if after > policy.max_bytes:
            raise PolicyError(
                expected("bytes after this reply", after, f"be at most {policy.max_bytes}", "less")
            )

    def _check_near_duplicates(self, policy: PrivacyPolicy) -> None:
        client = self.client
        require_local_texts(policy, delivered=client.config.public_dir == DELIVERED_DIR)
        # It imports scikit-learn.
        check_near_duplicates(policy, client.folder, client.public_texts("transfer"))

    def _limit_figures(self, kind: RequestKind, content: RecordDict) -> RecordDict:
        """Keep to the row count where a guarantee is given: epochs tell about the data."""
        policy = self.policy
        if kind != "train" or policy is None or get_mechanism(policy).unit is None:
            return content
        return metrics_content({"num_samples": parse_metrics(content)["num_samples"]})


@contextmanager
def open_gate(client: Client, fields: Fields) -> Iterator[Gate]:
    """Yield the gate of a client to one request at a time, over all runs that share its budget.

    Args:
        client: whose gate it is.
        fields: of the request; on real machines they name the newest entry of the client's ledger
            that the server has seen.
    Raises:
        PolicyError: the policy does not parse.
        LedgerError: the ledger was changed, or somebody has seen more than it holds.
    """
    with file_lock(client.root / LOCK_FILE):
        gate = get_gate(client)
        if "ledger_number" in fields:
            gate.budget.check_server(int(fields["ledger_number"]), str(fields["ledger_hash"]))
        yield gate


def get_gate(client: Client) -> Gate:
    """Return the gate of a client that answers a request at this moment."""
    return Gate(client, read_policy(client.folder), open_budget(client.root, client.run_name))


def _teacher_origin(client: Client) -> str:
    """Return the name of the noise in the teacher: one trained anew is another teacher."""
    if not client.tracks_noise_origins:
        return ""
    key = client.noise_key.bind(client.teacher_hash.encode())
    return client.get_noise_origin(key.stream("teacher", "origin"))


def _join_events(first: PrivacyEvent, second: PrivacyEvent) -> PrivacyEvent:
    """Return one event that costs no less than two trainings together."""
    noise, rate = min(first.noise, second.noise), max(first.rate, second.rate)
    return replace(first, noise=noise, rate=rate, count=first.count + second.count)


def _protect(mechanism: Mechanism, probs: Float64Array, stream: NoiseStream) -> Float64Array:
    """Return what leaves in place of probabilities (rows, labels), some of which have no answer.

    Those rows, of zeros, stay as they are, unless there is a guarantee: it covers which they are.
    """
    missing = ~prediction_mask(probs)
    if not missing.any():
        return mechanism.apply(probs, stream)
    protected = mechanism.apply(np.where(missing[:, None], 1 / probs.shape[1], probs), stream)
    return protected if mechanism.unit else np.where(missing[:, None], 0.0, protected)


def _bounded(epsilon: float) -> float | None:
    """Return epsilon, None where earlier lists of words have left nothing of delta."""
    return epsilon if math.isfinite(epsilon) else None


def word_release_cost(
    cost: PrivacyCost,
    previous_events: Iterable[PrivacyEvent],
    policy: PrivacyPolicy | None,
    *,
    repeated: bool,
) -> PrivacyCost:
    """Return the account of a list of released words (topic models), with its totals filled in.

    Args:
        cost: what the list says of itself: mechanism, parameters, unit and event.
        previous_events: everything the client has spent; other lists of words alone count here.
        policy: the client's policy, whose ``vocabulary_epsilon`` and ``delta`` cap all lists together.
        repeated: whether the same bytes have left before, which costs nothing more.
    Raises:
        BudgetError: all lists together would spend more than the policy allows.
    """
    event = PrivacyEvent.from_dict(dict(cost.event or {}))
    spent = [other for other in previous_events if other.name == event.name]
    spent += [] if repeated else [event]
    delta = threshold_delta(spent)
    epsilon = epsilon_rdp(spent, delta)
    if policy is not None and policy.vocabulary_epsilon is not None:
        for name, after, cap in (
            ("epsilon of all released words", epsilon, policy.vocabulary_epsilon),
            ("delta of all released words", delta, policy.delta),
        ):
            if after > cap * (1 + _ROUNDING):
                raise BudgetError(
                    expected(
                        name,
                        f"{after:.4g}",
                        f"be at most the client's cap of {cap:g}",
                        "going on without this client",
                    )
                )
    return replace(
        cost,
        delta=delta,
        event=None if repeated else cost.event,
        epsilon_rdp=epsilon,
        epsilon_pld=epsilon,
    )
