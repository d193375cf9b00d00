"""Wait a limited time for deployed clients that cannot reply, and explain clients' failures.

An *outage* means that a client is offline, has a full disk, cannot upload or has lost its process.
Unlike a refusal, it can pass. :mod:`server.requests` therefore repeats the request for a while. If
too few clients remain, the run stops so that it can resume when they return. If they stay away, the
job queue starts a *finishing* attempt, in which the run ends with its result so far.

:mod:`server.samples` replaces the absent clients of a sampled round.
"""

import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from itertools import islice
from operator import itemgetter

from fedkd._utils.disk import DISK_FULL
from fedkd._utils.files import read_json, write_json
from fedkd.errors import BudgetError, DeployError
from fedkd.federation.network import BODY_LIMIT, UPLOAD_FAILED
from fedkd.federation.protocol.messages import DISCLOSED_ERRORS, Failure
from fedkd.federation.run_directory import PRIVATE_LOG, RunDirectory
from fedkd.results.formatting import join_words

MAX_PAUSE_SECONDS = 15.0
# With these errors, a client rejects a request. With any other, it has tried and failed.
REFUSAL_ERRORS = tuple(error.__name__ for error in (*DISCLOSED_ERRORS, BudgetError))
_MAX_REASONS = 3
_MAX_REASON_LENGTH = 1000


def is_transient(failure: Failure) -> bool:
    """Return whether a client replied that it is out of space, cannot upload, or has crashed."""
    codes = (DISK_FULL, BODY_LIMIT, UPLOAD_FAILED, "process_died")
    return failure.code in codes or failure.key == "max_disk_mb"


class Patience:
    """Exponential backoff for repeating a request, with a deadline ``seconds`` from now."""

    def __init__(self, seconds: float) -> None:
        self._deadline = time.monotonic() + seconds
        self._pause = 0.5

    def wait(self) -> bool:
        """Sleep until the next repetition, or return False if the time is up."""
        remaining = self._deadline - time.monotonic()
        if remaining <= 0:
            return False
        self._pause = min(2 * self._pause, MAX_PAUSE_SECONDS)
        time.sleep(min(self._pause, remaining))
        return True


@dataclass
class Availability:
    """Tracks the clients of a deployed run that stayed silent or unable to reply.

    Attributes:
        clients: Names of the run's clients.
        minimum: With fewer available clients the run stops, to be resumed when they return. This
            includes stages that it could skip, such as a round, since skipping them is final.
        is_finishing: Whether a run that cannot go on ends with its result so far.
        waives_quorum: Whether a run that has no such result goes on with the clients that are left.
        has_ended: Whether an earlier attempt has ended the algorithm early. Until it has done so
            again, all clients count as offline, because some may have that attempt's student.
        away: The Flower nodes that are not waited for again until they have replied.
    """

    clients: Collection[str]
    minimum: int
    is_finishing: bool = False
    waives_quorum: bool = False
    has_ended: bool = False
    away: set[int] = field(default_factory=set)

    @classmethod
    def read(cls, folder: RunDirectory, clients: Collection[str]) -> Availability:
        """Return the terms of the current attempt, which the job queue has recorded."""
        attempt = read_json(folder.deployment)
        has_ended = attempt.get("has_ended", False)
        return cls(
            clients,
            minimum=0 if has_ended else attempt.get("min_available", 0),
            is_finishing=has_ended or attempt.get("min_available") == 0,
            waives_quorum=attempt.get("waives_quorum", False),
            has_ended=has_ended,
        )

    def end(self, folder: RunDirectory) -> None:
        """Record that the algorithm has ended early. Clients may still evaluate its student."""
        write_json(folder.deployment, read_json(folder.deployment) | {"has_ended": True})
        self.has_ended = False

    def wait(self, nodes: Collection[int], online: Callable[[], set[int]], seconds: float) -> None:
        """Give the nodes that have just gone offline some time to return, or note them as away."""
        patience = Patience(seconds)
        offline = set(nodes) - self.away
        while offline:
            offline -= online()
            if offline and not patience.wait():
                break
        self.away |= offline

    def require(self, nodes: Mapping[str, int]) -> None:
        """Raise ``DeployError`` if an outage leaves fewer than ``minimum`` clients.

        ``nodes`` maps client names, and the aliases used before discovery, to Flower node IDs.
        """
        present = {name: node for name, node in nodes.items() if node not in self.away}
        missing = [name for name in self.clients if name not in present]
        # A connected node without a name has refused the job, which is no outage.
        is_outage = len(set(present.values())) < len(self.clients)
        if is_outage and len(self.clients) - len(missing) < self.minimum:
            raise DeployError(
                f"The job needs {self.minimum} clients, but $value are offline or cannot reply.",
                value=missing,
                code="outage",
                hint="It continues when they return.",
            )


def failure_reasons(
    folder: RunDirectory, since: int = 0, *, only_exceptions: bool = False
) -> list[str]:
    """Summarize the clients' failures for the most recent kind of request that failed.

    This is for the terminal, since a simulated client's message may quote its data.
    The first ``since`` events are skipped, because they predate resuming the run.
    ``only_exceptions`` selects what simulated clients have raised, without refusals or outages.
    """
    events = islice(folder.records("events"), since, None)
    failures = [event for event in events if event["event"] == "unusable reply"]
    identify = itemgetter("client", "request", "reason")
    details = {identify(r): r["detail"] for r in folder.records(PRIVATE_LOG) if "detail" in r}
    if only_exceptions:
        failures = [
            e for e in failures if identify(e) in details and e["error"] not in REFUSAL_ERRORS
        ]
    kinds = [str(event["request"]).partition("/")[0] for event in failures]
    clients: dict[str, list[str]] = {}
    for event, kind in zip(failures, kinds, strict=True):
        if kind == kinds[-1]:
            reason = " ".join(str(details.get(identify(event), event["reason"])).split())
            clients.setdefault(reason[:_MAX_REASON_LENGTH], []).append(event["client"])
    return [
        f"{join_words(dict.fromkeys(names))}: {reason}"
        for reason, names in list(clients.items())[:_MAX_REASONS]
    ]
