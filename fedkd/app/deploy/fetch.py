"""Download a finished job's student to a client that missed it.

It arrives in the same chunks as a student that the server sends, and passes the same checks.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import chdir
from pathlib import Path

import httpx
from pydantic import TypeAdapter, ValidationError

from fedkd.app.deploy.approval.decisions import approved_jobs, check_student_approved
from fedkd.app.deploy.node import connect
from fedkd.app.deploy.probe import diagnose, raise_for_refusal
from fedkd.app.deploy.settings import MEMBER_PATH, STATE_DIR, read_client_settings
from fedkd.app.engines.apps import import_app_module
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import read_scenario
from fedkd.errors import DeployError, FedkdError, closest
from fedkd.federation.protocol.client_config import CLIENT_CONFIG_FILE
from fedkd.federation.protocol.fields import Fields, Scalar
from fedkd.federation.protocol.sampling import encode_generator
from fedkd.federation.run_directory import MODEL_DIR, RunDirectory

CHUNK_BYTES = 4_000_000  # In base64, this fits the smallest `max_message_mb`.
_FIELDS = TypeAdapter(dict[str, Scalar])


def fetch_students(folder: Path, job: str) -> Iterator[Path]:
    """Download the student of each seed of a job, and yield its directory.

    Nothing about the client's data is sent, and no privacy budget is spent.

    Args:
        folder: The client's directory.
        job: ID of a completed job. Its approval may have lapsed, but must not have been rejected.

    Raises:
        DeployError: If the client has not approved the job, or the server has no student for it.
        ReleaseError: If the server sends anything but valid weights for the approved student.
        PolicyError: If the client already has another student or generator for the job, or the
            student is a model that no operator has approved.
    """
    folder = folder.resolve()
    settings = read_client_settings(folder)
    approved = approved_jobs(folder)
    if job not in approved:
        raise DeployError(
            "This client has not approved job $value, or has rejected it since.",
            key="JOB",
            value=job,
            code="not_approved",
            suggestion=closest(job, approved),
            hint="Ask the coordinator for a copy of its student.",
        )
    check_student_approved(folder, job)
    store = import_app_module("clients.classification.student").store_fetched_student
    http = connect(folder, settings).http
    try:
        for file in sorted((folder / STATE_DIR / job).glob(f"*/{CLIENT_CONFIG_FILE}")):
            download = _downloader(http, f"{MEMBER_PATH}/{job}/{file.parent.name}/student")
            with chdir(folder):
                student: Path = store(file.parent, download)
            yield student
    except httpx.TransportError as error:
        raise diagnose(settings.server, error) from error
    except FedkdError as error:
        if error.code != "unfinished":  # The server has then sent nothing, and says what to do.
            error.hint = error.hint or "Tell the coordinator. The student was not accepted."
        raise
    finally:
        http.close()


def _downloader(http: httpx.Client, path: str) -> Callable[[int], Fields]:
    def download(index: int) -> Fields:
        response = raise_for_refusal(http.get(f"{path}/{index}", timeout=300))
        try:
            return _FIELDS.validate_json(response.content, strict=True)
        except ValidationError as error:
            raise DeployError("The server's reply is malformed.", code="malformed") from error

    return download


def read_student_chunk(root: Path, index: int) -> Fields:
    """On the server, return the fields of one chunk of a finished run's student.

    Raises:
        DeployError: If the job sends no students to clients, or the run or chunk does not exist.
    """
    run = RunDirectory(root)
    if not run.done:
        hint = "The coordinator may have deleted its directory. Ask for a copy."
        raise DeployError("The server no longer has this student.", code="no_student", hint=hint)
    scenario = read_scenario(run.scenario)
    if not scenario.plan.has_student:
        hint = f"Any model of this client is in {STATE_DIR}/JOB/SEED/{MODEL_DIR}."
        raise DeployError("This job has no global student.", code="no_student", hint=hint)
    is_shared = isinstance(scenario, Scenario) and (
        scenario.plan.clients.evaluate_student or scenario.plan.algorithm.shares_student
    )
    if not is_shared:
        message = "This job sends no students to clients."
        hint = "Ask the coordinator for a copy, or for a job with `clients.evaluate_student`."
        raise DeployError(message, code="student_not_shared", hint=hint)
    evaluation = import_app_module("server.classification.client_evaluation")
    for position, fields in enumerate(
        evaluation.iter_student_chunks(root / "student", CHUNK_BYTES)
    ):
        if position == index:
            # A client builds the student's preprocessing from the generator's samples.
            if not index and run.generator.is_file():
                return {**fields, **encode_generator(run.generator.read_bytes())}
            return dict(fields)
    raise DeployError("The student has no chunk $value.", key="chunk", value=index)
