"""Tests of distilling again from the releases stored in a run."""

from __future__ import annotations

import shutil

import pytest

import fedkd
from fedkd._utils.files import hash_directory, read_json
from fedkd.errors import DataError, ScenarioError
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.run_lookup import completed_seeds
from fedkd.models.training import checkpoints
from tests.app.deploy.jobs import run_job, submit
from tests.app.deploy.reviews import deploy_reviews
from tests.cache.tiny import PATE, VALIDATED_SIZE, complete, outcome, tiny, write_data
from tests.errors import raises, run_cli

ONE_SHOT = {"algorithm.name": "one-shot"}  # Validation would depend on the student.
SECURE = {"privacy.secure_aggregation": True}
LELP = {"teacher.hidden_size": 16, "method": [{"name": "lelp", "num_subclasses": 2}]}
PLUGIN = """
import fedkd, torch

def redistilled_net(num_features, num_classes):
    return torch.nn.Linear(num_features, num_classes)

fedkd.register(redistilled_net)
"""


@pytest.fixture(autouse=True)
def default_cache() -> None:
    """Leave the cache off, so that compared students are trained separately."""


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    return complete(tiny(tmp_path_factory.mktemp("source"), {"teacher.hidden_size": 16}))


@pytest.mark.parametrize(
    ("task", "changes"),
    [
        (PATE | {"server.max_samples": 24}, {"student.hidden_size": 4, "method.0.name": "kd"}),
        (SECURE | ONE_SHOT, {"student.hidden_size": 4}),
        (LELP | ONE_SHOT, {"student.epochs": 1}),
    ],
)
@pytest.mark.slow
def test_student_equals_that_of_a_full_run_without_clients_or_data(task, changes, tmp_path):
    first, expected = complete(tiny(tmp_path, task)), complete(tiny(tmp_path, task, changes))
    ledger = outcome(first)["ledger"]
    shutil.rmtree(first.clients)
    (tmp_path / "data.csv").unlink()
    before = hash_directory(first.root, "")
    result = outcome(fedkd.redistill(first.root, changes).seeds[0])
    assert result["hashes"] == outcome(expected)["hashes"] != outcome(first)["hashes"]
    assert result["ledger"] == ledger and hash_directory(first.root, "") == before


@pytest.mark.slow
def test_validated_run_with_subclasses_is_reproduced(tmp_path):
    write_data(tmp_path / "data.csv", size=VALIDATED_SIZE)
    first = complete(tiny(tmp_path, LELP, {"algorithm.rounds": 1}))
    assert outcome(fedkd.redistill(first.root).seeds[0])["hashes"] == outcome(first)["hashes"]


@pytest.mark.slow
def test_client_cannot_be_excluded_from_a_run_without_independent_teachers(tmp_path):
    write_data(tmp_path / "data.csv", size=VALIDATED_SIZE)
    first = complete(tiny(tmp_path, {"run.baselines": False, "teacher.max_steps": 2}))
    with raises(ScenarioError, key="algorithm.rounds"):
        fedkd.redistill(first.root, exclude=["client-1"])


@pytest.mark.slow
def test_excluded_client_has_no_influence_on_the_student(tmp_path):
    override = {"teacher.override": [{"clients": [1], "batch_size": 5}]}
    runs = [complete(tiny(tmp_path, ONE_SHOT, changes)) for changes in ({}, override)]
    name = list(runs[0].read_manifest().clients)[1]
    results = [fedkd.redistill(run.root, exclude=[name]) for run in runs]
    students = [
        outcome(run)["hashes"]["student"] for run in (*runs, *(r.seeds[0] for r in results))
    ]
    assert students[0] != students[1] != students[2] == students[3]
    assert not list(results[0].folder.rglob(name))


@pytest.mark.slow
def test_interrupted_distillation_resumes_from_its_checkpoint(source, tmp_path, monkeypatch):
    changes, saved = {"run.output_dir": str(tmp_path), "student.epochs": 3}, []
    save, interrupt_at = checkpoints.Checkpoint.save, None

    def observe(self, variables):
        saved.append(save(self, variables))
        if len(saved) == interrupt_at:
            raise KeyboardInterrupt

    monkeypatch.setattr(checkpoints, "MIN_INTERVAL", 0)
    monkeypatch.setattr(checkpoints.Checkpoint, "save", observe)
    expected = outcome(fedkd.redistill(source.root, changes).seeds[0])["hashes"]
    num_saves, interrupt_at = len(saved), len(saved) + 1
    with pytest.raises(KeyboardInterrupt):
        fedkd.redistill(source.root, changes)
    assert outcome(fedkd.redistill(source.root, changes).seeds[0])["hashes"] == expected
    assert len(saved) == 2 * num_saves  # no epoch was repeated


