"""Runs without a test set: unlabeled texts, or labeled data with ``test_size = 0``."""

from contextlib import chdir
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from scipy.stats import entropy
from typer.testing import CliRunner

import fedkd
from fedkd.app.audit.run import audit_run
from fedkd.app.cli.app import app
from fedkd.errors import DataError, FedkdError
from fedkd.results.seed_result import read_result
from tests.app.deploy.federation import init_deployment
from tests.errors import raises

TEXTS = [f"{('warm', 'cold', 'fresh')[i % 3]} soup number{i}" for i in range(100)]
SCENARIO = """
name = "texts"
data = { source = "texts.csv", text_column = "review", labeled = false, transfer.num_augmented = 0 }
clients = { count = 1 }
teacher = { model = "callable", function = "MODULE:teach" }
aggregation = { prior_correction = "none" }
method = [{ name = "knot" }]
"""


def teach(texts):
    good = [0.2 if "cold" in text or text.endswith("7") else 0.9 for text in texts]
    return [{"good": p, "bad": 1 - p} for p in good]


def cli(command: str) -> str:
    result = CliRunner().invoke(app, command, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


@pytest.fixture(scope="module", autouse=True)
def run(tmp_path_factory):
    with chdir(tmp_path_factory.mktemp("unlabeled")):
        pd.DataFrame({"review": TEXTS + TEXTS[:10]}).to_csv("texts.csv", index=False)
        Path("texts.toml").write_text(SCENARIO.replace("MODULE", __name__))
        yield fedkd.run("texts.toml")


def test_metrics_match_the_saved_student_on_held_out_texts(run):
    held_out = list(run.seeds[0].public_inputs("transfer"))[80:]
    teacher = pd.DataFrame(teach(held_out)).to_numpy()
    student = run.student.output_probabilities(held_out)
    expected = {
        "agreement": np.mean(teacher.argmax(1) == student.argmax(1)),
        "kl": entropy(teacher, student, axis=1).mean(),
    }
    assert dict(run.metrics.loc["knot/mixture/size"].drop("epsilon")) == pytest.approx(
        expected, abs=1e-3
    )
    assert run.metrics["agreement"]["majority-class"] == np.mean(teacher.argmax(1) == 0)


@pytest.mark.slow
def test_held_out_teacher_predictions_change_agreement_but_not_student_weights(run):
    probs = pd.DataFrame(teach(TEXTS), index=TEXTS)
    held_out = list(run.seeds[0].public_inputs("transfer"))[80:]
    probs.loc[held_out] = 1 - probs.loc[held_out]

    def look_up(texts):
        return probs.drop(held_out[0]).reindex(texts, fill_value=0)

    flipped = fedkd.run("texts.toml", {"teacher.function": look_up})
    before, after = read_result(run.seeds[0]), read_result(flipped.seeds[0])
    assert before.hashes["student"] == after.hashes["student"]
    assert (before.num_held_out, after.num_held_out) == (20, 19)
    assert flipped.metrics["agreement"].iloc[0] < 0.5 < run.metrics["agreement"].iloc[0]


def test_unlabeled_run_reports_neither_accuracy_nor_a_training_set_size(run):
    seed = run.seeds[0]
    assert '"accuracy' not in seed.result.read_text() + (run.folder / "summary.json").read_text()
    assert "model-index" not in (seed.root / "student" / "README.md").read_text()
    assert read_result(seed).train_sizes == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    [
        *("check texts.toml", "run texts.toml", "report {0}", "ledger {0}"),
        "predict {0} soup",
        "sweep texts.toml --grid student.epochs=[1,2]",
    ],
)
def test_cli_commands_accept_a_run_on_unlabeled_data(run, command):
    assert cli(command.format(run.folder))


