"""Replace the absent clients of a deployed run's sampled rounds.

A sample that merely shrank would need a lower quorum, and would give each remaining client more
influence. It could also be empty. Other clients therefore take the place of the absent ones.

The journal stores who counted as absent for each sample, so that a resumed run draws the same
clients. A sample is *open* until they have finished a step, and may be drawn again until then.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from fedkd._utils.files import read_json, write_json
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice, QuorumError
from fedkd.federation.multi_round import sample_names
from fedkd.federation.run_directory import ROUNDS_DIR

from .context import AnyContext
from .protocol import discover_clients
from .steps.secure_protocol import checkpoint

_SAMPLES_DIR = f"{ROUNDS_DIR}/absent"


class SampleChangedError(Exception):
    """The open sample has other clients now, so the algorithm must be resumed from its journal."""


@dataclass
class ClientSamples:
    """The samples of clients that an algorithm has drawn in one attempt."""

    context: AnyContext
    _open: tuple[int, Sequence[str]] | None = field(default=None, init=False)  # round and clients

    def replace_absent(
        self, index: int, sampled: Sequence[str], names: Sequence[str], members: Collection[str]
    ) -> list[str]:
        """Return a sample of the same size, with as few absent clients as possible.

        Args:
            index: The round.
            sampled: The clients that were drawn.
            names: The clients that they were drawn from.
            members: The clients that can take part at all. Any other counts as absent.
        """
        context = self.context
        if not context.is_deployed:
            return list(sampled)
        self.close()
        stored = checkpoint(context.folder.root / _SAMPLES_DIR, str(index), self._find_absent)
        absent = {*stored, *(name for name in names if name not in members)}
        lacking = [name for name in sampled if name in absent]
        spare = [name for name in names if name not in sampled and name not in absent]
        substitutes = sample_names(spare, len(lacking), context.seed, index)
        replaced = lacking[: len(substitutes)]
        if replaced:
            text = f"Other sites were sampled in place of the absent {format_truncated(replaced)}."
            context.folder.warn(Notice(text, code="missing_replies", clients=replaced))
        chosen = {*sampled, *substitutes}.difference(replaced)
        clients = [name for name in names if name in chosen]
        self._open = index, clients
        return clients

    def close(self) -> None:
        """Keep the latest sample for good, because a finished step depends on it."""
        self._open = None

    def redraw(self) -> None:
        """After a failed step, raise ``SampleChangedError`` if other clients can take it."""
        if self._open is None:
            return
        context = self.context
        index, clients = self._open
        file = context.folder.root / _SAMPLES_DIR / f"{index}.json"
        earlier = set(read_json(file))
        absent = earlier | context.dispatcher.absent(context.clients)
        if (absent - earlier).isdisjoint(clients):
            return
        # The absent clients only ever grow, so an attempt redraws a limited number of times.
        if self._leaves_quorum(absent):
            write_json(file, sorted(absent))
            raise SampleChangedError
        file.unlink()  # Some may have returned by the next attempt.
        self.close()

    def _find_absent(self) -> list[str]:
        """Return the clients to replace. Without the job's quorum, the rounds must not go on."""
        context = self.context
        dispatcher = context.dispatcher
        dispatcher.wait_for_offline(context.clients)
        away = dispatcher.availability.away if dispatcher.availability else set()
        with suppress(QuorumError):  # The round's first step fails, unless it is already finished.
            # Only a reply shows that a client is back, and no step would ask it for one.
            if away & dispatcher.online_nodes():
                discover_clients(dispatcher, context.clients, 1, context.label_id)
            context.find_clients()
        absent = dispatcher.absent(context.clients)
        return sorted(absent) if self._leaves_quorum(absent) else []

    def _leaves_quorum(self, absent: set[str]) -> bool:
        return len(self.context.clients) - len(absent) >= self.context.quorum
