"""No command or method replaces or deletes a file that fedkd did not write."""

import shutil
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest
import torch
from typer.testing import CliRunner

import fedkd
from fedkd._utils.files import write_text
from fedkd.app.cli.app import app
from fedkd.app.deploy.students.fetch import relink
from fedkd.errors import StructuredError
from fedkd.flower import node
from tests.cache.tiny import complete, tiny

USER_FILES = (
    *("README.md", "model.md", "report.html", "config.json", "tokenizer.json", "train.py"),
    *("adapter/model.safetensors", "backbone/resnet.py", "own/notes.txt", "encoder/config.json"),
    *("tiny/report.html", "policy.toml", "private/rows.parquet", "server/main.py", "model"),
)
TOPICS = fedkd.TopicModel(("a", "b"), np.ones(2), np.eye(2), np.eye(2))
ROWS = np.tile(np.eye(2), (10, 1))
# Each writes to the directory "out". Functions take a completed run.
WRITERS = {
    "save": lambda run: fedkd.load_student(run).save("out"),
    "save-topics": lambda _: TOPICS.save("out"),
    "save-distilled": lambda _: fedkd.distill([ROWS], ROWS, epochs=1).save("out"),
    "save-module": lambda _: fedkd.distill([ROWS], ROWS, torch.nn.Linear(2, 2), epochs=1).save(
        "out"
    ),
    "calibrate": "calibrate {run} {data} out",
    "personalize": "personalize {run} out --client client-0",
    "predict": "predict {run} {data} --output out/predictions.csv",
    "onnx": "export {run} out/model.onnx --onnx",
    "job": "export {run} out --job --bounded",
    "init": "init {data} out/mine.toml --text text --label label",
    "run": "run {run}/scenario.toml --set run.output_dir=out --fresh",
    "sweep": "sweep {run}/scenario.toml --set run.output_dir=out "
    "--set sweep.grid.clients.count=[2]",
    "report": "report out/copied-run",
    "invite": "deploy invite out a b --server localhost",
    "demo": "deploy demo out",
    "fetch": lambda _: relink(Path("out/model"), Path("out/models/job-0")),
    "node": lambda _: node.NodeDirectory(
        node.Node({}, None, name="a", folder="out", num_samples=9, policy={})
    ).enroll(),
}
MODEL_WRITERS = list(WRITERS)[:6]
REFUSING = (*MODEL_WRITERS, "onnx", "job", "invite", "demo", "fetch", "node")


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return complete(tiny(tmp_path_factory.mktemp("files"), {"run.baselines": False})).root


def write(name, run):
    if callable(WRITERS[name]):
        WRITERS[name](run)
    else:
        command = WRITERS[name].format(run=run, data=run.parents[3] / "data.csv")
        assert CliRunner().invoke(app, command, catch_exceptions=False).exit_code == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "has_model"), [*((n, False) for n in WRITERS), *((n, True) for n in MODEL_WRITERS)]
)
def test_writing_twice_keeps_the_users_files(name, has_model, run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    if has_model:
        write(name, run)
    if name == "report":
        shutil.copytree(run.parent, "out/copied-run", symlinks=True)
    files = [Path("out", file) for file in USER_FILES if not Path("out", file).exists()]
    for file in files:
        write_text(file, "mine")
    before = set(tmp_path.rglob("*"))
    is_refused = name in REFUSING and not has_model
    for attempt in range(2):
        must_fail = is_refused or (name, attempt) == ("init", 1)
        with pytest.raises(StructuredError) if must_fail else nullcontext():
            write(name, run)
    assert {file.read_text() for file in files} == {"mine"}
    assert not is_refused or set(tmp_path.rglob("*")) == before
