"""Tests of the stage cache: reuse, corruption, concurrency, changed code and deletion."""

import shutil
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import fedkd
from fedkd._utils import plugins
from fedkd.cache import keys
from fedkd.cache.stages import StageCache
from fedkd.cache.text_embeddings import cached_results
from fedkd.models.training import trainer
from tests.cache.tiny import (
    PATE,
    VALIDATED_SIZE,
    complete,
    computed,
    outcome,
    tiny,
    write_data,
)
from tests.end_to_end.small import write_scenario
from tests.errors import run_cli

PLUGIN = """
from typing import Literal
from cache_test_helper import SCALE
from fedkd.methods import METHODS

class Scaled(METHODS.find("cross-entropy")):
    name: Literal["scaled"] = "scaled"

    def loss(self, logits, targets, indices):
        return super().loss(logits * SCALE, targets, indices)
"""


def run_stage(folder: Path, calls: list[Path], delay: float = 0) -> tuple[int, str]:
    def compute() -> int:
        calls.append(folder)
        time.sleep(delay)
        folder.mkdir(exist_ok=True)
        return (folder / "out").write_text("weights")

    value = StageCache(folder.parent / ".cache").run("teachers", 1, folder, ["out"], compute)
    return value, (folder / "out").read_text()


def test_concurrent_runs_compute_a_stage_once(tmp_path):
    calls = []
    with ThreadPoolExecutor(4) as pool:
        values = set(pool.map(lambda name: run_stage(tmp_path / name, calls, 0.1), "abcd"))
    assert values == {(7, "weights")} and len(calls) == 1


@pytest.mark.parametrize("damage", [lambda b: b[:-9], lambda b: b.replace(b"weights", b"weighty")])
def test_corrupt_entry_is_recomputed_and_replaced(damage, tmp_path):
    run_stage(tmp_path / "a", calls := [])
    (entry,) = tmp_path.glob(".cache/*/*")
    entry.write_bytes(damage(entry.read_bytes()))
    assert {run_stage(tmp_path / name, calls) for name in "bc"} == {(7, "weights")}
    assert [folder.name for folder in calls] == ["a", "b"]


def test_corrupt_row_is_recomputed_alone(tmp_path):
    file = tmp_path / "rows.sqlite"
    cached_results(file, ["first", "second"], lambda texts: map(str.encode, texts), 2)
    file.write_bytes(file.read_bytes().replace(b"first", b"worst"))
    found = cached_results(file, ["first", "second"], lambda texts: [b"new"], 2)
    assert found == {"first": b"new", "second": b"second"}


@pytest.mark.parametrize("changed", ["code_hash", "library_versions"])
def test_upgrade_invalidates_entries_and_simulations_but_not_deployments(
    changed, tmp_path, monkeypatch
):
    def folders():
        return [tiny(tmp_path, {"run.backend": name}).folder() for name in ("inline", "remote")]

    run_stage(tmp_path / "a", calls := [])
    simulated, deployed = folders()
    monkeypatch.setattr(keys, changed, lambda: "upgraded")
    run_stage(tmp_path / "a", calls)
    assert len(calls) == 2
    assert simulated not in folders() and deployed in folders()


def test_deleting_the_cache_affects_only_later_runs(tmp_path):
    calls = []
    run_stage(tmp_path / "a", calls)
    shutil.rmtree(tmp_path / ".cache")
    run_stage(tmp_path / "a", calls)
    assert len(calls) == 1
    run_stage(tmp_path / "b", calls)
    assert len(calls) == 2


