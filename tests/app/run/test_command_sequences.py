"""Whatever came before, ``runs/NAME`` is the run that an empty folder would give."""

import os
import shutil
from contextlib import chdir
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

import fedkd
from fedkd._utils.files import list_files
from fedkd.methods.baselines import CrossEntropy
from tests.app.run.project import NAME, predict, run, write_project
from tests.cache.tiny import write_data

SCALE = "TEST_LOSS_SCALE"


class Scaled(CrossEntropy):
    """Own code, whose edits are in the environment, where no tracer would find them."""

    def loss(self, logits, targets, indices):
        return super().loss(float(os.environ[SCALE]) * logits, targets, indices)


OWN_CODE = {"method": Scaled}
SETTINGS = (
    OWN_CODE,
    {},
    {"seeds": [3]},
    {"seeds": [3, 0]},
    {"teacher.max_steps": 2},
    {"algorithm": {"name": "consensus", "rounds": 2}},
    {
        "privacy": {"epsilon": 50.0, "mechanism": {"name": "pate", "num_teachers": 2}},
        "run.seeded_noise": True,
    },
)


@cache
def predict_in_empty_folder(setting: int, data: int, scale: str):
    with TemporaryDirectory() as folder, chdir(folder):
        write_project()
        write_data(Path("data.csv"), data, size=90)
        return predict(run(SETTINGS[setting]).seeds[0].root)


class User(RuleBasedStateMachine):
    def __init__(self, root: Path) -> None:
        super().__init__()
        self.root = root
        os.chdir(mkdtemp(dir=root))
        write_project()
        self.history = [(1, 0)]  # the versions of the settings and the data
        os.environ[SCALE] = "1"
        self.files = {}
        self.seeds = set()

    @initialize()
    def first_run(self):
        self.run(fresh=False)

    @rule(fresh=st.booleans())
    def run(self, fresh, version=None):
        setting, data = self.history[-1]
        write_data(Path("data.csv"), data, size=90)
        results = run(SETTINGS[setting] | {"run.code_version": version}, fresh=fresh)
        assert not (fresh and results.reused_seeds)
        self.seed = results.seeds[0].root.relative_to(Path.cwd())
        self.seeds.add(self.seed)

    @rule(setting=st.sampled_from(range(len(SETTINGS))), fresh=st.booleans())
    def change_setting(self, setting, fresh):
        self.history.append((setting, self.history[-1][1]))
        self.run(fresh)

    @rule(fresh=st.booleans())
    def edit_data(self, fresh):
        setting, data = self.history[-1]
        self.history.append((setting, (data + 1) % 3))
        self.run(fresh)

    @rule(states_version=st.booleans())
    def edit_own_code(self, states_version):
        os.environ[SCALE] = str(-int(os.environ[SCALE]))
        self.history.append((SETTINGS.index(OWN_CODE), self.history[-1][1]))
        self.run(fresh=False, version=os.environ[SCALE] if states_version else None)

    @precondition(lambda self: len(self.history) > 1)
    @rule(fresh=st.booleans())
    def undo(self, fresh):
        self.history.pop()
        self.run(fresh)

    @rule(place=st.sampled_from(["../..", "..", ".", "students", "student", "clients/0000"]))
    def save_student(self, place):
        target = self.seed / place / f"mine-{len(self.files)}"
        fedkd.load_student(NAME).save(target)
        target.with_suffix(".md").write_text("notes")
        for file in list_files([target, target.with_suffix(".md")]).values():
            self.files[file.resolve().relative_to(Path.cwd())] = file.read_bytes()

    @rule(how=st.sampled_from(["with links", "following links", "zip"]))
    def copy_folder(self, how):
        copy = Path(mkdtemp(dir=self.root)) / "project"
        if how == "zip":
            shutil.unpack_archive(shutil.make_archive(str(copy), "zip"), copy)
        else:  # This gives every file a new time.
            shutil.copytree(".", copy, symlinks=how == "with links", copy_function=shutil.copy)
        old = Path.cwd()
        os.chdir(copy)
        shutil.rmtree(old)

    @invariant()
    def name_is_the_last_run(self):
        setting, data = self.history[-1]
        scale = os.environ[SCALE] if SETTINGS[setting] is OWN_CODE else ""
        assert predict() == predict_in_empty_folder(setting, data, scale)

    @invariant()
    def nothing_is_lost(self):
        assert {file: file.read_bytes() for file in self.files} == self.files
        assert all((seed / "DONE").is_file() for seed in self.seeds)


@pytest.mark.parametrize(
    ("examples", "steps"),
    [pytest.param(2, 6, marks=pytest.mark.slow), pytest.param(50, 25, marks=pytest.mark.soak)],
)
def test_any_sequence_of_commands_gives_the_requested_run(examples, steps, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("FEDKD_CACHE")
    monkeypatch.setenv(SCALE, "1")
    limits = settings(max_examples=examples, stateful_step_count=steps, phases=[Phase.generate])
    run_state_machine_as_test(lambda: User(tmp_path), settings=limits)
