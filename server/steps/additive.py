"""Collect the sums or predictions of a step, plain or masked, and read them from the journal.

A step is *additive* if its releases can be summed over clients, which lets secure aggregation mask
them. ``federation.sum`` collects such a step once, into its directory in the run's journal, and
always reads the result from there. The returned ``Total`` has one ``Part`` per client, or a single
part for all clients under secure aggregation.

A resumed run reads every finished step again, so the journal must keep them all. Sums can be as
large as a model, however, so :class:`UnreadParts` keeps only their total wherever that suffices.
"""

import weakref
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array, FloatArray, GenericArray
from fedkd._utils.files import read_arrays, write_arrays
from fedkd._utils.spool import LazySequence
from fedkd.errors import ReleaseError
from fedkd.federation.privacy.secure_aggregation.fixed_point import fixed_point_scale
from fedkd.federation.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.federation.privacy.secure_aggregation.terms import session_name
from fedkd.federation.protocol.encoding import as_received
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.releases.statistic import Query
from fedkd.federation.releases.steps import (
    EncodedSums,
    Predictions,
    Sums,
)
from fedkd.federation.requests import STEP
from fedkd.federation.run_directory import SECURE_DIR
from fedkd.federation.server_view import Part, Total
from fedkd.federation.step import Step

from ..context import RunContext
from ..protocol import accept_metrics, collect_chunks
from ..requests import Request
from .prediction_store import PredictionStore, store_aggregate
from .secure_sums import SUM_FILE, SecureAggregationServer
from .statistic_collector import collect

_SUMS_FILE = "sums.npz"
_STDDEV = "_stddev"
_PART_STDDEVS = "_part_stddevs"


@dataclass
class UnreadParts:
    """The stored sums whose single parts the algorithm has not read.

    Once the algorithm has dropped such a ``Total``, it is known to use only the sum. A resumed run
    makes the same calls, so the journal can replace the clients' parts by that sum.
    """

    # By file, a weak reference to the function that reads the parts
    _readers: dict[Path, weakref.ref[Callable[[int], Part]]] = field(default_factory=dict)
    _seen: set[Path] = field(default_factory=set)

    def add(self, file: Path, read: Callable[[int], Part]) -> None:
        """Watch a step's parts. Those of a step that the algorithm asks for again are kept."""
        if file in self._seen:
            self.keep(file)
        else:
            self._seen.add(file)
            self._readers[file] = weakref.ref(read)

    def keep(self, file: Path) -> None:
        """Note that the algorithm needs a step's parts."""
        self._readers.pop(file, None)

    def merge(self) -> None:
        """Replace the parts that can no longer be read by one row with their sum."""
        for file in [file for file, reader in self._readers.items() if reader() is None]:
            del self._readers[file]
            stored = read_arrays(file)
            stddev = stored.pop(_STDDEV)
            merged = {name: _add_rows(rows)[None] for name, rows in stored.items()}
            write_arrays(file, {**merged, _STDDEV: stddev})


def _add_rows(rows: GenericArray) -> Float64Array:
    """Add along the first axis in order, as ``Total`` does. ``np.sum`` can round differently."""
    return np.asarray(sum(rows, 0.0))