def test_unlabeled_data_cannot_be_audited_or_deployed_without_class_names(run):
    with raises(DataError, code="no_test_set"):
        audit_run(run.folder)
    with raises(FedkdError, key="labels.keep"):
        init_deployment(Path("site"), ["a"], "localhost", 8443, Path("texts.toml"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "overrides",
    [
        {"labels.keep": ["bad", "good"], "method": "kd"},
        {"clients.count": 3, "privacy.secure_aggregation": True, "teacher.num_train_samples": 9},
        {
            "privacy": {
                "mechanism": {"name": "noisy-label"},
                "epsilon": 8,
            }
        },
    ],
)
@pytest.mark.usefixtures("noisy_label")
def test_callable_teacher_is_distilled_on_a_dataframe(overrides):
    data = {"source": pd.DataFrame({"text": TEXTS}), "labeled": False}
    result = fedkd.run({"data": data, "teacher": teach}, overrides)
    assert list(result.metrics) == ["agreement", "kl", "epsilon"]
    assert list(result.student.class_names) == overrides.get("labels.keep", ["good", "bad"])


@pytest.mark.slow
def test_pretrained_teacher_is_distilled_in_rounds_with_labeled_server_data():
    labels = ["bad" if "cold" in text else "good" for text in TEXTS]
    own = pd.DataFrame({"review": [f"{text} today" for text in TEXTS], "label": labels})
    own.to_csv("own.csv", index=False)
    algorithm = {"name": "consensus", "rounds": 2}
    result = fedkd.run("texts.toml", {"server.source": "own.csv", "algorithm": algorithm})
    assert len(read_result(result.seeds[0]).rounds) == 2
    held_out = list(result.seeds[0].public_inputs("transfer"))[80:]
    disputed = [text.endswith("7") and "cold" not in text for text in held_out]
    assert result.metrics["agreement"]["server-model"] == pytest.approx(1 - np.mean(disputed))


@pytest.mark.slow
def test_zero_test_size_leaves_all_other_labeled_samples_to_the_clients():
    frame = pd.DataFrame({"text": TEXTS, "label": [text[0] for text in TEXTS]})
    data = {
        "source": frame,
        "test_size": 0,
        "transfer": {"from": "train", "max_samples": 40, "num_augmented": 0},
    }
    methods = ["knot", {"name": "lelp", "splitter": "pca"}]  # k-means could fall back by chance.
    result = fedkd.run(
        {"data": data, "clients.count": 2, "teacher.hidden_size": 16, "method": methods}
    )
    assert list(result.metrics) == ["agreement", "kl", "epsilon"]
    assert sum(read_result(result.seeds[0]).train_sizes.values()) == 60


@pytest.mark.parametrize(
    ("overrides", "key"),
    [
        ({"teacher": None}, "teacher.model"),
        ({"teacher.model": "sklearn", "teacher.function": None}, "teacher.model"),
        (
            {"algorithm": {"name": "consensus", "samples_per_round": 4}},
            "algorithm.samples_per_round",
        ),
        ({"server.max_samples": 9}, "server.source"),
        ({"labels.keep": ["good", "good"]}, "labels.keep"),
        ({"labels.keep": ["yes", "no"]}, "teacher.label_map"),
        ({"labels.values": [0, 1]}, "labels.values"),
        (
            {
                "clients.count": 2,
                "teacher.override": [{"clients": [1], "label_map": {"bad": "no", "good": "yes"}}],
            },
            "teacher.label_map",
        ),
    ],
)
def test_plan_rejects_invalid_settings_for_unlabeled_data(overrides, key):
    with raises(FedkdError, key=key):
        fedkd.plan("texts.toml", overrides)


def plan_with_second_teacher(classes, setting, keep=None):
    def uniform(texts):
        return [dict.fromkeys(classes, 1 / len(classes)) for _ in texts]

    second = {"clients": [1], "model": "callable", "function": uniform, **setting}
    changes = {"clients.count": 2, "teacher.override": [second], "labels.keep": keep}
    return fedkd.plan("texts.toml", changes)


def test_teacher_may_lack_a_listed_class():
    classes = ["good", "bad", "okay"]
    assert plan_with_second_teacher(classes, {}, keep=classes).class_names == tuple(classes)


@pytest.mark.parametrize(
    ("classes", "setting"),
    [
        (["LABEL_0", "LABEL_1"], {"class_names": ["bad", "good"]}),
        (["no", "yes"], {"label_map": {"no": "bad", "yes": "good"}}),
    ],
)
def test_teachers_with_different_classes_must_be_aligned(classes, setting):
    with raises(FedkdError, key="teacher.label_map"):
        plan_with_second_teacher(classes, {})
    assert plan_with_second_teacher(classes, setting).class_names == ("good", "bad")


def test_unlabeled_files_are_pooled_even_if_there_is_one_per_teacher():
    for name, texts in (("head", TEXTS[:40]), ("tail", TEXTS[40:])):
        pd.DataFrame({"review": texts}).to_csv(f"{name}.csv", index=False)
    changes = {"data.source": ["head.csv", "tail.csv"], "clients.count": 2}
    assert fedkd.plan("texts.toml", changes).num_transfer == 100
