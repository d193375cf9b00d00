"""Pretrained teachers in a scenario from ``fedkd init``, whose clients keep their texts private."""

from contextlib import chdir

import numpy as np
import pytest

import fedkd
from clients.teachers import classifier_client as client_module
from fedkd.errors import FedkdError
from fedkd.models.bow.model import BagOfWords
from fedkd.models.hf.transformer import Transformer
from fedkd.models.training import trainer
from tests.app.deploy.reviews import reviews, write_csv
from tests.end_to_end.small import run
from tests.errors import raises, run_cli
from tests.tiny_bert import write_tiny_bert


def frozen(name: str) -> dict[str, object]:
    return {"teacher": {"model": "frozen", "name": name}}


@pytest.fixture(scope="module", autouse=True)
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pretrained-init")
    texts, labels = zip(*reviews(100, "teacher"), strict=True)
    with chdir(folder):
        write_tiny_bert(folder / "bert", texts)
        write_csv(folder / "private.csv", reviews(200, "private"))
        model = BagOfWords().build(2, seed=0, public_inputs=texts, fit_inputs=texts)
        targets = np.array([label == "good" for label in labels], np.int64)
        trainer.fit(model, texts, trainer.hard_label_loss(targets), BagOfWords(epochs=2), seed=0)
        model.save(folder / "same", ["bad", "good"])
        model.save(folder / "other", ["dab", "doog"])
        run_cli("init", "private.csv", "--label", "label", "--clients", "3")
        yield folder


def test_transfer_set_comes_from_statistics_of_the_private_texts():
    plan = fedkd.plan("private.toml", frozen("same")).scenario.plan
    assert plan.sampling.statistic == "text_statistics"


def test_classes_with_other_names_are_left_to_the_user():
    changes = frozen("other")
    with raises(FedkdError, key="teacher.label_map"):
        fedkd.plan("private.toml", changes)
    changes["teacher.label_map"] = {"dab": "bad", "doog": "good"}
    assert fedkd.plan("private.toml", changes)


@pytest.mark.slow
def test_check_warns_about_a_frozen_student_of_a_transformer(folder):
    classifier = Transformer(name=str(folder / "bert"))
    built = classifier.build(2, seed=0, public_inputs=(), fit_inputs=())
    built.save(folder / "teacher", ["bad", "good"])
    for student, expected in (("encoder", True), ("transformer", False)):
        changes = frozen("teacher") | {"student": {"model": student, "name": "bert"}}
        warnings = fedkd.plan("private.toml", changes).warnings
        assert ("frozen_student" in {getattr(w, "code", "") for w in warnings}) == expected


@pytest.mark.slow
def test_simulated_clients_share_the_predictions_of_one_teacher(folder, monkeypatch):
    monkeypatch.setenv("FEDKD_CACHE", str(folder / "cache"))
    predict = client_module.predict_pretrained
    calls = []

    def counted(*arguments, private):
        calls.append(arguments)
        return predict(*arguments, private=private)

    monkeypatch.setattr(client_module, "predict_pretrained", counted)
    changes = [
        "teacher={ model = 'frozen', name = 'same' }",
        "data.transfer.max_samples=60",
        "run.baselines=false",
    ]
    ledger = run(fedkd.load_scenario("private.toml", changes)).records("ledger")
    assert len({entry["client"] for entry in ledger if entry["kind"] == "probabilities"}) == 3
    assert sum(len(inputs) == 60 for _, _, inputs in calls) == 1
