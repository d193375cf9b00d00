"""Equal weights are stored once, and sharing them lets no run or cache entry harm another."""

import errno
import os
import shutil
from pathlib import Path

import numpy as np
import pytest

import fedkd
from fedkd._utils import shared_weights
from fedkd._utils.file_hashes import hash_file
from fedkd._utils.files import write_secret, write_text
from fedkd._utils.shared_weights import check_shared_weights, unseal
from fedkd.app.run.calibrate import calibrate_student
from fedkd.cache.stages import StageCache
from fedkd.errors import ModelError
from fedkd.models.safe_load import pack_weights
from fedkd.models.serialization import WEIGHTS_FILE
from tests.cache.tiny import VALIDATED_SIZE, complete, computed, tiny, write_data
from tests.errors import raises
from tests.models.training.interruptions import Killed, count_epochs, kill_in_round


@pytest.fixture(autouse=True)
def _share_tiny_weights(monkeypatch):
    monkeypatch.setattr(shared_weights, "MIN_SHARED_BYTES", 0)


def run_stage(folder: Path) -> Path:
    file = folder / "teacher" / WEIGHTS_FILE
    cache = StageCache(folder.parent / ".cache")
    # Like safetensors, this creates the file for its owner only.
    cache.run("teachers", 1, folder, ["teacher"], lambda: write_secret(file, b"trained"))
    assert file.read_text() == "trained"
    return file


def edit_in_place(file: Path) -> None:
    """Flip a bit, and keep the file's size, mode and modification time."""
    before = file.stat()
    data = bytearray(file.read_bytes())
    data[-4] ^= 1
    file.chmod(0o600)
    file.write_bytes(data)
    file.chmod(before.st_mode)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


def assert_stored_once(folder: Path) -> None:
    files = [*folder.rglob(WEIGHTS_FILE), *folder.glob("**/.cache/weights/*")]
    assert len({file.stat().st_ino for file in files}) == len({*map(hash_file, files)}) < len(files)


@pytest.mark.parametrize("has_links", [True, False])
def test_runs_and_the_cache_outlast_each_other(has_links, tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EXDEV, "another file system")

    if not has_links:
        monkeypatch.setattr(Path, "hardlink_to", refuse)
    assert run_stage(tmp_path / "a").stat().st_nlink == 1 + has_links
    assert b"trained" not in next(tmp_path.rglob("*.zip")).read_bytes()
    shutil.rmtree(tmp_path / "a")
    assert run_stage(tmp_path / "b").stat().st_nlink == 1 + has_links
    shutil.rmtree(tmp_path / ".cache")
    assert run_stage(tmp_path / "b").stat().st_mode & 0o077 == 0
    assert not computed(tmp_path / "b")


@pytest.mark.parametrize("relocate", [shutil.move, shutil.copytree])
def test_moved_or_copied_cache_still_shares(relocate, tmp_path):
    run_stage(tmp_path / "old/a")
    relocate(tmp_path / "old", tmp_path / "new")
    assert run_stage(tmp_path / "new/b").stat().st_nlink > 1
    assert not computed(tmp_path / "new/b")
    check_shared_weights(tmp_path / "new")


@pytest.mark.parametrize("name", [".cache/weights/*", f"a/teacher/{WEIGHTS_FILE}"])
def test_edit_through_either_name_is_noticed_by_both(name, tmp_path):
    run_stage(tmp_path / "a")
    edit_in_place(*tmp_path.glob(name))
    assert run_stage(tmp_path / "b").samefile(run_stage(tmp_path / "c"))
    assert computed(tmp_path / "b") and not computed(tmp_path / "c")
    with raises(ModelError, code="weights_changed"):
        check_shared_weights(tmp_path / "a")


def test_replacing_a_shared_file_changes_no_other(tmp_path):
    write_text(run_stage(tmp_path / "a"), "the user's")
    run_stage(tmp_path / "b")
    assert not computed(tmp_path / "b")
    check_shared_weights(tmp_path)


