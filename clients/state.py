"""Carry a client's files and model from one step with ``keeps_state`` to the next.

Algorithms such as FD use this state to keep training a client's model across rounds. Such steps
must come in the schedule's order. A step's *digest* hashes the server's choices for it, and the
*history* chains the digests behind a state. The members of a secure sum compare their histories, so
that the server cannot single out a client through the inputs of an earlier step.

A step works on a copy of the last state, in its own directory ``steps/ROUND/NAME``, so that it can
start again after an interruption. One record names the latest step. Finding the state therefore
takes the same time in every round, however long the schedule is.
"""

import shutil
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path

from fedkd._utils.files import read_json, write_json
from fedkd._utils.remote_files import fetch
from fedkd.errors import PolicyError
from fedkd.federation.privacy.secure_aggregation.terms import NO_HISTORY, extend_history
from fedkd.federation.run_directory import MODEL_DIR, STEPS_DIR
from fedkd.federation.step import Step

from .client import Client

STATE_DIR = "state"
VALUES_FILE = "values.npy"  # It is written last, and so marks a finished step. Pruning empties it.
_LATEST_FILE = "latest.json"
_HISTORY_FILE = "history.json"


def step_dir(client: Client, step: Step) -> Path:
    """Return the directory with a step's request, result and state."""
    return fetch(client.folder.joinpath(STEPS_DIR, str(step.round), step.name))


def out_of_order_error(key: str, value: object) -> PolicyError:
    """Return the refusal of a request that needs what later steps have replaced or deleted."""
    return PolicyError(
        "This client has gone on to later steps, so it no longer serves the $key $value.",
        key=key,
        value=value,
        code="out_of_order",
        hint="Ask for the steps in the order in which the algorithm's `schedule` lists them.",
    )


@dataclass(frozen=True)
class _Latest:
    """The last step with state that the client has begun. It need not have finished.

    Attributes:
        position: Its index in the schedule, or -1 before the first step.
        folder: Its directory, relative to ``steps``.
        digest: The hash of all that the server chose for it.
        parent: The directory of the finished step whose state it inherits, or "".
        history: The chained digests of the steps that have led to that state.
    """

    position: int = -1
    folder: str = ""
    digest: str = ""
    parent: str = ""
    history: str = NO_HISTORY


@dataclass(frozen=True)
class StepState:
    """The state of a ``client`` as one ``step`` with ``keeps_state`` finds and leaves it."""

    client: Client
    step: Step

    @property
    def history(self) -> str:
        """The chained digests of the earlier steps whose state this step inherits."""
        file = step_dir(self.client, self.step) / _HISTORY_FILE
        if file.is_file():
            return str(read_json(file))
        _, history = self._last_finished(self._read_latest())
        return history

    def advance(self, digest: str, compute: Callable[[], None]) -> None:
        """Copy the last finished step's state, and call ``compute`` to take this step on it.

        Once the step has finished, its ``digest`` becomes part of the history.

        Raises:
            PolicyError: If a later step has begun.
        """
        step = self.step
        latest = self._read_latest()
        position = self.client.full_schedule.positions[step.name, step.round]
        if position < latest.position:
            raise out_of_order_error("step", step.name)
        parent, history = self._last_finished(latest)
        folder = step_dir(self.client, step)
        begun = _Latest(position, str(folder.relative_to(self._root)), digest, parent, history)
        write_json(self._root / _LATEST_FILE, asdict(begun))
        # Keep this step's history, because its secure sum may be resumed after later steps.
        if self.client.config.secure_aggregation:
            write_json(folder / _HISTORY_FILE, history)

        # Remove what an interrupted attempt has left behind.
        for leftover in (STATE_DIR, MODEL_DIR):
            shutil.rmtree(folder / leftover, ignore_errors=True)
        inherited = self._root / parent / STATE_DIR
        if parent:
            # A crash may have kept the previous step from making its model the current one.
            publish_model(self.client, fetch(self._root / parent))
        if parent and inherited.is_dir():  # Ray copies no empty directory.
            shutil.copytree(inherited, folder / STATE_DIR)
        (folder / STATE_DIR).mkdir(parents=True, exist_ok=True)
        compute()
        shutil.rmtree(inherited, ignore_errors=True)

    @property
    def _root(self) -> Path:
        return self.client.folder / STEPS_DIR

    def _read_latest(self) -> _Latest:
        file = fetch(self._root / _LATEST_FILE)
        return _Latest(**read_json(file)) if file.is_file() else _Latest()

    def _last_finished(self, latest: _Latest) -> tuple[str, str]:
        """Return the directory of the last finished step, or "", and the history including it."""
        if latest.folder and (fetch(self._root / latest.folder) / VALUES_FILE).is_file():
            return latest.folder, extend_history(latest.history, latest.digest)
        return latest.parent, latest.history


def publish_model(client: Client, folder: Path) -> None:
    """Make any model that the finished step in ``folder`` has saved the client's current one."""
    saved = folder / MODEL_DIR
    if saved.is_dir() and any(path.is_file() for path in saved.iterdir()):
        shutil.rmtree(client.folder / MODEL_DIR, ignore_errors=True)
        saved.rename(client.folder / MODEL_DIR)