@pytest.mark.slow
def test_repeated_distillation_keeps_the_users_files_even_if_it_fails(source, tmp_path):
    copy = shutil.copytree(source.root, tmp_path / "name" / "hash" / "0", symlinks=True)
    first = fedkd.redistill(copy)
    seed = first.seeds[0].root
    first.student.save(seed / "saved")
    saved = hash_directory(seed / "saved")
    notes = [seed / "notes.txt", seed / "student" / "notes.txt"]
    for file in notes:
        file.write_text("mine")

    release = next(copy.glob("teacher_predictions/*/probs.npy"))
    intact = release.read_bytes()
    release.write_bytes(intact[:-2] + b"\0\0")
    with raises(DataError, code="corrupt_releases"):
        fedkd.redistill(copy)
    release.write_bytes(intact)
    fedkd.redistill(copy)

    assert [file.read_text() for file in notes] == ["mine", "mine"]
    assert hash_directory(seed / "saved") == saved
    assert not [*seed.glob("set-aside-*"), *seed.glob("kept-*")]


@pytest.mark.slow
def test_client_is_removed_from_a_deployed_run(tmp_path):
    deploy_reviews(root := tmp_path / "deployment", names=["a", "b"])
    first = run_job(root, submit(root))
    shutil.rmtree(root / "clients")
    same, without = (outcome(fedkd.redistill(first.root, exclude=e).seeds[0]) for e in ((), "b"))
    assert outcome(first)["hashes"]["student"] == same["hashes"]["student"]
    assert without["hashes"]["student"] != same["hashes"]["student"]
    assert without["ledger"] == outcome(first)["ledger"]


@pytest.mark.slow
def test_command_line_exclusions_accumulate(source, tmp_path):
    *departed, kept = source.read_manifest().clients
    for name in departed:
        output = tmp_path / name
        run_cli("redistill", source.root, "--exclude", name, "--set", f"run.output_dir={output}")
        (source,) = completed_seeds(next(output.iterdir()))
    assert [folder.name for folder in source.transfer_predictions.iterdir()] == [kept]
    assert list(read_json(source.result)["clients"]) == [kept]


@pytest.mark.parametrize(
    ("changes", "exclude", "fields"),
    [
        ({"teacher.epochs": 9}, [], {"key": "teacher.epochs"}),
        ({"privacy": PATE["privacy"]}, [], {"key": "privacy.epsilon"}),
        ({"method": "lelp"}, [], {"code": "release_not_stored"}),
        ({"method.0.weights": "bias"}, [], {"code": "release_not_stored"}),
        ({}, ["nobody"], {"key": "exclude", "value": "nobody"}),
        ({}, None, {"key": "exclude"}),
    ],
)
def test_request_needing_other_releases_is_refused(changes, exclude, fields, source):
    names = source.read_manifest().clients if exclude is None else exclude
    with raises(ScenarioError, **fields):
        fedkd.redistill(source.root, changes, exclude=names)
    assert not list(source.root.parents[2].glob("*distill*"))


@pytest.mark.slow
@pytest.mark.parametrize("task", [SECURE, {"algorithm.rounds": 2}])
def test_client_cannot_be_removed_after_secure_aggregation_or_several_rounds(task, tmp_path):
    write_data(tmp_path / "data.csv", size=VALIDATED_SIZE)
    folder = complete(tiny(tmp_path, task, {"run.baselines": False, "teacher.max_steps": 2}))
    with raises(ScenarioError, key=next(iter(task))):
        fedkd.redistill(folder.root, exclude=next(iter(folder.read_manifest().clients)))


def test_corrupt_release_is_refused(source, tmp_path):
    copy = shutil.copytree(source.root, tmp_path / "name" / "hash" / "0")
    file = next(copy.glob("teacher_predictions/*/probs.npy"))
    file.write_bytes(file.read_bytes()[:-2] + b"\0\0")
    with raises(DataError, code="corrupt_releases"):
        fedkd.redistill(copy)


@pytest.mark.slow
def test_edited_plugin_gets_a_run_of_its_own_and_its_teacher_is_not_compared(tmp_path):
    plugin = tmp_path / "networks.py"
    plugin.write_text(PLUGIN)
    rows = "".join(f"{index},{index % 7},{'ab'[index % 2]}\n" for index in range(150))
    (tmp_path / "data.csv").write_text(f"x,y,label\n{rows}")
    settings = {
        "plugins": [str(plugin)],
        "data.input_type": "table",
        "teacher": {"model": "module", "factory": "redistilled_net", "max_steps": 2},
        "student": {"model": "mlp", "max_steps": 2},
        "teacher.num_features": None,
        "student.num_features": None,
        "run.baselines": False,
    }
    folder = complete(tiny(tmp_path, settings, ONE_SHOT))  # named as the command line names it
    fedkd.redistill(folder.root)
    plugin.write_text(f"{PLUGIN}# edited\n")
    run_cli("redistill", folder.root)
    assert len(list(tmp_path.glob("runs/tiny-distill-*"))) == 2
