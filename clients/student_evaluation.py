"""Keep the final student's predictions on the client's test set, for federated evaluation.

:mod:`clients.received_student` computes them when the student arrives. The server then requests the
"evaluation" statistic, which sums metrics over these stored predictions and runs no model.
"""

import numpy as np

from fedkd._utils.arrays import AnyArray, Float64Array
from fedkd._utils.files import read_arrays, read_json_or_none, write_arrays
from fedkd.data.samples import Samples
from fedkd.data.types.storage import read_keys
from fedkd.data.types.text import Texts
from fedkd.errors import ReleaseError
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.privacy.people import shuffle_records
from fedkd.federation.releases.statistic import PREDICTIONS, PrivateData

from .client import Client

# This file must survive teacher retraining, or the server could submit a second student.
STUDENT_METRICS_FILE = "student.json"
PREDICTIONS_FILE = "student.npz"


def check_evaluation(client: Client, sha256: object) -> None:
    """Refuse to release the evaluation unless it is of the student that arrived."""
    received = read_json_or_none(client.folder / STUDENT_METRICS_FILE)
    if received is None or received["sha256"] != sha256:
        raise ReleaseError("The student must be sent before it can be evaluated.", key="student")


def bind_test_set(client: Client) -> None:
    """Tie the test samples to the current privacy budget, so that a new one cannot forget them.

    Raises:
        BudgetError: If an earlier budget covered any of them.
    """
    file = client.folder / "test.jsonl"
    if file.is_file() and read_keys(file):  # Empty datasets count as overlapping with each other.
        open_budget(client.root, client.run_name).bind_dataset(file)


def save_predictions(client: Client, probs: Float64Array, test: Samples) -> None:
    """Save the student's test predictions, without the samples of classes that the client lacks.

    Args:
        client: The client.
        probs: Probabilities, shape (num_samples, num_classes).
        test: The samples that they are for.
    """
    labels = test.label
    is_valid = (labels >= 0) & (labels < probs.shape[1]) & probs.any(axis=1)
    rows = np.flatnonzero(is_valid)
    people = np.empty(0, str)
    if test.group:  # Person-level DP takes each person's first rows, which must be typical of them.
        order = shuffle_records(test)
        rows = order[is_valid[order]]
        people = np.array(test.group, str)[rows]
    arrays = {"probs": probs[rows], "labels": labels[rows], "groups": people}
    write_arrays(client.folder / PREDICTIONS_FILE, arrays)


def load_test_data(client: Client) -> PrivateData:
    """Return the saved predictions, or an empty dataset if there are none.

    An error would tell the server that the test set is empty, or that the student failed on it.
    """
    file = client.folder / PREDICTIONS_FILE
    saved: dict[str, AnyArray] = read_arrays(file) if file.is_file() else {}
    probs = saved.get("probs", np.empty((0, len(client.config.class_names))))
    groups = saved.get("groups", np.empty(0)).tolist()
    columns = {"label": saved.get("labels"), "group": groups, PREDICTIONS: probs}
    samples = Samples(Texts([""] * len(probs)), columns)  # The inputs are not kept.
    return PrivateData(samples, client.config.teacher, perturbation=client.perturbation)
