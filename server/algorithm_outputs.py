"""Call an algorithm's server function, and check and store what it produces.

The *server function* is the algorithm's ``run`` method. It can return arrays, and can pass its own
soft labels or predictions to ``federation.students``. Those are stored in the format of teachers'
predictions, so that distillation methods read them in the same way.
"""

import secrets
from collections.abc import Mapping

import numpy as np

from fedkd._utils.arrays import Float32Array
from fedkd._utils.files import write_array, write_arrays
from fedkd._utils.random_state import own_random_state
from fedkd.errors import Notice, QuorumError, ReleaseError, ScenarioError
from fedkd.federation.privacy.secure_aggregation.masking import AGGREGATE_NAME
from fedkd.federation.releases.steps import Values
from fedkd.federation.run_directory import PRIVATE_LOG, RunDirectory

from .context import RunContext
from .outages import failure_reasons
from .runtime import GridFederation, known_clients
from .steps.prediction_store import MASK_FILE, store_aggregate
from .steps.teacher_replies import ClientReplies, ProtocolSettings


def call_server_function(federation: GridFederation) -> object:
    """Return what the algorithm's ``run`` method returns, and log why any of its steps failed."""
    folder = federation.folder
    num_old_events = sum(1 for _ in folder.records("events"))
    seed = federation.seed % 2**64
    if folder.deployment.is_file():
        # Real clients know the run's seed, and could subtract any noise that is drawn from it.
        secret = {"seed": np.array(secrets.randbits(63))}
        seed = int(federation.once("seed of the global generators", secret.copy)["seed"])
    with own_random_state(seed):
        try:
            result = federation.algorithm.run(federation)
        except QuorumError:
            federation.samples.redraw()
            raise
    # The run can survive an exception in a step or a teacher, but its author must still see it.
    is_built_in = not federation.has_own_steps
    if not (is_built_in and folder.deployment.is_file()):  # Deployed clients withhold theirs.
        for reason in failure_reasons(folder, num_old_events, only_exceptions=is_built_in):
            folder.log(PRIVATE_LOG, {"warning": reason, "code": "failed_request"})
    return result


def call_algorithm(context: RunContext, federation: GridFederation) -> None:
    """Call the server function, and save the arrays that it returns.

    Raises:
        QuorumError: If too few clients complete a required step.
        ScenarioError: If it returns no dictionary of arrays. With a student, None is allowed too.
    """
    algorithm = federation.algorithm
    folder = context.folder
    arrays = call_server_function(federation)
    if arrays is None and algorithm.has_student:
        return
    if not isinstance(arrays, Mapping) or any(np.asarray(a).dtype == "O" for a in arrays.values()):
        raise ScenarioError(
            "The `run` method of $value must return a dictionary of arrays.",
            key="algorithm.name",
            value=algorithm.name,
            code="invalid_result",
            hint="Return {} if models are the only result.",
        )
    write_arrays(folder.arrays, {str(name): np.asarray(array) for name, array in arrays.items()})


def early_end_notice(num_rounds: int) -> Notice:
    """Return the warning of a run that has ended with its result so far."""
    text = (
        f"The job ended after round {num_rounds}, because sites that it needs stayed away. "
        "It keeps the result of that round."
    )
    return Notice(text, code="rounds_interrupted", num_rounds=num_rounds)


def store_soft_labels(
    settings: ProtocolSettings, folder: RunDirectory, labels: object
) -> ClientReplies:
    """Store an algorithm's soft labels as an ensemble of one, which is how methods read targets."""
    _store(settings, folder, AGGREGATE_NAME, labels)
    return settings.read(folder, {AGGREGATE_NAME: 1}, {})


def store_predictions(
    settings: ProtocolSettings, federation: GridFederation, predictions: Mapping[str, Values]
) -> ClientReplies:
    """Store each client's "probs" as those of its teacher, reading one client at a time.

    Raises:
        ReleaseError: If a client is unknown, no client predicts, or probabilities are invalid.
    """
    sizes = {}
    for client in sorted(known_clients(predictions, list(federation.members))):
        probs = predictions[client]["probs"]
        if np.any(probs):  # A client that always abstains must not stop the run.
            _store(settings, federation.folder, client, probs)
            sizes[client] = federation.members[client].num_samples
    if not sizes:
        raise ReleaseError("No client in $key has predicted any query.", key="predictions")
    return settings.read(federation.folder, sizes, {})


def _store(settings: ProtocolSettings, folder: RunDirectory, name: str, labels: object) -> None:
    transfer, _ = settings.stores(folder)
    probs = _normalized(labels, (len(transfer.public), transfer.num_classes))
    store_aggregate(transfer, probs, name)
    write_array(transfer.folder / name / MASK_FILE, probs.sum(axis=1) > 0)


def complete_soft_labels(settings: ProtocolSettings, labels: object) -> Float32Array:
    """Normalize soft labels that replace those of teachers, shape (num_queries, num_classes).

    Raises:
        ReleaseError: If they are invalid, or a query has none.
    """
    probs = _normalized(labels, (len(settings.transfer), len(settings.class_names)))
    if not probs.any(axis=1).all():
        message = "After `students.aggregate`, $key cannot have rows of zeros."
        hint = "To leave a query out, let the clients abstain on it."
        raise ReleaseError(message, key="soft_labels", code="invalid_values", hint=hint)
    return probs


def _normalized(labels: object, shape: tuple[int, int]) -> Float32Array:
    """Scale each row that is not zero to a sum of 1, or raise ``ReleaseError`` if it is invalid."""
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
    return np.asarray(labels / np.where(totals > 0, totals, 1)[:, None], np.float32)


def distill_once_error(context: RunContext) -> ScenarioError:
    """Return the error for a server function that never distills, or does so too often."""
    return ScenarioError(
        "The `run` method of $value must call `federation.students.distill` exactly once.",
        key="algorithm.name",
        value=context.plan.algorithm.name,
        code="distill_once",
        hint="Pass it the final soft labels. `students.fit` trains the students of earlier rounds.",
    )
