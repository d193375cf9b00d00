"""Receive a student from the server, and evaluate the final one on the client's test set.

A student arrives as the input of a round, or for federated evaluation at the end of a run. The
server is untrusted, so the client builds the approved architecture itself and loads only weights
into it. It accepts one final student per job and seed, because each further one could probe the
test set. The metrics leave only as an additive statistic (:mod:`clients.student_evaluation`).
"""

import shutil
from collections.abc import Callable, Hashable, Mapping
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.disk import is_disk_error
from fedkd._utils.files import CHECKSUM_FILE, list_files, write_array, write_secret
from fedkd._utils.remote_files import call_on_driver, fetch
from fedkd._utils.shared_weights import link_directory, link_or_copy
from fedkd.cache.memory import SizedCache
from fedkd.data.types.base import Inputs
from fedkd.data.types.spec import InputSpec
from fedkd.errors import FedkdError, ReleaseError
from fedkd.federation.privacy.config import sends_only_statistics
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.messages import Metrics
from fedkd.federation.run_directory import NESTING_FILE
from fedkd.federation.site_teacher import site_nesting
from fedkd.metrics.nested_classes import sum_nested
from fedkd.models import Classifier, TrainableModel, parse_model, saved_classifier
from fedkd.models.combined import add_encoder_head
from fedkd.models.decoded import has_frozen_features
from fedkd.models.determinism import flush_denormals, single_thread
from fedkd.models.hardware import is_out_of_memory
from fedkd.models.modules.adapter import IsolatedClassifier, ModuleClassifier
from fedkd.models.rowwise import RowwiseLinear
from fedkd.models.safe_load import (
    MAX_STUDENT_BYTES,
    check_architecture,
    load_untrusted_weights,
    merge_adapter,
)
from fedkd.models.serialization import README_FILE
from fedkd.models.training import trainer
from fedkd.students.pruning import PREDICTIONS_FILE

from .client import Client
from .downloads import Download
from .public_sets import public_fingerprint
from .refusals import ERROR_LOG_FILE, log_error
from .student_evaluation import save_predictions
from .teachers.classifier_client import ClassifierClient, score_predictions

STUDENT_DIR = "student"
MAX_CHECKED_BYTES = 2**22  # of the files in memory. Simulated clients link any large student.


def store_student_chunk(client: Client, fields: Fields) -> Metrics:
    """Store a chunk of the student's weights, and evaluate the student after the last chunk.

    ``fields`` has the chunk (``block``), its byte offset (``start``), the ``size`` and
    ``sha256`` of all weights, and the architecture hash (``structure``). Metrics are saved locally
    in ``student.json``. The reply reports only the number of bytes received.

    Raises:
        PolicyError: If another student was already received.
        ReleaseError: If the data are not valid weights for the student in the accepted scenario.
    """
    assert client.config.student is not None, "or else the input is not scheduled"
    model = parse_model(client.config.student, "student")
    evaluate = partial(_evaluate, client, _read_nesting(client, fields))
    return receive_student(client, fields, client.folder, model, evaluate)


def _read_nesting(client: Client, fields: Fields) -> Int64Array | None:
    """Return the classes that the server has found inside this client's own, if any."""
    if not (data := fields.get("nesting")):
        return None
    if not isinstance(data, bytes) or len(data) != 4 * len(client.config.class_names):
        raise ReleaseError("$key must have an entry for each class.", key="nesting")
    return np.frombuffer(data, "<i4").astype(np.int64)


def receive_student(
    client: Client,
    fields: Fields,
    folder: Path,
    model: TrainableModel,
    evaluate: Callable[[], Mapping[str, object]],
    *,
    template: Path | None = None,
) -> Metrics:
    """Store a chunk of the only student that ``folder`` accepts; see :func:`store_student_chunk`.

    Args:
        client: The client.
        fields: The request.
        folder: The directory that receives the student and its ``student.json``.
        model: The student's settings in the approved job.
        evaluate: Called once the student is complete. Its result is stored with the student's hash.
        template: An earlier student of the same job, whose architecture need not be built again.
    """

    def accept(weights: bytes) -> Mapping[str, object]:
        build = partial(
            _build_student,
            *(client, model, folder, weights),
            structure=fields["structure"],
            template=template,
        )
        if _shares_files(client, model, folder):
            queries = public_fingerprint(client.folder, client.config, "transfer")
            key = fields["sha256"], fields["structure"], client.label_id, repr(model), queries
            _write_student(folder, _checked_files(key, build))
        else:
            build()
        # The server could craft weights that cause slow denormal arithmetic for one sample, and
        # detect that sample from the response time.
        with flush_denormals() if client.policy.protected_unit else nullcontext():
            return evaluate()

    def link(source: Path) -> Mapping[str, object]:
        call_on_driver(link_directory, source, folder / STUDENT_DIR, [PREDICTIONS_FILE])
        fetch(folder / STUDENT_DIR, again=True)
        return evaluate()

    download = Download(folder, STUDENT_DIR)
    return download.receive(client, fields, max_student_bytes(model), accept=accept, link=link)


def _shares_files(client: Client, model: TrainableModel, folder: Path) -> bool:
    """Whether a simulated client takes a round's student as any other has built and checked it."""
    is_small = has_frozen_features(model) and not any(model.files())
    return is_small and not client.config.deployed and folder != client.folder


