"""The synthetic samples that a student with DP keeps, so that an update can replay its classes.

They were drawn from the generator, which the student's ε covers, so they reveal nothing more.
Without DP they could, and a saved student then has none.
"""

from pathlib import Path

from fedkd._utils.files import write_json
from fedkd._utils.model_records import read_record
from fedkd._utils.seeds import make_rng
from fedkd.data.samples import Samples
from fedkd.data.types.base import Inputs
from fedkd.data.types.storage import decode_inputs, encode_inputs
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.serialization import REPLAY_FILE

MAX_SAMPLES = 2000
MAX_CHARACTERS = 4_000_000  # Wide tables and embeddings keep fewer samples.
_NUM_MEASURED = 100


def run_samples(run: RunDirectory) -> Inputs | None:
    """Return the samples on which a run's student was distilled, and any that it replayed."""
    files = run.memory, run.public / "transfer.jsonl"
    return next((Samples.read(file).inputs for file in files if file.is_file()), None)


def write_replay_samples(run: RunDirectory, student: Path) -> None:
    """Give a student a random selection of its run's samples, unless it has them already."""
    if (student / REPLAY_FILE).is_file() or not (samples := run_samples(run)):
        return
    order = make_rng(0, "server", 0, "kept samples").permutation(len(samples))
    measured = samples[order[:_NUM_MEASURED]]
    count = MAX_CHARACTERS * len(measured) // len(str(encode_inputs(measured)))
    kept = samples[order[: min(max(count, 1), MAX_SAMPLES)]]
    write_json(student / REPLAY_FILE, encode_inputs(kept))


def read_replay_samples(student: Path) -> Inputs | None:
    """Return a saved student's samples, or None if it has none."""
    return read_record(student / REPLAY_FILE, decode_inputs)
