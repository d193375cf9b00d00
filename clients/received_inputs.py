"""Receive the inputs of steps: values that the server chooses, such as soft labels or a student.

This module handles the ``send`` message. The schedule declares a *slot* for each input, with its
name, round and shapes. A value is checked against its slot, and pinned on arrival: the client
refuses a second value, so the server cannot rerun a step with other inputs to learn more.
"""

from contextlib import ExitStack
from pathlib import Path

from fedkd._utils.files import atomic_open, read_json_or_none, write_json
from fedkd._utils.remote_files import fetch
from fedkd._utils.shared_weights import link_or_copy
from fedkd.algorithms import client_admission
from fedkd.errors import PolicyError, ReleaseError
from fedkd.federation.client_view import ReceivedStudent
from fedkd.federation.protocol.fields import GENERATOR_FIELD, Fields
from fedkd.federation.protocol.messages import Metrics
from fedkd.federation.releases.steps import Values
from fedkd.federation.run_directory import INPUTS_DIR
from fedkd.federation.statistic_steps import (
    FINAL_STUDENT,
    LOCAL_EVALUATION,
)
from fedkd.federation.step import Input
from fedkd.models import TrainableModel, parse_model, parse_teacher

from .client import Client
from .downloads import Download
from .received_student import STUDENT_DIR, receive_student, store_student_chunk
from .state import out_of_order_error

_ARRAYS_FILE = "arrays.bin"
_FIRST_STUDENT_FILE = "first_student.json"


def receive_input(client: Client, fields: Fields) -> Metrics:
    """Store a chunk of an input, and return the number of bytes received.

    Raises:
        PolicyError: If the client takes no step that reads it, or has received another value.
        ReleaseError: If the input is not scheduled, or its value is invalid.
    """
    name = str(fields["input"])
    # Any request can carry the generator, so `clients.app` has already stored it.
    if name == GENERATOR_FIELD:
        return {"bytes": 0}
    slot = client.full_schedule.input(name, int(fields["input_round"]))
    if slot == FINAL_STUDENT:
        client_admission(client.config, client.policy).check(LOCAL_EVALUATION)
        return store_student_chunk(client, fields)
    if (slot.name, slot.round) not in client.schedule.inputs:
        raise PolicyError(
            "This client declines all steps that read $value.", key="input", value=name
        )
    download = _download(client, slot)
    if slot.is_student:
        return _receive_student(client, fields, download.folder)

    def check(data: bytes) -> None:
        arrays = slot.decode(data)
        if slot.check:
            slot.check(arrays)

    def store(data: bytes) -> dict[str, object]:
        check(data)
        with atomic_open(download.folder / _ARRAYS_FILE) as file:
            file.write(data)
        return {}

    def link(source: Path) -> dict[str, object]:
        check(source.read_bytes())
        link_or_copy(source.resolve(), download.folder / _ARRAYS_FILE)
        return {}

    return download.receive(client, fields, slot.num_bytes, accept=store, link=link)


def input_hash(client: Client, slot: Input) -> str:
    """Return the hash of an input's value, or raise ``ReleaseError`` if it has not arrived."""
    received = read_json_or_none(_download(client, slot).record)
    if received is None:
        message = "The $key of round $value has not been sent."
        raise ReleaseError(message, key=slot.name, value=slot.round)
    return str(received["sha256"])


def load_input(
    client: Client, slot: Input, scope: ExitStack | None = None
) -> Values | ReceivedStudent:
    """Return a received input as a step gets it. Arrays are read-only.

    A student that the step uses stays on its device until ``scope`` closes.

    Raises:
        PolicyError: If a later round has deleted the input.
    """
    folder = _download(client, slot).folder
    if not (folder / (STUDENT_DIR if slot.is_student else _ARRAYS_FILE)).exists():
        raise out_of_order_error("input", slot.name)
    if slot.shapes is not None:
        return slot.decode((folder / _ARRAYS_FILE).read_bytes())
    sha256 = input_hash(client, slot)
    return ReceivedStudent(
        _student_settings(client),
        sha256,
        folder / STUDENT_DIR,
        client.cache_dir,
        scope,
        parse_teacher(client.config.teacher, "teacher"),
        _is_simulated=not client.config.deployed,
    )


def first_student_dir(client: Client) -> str | None:
    """Return the directory of the first student that has arrived, relative to the client's."""
    name: str | None = read_json_or_none(fetch(client.folder / INPUTS_DIR / _FIRST_STUDENT_FILE))
    return name


def _download(client: Client, slot: Input) -> Download:
    folder = fetch(client.folder / INPUTS_DIR / str(slot.round) / slot.name)
    return Download(folder, STUDENT_DIR if slot.is_student else slot.name)


def _receive_student(client: Client, fields: Fields, folder: Path) -> Metrics:
    """Store a chunk of a round's student. The first one is the template of all later ones."""
    first = first_student_dir(client)
    template = fetch(client.folder / first) / STUDENT_DIR if first else None
    model = _student_settings(client)
    reply = receive_student(client, fields, folder, model, dict, template=template)
    if not first and (folder / STUDENT_DIR).is_dir():
        record = client.folder / INPUTS_DIR / _FIRST_STUDENT_FILE
        write_json(record, str(folder.relative_to(client.folder)))
    return reply


def _student_settings(client: Client) -> TrainableModel:
    assert client.config.algorithm is not None
    return parse_model(client.config.algorithm.student, "student")
