"""``fedkd init --teacher --label``: pretrained teachers whose clients keep their texts private."""

from __future__ import annotations

from contextlib import chdir

import pandas as pd
import pytest
import skops.io
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.naive_bayes import MultinomialNB
from sklearn.pipeline import make_pipeline
from typer.testing import CliRunner

import fedkd
from clients.classification import client as client_module
from fedkd.app.cli.app import app
from fedkd.app.experiment import scaffold
from fedkd.errors import FedkdError
from fedkd.models.hf.transformer import Transformer
from tests.deploy.reviews import reviews, write_csv
from tests.errors import raises
from tests.system.small import run
from tests.tiny_bert import write_tiny_bert


def init(options: str) -> None:
    command = f"init private.csv {options} --label label"
    result = CliRunner().invoke(app, command, catch_exceptions=False)
    assert result.exit_code == 0, result.output


@pytest.fixture(scope="module", autouse=True)
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pretrained-init")
    texts, labels = zip(*reviews(100, "teacher"), strict=True)
    with chdir(folder), pytest.MonkeyPatch.context() as patch:
        patch.setattr(scaffold, "FINE_TUNED_STUDENT", write_tiny_bert(folder / "bert", texts))
        write_csv(folder / "private.csv", reviews(200, "private"))
        pd.DataFrame({"text": texts}).to_csv("public.csv", index=False)
        for name, rename in (("same", str), ("upper", str.upper), ("other", lambda x: x[::-1])):
            model = make_pipeline(CountVectorizer(), MultinomialNB())
            skops.io.dump(model.fit(texts, list(map(rename, labels))), f"{name}.skops")
        yield folder


def test_scenario_has_private_texts_and_a_fine_tuned_student():
    init("two.toml --teacher upper.skops --teacher same.skops")
    plan = fedkd.load_scenario("two.toml").plan
    assert (plan.clients.count, plan.student.model) == (2, "transformer")
    assert plan.sampling.statistic == "text_statistics"
    label_maps = [plan.teacher.for_client(i, "").settings.get("label_map") for i in (0, 1)]
    assert label_maps == [{"BAD": "bad", "GOOD": "good"}, None]


def test_classes_with_other_names_are_left_to_the_user():
    init("other.toml --teacher other.skops")
    with raises(FedkdError, key="teacher.label_map"):
        fedkd.plan("other.toml")
    assert fedkd.plan("other.toml", {"teacher.label_map": {"dab": "bad", "doog": "good"}})


def test_check_warns_about_a_frozen_student_of_a_transformer(folder):
    classifier = Transformer(name=str(folder / "bert"))
    built = classifier.build(2, seed=0, public_inputs=(), fit_inputs=())
    built.save(folder / "teacher", ["bad", "good"])
    init("frozen.toml --teacher teacher")
    for student, expected in (("encoder", True), ("transformer", False)):
        warnings = fedkd.plan("frozen.toml", {"student.model": student}).warnings
        assert ("frozen_student" in {getattr(w, "code", "") for w in warnings}) == expected


def test_simulated_clients_share_the_predictions_of_one_teacher(folder, monkeypatch):
    monkeypatch.setenv("FEDKD_CACHE", str(folder / "cache"))
    predict = client_module.predict_pretrained
    calls = []

    def counted(*arguments):
        calls.append(arguments)
        return predict(*arguments)

    monkeypatch.setattr(client_module, "predict_pretrained", counted)
    init("shared.toml --teacher same.skops --public public.csv --clients 3")
    changes = ["student={ model = 'bow' }", "data.transfer.max_samples=60", "run.baselines=false"]
    ledger = run(fedkd.load_scenario("shared.toml", changes)).records("ledger")
    assert len({entry["client"] for entry in ledger if entry["kind"] == "probabilities"}) == 3
    assert sum(len(inputs) == 60 for _, _, inputs in calls) == 1
