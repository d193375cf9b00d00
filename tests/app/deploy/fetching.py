"""Deliver a run's student to a client without running services."""

from datetime import UTC, datetime
from types import SimpleNamespace
from unittest import mock

import httpx

from fedkd._utils.files import read_json, write_json
from fedkd.app.deploy.status import JobStatus
from fedkd.app.deploy.students import fetch
from fedkd.app.deploy.students.listing import list_students, read_chunk


def completed(run) -> JobStatus:
    """Return the status of a job with one finished run."""
    job, now = run.root.parent.name, datetime.now(UTC)
    return JobStatus(id=job, name="", submitted=now, state="completed", runs=[str(run.root)])


def serve(*runs, edit=lambda listing: None):
    """Serve the clients' downloads for some runs, as a server that may edit its listings."""

    def reply(request):
        (run,) = (run for run in runs if run.root.parent.name in request.url.path)
        if query := request.url.params:
            arguments = run.root.name, query["file"], int(query["start"])
            return httpx.Response(200, content=read_chunk(run.root, completed(run), *arguments))
        listing = list_students(run.root, completed(run)).model_dump(mode="json")
        edit(listing)
        return httpx.Response(200, json=listing)

    def connect(*_):
        transport = httpx.MockTransport(reply)
        return SimpleNamespace(http=httpx.Client(base_url="https://server", transport=transport))

    return mock.patch.object(fetch, "connect", connect)


def download(client, run, **options):
    with serve(run, **options):
        return fetch.fetch_students(client, run.root.parent.name)


def edit_json(file, change) -> None:
    values = read_json(file)
    change(values)
    write_json(file, values)
