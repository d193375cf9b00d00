"""A finished row is trained once, and never reused after a change that could affect it."""

import re
import shutil
import sys
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

import fedkd
from fedkd._utils import plugins as plugin_files
from fedkd._utils.files import read_arrays, read_json
from fedkd._utils.json_lines import read_jsonl
from fedkd.algorithms import ClientModel
from fedkd.algorithms.fd import FD as FDAlgorithm  # noqa: N811
from fedkd.app.audit.run import audit_run
from fedkd.app.run import row_cache, runner
from fedkd.cache import keys
from fedkd.federation.privacy.ledger_comparison import check_ledgers_match, compare_ledgers
from fedkd.methods.baselines import CrossEntropy
from fedkd.results.seed_result import read_result
from tests.algorithms.copies import source
from tests.cache.tiny import TOPICS, VALIDATED_SIZE, computed, tiny, write_data

FD = {"name": "fd", "rounds": 2, "epochs": 1}
PROTO = {"name": "fedproto", "rounds": 1, "epochs": 1, "dim": 4}
ANCHORED = {"name": "anchored", "rounds": 2}
FEDMD = {"name": "fedmd", "rounds": 2, "digest_epochs": 1, "revisit_epochs": 1}
ONE_SHOT = {"name": "one-shot"}
BRIEF = {"model": "bow", "num_features": 256, "max_steps": 5}
STUDENTS = {
    "teacher": BRIEF,
    "student": BRIEF,
    "data.transfer": {"from": "train", "max_samples": 30, "num_augmented": 0},
    "method": "cross-entropy",
}


@pytest.fixture
def compare(tmp_path, monkeypatch):
    """Return a function that runs algorithms, and returns the results and the trained rows."""
    data = write_data(tmp_path / "data.csv", size=VALIDATED_SIZE)
    simulate = runner._simulate

    def run(algorithms, changes=(), **options):
        trained = []

        def record(grid_for, folder, seed, **flags):
            simulate(grid_for, folder, seed, **flags)
            trained.extend(read_result(folder).methods)

        monkeypatch.setattr(runner, "_simulate", record)
        scenario = {
            "data": {"source": data},
            "clients": {"count": 2},
            "teacher": {"model": "bow", "num_features": 256, "hidden_size": 4},
            "algorithm": algorithms,
            "run": {"output_dir": str(tmp_path / "runs")},
        }
        return fedkd.run(scenario, dict(changes), **options), sorted(trained)

    return run


def contents(results):
    """Describe each file of the first seed, without times, stamps and the paths of its scenario."""
    root = results.seeds[0].root
    result = read_result(results.seeds[0])
    # A cached stage logs its steps in other portions, so compare their totals.
    found = {"steps": [result.gradient_steps(name) for name in result.row_names]}
    for file in root.rglob("*"):
        name = file.relative_to(root).as_posix()
        if file.is_symlink():
            found[name] = file.resolve(strict=True).relative_to(root.resolve())
        elif ".stages" in name or file.name in (
            "scenario.toml",
            "gradient_steps.jsonl",
        ):
            continue
        elif file.is_dir():
            found[name] = None
        elif file.suffix == ".npz":
            found[name] = {key: array.tobytes() for key, array in read_arrays(file).items()}
        elif file.suffix == ".jsonl":
            volatile = ("seconds", "time", "previous")
            records = read_jsonl(file)
            found[name] = [{k: v for k, v in r.items() if k not in volatile} for r in records]
        elif file.name == "result.json":
            values = read_json(file)
            found[name] = values | {"seconds": list(values["seconds"])}
        else:
            found[name] = file.read_bytes()
    return found


def assert_same_as_trained(compare, monkeypatch, results, algorithms, changes):
    monkeypatch.setenv("FEDKD_CACHE", str(results.folder.parents[2] / "empty"))
    reused = contents(results)
    summary = read_json(results.folder / "summary.json")
    for experiment in (results.seeds[0], *results.seeds[0].other_experiments()):
        check_ledgers_match(compare_ledgers(experiment.root))
    shutil.rmtree(results.folder)
    again, _ = compare(algorithms, changes)
    trained = contents(again)
    assert reused.keys() == trained.keys()
    for name, content in trained.items():
        assert reused[name] == content, name
    assert summary == read_json(again.folder / "summary.json")


