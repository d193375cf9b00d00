"""The finished student at a client: it comes as numbers alone, and is measured on rows of its own.

Whoever runs the server chooses what comes. So a client takes one student a configuration and seed,
builds it by the agreed scenario, and tells of it no more than averages of three digits.
"""

from __future__ import annotations

import base64
import hashlib
import shutil
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from fedkd._utils.files import read_json_or_none, write_json
from fedkd.errors import FedkdError, PolicyError, ReleaseError, expected, rejected
from fedkd.models import Classifier, TrainableModel, classifier, parse_model
from fedkd.models.determinism import single_thread
from fedkd.models.safe_load import architecture_hash, load_untrusted_weights
from fedkd.privacy.policy import check_accepts
from fedkd.protocol.messages import Fields, Metrics
from fedkd.training import trainer

from ..client import Client
from ..refusals import ERROR_LOG_FILE, log_error
from .client import ClassifierClient, score_predictions

STUDENT_DIR = "student"
STUDENT_METRICS_FILE = (
    "student.json"  # they stay when the teacher goes, or a second student could come
)
MAX_STUDENT_BYTES = 2**29  # bytes of its weights
_DECIMALS = 3


def store_student_chunk(client: Client, fields: Fields) -> Metrics:
    """Take a block of the finished student's weights, and measure it once all are there.

    The student then lies in ``student``, and ``student.json`` holds its figures beside those of the
    client's first teacher. The reply is the same whatever they are.

    Args:
        client: which has agreed to it.
        fields: ``block``, some bytes of the weights in base64, which follow those that came before;
            the place ``start`` of its first; ``size`` and ``sha256`` of all; ``structure`` of the
            student.

    Returns:
        How many bytes are there, up to the end of this block.

    Raises:
        PolicyError: the client takes no student, or has taken another.
        ReleaseError: what came are no weights of the agreed student.
    """
    model, digest, size = _agreed_student(client), str(fields["sha256"]), int(fields["size"])
    try:
        block = base64.b64decode(str(fields["block"]), validate=True)
    except ValueError as error:
        raise rejected("block", type(error).__name__, "be base64") from error
    stop = int(fields["start"]) + len(block)
    taken = read_json_or_none(client.folder / STUDENT_METRICS_FILE)
    if taken is None:
        file = client.folder / f"{STUDENT_DIR}.part"
        _store_block(file, block, stop - len(block), size)
        if stop == size:
            try:
                _build_student(client, model, file.read_bytes(), fields)
                write_json(
                    client.folder / STUDENT_METRICS_FILE, {"sha256": digest} | _measure(client)
                )
            finally:  # not before: a client that is killed meanwhile gets the last block alone again
                file.unlink()
    elif taken["sha256"] != digest:
        relation = "be the one that this client has taken"
        raise PolicyError(expected("student", "another", relation, "another seed or configuration"))
    return {"bytes": stop}


def read_student_metrics(client: Client) -> Metrics:
    """Return the student's measures on the client's own test rows.

    Raises :class:`PolicyError` where the client takes no student any more, and
    :class:`ReleaseError` where none has come.
    """
    _agreed_student(client)
    figures = read_json_or_none(client.folder / STUDENT_METRICS_FILE)
    if figures is None:
        raise rejected("student", None, "have come before it is measured")
    return {name: round(value, _DECIMALS) for name, value in figures["student"].items()}


def _agreed_student(client: Client) -> TrainableModel:
    """Return kind and settings of the student that the client has agreed to take."""
    if client.config.student is None:
        raise rejected("request", "send_student", "be one that the agreed scenario makes")
    check_accepts(client.policy, "allow_student_evaluation", deployed=client.config.deployed)
    return parse_model(client.config.student, "student")


def _store_block(file: Path, chunk: bytes, start: int, size: int) -> None:
    """Write a block behind those before it, of ``size`` bytes in all."""
    if not 0 < size <= MAX_STUDENT_BYTES:
        raise rejected("size", size, f"be at most {MAX_STUDENT_BYTES}")
    there = file.stat().st_size if file.is_file() else 0
    if not 0 <= start <= min(there, size - len(chunk)):
        raise rejected("start", start, f"follow the {there} bytes that are there, of {size}")
    with file.open("r+b" if there else "wb") as part:
        part.seek(start)
        part.truncate()
        part.write(chunk)


def _build_student(client: Client, model: TrainableModel, data: bytes, fields: Fields) -> None:
    """Put the student together in the client's folder, by its own settings and public texts."""
    if hashlib.sha256(data).hexdigest() != fields["sha256"]:
        raise rejected("student", "other bytes", "have the announced digest")
    labels, texts = client.config.class_names, client.public_texts("transfer")
    draft = client.folder / f".{STUDENT_DIR}.new"
    try:
        with single_thread():
            untrained = _build(client, model, labels, texts)
            untrained.save(draft, labels)
            if architecture_hash(draft) != fields["structure"]:
                relation = "be that which this client builds by the agreed scenario"
                raise rejected("student's structure", "another", relation)
            load_untrusted_weights(draft, data, model.vocab_weight_names)
        shutil.rmtree(client.folder / STUDENT_DIR, ignore_errors=True)
        draft.rename(client.folder / STUDENT_DIR)
    finally:
        shutil.rmtree(draft, ignore_errors=True)


def _build(
    client: Client, model: TrainableModel, class_names: Sequence[str], texts: Sequence[str]
) -> Classifier:
    """Return the student before its training; why that cannot be may name files of this machine."""
    try:
        return model.build(
            len(class_names),
            seed=0,
            public_texts=texts,
            fit_texts=texts,
            cache_dir=client.cache_dir,
        )
    except FedkdError as error:
        log_error(client, error)
        raise ReleaseError(
            f"this client cannot build the student: see its {ERROR_LOG_FILE}"
        ) from error


def _measure(client: Client) -> dict[str, Metrics]:
    """Return measures on the client's own test rows: of the student, and of its first teacher.

    What goes wrong between the student and these rows is written down here and told to nobody.
    Where it gives no number, all labels are equally probable: missing figures would tell of a row.
    """
    figures: dict[str, Metrics] = {"student": {"num_samples": 0}, "local_only": {"num_samples": 0}}
    try:
        rows = client.load_private_data("test")
        if rows.get("text"):
            with single_thread():
                student = classifier.load_classifier(client.folder / STUDENT_DIR, client.cache_dir)
                probs = trainer.predict_proba(student, rows["text"])
            probs[~np.isfinite(probs).all(axis=1)] = 1 / probs.shape[1]
            figures["student"] = score_predictions(probs, rows["label"])
            figures["local_only"] = ClassifierClient(
                replace(client, round=0)
            ).evaluate_round_teacher()
    except Exception as error:
        log_error(client, error)
    return figures
