"""A Ray worker's copy of the driver's files, with the driver's service in this process."""

import pickle
import shutil
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

import fedkd
from fedkd._utils import plugins, remote_files
from fedkd._utils.files import write_text
from fedkd._utils.remote_files import MIRROR, fetch, publish
from fedkd._utils.shared_weights import (
    MIN_SHARED_BYTES,
    check_shared_weights,
    discard_contents,
    link_directory,
)
from fedkd.app.engines.ray_worker import serialize_task
from fedkd.cache.keys import digest
from fedkd.cache.stages import StageCache
from fedkd.cache.text_embeddings import cached_results, read_results
from fedkd.data.types.image import Images
from fedkd.data.types.storage import load_dataset, write_dataset
from fedkd.errors import DataError
from fedkd.models.teachers.callable import CallableTeacher
from tests.errors import raises
from tests.federation.toy import toy, with_student

SECURE = {"clients.count": 3, "privacy.secure_aggregation": True}


@pytest.fixture
def worker(tmp_path, monkeypatch):
    monkeypatch.setattr(remote_files, "wait_for", lambda result: result)
    service = SimpleNamespace(call=SimpleNamespace(remote=remote_files.DriverService().call))

    @contextmanager
    def task(name: str):
        token = MIRROR.set(remote_files.Mirror(tmp_path / name, service, tmp_path, tmp_path))
        try:
            yield
            MIRROR.get().drop_unused()
        finally:
            MIRROR.reset(token)

    return task


def test_link_to_the_personalized_model_moves_between_workers(worker, tmp_path):
    (client := tmp_path / "client").mkdir()
    (tmp_path / "blob").write_text("weights")
    (client / "external").symlink_to("../blob")
    for number, name in zip("123", "aba", strict=True):
        with worker(name):
            (teacher := fetch(client) / number).mkdir()
            (teacher / "weights").write_text(number)
            (link := teacher.with_name("personal")).unlink(missing_ok=True)
            link.symlink_to(number)
            publish(client)
            assert link.with_name("external").read_text() == "weights"
        assert (client / "personal").readlink() == Path(number)
    assert [(client / number / "weights").read_text() for number in "123"] == list("123")


def test_overlapping_workers_keep_each_others_cached_results(worker, tmp_path):
    file = tmp_path / "cache" / "results.sqlite"

    def compute(texts):
        with worker("b"):
            cached_results(fetch(file), ["b"], lambda _: [b"2"], 1)
        return [b"1"]

    with worker("a"):
        cached_results(fetch(file), ["a"], compute, 1)
    assert read_results(file, "ab") == {"a": b"1", "b": b"2"}


def test_cache_key_covers_code_that_only_the_worker_has(worker, monkeypatch):
    teacher = CallableTeacher(function="tests.custom_teacher:guess_moods")
    expected = digest(teacher)
    monkeypatch.setattr(remote_files, "read_changes", lambda *_: {})
    with worker("a"):
        assert digest(teacher) == expected


def test_plugin_stays_available_to_later_runs_and_child_processes(worker, tmp_path, monkeypatch):
    monkeypatch.setattr(plugins, "_plugins", {})
    (plugin := tmp_path / "plugin.py").write_text("VALUE = 1")
    with worker("a"):
        (module,) = plugins.plugin_modules(plugins.load_plugins([plugin]))
        expected = Path(module.__file__).read_text()
    shutil.rmtree(tmp_path / "a")
    with worker("b"):
        plugins.load_plugins([plugin])
        assert Path(module.__file__).read_text() == expected
    copies = plugins.loaded_plugins()
    plugin.unlink()
    plugins._plugins.clear()
    (child,) = plugins.plugin_modules(plugins.load_plugins(copies, copies))
    assert child.__name__ == module.__name__


def test_read_only_files_reach_a_node_once_and_follow_the_driver(worker, tmp_path, monkeypatch):
    (public := tmp_path / "public").mkdir()
    for name in ("kept", "changed", "deleted"):
        (public / name).write_text(name)
    sent = []
    read_changes = remote_files.read_changes

    def record(*arguments):
        changes = read_changes(*arguments)
        sent.extend(name for name, change in changes.items() if change)
        return changes

    def read(name):
        with worker(name):
            return {file.name: file.read_text() for file in fetch(public, read_only=True).iterdir()}

    monkeypatch.setattr(remote_files, "read_changes", record)
    assert read("a") == read("b") == {name: name for name in ("kept", "changed", "deleted")}
    (public / "changed").write_text("new")
    (public / "deleted").unlink()
    assert read("b") == read("a") == {"kept": "kept", "changed": "new"}
    assert sorted(sent) == ["changed", "changed", "deleted", "kept"]


@pytest.mark.parametrize("read_only", [False, True])
def test_worker_keeps_only_the_rounds_that_it_has_last_used(read_only, worker, tmp_path):
    rounds = tmp_path / "client" / "rounds"
    for name in "0123":
        (rounds / name).mkdir(parents=True)
        (rounds / name / "weights").write_text(name)
    for name in "1231":
        with worker("node/slot"):
            remote_files.fetch_on_demand(rounds)
            fetch(rounds.parent)
            for part in ("0", name):
                fetch(rounds / part, read_only=read_only)
            publish(rounds.parent)
        assert {file.read_text() for file in tmp_path.glob("node/**/weights")} == {"0", name}
    assert len(list(rounds.glob("*/weights"))) == 4


