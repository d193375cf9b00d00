"""The server side of secure aggregation, which sums the clients' integer arrays.

Clients upload masked arrays, of which only the total can be unmasked, or *opened*. The *terms* of a
sum state its members, its tolerance for collusion and dropout, and its weights or noise. Uploading
noisy values spends privacy budget even if the sum then fails. Such a sum therefore waits for
*spare* clients, beyond the minimum that unmasking needs.

This module decides who takes part and when it is safe to upload. The cryptographic steps are in
:mod:`server.steps.secure_protocol`.
:mod:`fedkd.federation.privacy.secure_aggregation` has the protocol and its security argument.
"""

import shutil
from collections.abc import Collection, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

import numpy as np

from fedkd._utils.arrays import UInt32Array
from fedkd._utils.files import read_json, read_json_or_none, write_array, write_json
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice, QuorumError
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.secure_aggregation import masking
from fedkd.federation.privacy.secure_aggregation.terms import (
    MAX_MASKED_SIMULATION,
    Terms,
    max_spare_clients,
    plan_tolerance,
    session_name,
)
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.release import Release, RowRange
from fedkd.federation.releases.base import ArrayRelease
from fedkd.federation.releases.predictions import Masked, MaskedPredictions
from fedkd.federation.requests import STEP
from fedkd.federation.run_directory import RunDirectory

from ..release_store import PublicSet, ReleaseStore
from ..requests import Request, RequestDispatcher, require_quorum
from .secure_protocol import SecureProtocol, checkpoint, require_survivors

# Teachers' predictions on one of the public sets, or another sum without or with DP noise
SumKind = Literal["transfer", "test", "exact", "noisy"]
SUM_FILE = "sum.npy"
_OPENED_FILE = "opened.json"
_INDEX_FILE = "secure/first_sums.json"


@dataclass(frozen=True)
class MaskedStore(ReleaseStore):
    """Temporary storage for masked arrays, with one ``<client>/<start>.npy`` per chunk."""

    width: int
    kind: str = MaskedPredictions.kind

    def declaration(self, client: str) -> ArrayRelease:
        """Return the declaration of a uint32 array of shape (num_rows, width)."""
        return Masked(self.kind, width=self.width)

    def write(self, client: str, release: Release, row_range: RowRange) -> None:
        """Write one chunk of a client's masked array."""
        write_array(self.folder / client / f"{row_range[0]}.npy", release.arrays["masked"])

    def read_sum(self, clients: Collection[str], masks: list[masking.Mask]) -> UInt32Array:
        """Sum the clients' arrays modulo 2³², and apply the masks that cancel theirs."""
        total = np.zeros((len(self.public), self.width), np.uint32)
        for start, stop in self.chunks:
            rows = self.public.relative_slice((start, stop))
            for client in clients:
                total[rows] += np.load(self.folder / client / f"{start}.npy")
            total[rows] = masking.apply_masks(total[rows], start, masks)
        return total


