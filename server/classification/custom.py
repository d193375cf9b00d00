"""Call the server function of a custom algorithm, and check and store what it produces."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from fedkd._utils.files import write_array, write_arrays
from fedkd.errors import ReleaseError, ScenarioError
from fedkd.federation.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.federation.run_directory import PRIVATE_LOG, RunDirectory

from ..outages import failure_reasons
from ..runtime import GridFederation
from ..task import RunContext
from .replies import ClientReplies, ProtocolSettings
from .store import MASK_FILE, store_aggregate


def run_custom(context: RunContext, federation: GridFederation) -> None:
    """Call the server function, and save the arrays that it returns.

    Raises:
        QuorumError: If too few clients complete a required step.
        ScenarioError: If the function returns anything else.
    """
    algorithm = federation.algorithm
    folder = context.folder
    num_old_events = sum(1 for _ in folder.records("events"))
    arrays = algorithm.run(federation)
    if arrays is None and algorithm.has_student:
        arrays = {}
    if not isinstance(arrays, Mapping) or any(np.asarray(a).dtype == "O" for a in arrays.values()):
        raise ScenarioError(
            "The `run` method of $value must return a dictionary of arrays.",
            key="algorithm.name",
            value=algorithm.name,
            code="invalid_result",
            hint="Return {} if models are the only result.",
        )
    write_arrays(folder.arrays, {str(name): np.asarray(array) for name, array in arrays.items()})
    # The run can survive a step's exception, but its author must still see it.
    for reason in failure_reasons(folder, num_old_events):
        folder.log(PRIVATE_LOG, {"warning": reason, "code": "failed_request"})


def store_soft_labels(
    settings: ProtocolSettings, folder: RunDirectory, labels: object
) -> ClientReplies:
    """Normalize soft labels, and store them like a single teacher that abstains on rows of zeros.

    Raises:
        ReleaseError: If they are not an array of weights for each query and class.
    """
    transfer, _ = settings.stores(folder)
    shape = (len(transfer.public), transfer.num_classes)
    if not isinstance(labels, np.ndarray) or labels.shape != shape:
        found = labels.shape if isinstance(labels, np.ndarray) else type(labels).__name__
        message = f"$key must be a NumPy array of shape {shape}, not $value."
        hint = "Give each query a row. A row of zeros leaves it out."
        raise ReleaseError(message, key="soft_labels", value=found, code="wrong_shape", hint=hint)
    totals = labels.sum(axis=1, dtype=np.float64)
    if not (labels.min() >= 0 and 0 < totals.max() < np.inf):
        message = "$key must be finite, not negative, and not all zero."
        hint = "Apply a softmax to logits, and clip noisy sums at zero."
        raise ReleaseError(message, key="soft_labels", code="invalid_values", hint=hint)
    is_labeled = totals > 0
    store_aggregate(
        transfer, (labels / np.where(is_labeled, totals, 1)[:, None]).astype(np.float32)
    )
    write_array(transfer.folder / AGGREGATE_NAME / MASK_FILE, is_labeled)
    return settings.read(folder, {AGGREGATE_NAME: 1}, {})


def distill_once_error(context: RunContext) -> ScenarioError:
    """Return the error for a server function that distills never, or a second time."""
    return ScenarioError(
        "The `run` method of $value must call `federation.students.distill` exactly once.",
        key="algorithm.name",
        value=context.plan.algorithm.name,
        code="distill_once",
        hint="Pass it the final soft labels. `students.fit` trains the students of earlier rounds.",
    )