@dataclass(frozen=True)
class AdditiveStep:
    """A step with ``Sums``, ``Predictions`` or no release.

    Attributes:
        context: The run, with the step's quorum.
        step: The step.
        folder: Its directory in the journal.
        num_classes: The number of classes.
        budget_share: The fraction of the DP budget that noisy sums spend.
        is_secure: Whether the releases are masked.
        num_samples: The size of all members together, which bounds a masked sum.
    """

    context: RunContext
    step: Step
    folder: Path
    num_classes: int
    budget_share: float
    is_secure: bool
    num_samples: int

    def collect(self, ready: dict[str, int], fields: Fields, terms: Fields) -> list[str]:
        """Request the step, store the releases, and return the clients that delivered them.

        Args:
            ready: The size of each client that has the step's inputs.
            fields: The fields of the request.
            terms: What the members of a secure sum sign.
        """
        context = self.context
        step = self.step
        if isinstance(step.release, Sums):
            return self._collect_sums(ready, fields, terms)
        fields = {**fields, "transfer_id": context.transfer.id}
        requests = [
            Request(client, STEP, f"{step.name}/{client}", fields, step=step) for client in ready
        ]
        if step.release is None:
            return context.dispatcher.send(requests, accept_metrics, step.name)
        store = self._prediction_store()
        if not self.is_secure:
            collect_chunks(context.dispatcher, store, requests, step.name)
            return [client for client in ready if not store.missing_chunks(client)]
        privacy = context.plan.privacy
        server = SecureAggregationServer(
            context.dispatcher, store.public, list(ready), terms, privacy, context.quorum, fields
        )
        width = store.num_classes
        total, survivors = server.run(store.label_id, width + self._has_summary)
        unit = fixed_point_scale(len(server.terms.members), "uniform")
        store_aggregate(store, (total[:, :width] / (unit * len(survivors))).astype(np.float32))
        if self._has_summary:
            write_arrays(self.folder / _SUMS_FILE, {"summary": total[:1, width] / unit})
        return survivors

    def delete_secure_sum(self) -> None:
        """Delete the raw result of a finished step's secure sum, which the journal has decoded."""
        session = session_name(self.step.name, self.context.transfer.id, self.step.round)
        (self.context.folder.root / SECURE_DIR / session / SUM_FILE).unlink(missing_ok=True)

    def read(self, clients: tuple[str, ...], unread: UnreadParts) -> Total:
        """Return the stored total of the clients that completed the step."""
        step = self.step
        if not (clients and step.release):
            return Total(clients)
        groups = {AGGREGATE_NAME: clients} if self.is_secure else {c: (c,) for c in clients}
        if isinstance(step.release, Sums):
            return self._read_sums(clients, list(groups.values()), unread)
        predictions = self._prediction_store().load_predictions(dict.fromkeys(groups, 1))

        def read(position: int) -> Part:
            group = groups[predictions.clients[position]]
            mean = predictions.read(position, slice(0, step.num_queries)).astype(np.float64)
            if predictions.mask is not None:
                mean[~predictions.mask[position]] = 0
            arrays = {"probs": len(group) * mean}
            if self._has_summary:
                arrays["summary"] = read_arrays(self.folder / _SUMS_FILE)["summary"].astype(float)
            return Part(group, arrays)

        def encode(probs: Float64Array) -> FloatArray:
            release = self.context.plan.release  # Topic plans have none, and never call this.
            return as_received(
                probs, encoding=release.encoding, top_k=release.top_k, is_masked=self.is_secure
            )

        return Total(clients, LazySequence(read, range(len(groups))), encode=encode)

    def _read_sums(
        self, clients: tuple[str, ...], groups: list[tuple[str, ...]], unread: UnreadParts
    ) -> Total:
        """Return the total of ``Sums``, whose parts tell ``unread`` when they are accessed."""
        file = self.folder / _SUMS_FILE
        stored = read_arrays(file)
        stddev = float(stored.pop(_STDDEV))
        num_rows = len(next(iter(stored.values())))
        stddevs = stored.pop(_PART_STDDEVS, np.full(num_rows, stddev / num_rows**0.5))

        def read(row: int) -> Part:
            if num_rows < len(groups):
                message = "A later round has merged the parts of the step $value into their sum."
                hint = "Keep the step's first `Total`, or declare the step with `individual=True`."
                raise ReleaseError(message, value=self.step.name, code="pruned", hint=hint)
            unread.keep(file)
            arrays = {name: rows[row] for name, rows in stored.items()}
            return Part(groups[row], arrays, float(stddevs[row]))

        if num_rows > 1 and not self.step.individual:
            unread.add(file, read)
        total = Total(clients, LazySequence(read, range(len(groups))), stddev)
        # Fill the cached property, which would otherwise read the parts.
        vars(total)["arrays"] = {name: _add_rows(rows) for name, rows in stored.items()}
        return total

    def _collect_sums(self, sizes: dict[str, int], fields: Fields, terms: Fields) -> list[str]:
        step = self.step
        sums = step.release
        assert isinstance(sums, Sums)
        precision = sums.masked_precision(self.num_samples, step.name) if self.is_secure else None
        encoded = EncodedSums(name=step.name, sums=sums, masked_precision=precision)
        if precision:
            terms = {**terms, "precision": precision}
        total = collect(
            self.context,
            encoded,
            Query(self.num_classes, (), fields),
            sizes,
            budget_share=self.budget_share,
            with_parts=True,
            given=terms,
        )
        parts = [encoded.decode(arrays) for arrays in total.parts.values() or [total.arrays]]
        # Masks hid the individual replies, so the step's check can only run on their total.
        if self.is_secure and sums.check:
            sums.check(parts[0], total.num_samples, len(total.clients))
        stacked = {name: np.stack([part[name] for part in parts]) for name in sums.shapes}
        stacked[_PART_STDDEVS] = np.array(total.part_stddevs or [total.stddev]) / encoded.scale
        stddev = np.array(total.stddev / encoded.scale)
        write_arrays(self.folder / _SUMS_FILE, {**stacked, _STDDEV: stddev})
        return total.clients

    @property
    def _has_summary(self) -> bool:
        """Whether masked predictions have a last column with the clients' ``summarize``."""
        release = self.step.release
        return self.is_secure and isinstance(release, Predictions) and bool(release.summarize)

    def _prediction_store(self) -> PredictionStore:
        step = self.step
        assert isinstance(step.release, Predictions)
        context = self.context
        rows = step.release.rows
        public = replace(context.transfer, name=step.name, query_range=(rows.start, rows.stop))
        folder = self.folder / "predictions"
        return PredictionStore(
            folder, public, context.label_id, step.release.width or self.num_classes
        )