def test_writing_to_a_file_that_was_shared_does_not_affect_other_tasks(worker, tmp_path):
    (file := tmp_path / "ledger").write_text("1")
    for name in "ab":
        with worker(name):
            other = fetch(file, read_only=True)
    with worker("a"), fetch(file).open("a") as copy:
        copy.write("2")
    assert other.read_text() == file.read_text() == "1"


@pytest.mark.parametrize("file", ["teacher/model.safetensors", "values.npy"])
def test_large_files_from_other_nodes_are_stored_once_on_the_driver(
    file, worker, tmp_path, monkeypatch
):
    monkeypatch.setattr("ray.put", lambda data: data)
    weights = "w" * MIN_SHARED_BYTES
    trained = []

    def train():
        trained.append(name)
        write_text(folder / file, weights)

    for name in "ab":
        with worker(f"node-{name}/slot"):
            folder = fetch(tmp_path / name)
            cache = StageCache(folder.with_name(".cache"))
            cache.run("teachers", 1, folder, Path(file).parts[:1], train)
            assert (folder / file).read_text() == weights
            publish(folder)
    (kept,) = tmp_path.glob(".cache/weights/*")
    assert trained == ["a"]
    assert all(kept.samefile(tmp_path / name / file) for name in "ab")
    with worker("node-a/slot"):
        remote_files.call_on_driver(discard_contents, fetch(tmp_path / "a"), [file])
    assert not (tmp_path / "a" / file).read_text()
    assert kept.read_text() == weights
    check_shared_weights(tmp_path)


def test_student_that_all_clients_link_travels_to_a_node_once(worker, tmp_path, monkeypatch):
    monkeypatch.setattr("ray.put", put := Mock(side_effect=lambda data: data))
    weights = "w" * MIN_SHARED_BYTES
    write_text(tmp_path / "student" / "model.safetensors", weights)
    link_directory(tmp_path / "student", tmp_path / "a" / "student", [])
    for name, slot in ("a0", "b1", "a1"):
        with worker(f"node/{slot}"):
            client = fetch(tmp_path / name)
            if name == "b":  # This one receives it in its task.
                source = fetch(tmp_path / "none").with_name("student")
                remote_files.call_on_driver(link_directory, source, client / "student", [])
                fetch(client / "student", again=True)
            assert (client / "student" / "model.safetensors").read_text() == weights
            publish(client)
    assert put.call_count == 1
    for name, slot in ("a0", "b1", "a1"):
        shutil.rmtree(tmp_path / name / "student", ignore_errors=True)
        with worker(f"node/{slot}"):
            fetch(tmp_path / name)
    assert not list(tmp_path.glob("node/sealed/*"))


def test_stored_images_travel_by_path_unless_their_file_was_replaced(worker, tmp_path):
    pixels = np.random.default_rng(0).integers(0, 256, (6, 64, 64, 3), np.uint8)
    write_dataset(file := tmp_path / "set.jsonl", Images.from_python(pixels, "x"))
    subset = load_dataset(file)["inputs"][[4, 1]]
    payload = serialize_task(subset)
    assert len(payload) < pixels[0].nbytes / 4
    with worker("a"):
        np.testing.assert_array_equal(pickle.loads(payload).to_array((64, 64, 3)), pixels[[4, 1]])
    write_dataset(file, Images.from_python(pixels[:2], "x"))
    with worker("a"):
        copied = pickle.loads(serialize_task(subset))
        np.testing.assert_array_equal(copied.to_array((64, 64, 3)), pixels[[4, 1]])
        with raises(DataError, code="file_changed"):
            pickle.loads(payload)


@pytest.fixture
def listed(worker, monkeypatch):
    """Run Ray's client requests on two nodes in turn, and count the files that each has listed."""
    counts = []

    def list_versions(*arguments, original=remote_files.list_versions):
        versions = original(*arguments)
        counts[-1] += len(versions)
        return versions

    def run_tasks(tasks):
        for task in tasks:
            counts.append(0)
            payload = serialize_task(task)
            with worker(f"node-{len(counts) % 2}/slot"):
                local = pickle.loads(payload)
                local.fetch_files()
                reply = local.run()
                publish(*local.writes)
            yield reply

    monkeypatch.setattr("ray.put", lambda data: data)
    monkeypatch.setattr(remote_files, "list_versions", list_versions)
    monkeypatch.setattr("fedkd.app.engines.inline.run_tasks", run_tasks)
    monkeypatch.setattr("fedkd.app.run.runner.start_workers", lambda *_, **__: nullcontext())
    return counts


@pytest.mark.slow
@pytest.mark.usefixtures("small_clusters")
def test_requests_on_other_nodes_list_no_earlier_rounds(listed, tmp_path):
    def last_round(rounds):
        fedkd.run(toy(tmp_path, "fd", rounds=rounds, epochs=1), SECURE | {"run.backend": "ray"})
        return max(listed[-20:])

    assert 0 < last_round(5) <= last_round(3)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "settings"),
    [("sharpen", {"epochs": 1}), ("consensus", {"rounds": 3}), ("anchored", {"rounds": 2})],
)
def test_clients_on_other_nodes_leave_the_same_files(listed, tmp_path, name, settings):
    def run(backend):
        scenario = with_student(tmp_path / backend, name, **settings)
        (seed,) = fedkd.run(scenario, SECURE | {"run.backend": backend}).seeds
        files = {p.relative_to(seed.root) for p in seed.clients.rglob("*") if p.is_file()}
        return files, (seed.root / "student/model.safetensors").read_bytes()

    assert run("inline") == run("ray")
    assert listed
