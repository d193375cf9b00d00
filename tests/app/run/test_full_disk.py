"""A full disk stops a simulation with that cause, and never becomes a client's dropout."""

import errno
import io
import os
import shutil
import sqlite3
import traceback
from contextlib import closing
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch

import fedkd
from fedkd._utils.disk import is_disk_error, report_full_disk
from fedkd.errors import ModelError
from tests.patients import PATIENT_SCHEMA, patients

ROWS = patients(300)
ROUTES = {
    "rounds": {"algorithm.rounds": 2},
    "masked": {"algorithm.rounds": 2, "privacy.secure_aggregation": True},
    "votes": {"privacy.epsilon": 8.0, "run.seeded_noise": True},
    "baselines": {"algorithm.name": "one-shot", "run.baselines": True},
}


def fit(folder, route):
    settings = {"run.output_dir": str(folder), "run.baselines": False, "student.epochs": 2}
    settings |= {"data.transfer.max_samples": 100, **ROUTES[route]}
    sites = [ROWS[start::3] for start in range(3)]
    return fedkd.fit(sites, "outcome", schema=PATIENT_SCHEMA, overrides=settings, progress=False)


def check_resumes(folder, monkeypatch, route, identify):
    """Refuse one write of each kind that ``identify`` names, and call again until the run ends."""
    monkeypatch.delenv("FEDKD_CACHE")
    expected = fit(folder / "reference", route)
    refused = set()

    def failing(function):
        def open_file(path, mode="r", *arguments, **options):
            writes = mode & os.O_CREAT if isinstance(mode, int) else set(mode) & set("wax")
            kind = writes and str(folder) in str(path) and identify(str(path))
            if kind and kind not in refused:
                refused.add(kind)
                raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
            return function(path, mode, *arguments, **options)

        return open_file

    monkeypatch.setattr(os, "open", failing(os.open))
    monkeypatch.setattr(io, "open", failing(io.open))
    numbers = []
    result = None
    while result is None:
        try:
            result = fit(folder / "runs", route)
        except OSError as error:
            numbers.append(error.errno)
        assert numbers == [errno.EDQUOT] * len(refused)
    assert refused
    assert all(event["event"] != "unusable reply" for event in result.seeds[0].records("events"))
    np.testing.assert_array_equal(result.student(ROWS), expected.student(ROWS))
    assert result.metrics.equals(expected.metrics)


@pytest.mark.slow
def test_run_stops_at_each_party_and_resumes(tmp_path, monkeypatch):
    places = ("/.data/", "/clients/0001/steps/1/", "/gradient_steps", "/0/ledger", "/students/")
    check_resumes(
        tmp_path, monkeypatch, "rounds", lambda path: next((p for p in places if p in path), None)
    )


@pytest.mark.soak
@pytest.mark.parametrize("route", ROUTES)
def test_run_stops_at_each_line_that_writes_and_resumes(route, tmp_path, monkeypatch):
    def callers(_):
        frames = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_stack(None)]
        retries_itself = any(Path(file).name == "tempfile.py" for file, _ in frames)
        return None if retries_itself else tuple(frames[:5])

    check_resumes(tmp_path, monkeypatch, route, callers)


def fill_database():
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute("PRAGMA max_page_count = 1")
        database.execute("CREATE TABLE results (value)")


def copy_tree():
    Path("source").mkdir()
    Path("source/file").write_text("text")
    shutil.copytree("source", "copy", copy_function=lambda file, _: shutil.copyfile(file, "full"))


WRITERS = {
    "torch": lambda: torch.save(torch.ones(10**4), "full"),
    "numpy": lambda: np.ones(10**4).tofile("full"),
    "arrow": lambda: pq.write_table(pa.table({"a": [1]}), "full"),
    "sqlite": fill_database,
    "shutil": copy_tree,
}


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs Linux")
@pytest.mark.parametrize("library", WRITERS)
def test_wrapped_errors_of_libraries_are_recognized(library, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("full").symlink_to("/dev/full")
    with pytest.raises(OSError) as caught, report_full_disk():
        try:
            WRITERS[library]()
        except Exception as error:
            raise ModelError("The model cannot be saved.") from error
    assert caught.value.errno == errno.ENOSPC


def test_quoted_text_and_the_callers_earlier_error_are_no_full_disk():
    assert not is_disk_error(ValueError("[Errno 28] No space left on device"))
    try:
        raise OSError(errno.ENOSPC, "No space left on device")
    except OSError:
        with pytest.raises(KeyError), report_full_disk():
            {}["missing"]
