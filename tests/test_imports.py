"""Commands that train nothing start quickly, because they leave the large libraries alone."""

import gc
import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd import TrainedClassifier
from fedkd._utils.garbage_collection import ALLOCATIONS_PER_SCAN, rare_collections
from fedkd.models.personalization.blend import Blend
from fedkd.models.personalization.classifier import PersonalizedClassifier
from tests.topics.fake_topic_run import write_topic_run

LARGE = {"torch", "flwr", "transformers", "sklearn", "matplotlib", "numba", "ot", "dp_accounting"}
COMMAND = "from fedkd.app.cli.app import main; main()"
LIST_MODULES = """
import atexit, json, pathlib, sys
atexit.register(lambda: pathlib.Path("modules.json").write_text(json.dumps(list(sys.modules))))
"""


def modules_loaded(folder: Path, code: str, *arguments: str) -> set[str]:
    paths = [str(Path(fedkd.__file__).parents[1]), os.environ.get("PYTHONPATH", "")]
    process = subprocess.run(
        [sys.executable, "-c", LIST_MODULES + code, *arguments],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, paths))},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode == 0, process.stderr
    return set(json.loads((folder / "modules.json").read_text()))


def make_rows(kind: str) -> pd.DataFrame:
    rng = np.random.default_rng(0)
    labels = rng.integers(3, size=600)
    if kind == "table":
        columns = {"age": rng.normal(labels).round(2), "ward": rng.choice(list("uvw"), 600)}
    else:
        words = ["".join(rng.choice(list("abcdefgh"), 5)) for _ in range(60)]
        columns = {"text": [" ".join(rng.choice(words[10 * label :], 12)) for label in labels]}
    return pd.DataFrame(columns | {"label": np.array(["cat", "dog", "fox"])[labels]})


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["table", "text"])
def test_init_and_check_import_no_large_library(tmp_path, kind):
    make_rows(kind).to_csv(tmp_path / "mine.csv", index=False)
    for command in ("init mine.csv --label label", "check mine.toml"):
        assert not LARGE & modules_loaded(tmp_path, COMMAND, *command.split())


@pytest.mark.slow
def test_report_and_load_student_import_only_what_they_use(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = make_rows("table")
    overrides = {"data.transfer.max_samples": 200, "run.baselines": False, "algorithm.rounds": 1}
    result = fedkd.fit([rows[:300], rows[300:]], "label", overrides=overrides, progress=False)
    folder = str(result.report.parent)
    assert not LARGE & modules_loaded(tmp_path, COMMAND, "report", folder)
    loaded = modules_loaded(tmp_path, "import fedkd; fedkd.load_student(sys.argv[1])", folder)
    assert LARGE & loaded == {"torch"}
    assert not loaded & {"clients", "server", "fedkd.algorithms", "fedkd.app.engines"}


@pytest.mark.parametrize("kind", ["plain", "personalized"])
def test_a_bag_of_words_predicts_without_torch_or_pandas(tmp_path, kind):
    texts, labels = ["great film", "awful film"] * 20, ["good", "bad"] * 20
    student = fedkd.distill([np.tile(np.eye(2), (20, 1))], texts, class_names=labels[:2])
    if kind == "personalized":
        model = PersonalizedClassifier(student.model, student.model, Blend((0.0, 1.0), weight=0.5))
        student = TrainedClassifier(model, student.class_names)
    student.save(tmp_path / "student")
    code = """
import fedkd, pickle
student = pickle.loads(pickle.dumps(fedkd.load_student("student")))
assert student.with_rule("abstain", threshold=1.0).predict(["film"]).tolist() == [None]
pathlib.Path("probs.json").write_text(json.dumps(student.predict_proba(sys.argv[1:]).tolist()))
"""
    unused = LARGE | {"pandas", "pyarrow"}
    assert not unused & modules_loaded(tmp_path, code, "great", "awful film")
    probs = json.loads((tmp_path / "probs.json").read_text())
    np.testing.assert_array_equal(probs, student.predict_proba(["great", "awful film"]))
    assert not unused & modules_loaded(tmp_path, COMMAND, "predict", "student", "great film")
    (tmp_path / "new.csv").write_text("id,text\n1,great film\n2,awful\n")
    loaded = modules_loaded(tmp_path, COMMAND, "predict", "student", "new.csv")
    assert unused & loaded == {"pyarrow"}


@pytest.mark.slow
def test_report_of_any_task_imports_no_large_library(tmp_path):
    folder = write_topic_run(tmp_path / "topics" / "run", seeds=1)
    code = (
        "from fedkd.app.run import topic_task, without_student\n"
        "topic_task.TopicTask().write_report(pathlib.Path(sys.argv[1]))"
    )
    assert not LARGE & modules_loaded(tmp_path, code, str(folder))


@pytest.mark.parametrize(("own", "inside"), [(700, ALLOCATIONS_PER_SCAN), (0, 0), (10**6, 10**6)])
def test_the_users_collector_settings_are_restored(own, inside):
    before = gc.get_threshold()
    gc.set_threshold(own)
    try:
        with rare_collections():
            with rare_collections():
                pass
            assert gc.get_threshold() == (inside, *before[1:])
        assert gc.get_threshold() == (own, *before[1:])
    finally:
        gc.set_threshold(*before)


@pytest.mark.slow
def test_fit_on_texts_and_their_prediction_import_no_scikit_learn(tmp_path):
    code = """
import fedkd
texts = [f"a {word} film number {index}" for index in range(30) for word in ("good", "bad")]
site = texts, ["good", "bad"] * 30
fedkd.fit([site, site], overrides={"algorithm.rounds": 2}).student.predict(["a good one"])
"""
    assert not modules_loaded(tmp_path, code) & {"sklearn", "huggingface_hub"}


@pytest.mark.slow
@pytest.mark.parametrize("has_plugin", [False, True])
def test_a_run_on_texts_imports_no_pandas_and_keeps_a_plugins_files(tmp_path, has_plugin):
    make_rows("text").to_csv(tmp_path / "mine.csv", index=False)
    plugin = "log = open('log.txt', 'w')\nlog.write('unflushed')\ndef cycle(): pass\n"
    (tmp_path / "plugin.py").write_text(plugin)
    settings = "data.source = 'mine.csv'\nclients.count = 2\nalgorithm.rounds = 1\nrun.n_jobs = 1"
    plugins = ["plugin.py"] if has_plugin else []
    (tmp_path / "mine.toml").write_text(f"name = 'mine'\nplugins = {plugins}\n{settings}")
    loaded = modules_loaded(tmp_path, COMMAND, "run", "mine.toml")
    assert loaded & (LARGE | {"pandas"}) == {"torch", "flwr"}
    assert not has_plugin or (tmp_path / "log.txt").read_text() == "unflushed"