@pytest.mark.slow
def test_only_new_rows_are_trained(compare):
    first, _ = compare([FD])
    assert compare([FD, PROTO])[1] == ["fedproto"]
    assert compare([FD, PROTO | {"weight": 2.0}])[1] == ["fedproto"]
    assert compare([PROTO])[1] == []
    assert compare([FD | {"rounds": 3}])[1] == ["fd"]
    assert compare([PROTO, FD], {"seeds": [0, 1]})[1] == ["fd", "fedproto"]  # of seed 1
    changes = {"name": "other", "baseline": [{"name": "local-only"}]}
    last, trained = compare([FD | {"display_name": "mine"}], changes)
    assert trained == []
    assert read_result(last.seeds[0]).seconds == read_result(first.seeds[0]).seconds
    assert read_result(last.seeds[0]).scenario == "other"


@pytest.mark.slow
def test_shared_setting_trains_only_the_rows_that_read_it(compare):
    compare([FD])
    assert compare([ONE_SHOT, FD], STUDENTS | {"data.transfer": {}})[1] == ["one-shot"]
    assert compare([ONE_SHOT, FD], STUDENTS)[1] == ["fd", "one-shot"]  # The clients lose samples.
    changes = STUDENTS | {"student.max_steps": 6, "teacher.max_steps": 6, "method": "kd"}
    assert compare([ONE_SHOT, FD], changes)[1] == ["one-shot"]
    assert compare([ONE_SHOT, FD], STUDENTS | {"teacher.batch_size": 7})[1] == ["fd", "one-shot"]


@pytest.mark.slow
def test_reordered_and_renamed_rows_equal_trained_ones(compare, monkeypatch, capsys):
    compare([ANCHORED], STUDENTS)  # Its row is "cross-entropy".
    assert compare([FEDMD, FD, ANCHORED], STUDENTS)[1] == ["fd", "fedmd"]
    rounds = []
    callback = type("Rounds", (fedkd.Callback,), {"on_round_end": lambda _, m: rounds.append(m)})
    algorithms = [FD, ANCHORED, FEDMD | {"display_name": "paper"}]
    changes = STUDENTS | {"method": ["cross-entropy", "knot"]}
    capsys.readouterr()
    results, trained = compare(algorithms, changes, callbacks=[callback()])
    assert trained == ["anchored/knot/mixture/size"]
    assert "3/4 rows" in capsys.readouterr().err
    history = results.history
    assert sorted((m.name, m.round) for m in rounds) == sorted(
        zip(history.name, history["round"], strict=True)
    )
    assert_same_as_trained(compare, monkeypatch, results, algorithms, changes)


@pytest.mark.slow
def test_reused_run_of_two_methods_can_be_audited(compare, monkeypatch):
    changes = STUDENTS | {"method": ["knot", "cross-entropy"]}
    compare([ONE_SHOT, FD], changes)
    results, trained = compare([ONE_SHOT], changes)
    assert trained == []
    assert_same_as_trained(compare, monkeypatch, results, [ONE_SHOT], changes)
    results, trained = compare([ONE_SHOT], changes | {"name": "audited"})
    assert trained == [] and audit_run(results.seeds[0].root)


@pytest.mark.slow
def test_changed_data_file_trains_again(compare, tmp_path):
    compare([FD])
    write_data(tmp_path / "data.csv", seed=1, size=VALIDATED_SIZE)
    assert compare([FD, PROTO])[1] == ["fd", "fedproto"]


@pytest.mark.slow
def test_fresh_trains_again(compare):
    compare([FD])
    assert compare([FD, PROTO], fresh=True)[1] == ["fd", "fedproto"]


@pytest.mark.slow
@pytest.mark.parametrize(("version", "edited"), [("1", "mine.py"), (None, "row_helper.py")])
def test_edited_plugin_trains_only_its_own_row(version, edited, compare, tmp_path, monkeypatch):
    text = re.sub(r"(?m)^    name: .*$", '    name: str = "mine"', source("fd"))
    text += "\nfrom row_helper import A\n"
    for name, code in (("mine", text), ("row_helper", "A = 1\n")):
        (tmp_path / f"{name}.py").write_text(code, "utf-8")
    monkeypatch.syspath_prepend(tmp_path)

    def run_in_new_process():
        monkeypatch.setattr(plugin_files, "_plugins", {})
        monkeypatch.delitem(sys.modules, "row_helper", raising=False)
        plugins = {"plugins": [str(tmp_path / "mine.py")], "run.code_version": version}
        return compare([FD | {"name": "mine"}, PROTO], plugins)[1]

    assert run_in_new_process() == ["fedproto", "mine"]
    with (tmp_path / edited).open("a") as file:
        file.write("B = 2\n")
    assert run_in_new_process() == ["mine"]


@pytest.mark.slow
def test_own_method_trains_no_built_in_student_that_shares_its_run(compare):
    class Mine(CrossEntropy):
        """Its loss could read anything."""

    changes = STUDENTS | {"method": [Mine, "cross-entropy"]}
    compare([ONE_SHOT], changes)
    assert computed(compare([ONE_SHOT], changes)[0].folder) == {"rows": 1, "students": 1}