def _build_files(key: Hashable, build: Callable[[], Path]) -> dict[Path, bytes]:
    """Return the contents of the student that ``build`` saves. ``key`` is all that it reads."""
    student = build()
    return {file.relative_to(student): file.read_bytes() for file in list_files([student]).values()}


_checked_files = SizedCache(
    _build_files, lambda files: sum(map(len, files.values())), MAX_CHECKED_BYTES, lambda key, _: key
)


def _write_student(folder: Path, files: Mapping[Path, bytes]) -> None:
    """Save a checked student. It only counts once :class:`Download` has recorded its hash."""
    for name, content in files.items():
        write_secret(folder / STUDENT_DIR / name, content)


def max_student_bytes(model: TrainableModel) -> int:
    """Return the size limit of the approved student's weights, in bytes."""
    limit = MAX_STUDENT_BYTES
    if model.is_fine_tuned:  # A half-precision checkpoint doubles in size when it is trained.
        limit += 2 * sum(file.stat().st_size for file in list_files(model.files()).values())
    return limit


def _build_student(
    client: Client,
    model: TrainableModel,
    folder: Path,
    data: bytes,
    *,
    structure: object,
    template: Path | None,
) -> Path:
    """Build the student from the local settings with these weights, and return its directory."""
    staging = folder / f".{STUDENT_DIR}.new"
    is_final = folder == client.folder  # Only the final student is for the operator to use.
    try:
        with single_thread():
            if template is not None:
                shutil.copytree(
                    template,
                    staging,
                    ignore=shutil.ignore_patterns(CHECKSUM_FILE),
                    copy_function=link_or_copy,
                    dirs_exist_ok=True,
                )
            else:
                untrained = _build_untrained(client, model, is_final=is_final)
                model.save_trained(untrained, staging, client.config.class_names)
                if is_final:
                    InputSpec.of(client.public_inputs("transfer")).save(staging)
                else:
                    (staging / README_FILE).unlink(missing_ok=True)
            check_architecture(staging, structure)
            load_untrusted_weights(staging, data, model.vocab_weight_names, client.cache_dir)
            if is_final:
                merge_adapter(staging, model)
        shutil.rmtree(folder / STUDENT_DIR, ignore_errors=True)
        return staging.rename(folder / STUDENT_DIR)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def _build_untrained(client: Client, model: TrainableModel, *, is_final: bool) -> Classifier:
    """Build the approved architecture. Only the final student can have an encoder's head."""
    num_classes = len(client.config.class_names)
    inputs = client.public_inputs("transfer")
    # A vocabulary arrives with the weights, so one that is fitted here would be discarded.
    fit_inputs = inputs[:1] if model.vocab_weight_names else inputs
    try:
        student = model.build(
            num_classes,
            seed=0,
            public_inputs=inputs,
            fit_inputs=fit_inputs,
            cache_dir=client.cache_dir,
        )
        return add_encoder_head(student, model, None, client.cache_dir) if is_final else student
    except FedkdError as error:  # The message can contain local paths, so it is not sent.
        log_error(client, error)
        raise ReleaseError(
            f"The client cannot build the student. See its {ERROR_LOG_FILE}.", code="build_failed"
        ) from error


def _predict(student: Classifier, samples: Inputs, *, has_dp: bool) -> Float64Array:
    """Return the student's probabilities, shape (num_samples, num_classes).

    Under DP, each sample is predicted alone. In a batch, one record could change the others'
    outputs, and so change the metrics by more than the sensitivity that the noise assumes.
    """
    if not has_dp:
        return trainer.predict_proba(student, samples)
    inputs = student.featurize(samples)
    if isinstance(student, ModuleClassifier):
        student = IsolatedClassifier(student.num_classes, student.module, uses_device=True)
    with RowwiseLinear():  # Convolutions, attention and padding also depend on the batch.
        return trainer.predict_proba(student, inputs, batch_size=1)


def _evaluate(client: Client, nesting: Int64Array | None) -> dict[str, Metrics]:
    """Evaluate the student and the round 0 teacher on the local test set.

    Errors are only logged locally, and non-finite predictions are replaced by uniform ones, because
    a visible failure could reveal the presence of a specific sample. A full disk is raised, and
    so is a simulation's lack of memory.
    """
    metrics: dict[str, Metrics] = {"student": {"num_samples": 0}, "local_only": {"num_samples": 0}}
    try:
        if nesting is not None:
            write_array(client.folder / NESTING_FILE, nesting)
        test = client.load_private_data("test")
        if test:
            with single_thread():
                student = saved_classifier.load_classifier(
                    client.folder / STUDENT_DIR, client.cache_dir
                )
                probs = _predict(student, test.inputs, has_dp=bool(client.policy.protected_unit))
            probs[~np.isfinite(probs).all(axis=1)] = 1 / probs.shape[1]
            if not client.policy.protected_unit:  # One label could change all samples' scores.
                nesting = site_nesting(client.folder, client.config)
                probs = sum_nested(probs, test.label, nesting)
            metrics["student"] = score_predictions(probs, test.label.tolist())
            save_predictions(client, probs, test)
            # A client that sends only statistics has no teacher to evaluate.
            if not sends_only_statistics(client.policy):
                local_only = ClassifierClient(replace(client, round=0))
                metrics["local_only"] = local_only.evaluate_round_teacher()
    except Exception as error:
        # Otherwise the client would report an empty test set for good.
        if is_disk_error(error) or (is_out_of_memory(error) and not client.config.deployed):
            raise
        log_error(client, error)
    return metrics
