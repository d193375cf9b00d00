"""Count the gradient steps behind each row of a comparison.

A *gradient step* is one update by an optimizer: a minibatch of AdamW or SGD, or an iteration of
L-BFGS. fedkd's training loops report their steps to the active :class:`StepCounter`, and a hook
reports those of any ``torch.optim`` optimizer, so that a plugin's own loop counts too. Training
that neither can see, such as a scikit-learn estimator's, makes the count :data:`UNKNOWN`.

Each unit of work, such as one request or one student, appends its count to the run's log under its
own name. Repeating the work after an interruption therefore counts nothing twice, and a cached
stage reports the count that it has stored.

A client's count depends on its private data, through its size and early stopping. It is thus in no
reply. Only a simulated client has a log, which it shares with the server as it does its disk.
"""

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from fedkd._utils.host_process import SharedChange
from fedkd._utils.json_lines import append_jsonl, read_jsonl
from fedkd._utils.remote_files import call_on_driver

LOG_FILE = "gradient_steps.jsonl"
UNKNOWN = math.nan  # Any sum with it is unknown too.
ALL_ROWS = ""  # stands for every row of the run's algorithm, but for no baseline
Party = Literal["clients", "server"]


@dataclass
class StepCounter:
    """The gradient steps of one unit of work.

    Attributes:
        total: The steps so far.
        save: Logs the total. Call it before writing a file that marks the work as finished,
            because a resumed run skips such work.
        has_torch_optimizer: Whether a ``torch.optim`` optimizer has taken any of the steps.
    """

    total: float = 0
    save: Callable[[], None] = lambda: None
    has_torch_optimizer: bool = False


_COUNTER: ContextVar[StepCounter | None] = ContextVar("step_counter", default=None)


def step_counter() -> StepCounter:
    """Return the counter of the current work, or a new one if nobody counts."""
    return _COUNTER.get() or StepCounter()


def count_steps(num_steps: float) -> None:
    """Add gradient steps, or :data:`UNKNOWN`, to the current work."""
    step_counter().total += num_steps


@contextmanager
def use_counter(counter: StepCounter) -> Iterator[None]:
    """Add a block's gradient steps to ``counter``, and save its total if the block succeeds."""
    with _OPTIMIZER_HOOK, _COUNTER.set(counter):
        yield
    counter.save()


@contextmanager
def log_steps(
    root: Path, party: Party, work: str, rows: Sequence[str] = (ALL_ROWS,)
) -> Iterator[None]:
    """Count the gradient steps of a block, apart from those of any such block within it.

    Args:
        root: The run directory.
        party: Who takes the steps.
        work: Names the block. It must be unique in the run, and the same after a restart.
        rows: The rows of the results that need this work.
    """

    def save() -> None:
        steps = None if math.isnan(counter.total) else counter.total
        record = {"party": party, "work": work, "rows": rows, "steps": steps}
        call_on_driver(append_jsonl, root / LOG_FILE, record)

    counter = StepCounter(save=save)
    with use_counter(counter):
        yield


def read_steps(
    root: Path, rows: Collection[str], without: Collection[str] = ()
) -> dict[str, float]:
    """Return the gradient steps of each party that has logged any work for one of ``rows``.

    Args:
        root: The run directory.
        rows: Names of rows, or :data:`ALL_ROWS`.
        without: The work to leave out, by the part of its name before the first slash.
    """
    parties: dict[str, dict[str, float]] = {}
    for record in read_jsonl(root / LOG_FILE):
        work = record["work"]
        if set(record["rows"]).isdisjoint(rows) or work.partition("/")[0] in without:
            continue
        counts = parties.setdefault(record["party"], {})
        if record["steps"] != 0:  # A repeated request finds its work finished, and logs 0.
            counts[work] = UNKNOWN if record["steps"] is None else record["steps"]
    return {party: sum(counts.values()) for party, counts in parties.items()}


def _watch_torch_optimizers() -> Callable[[], None]:
    from torch.optim.optimizer import (  # noqa: PLC0415  # slow to import
        register_optimizer_step_post_hook,
    )

    def on_step(*_: object) -> None:
        count_steps(1)
        step_counter().has_torch_optimizer = True

    return register_optimizer_step_post_hook(on_step).remove


_OPTIMIZER_HOOK = SharedChange(_watch_torch_optimizers)
