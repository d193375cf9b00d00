"""File utilities: atomic writes, JSON Lines, file names and locks."""

import fcntl
import os
import stat
import subprocess
import sys

import numpy as np
import pytest

from fedkd._utils.file_access import suggest_path
from fedkd._utils.files import (
    read_arrays,
    read_json,
    read_json_or_none,
    slugify,
    write_arrays,
    write_json,
    write_secret,
)
from fedkd._utils.json_lines import append_jsonl, count_rows, read_jsonl, read_rows, write_rows
from fedkd._utils.locks import file_lock


def test_failed_write_keeps_the_old_file_and_leaves_no_temporary_file(tmp_path):
    file = tmp_path / "new" / "arrays.npz"
    write_arrays(file, {"a": np.arange(3)})
    with pytest.raises(ValueError, match="pickle"):
        write_arrays(file, {"a": np.array([object()])})
    assert read_arrays(file)["a"].tolist() == [0, 1, 2]
    assert [path.name for path in file.parent.iterdir()] == ["arrays.npz"]


def test_slugify_returns_short_distinct_names():
    assert slugify("knot/sum/size") == "knot-sum-size"
    names = {slugify(key) for key in ("x" * 300, "x" * 301, "ż", "ó")}
    assert len(names) == 4 and all(0 < len(name) <= 100 for name in names)


def test_secret_file_is_accessible_only_to_its_owner(tmp_path):
    write_secret(tmp_path / "key", b"secret")
    assert stat.S_IMODE((tmp_path / "key").stat().st_mode) == 0o600


def test_read_json_raises_on_invalid_json_but_read_json_or_none_does_not(tmp_path):
    write_json(tmp_path / "a.json", {"name": "müde"})
    assert read_json(tmp_path / "a.json") == {"name": "müde"}
    (tmp_path / "b.json").write_text("{", encoding="utf-8")
    for name in ("b.json", "missing.json"):
        assert read_json_or_none(tmp_path / name) is None
        with pytest.raises((OSError, ValueError)):
            read_json(tmp_path / name)


def test_truncated_jsonl_line_is_skipped(tmp_path):
    file = tmp_path / "events.jsonl"
    append_jsonl(file, {"n": 1})
    with file.open("a", encoding="utf-8") as log:
        log.write('{"n": 2')
    append_jsonl(file, {"n": 3})
    assert list(read_jsonl(file)) == [{"n": 1}, {"n": 3}]
    assert list(read_jsonl(tmp_path / "missing.jsonl")) == []


def test_columns_round_trip_through_jsonl(tmp_path):
    columns = {"text": ["one\ntwo", "three"], "label": [0, 1]}
    write_rows(tmp_path / "rows.jsonl", columns)
    assert read_rows(tmp_path / "rows.jsonl") == columns
    assert count_rows(tmp_path / "rows.jsonl") == 2


def test_file_lock_reports_its_owner_and_is_removed_on_release(tmp_path):
    file = tmp_path / "new" / ".lock"
    holder = rf"\b{os.getpid()}\b"
    with file_lock(file), pytest.raises(BlockingIOError, match=holder), file_lock(file, timeout=0):
        pytest.fail("the lock was acquired twice")
    assert not file.exists()


def test_file_lock_is_not_taken_on_a_deleted_file_that_is_still_linked(tmp_path, monkeypatch):
    """NFS renames an open file instead of deleting it, and a lock on that excludes nobody."""
    file = tmp_path / ".lock"
    flock = fcntl.flock

    def delete_first(*arguments):
        monkeypatch.undo()
        file.rename(tmp_path / ".nfs0001")
        file.touch()
        flock(*arguments)

    monkeypatch.setattr(fcntl, "flock", delete_first)
    with file_lock(file), pytest.raises(BlockingIOError), file_lock(file, timeout=0):
        pytest.fail("the lock was acquired twice")
    assert (tmp_path / ".nfs0001").exists()


def test_file_lock_is_released_when_its_process_dies(tmp_path):
    file = tmp_path / ".lock"
    code = f"""
import os
from pathlib import Path
from fedkd._utils.locks import file_lock
with file_lock(Path({str(file)!r})):
    os._exit(9)
"""
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 9
    assert file.read_text()
    with file_lock(file, timeout=0):
        assert str(os.getpid()) in file.read_text()


def test_suggest_path_returns_the_closest_existing_path(tmp_path):
    (tmp_path / "results").mkdir()
    assert suggest_path(tmp_path / "reslts") == str(tmp_path / "results")
    assert suggest_path(tmp_path / "quite-another") is None
    assert suggest_path(tmp_path / "nowhere" / "results") is None


def test_log_that_ends_inside_a_character_stays_readable(tmp_path):
    file = tmp_path / "log.jsonl"
    file.write_bytes('{"text": "é'.encode()[:-1])
    append_jsonl(file, {"text": "é"})
    assert list(read_jsonl(file)) == [{"text": "é"}]
