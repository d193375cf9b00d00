"""Delete the inputs, large sums and teachers of past rounds, so that disk use does not grow.

A client prunes when it is asked for a step. What it deletes follows from the schedule and from the
requests so far, and never from its data. It keeps all that its guarantees rest on:

- The hash of each input and request, so that another value is still refused.
- A mark for each finished step, so that no step runs twice or draws new noise.
- Its ledger, the cost of each teacher's training, and its stored noisy releases.

It also keeps its first teacher, with which results are compared, and the first student that it has
received. Its steps' predictions and small sums stay too, so that a server that has lost its own
directory can ask for them again. Deleting is idempotent, so the next request completes what a
crash has interrupted.
"""

import shutil

from fedkd._utils.files import clear_directory, read_json_or_none, write_json
from fedkd._utils.remote_files import call_on_driver, fetch
from fedkd._utils.shared_weights import discard_contents
from fedkd.federation.privacy.mechanisms.dp_sgd import PRIVACY_COST_FILE
from fedkd.federation.releases.steps import Sums
from fedkd.federation.run_directory import INPUTS_DIR, STEPS_DIR
from fedkd.federation.step import Input, Step

from .client import Client
from .received_inputs import first_student_dir
from .state import VALUES_FILE
from .teachers.retraining import DIGESTED_DIR

MAX_KEPT_VALUES = 10_000  # A step with more sums than this may be sending a model.
_PRUNED_FILE = "pruned.json"  # the first round whose inputs and results are still stored


def prune_before(client: Client, step: Step) -> None:
    """Delete what neither ``step`` nor any later step of the schedule reads."""
    _prune_teachers(client.at_round(client.round))
    record = fetch(client.folder / STEPS_DIR / _PRUNED_FILE)
    start = read_json_or_none(record) or 0
    if step.round <= start:
        return
    expiring = client.full_schedule.expiring
    expired = [item for index in range(start, step.round) for item in expiring.get(index, ())]
    inputs = {f"{INPUTS_DIR}/{i.round}/{i.name}" for i in expired if isinstance(i, Input)}
    inputs -= {first_student_dir(client)}
    results = {
        f"{STEPS_DIR}/{s.round}/{s.name}/{VALUES_FILE}"
        for s in expired
        if isinstance(s, Step) and isinstance(s.release, Sums)
        if s.release.num_values > MAX_KEPT_VALUES
    }
    # On another Ray node, this deletes the originals without fetching them.
    call_on_driver(discard_contents, client.folder, inputs | results)
    write_json(record, step.round)


def _prune_teachers(latest: Client) -> None:
    """Delete the teacher that a finished one has replaced, unless it is the first.

    This runs before every step, including each that trains a teacher, so no older one is left.
    """
    if not latest.round:
        return
    shutil.rmtree(latest.round_dir / DIGESTED_DIR, ignore_errors=True)
    previous = latest.at_round(latest.round - 1)
    if previous.round:
        clear_directory(previous.round_dir / "teacher", keep=[PRIVACY_COST_FILE])
        shutil.rmtree(previous.round_dir / "predictions", ignore_errors=True)