@dataclass(frozen=True)
class SecureAggregationServer:
    """One secure aggregation. Steps are checkpointed, so that a restart keeps the same clients.

    Attributes:
        dispatcher: Sends the requests.
        public: The public set, whose chunks are the rows of the sum.
        members: Names of the clients to invite.
        settings: How each client computes its input.
        policy: The scenario's tolerance for collusion and dropout.
        quorum: Minimum number of clients in the sum.
        fields: Additional fields of the upload request, such as a projection.
        statistic: Name of the statistic to sum, or "" for predictions.
        num_spare: How many clients the sum must still be able to lose when the upload starts.
        is_noisy: Whether the job requires DP and the terms have distributed noise. Such a sum may
            have other clients than the job's other sums, since subtracting them exposes no record.
        allows_absentees: Whether the sum may lack clients of earlier sums, because every teacher
            has its own new DP noise.
    """

    dispatcher: RequestDispatcher
    public: PublicSet
    members: Collection[str]
    settings: Fields
    policy: PrivacyPolicy
    quorum: int
    fields: Fields = field(default_factory=dict)
    statistic: str = ""
    num_spare: int = 0
    is_noisy: bool = False
    allows_absentees: bool = False

    @property
    def terms(self) -> Terms:
        """The terms proposed to the clients. :meth:`run` can start over with fewer members."""
        return Terms(**checkpoint(self._folder, "terms", self._invite))

    def run(self, label_id: str, width: int) -> tuple[UInt32Array, list[str]]:
        """Return the sum modulo 2³², shape (num_rows, width), and the clients that it includes.

        Raises:
            QuorumError: If too few clients remain. Nothing can be unmasked then.
        """
        kind = self.statistic or MaskedPredictions.kind
        store = MaskedStore(self._folder / "masked", self.public, label_id, width, kind)
        if not (self._folder / _OPENED_FILE).is_file():
            record_unmasked(self._folder, self._aggregate(store))
        survivors = read_json(self._folder / _OPENED_FILE)["clients"]
        shutil.rmtree(store.folder, ignore_errors=True)
        return np.load(self._folder / SUM_FILE), survivors

    @property
    def _folder(self) -> Path:
        run = self.dispatcher.folder
        subject = self.statistic or self.public.name
        return run.root / "secure" / session_name(subject, self.public.id, run.round or 0)

    @property
    def _node_keys(self) -> Mapping[str, Path]:
        return {} if self.dispatcher.registry is None else self.dispatcher.registry.keys

    @property
    def _may_differ(self) -> bool:
        """Whether DP allows this sum to have other clients than the job's other sums."""
        return self.is_noisy or self.allows_absentees

    @cached_property
    def _requires_all(self) -> bool:
        """Whether every member must survive, because the job has already unmasked another sum."""
        return not self._may_differ and bool(first_sums(self.dispatcher.folder))

    @cached_property
    def _num_spare(self) -> int:
        """The number of spare clients to require.

        It is 0 once the job has unmasked a sum, because stopping would waste the budget spent on
        it.
        """
        return 0 if first_sums(self.dispatcher.folder) else self.num_spare

    def _invite(self) -> dict[str, Any]:
        terms = self._propose(self.members)
        minimum = terms.tolerance.min_survivors
        require_survivors("invitation", len(terms.members), minimum)
        if len(terms.members) < minimum + self._num_spare:
            raise _NoSpareError(terms.members, minimum + self._num_spare).for_user()
        return terms.model_dump()

    def _propose(self, members: Collection[str]) -> Terms:
        return Terms(
            session=self._folder.name,
            members=sorted(members),
            tolerance=plan_tolerance(self.policy, len(members), len(self._node_keys)),
            settings=dict(self.settings),
            masked=bool(self._node_keys) or len(self.members) <= MAX_MASKED_SIMULATION,
        )

    def _aggregate(self, store: MaskedStore) -> dict[str, Any]:
        folder = self.dispatcher.folder
        invited = self.terms.members
        protocol, ready = self._set_up()
        terms = protocol.terms
        survivors = checkpoint(
            self._folder, "uploaded", lambda: self._collect_arrays(protocol, store, ready)
        )
        masks = []
        if terms.masked:
            # In a noisy sum, a client that missed the upload may still confirm the survivors, in
            # place of a survivor that has gone silent. Without DP, every survivor must confirm.
            signers = ready if self.is_noisy else survivors
            min_signers = terms.tolerance.min_survivors if self._may_differ else len(survivors)
            masks = protocol.unmask(survivors, signers, min_signers)
        write_array(self._folder / SUM_FILE, store.read_sum(survivors, masks))
        dropped = sorted(set(invited) - set(survivors))
        summary = {"clients": survivors, "left_out": dropped, "masked": terms.masked}
        summary |= {"noisy": self.is_noisy, **asdict(terms.tolerance)}
        folder.log("events", {"event": "secure aggregation", "set": self.public.name, **summary})
        if dropped:
            names = format_truncated(dropped)
            message = f"The {self.statistic or self.public.name} sum lacks {names}."
            folder.warn(Notice(message, code="secagg_dropout", clients=dropped))
        return summary

    def _set_up(self) -> tuple[SecureProtocol, list[str]]:
        """Return the protocol and the clients that are ready to upload.

        If dropouts use up the spare clients, the rest start over, as a smaller sum needs fewer.
        """
        while True:
            terms = self.terms
            keys = self._node_keys
            protocol = SecureProtocol(self.dispatcher, self._folder, terms, keys, self._require)
            try:
                return protocol, protocol.set_up() if terms.masked else terms.members
            except _NoSpareError as error:
                count = len(error.clients)
                num_spare = max_spare_clients(self.policy, count, len(keys))
                if num_spare < self._num_spare or count == len(terms.members):
                    raise error.for_user() from None
                protocol.discard_setup()
                smaller = self._propose(error.clients).model_dump() | {"settings": terms.settings}
                write_json(self._folder / "terms.json", smaller)

    def _collect_arrays(
        self, protocol: SecureProtocol, store: MaskedStore, clients: list[str]
    ) -> list[str]:
        """Collect every chunk. A client that fails on any of them is excluded entirely."""
        public = self.public
        terms = protocol.terms.model_dump_json()
        for chunk in public.chunks:
            start, stop = chunk
            fields = {"terms": terms, "set": public.name, "transfer_id": public.id}
            requests = [
                Request(
                    client,
                    STEP,
                    f"masked/{protocol.terms.session}/{client}/{start}-{stop}",
                    {**self.fields, **fields, "start": start, "stop": stop},
                )
                for client in clients
            ]
            title = f"secure aggregation: {public.name} rows {start}–{stop}"
            self.dispatcher.request_chunk(store, chunk, requests, title)
            clients = [client for client in clients if chunk in store.received_chunks(client)]
        self._require_unmaskable(protocol, "upload", clients)
        # Noisy uploads have already spent budget, so their sum goes on below the quorum.
        if not protocol.terms.settings.get("noise_multiplier"):
            require_quorum("secure aggregation: upload", len(clients), self.quorum)
        return clients

    def _require(self, protocol: SecureProtocol, step: str, clients: Collection[str]) -> None:
        """Check that the sum can go on after a step before the upload."""
        self._require_unmaskable(protocol, step, clients)
        require_quorum(f"secure aggregation: {step}", len(clients), self.quorum)
        # Spare clients insure against faulty ones, so require one fewer for each faulty client that
        # has already been excluded.
        num_spare = max(0, self._num_spare - len(set(protocol.invalid_clients) - set(clients)))
        required = protocol.terms.tolerance.min_survivors + num_spare
        if len(clients) < required:
            raise _NoSpareError(list(clients), required)

    def _require_unmaskable(
        self, protocol: SecureProtocol, step: str, clients: Collection[str]
    ) -> None:
        terms = protocol.terms
        # Clients would refuse other survivors, so stop while the step can still be repeated.
        if self._requires_all:
            require_survivors(step, len(clients), len(terms.members))
        require_survivors(step, len(clients), terms.tolerance.min_survivors)