def test_unsealed_file_can_be_edited_in_place(tmp_path):
    file = run_stage(tmp_path / "a")
    unseal(file)
    edit_in_place(file)
    run_stage(tmp_path / "b")
    assert not computed(tmp_path / "b")
    check_shared_weights(tmp_path)


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
@pytest.mark.parametrize("algorithm", [{"rounds": 2}, {"name": "one-shot"}])
def test_predictions_are_stored_once_and_outlast_the_cache(algorithm, tmp_path):
    write_data(tmp_path / "data.csv", size=VALIDATED_SIZE)
    changes = {"algorithm": algorithm, "run.baselines": False}
    first, second = (tiny(tmp_path, changes, {"name": name}, public=True) for name in "ab")
    one, other = (fedkd.run(scenario).seeds[0].root for scenario in (first, second))
    for pattern in ("clients/*/predictions/*.npy", "clients/**/values.npy", "**/probs.npy"):
        assert all(file.samefile(other / file.relative_to(one)) for file in one.glob(pattern))
    shutil.rmtree(one)
    shutil.rmtree(tmp_path / "runs/.cache")
    check_shared_weights(other)
    assert all(np.load(file).size for file in other.glob("teacher_predictions/*/probs.npy"))

    expected = pack_weights(other / "student")
    edit_in_place(next(other.glob("teacher_predictions/*/probs.npy")))
    with raises(ModelError, key="predictions"):
        fedkd.run(second)
    assert pack_weights(fedkd.run(second, fresh=True).seeds[0].root / "student") == expected


@pytest.mark.slow
def test_runs_share_a_student_until_it_is_saved_or_damaged(tmp_path):
    first, second = (tiny(tmp_path, {"name": name, "run.baselines": False}) for name in "ab")
    one, other = (fedkd.run(scenario).seeds[0].root / "student" for scenario in (first, second))
    assert_stored_once(tmp_path)
    expected = pack_weights(other)

    calibrate_student(one, str(tmp_path / "data.csv"), tmp_path / "calibrated")
    fedkd.load_student(one).save(tmp_path / "saved")
    fedkd.load_student(tmp_path / "calibrated").save(one)
    assert pack_weights(other) == expected != pack_weights(one)
    for folder in (tmp_path / "calibrated", tmp_path / "saved", one):
        assert (folder / WEIGHTS_FILE).stat().st_nlink == 1
        (folder / WEIGHTS_FILE).chmod(0o400)  # which must not be mistaken for a shared file
        assert np.isfinite(fedkd.load_student(folder).predict_proba(["zagq"])).all()

    edit_in_place(tmp_path / "runs/.cache/weights" / hash_file(other / WEIGHTS_FILE))
    with raises(ModelError, code="weights_changed"):
        fedkd.load_student(other)
    with raises(ModelError, code="weights_changed"):
        fedkd.run(second)
    assert pack_weights(fedkd.run(second, fresh=True).seeds[0].root / "student") == expected


@pytest.mark.slow
@pytest.mark.parametrize("lora_rank", [None, 2])
def test_fine_tuning_resumes_in_a_teacher_and_in_a_round(lora_rank, tiny_bert, tmp_path):
    def scenario(folder):
        folder.mkdir()
        write_data(folder / "data.csv", size=VALIDATED_SIZE)
        model = {"model": "transformer", "name": tiny_bert, "lora_rank": lora_rank}
        model |= {"max_steps": 3, "batch_size": 64}
        changes = {"clients.count": 2, "algorithm.rounds": 2, "run.baselines": False}
        models = {"teacher": model, "student": model}
        return tiny(folder, dict.fromkeys(models), models, changes, public=True)

    whole = complete(scenario(tmp_path / "whole"))
    killed = scenario(tmp_path / "killed")
    with pytest.raises(Killed), count_epochs(1):
        complete(killed)
    assert list(killed.folder(0).glob("clients/*/checkpoints/*.pt"))
    with pytest.raises(Killed), kill_in_round():
        complete(killed)
    resumed = complete(killed)

    assert pack_weights(resumed.root / "student") == pack_weights(whole.root / "student")
    teacher = resumed.client(0) / "teacher"
    kept = teacher / "adapter" if lora_rank else teacher
    assert {file.parent for file in teacher.rglob(WEIGHTS_FILE)} == {kept, teacher / "open_set"}
    if not lora_rank:  # Each client merges the final adapters, which only the row cache links.
        assert_stored_once(tmp_path / "killed")
