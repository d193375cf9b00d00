"""Splits that the user gives in a column or in files, whose test rows are never trained on."""

import numpy as np
import pandas as pd
import pytest
import tomli_w

import fedkd
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.app.deploy.approval.sample_keys import read_samples
from fedkd.columns.splits import parse_splits
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.samples import Samples
from fedkd.data.split.corpus import load_corpus
from fedkd.data.split.given import drop_tested
from fedkd.data.types.text import Texts
from fedkd.errors import DataError
from fedkd.topics.config import TopicsConfig
from fedkd.topics.data import corpus as topic_corpus
from tests.app.deploy.federation import init_deployment
from tests.app.deploy.jobs import submit
from tests.app.deploy.reviews import configure
from tests.errors import raises

SPLITS = np.resize(["train", "test", "train", "train", "validation", "train"], 60)
NUMBERS = np.arange(60)
ROWS = pd.DataFrame({"text": [f"message {row}" for row in NUMBERS], "label": NUMBERS // 6 % 2})


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def load(frame, *, uses_dp=False, **data):
    frame.to_csv("rows.csv", index=False)
    settings = DataConfig.model_validate({"source": "rows.csv"} | data)
    return load_corpus(settings, LabelsConfig(), seed=0, uses_dp=uses_dp)


def marked(split):
    return tuple(ROWS.text[split == SPLITS])


@pytest.mark.parametrize(
    ("heading", "train", "validation", "test"),
    [
        ("split", "train", "validation", "test"),
        ("Data Split", "TRAIN", "Dev", " Test"),
        ("set", "training", "val", "holdout"),
        ("subset", "train_set", "valid", "testing"),
        ("train_val_test", "Training", "development", "held-out"),
    ],
)
def test_column_gives_the_splits(heading, train, validation, test):
    cells = pd.Series(SPLITS).map({"train": train, "validation": validation, "test": test})
    corpus = load(ROWS.assign(fold=NUMBERS % 5, **{heading: cells}))
    assert corpus.splits["train"].text == marked("train")
    assert corpus.splits["test"].text == marked("test") and corpus.has_given_test_set
    assert set(corpus.splits["train"].columns) == {"label", "record"}
    assert [w.details["count"] for w in corpus.warnings if w.code == "unused_rows"] == [10]


def test_flags_say_which_side_a_row_is_on():
    assert parse_splits("is_test", [True, 0, "yes", None]).tolist() == ["test", "train", "test", ""]
    assert parse_splits("IsTrain", ["1", "False"]).tolist() == ["train", "test"]
    assert parse_splits("fold", [0, 1, {"a": 1}]).tolist() == ["", "", ""]


def test_validation_rows_can_be_the_transfer_set():
    corpus = load(ROWS.assign(split=SPLITS), transfer={"from": "validation"})
    assert corpus.splits["validation"].text == marked("validation")


def test_test_rows_are_not_trained_on_even_without_a_test_set():
    corpus = load(ROWS.assign(split=SPLITS), test_size=0)
    assert corpus.splits["train"].text == marked("train")


def test_only_a_column_that_gives_splits_stops_being_an_input():
    table = ROWS.drop(columns="text").assign(x=NUMBERS, set=np.resize(["a", "b"], 60), split=SPLITS)
    corpus = load(table, input_type="table")
    assert corpus.splits["train"].inputs.columns == ("x", "set")
    assert corpus.splits["test"].inputs.numbers[:, 0].tolist() == list(range(1, 60, 6))
    named = load(table, input_type="table", input_columns=["x", "split"])
    assert not named.has_given_test_set and len(named.splits["train"]) == 48


def test_unknown_values_are_reported_and_a_file_needs_training_rows():
    corpus = load(ROWS.assign(split=np.where(SPLITS == "validation", "extra", SPLITS)))
    assert len(corpus.splits["train"]) == 50
    assert "unknown_split" in [warning.code for warning in corpus.warnings]
    with raises(DataError, code="no_training_rows"):
        load(ROWS.assign(split="test"))


@pytest.mark.parametrize(("uses_dp", "train"), [(False, 30), (True, 40)])
def test_given_test_rows_leave_the_training_set_except_under_dp(uses_dp, train):
    ROWS[30:].to_csv("test.csv", index=False)
    corpus = load(ROWS[:40], uses_dp=uses_dp, source={"train": "rows.csv", "test": "test.csv"})
    assert corpus.splits["train"].text == tuple(ROWS.text[:train])
    assert corpus.splits["test"].text == tuple(ROWS.text[30:])
    assert sum(corpus.is_held_out) == 40 - train


@pytest.mark.slow
@pytest.mark.parametrize("inputs", ["text", "x"])
def test_fit_keeps_the_marked_rows_of_frames_for_testing(inputs):
    rows = ROWS.assign(x=NUMBERS * 7 % 60 / 7, split=SPLITS)[[inputs, "label", "split"]]
    quick = {"run.baselines": False, "data.transfer.max_samples": 50, "algorithm.rounds": 1}
    result = fedkd.fit([rows[:30], rows[30:]], overrides=quick, n_jobs=1, progress=False)
    (seed,) = result.seeds
    sizes = [
        (client["num_samples"], client["num_test"])
        for client in seed.read_manifest().clients.values()
    ]
    assert sizes == [(20, 5), (20, 5)]
    assert len(result.student.predict(rows[[inputs]])) == 60


@pytest.mark.parametrize("test_file", [None, "data.csv", "later.csv"])
def test_deployed_client_divides_its_file_alike(tmp_path, test_file):
    pd.DataFrame({"text": [f"public {n}" for n in range(90)], "label": [0, 1] * 45}).to_csv("p.csv")
    data = {"source": str(tmp_path / "p.csv"), "transfer": {"from": "train", "max_samples": 50}}
    values = {"name": "a", "data": data, "clients": {"count": 2}, "run": {"backend": "remote"}}
    (tmp_path / "a.toml").write_text(tomli_w.dumps(values))
    init_deployment(tmp_path, ["a", "b"], "localhost", 8443, tmp_path / "a.toml")
    job, client = submit(tmp_path), tmp_path / "clients" / "a"
    ROWS.assign(split=SPLITS).to_csv(client / "data.csv", index=False)
    ROWS[:2].to_csv(client / "later.csv", index=False)  # Its first row is marked for training.
    configure(client, data={"path": "data.csv"} | ({"test": test_file} if test_file else {}))
    (plan := JobPlan(client, job)).write()
    train, test = (Samples.read(plan.seeds[0].run_dir / f"{n}.jsonl") for n in ("private", "test"))
    is_own_file = test_file == "later.csv"
    assert train.text == marked("train")[is_own_file:] and set(train.columns) == {"label"}
    assert test.text == (tuple(ROWS.text[:2]) if is_own_file else marked("test"))
    assert read_samples(client, plan.settings).num_train == 40


def test_column_gives_the_splits_of_documents():
    ROWS.assign(split=SPLITS).to_csv("rows.csv", index=False)
    corpus = topic_corpus.load_corpus("rows.csv", DataConfig(source="rows.csv"), TopicsConfig())
    assert corpus.samples.text == marked("train") + marked("validation") + marked("test")
    assert corpus.is_test.tolist() == [False] * 50 + [True] * 10


@pytest.mark.parametrize(("num_tested", "num_left"), [(0, 100), (60, 40), (95, 100), (100, 100)])
def test_repeated_rows_are_dropped_unless_nearly_all_are_tested(num_tested, num_left):
    rows = Samples.of(Texts([f"the ticket with number {n}" for n in range(120)]), [0, 1] * 60)
    test = rows.select([*range(num_tested), *range(100, 120)])
    train, notices = drop_tested(rows.select(range(100)), test)
    assert len(train) == num_left and len(notices) == (num_left < 100)