@dataclass
class _NoSpareError(Exception):
    """The ``clients`` could unmask their sum, but not if one more were to drop out."""

    clients: list[str]
    required: int

    def for_user(self) -> QuorumError:
        return QuorumError(
            f"Only $value of the required {self.required} clients are ready for secure "
            "aggregation, so one more failure could waste their privacy budgets. None was spent.",
            key="privacy.spare_clients",
            code="no_spare_client",
            value=len(self.clients),
            hint="Start the missing clients, or accept the risk with `privacy.spare_clients = 0`.",
        )


def unmasked_sums(folder: RunDirectory) -> Iterator[tuple[Path, dict[str, Any]]]:
    """Yield the directory and summary of each sum that a run, or its deployed job, has unmasked.

    This reads a file per sum. Code that runs in every step should use :func:`first_sums`, which
    reads an index.
    """
    for run in runs_of_job(folder):
        yield from _read_unmasked(run)


def first_sums(folder: RunDirectory) -> dict[SumKind, Path]:
    """Return the directory of the job's first unmasked sum of each kind, by seed and name."""
    sums: dict[SumKind, Path] = {}
    for run in runs_of_job(folder):
        for kind, name in _read_index(run).items():
            sums.setdefault(kind, run / "secure" / name)
    return sums


def record_unmasked(session: Path, summary: Mapping[str, Any]) -> None:
    """Mark the sum in the directory ``session`` as opened, and update its run's index."""
    run = session.parents[1]
    index = _read_index(run)
    kind = _kind_of(session, summary)
    index[kind] = min(session.name, index.get(kind, session.name))
    # A crash must leave no index rather than a stale one, which would hide this sum's members.
    (run / _INDEX_FILE).unlink(missing_ok=True)
    write_json(session / _OPENED_FILE, summary)
    write_json(run / _INDEX_FILE, index)


def _read_index(run: Path) -> dict[SumKind, str]:
    """Return the name of a run's first opened sum of each kind. Without an index, read them all."""
    index: dict[SumKind, str] = read_json_or_none(run / _INDEX_FILE) or {}
    if not index:
        for session, summary in _read_unmasked(run):
            index.setdefault(_kind_of(session, summary), session.name)
    return index


def _kind_of(session: Path, summary: Mapping[str, Any]) -> SumKind:
    if session.name.startswith("transfer-"):
        return "transfer"
    if session.name.startswith("test-"):
        return "test"
    return "noisy" if summary.get("noisy") else "exact"


def runs_of_job(folder: RunDirectory) -> list[Path]:
    """Return the seeds whose sums could be subtracted. Simulated seeds are independent."""
    return sorted(folder.root.parent.glob("*")) if folder.deployment.is_file() else [folder.root]


def _read_unmasked(run: Path) -> Iterator[tuple[Path, dict[str, Any]]]:
    for file in sorted(run.glob(f"secure/*/{_OPENED_FILE}")):
        yield file.parent, read_json(file)


def pin_clients(dispatcher: RequestDispatcher, sizes: Mapping[str, int]) -> dict[str, int]:
    """Return the clients' sizes as they were when the run's first sum began.

    Queries depend on the sizes and the noise that clients report, and cannot change once signed. A
    resumed run therefore plans with the same clients, and those that are now absent drop out.
    """
    folder = dispatcher.folder.root / "secure"
    file = folder / "clients.json"
    if not (file.is_file() and any(folder.glob("*/terms.json"))):
        reported = {"noise": dispatcher.noise_multipliers, "outgrown": dispatcher.outgrown}
        write_json(file, {"sizes": dict(sizes), **reported})
    pinned = read_json(file)
    dispatcher.noise_multipliers |= pinned["noise"]
    dispatcher.outgrown |= pinned.get("outgrown", {})
    return dict(pinned["sizes"])