@pytest.mark.slow
def test_sweep_over_students_trains_and_queries_each_teacher_once(tmp_path, monkeypatch, capsys):
    titles, fit = Counter(), trainer.fit

    def counting_fit(model, inputs, loss, settings, **options):
        # A teacher with a tiny validation set may continue for a fixed number of steps.
        titles[str(options.get("progress")), settings.max_steps] += 1
        return fit(model, inputs, loss, settings, **options)

    monkeypatch.setattr(trainer, "fit", counting_fit)
    queried, predict = [], guess

    def recording(texts):
        queried.append(tuple(texts))
        return predict(texts)

    monkeypatch.setitem(globals(), "guess", recording)
    function = {"clients": [4], "model": "callable", "function": f"{__name__}:guess"}
    changes = {"clients.count": 5, "teacher.override": [function], "run.code_version": "1"}
    file = write_scenario(tmp_path / "tiny.toml", tiny(tmp_path, changes))
    run_cli("sweep", file, "--grid", "student.hidden_size=[0,4,8]")
    fits = {key: count for key, count in titles.items() if key[0].endswith("teacher")}
    assert len({title for title, _ in fits}) == 4 and set(fits.values()) == {1}
    assert computed(tmp_path)["students"] == 3  # So few samples make each trial one-shot.
    assert "10/15 teachers" in "".join(capsys.readouterr())
    assert queried.count(max(queried, key=len)) == 1


@pytest.mark.slow
def test_new_client_and_refreshed_data_train_one_teacher_each(tmp_path):
    public, *files = (write_data(tmp_path / f"{i}.csv", i, 45) for i in range(4))
    common = {"clients": None, "data.transfer.source": public, "run.baselines": False}
    common["data.transfer.num_augmented"] = 0
    complete(tiny(tmp_path, common, {"data.source": files[:2]}))
    joined = tiny(tmp_path, common, {"data.source": files})
    assert computed(complete(joined).root)["teachers"] == 1
    write_data(Path(files[0]), 9, 45)
    assert computed(fedkd.run(joined).folder)["teachers"] == 1


@pytest.mark.slow
def test_added_method_trains_only_its_student(tmp_path):
    first = tiny(tmp_path)
    complete(first)
    second = tiny(tmp_path, {"method": [first.method[0].model_dump(), {"name": "kd"}]})
    assert computed(complete(second).root) == {"students": 1}


@pytest.mark.slow
def test_private_releases_are_identical_after_cache_corruption(tmp_path):
    first = outcome(complete(tiny(tmp_path, PATE)))["ledger"]
    assert any(epsilon and checksum for _, _, checksum, _, epsilon in first)
    assert outcome(complete(tiny(tmp_path, PATE, {"name": "hit"})))["ledger"] == first
    for entry in tmp_path.glob("runs/.cache/*/*"):
        entry.write_bytes(b"corrupt")
    assert outcome(complete(tiny(tmp_path, PATE, {"name": "miss"})))["ledger"] == first


@pytest.mark.parametrize("version", [None, "1"])
@pytest.mark.slow
def test_function_teachers_are_shared_only_with_a_code_version(version, tmp_path):
    teacher = {"clients": [0], "model": "callable", "function": f"{__name__}:guess"}
    for name in ("first", "second"):
        changes = {"name": name, "teacher.override": [teacher], "run.code_version": version}
        folder = complete(tiny(tmp_path, changes))
    assert ("predictions" in computed(folder.client(0))) == (version is None)
    assert not computed(folder.client(1))  # Its teacher is built in.


def guess(texts: list[str]) -> list[dict[str, float]]:
    return [{"a": 0.5, "b": 0.3, "c": 0.2}] * len(texts)


@pytest.mark.slow
def test_editing_a_module_imported_by_a_plugin_retrains_only_its_student(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (plugin := tmp_path / "plugin.py").write_text(PLUGIN)
    changes, folders = {"plugins": [str(plugin)], "method.0.name": "scaled"}, []
    write_data(tmp_path / "data.csv", size=VALIDATED_SIZE)
    changes["algorithm.rounds"] = 1
    for scale in ("1", "10"):
        (tmp_path / "cache_test_helper.py").write_text(f"SCALE = {scale}")
        sys.modules.pop("cache_test_helper", None)
        monkeypatch.setattr(plugins, "_plugins", {})  # as in a new process
        folders.append(complete(tiny(tmp_path, changes, {"name": scale})))
    # Students 0 and 1, their blend if validation favors one, and the final student
    num_rounds = len(list(folders[1].root.glob("rounds/*/students")))
    assert num_rounds in (2, 3)
    assert computed(folders[1].root) == {"students": num_rounds + 1}
