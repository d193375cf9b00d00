"""Text pairs, on a task that cannot be solved from either text or from their joint words."""

import json
import re

import numpy as np
import pandas as pd
import pytest
import tomli_w

import fedkd
from fedkd.app.run.student_predictions import predict_arguments
from fedkd.app.run.task_type import task_from_student
from fedkd.data.types.text import TextPairs
from fedkd.errors import DataError, DeployError
from fedkd.federation.protocol.job import Job
from fedkd.models.saved_classifier import load_classifier
from tests.app.deploy.federation import allow, init_deployment, set_policy
from tests.app.deploy.jobs import approve, run_job, submit
from tests.errors import raises
from tests.tiny_bert import write_tiny_bert

COLUMNS = ["premise", "hypothesis"]
DATA = {"input_type": "pair", "input_columns": COLUMNS}
QUICK = {"run.baselines": False, "algorithm.rounds": 1, "data.transfer.max_samples": 200}


def pairs(count, seed=0):
    rng, rows = np.random.default_rng(seed), []
    for _ in range(count // 2):
        words = [f"w{index}" for index in rng.permutation(50)[:6]]
        long, short = " ".join(words), " ".join(words[:3])
        rows += [(long, short, "yes"), (short, long, "no")]
    return pd.DataFrame(rows, columns=[*COLUMNS, "label"])


def test_keys_depend_on_order_and_boundary():
    inputs = TextPairs([("a b", "c"), ("a", "b c"), ("c", "a b"), ("A  b", "c")])
    assert len(set(inputs.content_keys())) == 4
    assert len(set(inputs.duplicate_keys())) == 3


@pytest.mark.slow
def test_deployed_clients_read_their_own_columns(tmp_path):
    pairs(200).to_csv(source := tmp_path / "public.csv")
    data = DATA | {
        "source": str(source),
        "transfer": {"from": "train", "max_samples": 100, "num_augmented": 0},
    }
    scenario = {"name": "pairs", "data": data, "clients": {"count": 2}, "method": [{"name": "kd"}]}
    (tmp_path / "pairs.toml").write_text(tomli_w.dumps(scenario | {"run": {"backend": "remote"}}))
    init_deployment(tmp_path, ["a", "b"], "localhost", 8443, tmp_path / "pairs.toml")
    job = submit(tmp_path)
    for seed, name in enumerate(job.clients, 1):
        client, settings = tmp_path / "clients" / name, {"name": name, "server": "localhost:8443"}
        frame = pairs(60, seed).set_axis(["text", "text_pair", "label"], axis=1)
        frame.iloc[:, ::-1].to_csv(client / "data.csv")
        text = tomli_w.dumps(settings | {"data": {"path": "data.csv"}})
        (client / "client.toml").write_text(text)
        with raises(DataError, key="data.input_type", value="text"):
            approve(client, job)
        (client / "client.toml").write_text(text + 'input_type = "pair"\n')
    student, new = run_job(tmp_path, job).student("kd"), pairs(10, 3)
    assert tuple(fedkd.load_student(student).predict(new.iloc[:, ::-1])) == tuple(new.label)
    lines = predict_arguments(student, list(new[COLUMNS].to_numpy().flat))
    assert [line.split()[0] for line in lines] == list(new.label)
    with raises(DataError, key="INPUTS"):
        predict_arguments(student, ["one text"])
    with raises(TypeError, key="inputs[0]"):
        fedkd.load_student(student).predict(["ab"])
    forged = json.loads(job.to_bytes())
    for test in (["a text"], forged["public"]["0"]["test"][:-8], 7):
        forged["public"]["0"]["test"] = test
        with raises(DeployError, code="malformed_job"):
            approve(client, Job.from_bytes(json.dumps(forged).encode()))


@pytest.mark.slow
@pytest.mark.parametrize("model", ["bow", "encoder"])
def test_fit_needs_no_public_pairs_and_the_saved_student_predicts_the_same(tmp_path, model):
    settings = {"model": model}
    if model == "encoder":
        settings["name"] = write_tiny_bert(tmp_path / "bert", list(pairs(80).premise))
    frames = [pairs(80, seed) for seed in range(2)]
    sites = [(list(map(tuple, frame[COLUMNS].to_numpy())), frame.label) for frame in frames]
    overrides = QUICK | {"run.output_dir": str(tmp_path / "runs")}
    student = fedkd.fit(sites, student=settings, teachers=settings, overrides=overrides).student
    new = pairs(40, 3)
    samples = list(map(tuple, new[COLUMNS].to_numpy()))
    assert (student.predict(samples) == new.label).mean() > (0.9 if model == "bow" else 0.7)
    student.save(folder := tmp_path / "student")
    samples += [("w1 w2", ""), (None, "w3")]
    probs = student.predict_proba(samples)
    assert np.isfinite(probs).all()
    np.testing.assert_array_equal(fedkd.load_student(folder).predict_proba(samples), probs)
    halves = pd.DataFrame(samples[-2:], columns=list(student.spec.columns))
    np.testing.assert_allclose(student.predict_proba(halves), probs[-2:], atol=1e-5)
    halves.to_csv(file := tmp_path / "halves.csv", index=False)
    for arguments in ([str(file)], ["w1 w2", "", "", "w3"]):
        labels = [line.split()[0] for line in predict_arguments(folder, arguments)]
        assert labels == list(student.predict(halves))


@pytest.mark.slow
def test_deployed_job_needs_no_pairs_and_refuses_swapped_columns(tmp_path):
    scenario = {
        "name": "pairs",
        "data": DATA | {"source": [], "transfer": {"max_samples": 200}},
        "labels": {"keep": ["no", "yes"]},
        "clients": {"count": 2},
        "algorithm": [{"rounds": 1}],
        "run": {"backend": "remote"},
    }
    (tmp_path / "pairs.toml").write_text(tomli_w.dumps(scenario))
    init_deployment(tmp_path, ["a", "b"], "localhost", 8443, tmp_path / "pairs.toml")
    job = submit(tmp_path)
    for seed, name in enumerate(job.clients, 1):
        client, settings = tmp_path / "clients" / name, {"name": name, "server": "localhost:8443"}
        pairs(80, seed).to_csv(client / "data.csv")
        set_policy(client, allow("exact_statistics", "anchored_rounds", "validation"))
        data = DATA | {"path": "data.csv"}
        swapped = data | {"input_columns": COLUMNS[::-1]}
        (client / "client.toml").write_text(tomli_w.dumps(settings | {"data": swapped}))
        with raises(DataError, key="data.input_columns", value=COLUMNS[::-1]):
            approve(client, job)
        (client / "client.toml").write_text(tomli_w.dumps(settings | {"data": data}))
    student, new = run_job(tmp_path, job).student("knot/mixture/size"), pairs(40, 3)
    assert (fedkd.load_student(student).predict(new) == new.label).mean() > 0.9


@pytest.mark.parametrize("columns", [["premise"], ["premise", "typo"], ["premise", "label"]])
def test_wrong_columns_are_refused(tmp_path, columns):
    pairs(200).to_csv(source := tmp_path / "pairs.csv")
    data = DATA | {"source": str(source), "input_columns": columns}
    data["transfer"] = {"from": "train", "max_samples": 50, "num_augmented": 0}
    with raises(DataError, key="data.input_columns"):
        fedkd.plan({"name": "pairs", "data": data, "clients": {"count": 2}})


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("model", ["bow", "encoder", "transformer"])
def test_onnx_example_reproduces_the_student(tmp_path, monkeypatch, model):
    student, folder = {"model": model, "epochs": 3}, tmp_path / "student"
    if model == "encoder":
        student["name"] = write_tiny_bert(tmp_path / "bert", list(pairs(80).premise))
    if model == "transformer":
        student |= {"num_layers": 1, "hidden_size": 16, "num_heads": 2}
    result = fedkd.distill([np.tile(np.eye(2), (40, 1))], pairs(80), student, input_column=COLUMNS)
    result.save(folder)
    if model == "transformer":
        classifier, texts = load_classifier(folder), (["w1 w2", "w3"], ["w4", "w5 w6 w7"])
        batch = classifier.featurize(TextPairs(zip(*texts, strict=True))).batch(np.arange(2))
        assert batch["token_type_ids"].any()
        assert {k: v.tolist() for k, v in batch.items()} == classifier.tokenizer(
            *texts, padding=True
        )
    monkeypatch.chdir(tmp_path)
    task_from_student(folder).export_student(folder, tmp_path / "model.onnx")
    scope = {}
    exec(re.search(r"```python(.*?)```", (tmp_path / "model.md").read_text(), re.S)[1], scope)
    expected = result.predict_proba([("a text", "its pair")])
    np.testing.assert_allclose(scope["probabilities"], expected, atol=1e-5)