@pytest.mark.slow
def test_class_in_memory_is_trained_each_time_but_not_the_rows_beside_it(compare):
    class Mine(FDAlgorithm):
        """Its code has no file to hash."""

    compare([PROTO])
    for _ in range(2):
        assert compare([PROTO, Mine(rounds=1, epochs=1)])[1] == ["Mine"]


@pytest.mark.slow
def test_interrupted_row_is_cached_only_once_it_has_finished(compare, monkeypatch):
    def interrupt(*args, **kwargs):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(ClientModel, "train", interrupt)
        compare([FD])
    assert compare([FD], {"name": "other"})[1] == ["fd"]
    assert compare([FD])[1] == ["fd"]  # It resumes.
    assert compare([FD], {"name": "third"})[1] == []


@pytest.mark.slow
def test_row_that_resumed_with_other_code_is_not_cached(compare, monkeypatch):
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(ClientModel, "train", Mock(side_effect=KeyboardInterrupt))
        compare([FD])
    row_key = row_cache.row_key
    monkeypatch.setattr(row_cache, "row_key", lambda *parts: keys.digest([row_key(*parts), "new"]))
    assert compare([FD])[1] == ["fd"]
    assert compare([FD], {"name": "other"})[1] == ["fd"]


@pytest.mark.slow
def test_row_that_lost_a_client_to_a_crash_is_not_cached(compare, monkeypatch):
    train = ClientModel.train
    crashes = [MemoryError(), MemoryError()]

    def crash_at_first(*args, **kwargs):
        if crashes:
            raise crashes.pop()
        return train(*args, **kwargs)

    monkeypatch.setattr(ClientModel, "train", crash_at_first)
    changes = {"clients.count": 3, "clients.quorum": 1}
    compare([FD], changes)
    assert compare([FD], changes | {"name": "other"})[1] == ["fd"]


@pytest.mark.slow
def test_damaged_entry_is_replaced(compare, tmp_path):
    first, _ = compare([FD])
    (entry,) = tmp_path.glob("runs/.cache/rows/*.zip")
    data = bytearray(entry.read_bytes())
    data[len(data) // 2] ^= 1
    entry.write_bytes(data)
    second, trained = compare([FD], {"name": "second"})
    assert trained == ["fd"] and compare([FD], {"name": "third"})[1] == []
    np.testing.assert_equal(dict(first.arrays), dict(second.arrays))


@pytest.mark.slow
@pytest.mark.parametrize("keeps_entry", [True, False])
def test_run_that_died_while_it_restored_starts_the_row_anew(keeps_entry, compare, monkeypatch):
    def die(folder, names):
        next(folder.root.glob("clients/*/model/*.safetensors")).write_bytes(b"partial")
        raise KeyboardInterrupt

    first, _ = compare([FD])
    renamed = FD | {"display_name": "mine"}
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(row_cache, "_rename_rows", die)
        compare([renamed])
    if not keeps_entry:
        next(first.folder.parents[1].glob(".cache/rows/*.zip")).unlink()
    second, trained = compare([renamed])
    assert trained == ([] if keeps_entry else ["mine"])
    models = [sorted(r.folder.glob("0/clients/*/model/*.safetensors")) for r in (first, second)]
    assert list(map(Path.read_bytes, models[0])) == list(map(Path.read_bytes, models[1]))


@pytest.mark.slow
def test_folds_are_reused_too(compare):
    changes = STUDENTS | {"data.cv": 2, "run.baselines": False}
    first, _ = compare([ONE_SHOT], changes)
    second, trained = compare([ONE_SHOT], changes | {"name": "other"})
    assert trained == []
    assert read_result(first.seeds[0]).methods == read_result(second.seeds[0]).methods


@pytest.mark.slow
def test_topic_models_are_reused(tmp_path, monkeypatch):
    algorithms = [{"name": "topic-distillation"}, {"name": "topic-clusters"}]
    first = runner.run_scenario(tiny(tmp_path, TOPICS, {"algorithm": algorithms}))
    monkeypatch.delattr(runner, "_simulate")
    second = runner.run_scenario(tiny(tmp_path, TOPICS, {"algorithm": algorithms[::-1]}))
    assert read_result(first.seeds[0]).methods == read_result(second.seeds[0]).methods


@pytest.mark.slow
def test_row_that_ran_on_ray_is_reused_with_its_clients_models(compare):
    first, _ = compare([FD], {"run.backend": "ray"})
    second, trained = compare([FD], {"name": "inline"})
    assert trained == [] and len(second.client_models) == 2
    assert read_result(second.seeds[0]).client_scores == read_result(first.seeds[0]).client_scores
