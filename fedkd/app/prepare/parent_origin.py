"""Find the run from which a student was saved. The copy itself says nothing about any sample."""

import filecmp
from contextlib import suppress
from pathlib import Path

import numpy as np

from fedkd._utils.files import read_json_or_none
from fedkd.calibration.scaling import CALIBRATION_FILE
from fedkd.data.samples import Samples
from fedkd.errors import FedkdError
from fedkd.federation.run_directory import DONE_FILE, RunDirectory
from fedkd.models.serialization import METADATA_FILE, WEIGHTS_FILE

NUM_PROBES = 32


def find_origin(student: Path, output_dir: Path) -> RunDirectory | None:
    """Return a finished simulation in ``output_dir`` that has trained this very model, if any.

    A copy that has since been calibrated has learned from further samples, so it has no such run.
    """
    description = _describe(student)
    for done in sorted(output_dir.glob(f"[!.]*/*/[0-9]*/{DONE_FILE}")):
        run = RunDirectory(done.parent)
        with suppress(FedkdError, OSError):  # It may be damaged, or another user's.
            file = next(iter(sorted(run.clients.glob("*/private.jsonl"))), None)
            for other in sorted(run.students.iterdir()) if file else ():
                if file and _describe(other) == description and _is_same(student, other, file):
                    return run
    return None


def _describe(student: Path) -> tuple[object, ...]:
    """Return what tells most students apart without loading them."""
    metadata = read_json_or_none(student / METADATA_FILE) or {}
    calibration = read_json_or_none(student / CALIBRATION_FILE)
    return metadata.get("kind"), metadata.get("labels"), calibration


def _is_same(first: Path, second: Path, samples: Path) -> bool:
    """Compare two models' weights, or else their predictions, since files can differ by saving."""
    from fedkd.distillation.classifier import TrainedClassifier  # noqa: PLC0415  # PyTorch
    from fedkd.models.training.trainer import predict_proba  # noqa: PLC0415

    weights = first / WEIGHTS_FILE, second / WEIGHTS_FILE
    if all(map(Path.is_file, weights)) and filecmp.cmp(*weights, shallow=False):
        return True
    inputs = Samples.read(samples).inputs[:NUM_PROBES]
    if not len(inputs):
        return False
    models = map(TrainedClassifier.load, (first, second))
    probs = [predict_proba(model.model, model.spec.conform(inputs, "data")) for model in models]
    return bool(np.allclose(probs[0], probs[1], rtol=1e-5, atol=1e-7))
