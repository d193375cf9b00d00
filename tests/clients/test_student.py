"""What a client does with the finished student, and with what pretends to be one."""

from __future__ import annotations

import pickle
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import RecordDict
from safetensors.numpy import load_file, save_file

from clients.classification.student import MAX_STUDENT_BYTES
from clients.client import Client
from fedkd._flower.serde import encode_content
from fedkd._utils.files import read_json, read_rows, write_json, write_rows
from fedkd.models import classifier, parse_model
from fedkd.models.serialization import WEIGHTS_FILE, read_metadata
from fedkd.privacy.ledger import read_ledger
from fedkd.privacy.policy import write_policy
from fedkd.protocol.messages import parse_metrics, refusal_reason
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import ModelSpec
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.training import trainer
from server.classification.client_evaluation import iter_student_chunks

SETTINGS = {"model": "bow", "epochs": 2, "hidden_size": 4, "num_features": 4096}


def make_student(home: Path, folder: RunDirectory, **changes: Any) -> Path:
    """Save a student that knows other texts than the clients' public ones, too."""
    model = parse_model(ModelSpec(**SETTINGS | changes), "student")
    labels = read_json(folder.client(0) / "client.json")["class_names"]
    texts = [*read_rows(folder.public / "transfer.jsonl")["text"], "words nobody else has here"]
    student = model.build(len(labels), seed=3, public_texts=texts, fit_texts=texts)
    rows = np.arange(len(texts)) % len(labels)
    trainer.fit(student, texts, trainer.hard_label_loss(rows), model, seed=3)
    student.save(home, labels)
    return home


@pytest.fixture
def student(tmp_path, folder) -> Path:
    """A student, and a first client that has agreed to measure it."""
    file = folder.client(0) / "client.json"
    write_json(file, read_json(file) | {"student": SETTINGS})
    return make_student(tmp_path / "student", folder)


def send(ask, student: Path, step: int = 2**30, **changes: Any) -> RecordDict:
    for fields in iter_student_chunks(student, step):
        reply = ask("query.send_student", f"send/{fields['start']}", **fields | changes)
    return reply


def test_client_measures_the_student_and_tells_three_digits(student, ask, folder):
    own = read_rows(folder.client(0) / "test.jsonl")
    probs = trainer.predict_proba(classifier.load_classifier(student), own["text"])
    accuracy = (probs.argmax(axis=1) == own["label"]).mean()
    size = (student / WEIGHTS_FILE).stat().st_size
    assert parse_metrics(send(ask, student, 5000)) == {"bytes": size}
    told = parse_metrics(ask("evaluate.student"))
    assert told["num_samples"] == len(own["text"])
    assert told["accuracy"] == round(accuracy, 3) and told["nll"] == round(told["nll"], 3)
    kept = read_json(folder.client(0) / "student.json")
    assert kept["student"]["accuracy"] == pytest.approx(accuracy)
    assert kept["local_only"] == parse_metrics(ask("evaluate.teacher"))
    assert np.array_equal(
        trainer.predict_proba(
            classifier.load_classifier(folder.client(0) / "student"), own["text"]
        ),
        probs,
    )
    again = [ask("query.send_student", **fields) for fields in iter_student_chunks(student, 5000)]
    assert [parse_metrics(reply)["bytes"] for reply in again] == [*range(5000, size, 5000), size]


def change(student: Path, **arrays: Any) -> None:
    """Exchange some of a student's weights."""
    weights = load_file(student / WEIGHTS_FILE)
    save_file(weights | arrays, student / WEIGHTS_FILE)


def spoil(student: Path, name: str) -> None:
    """Turn a student into a hostile file."""
    weights = load_file(student / WEIGHTS_FILE)
    words, out = weights["features.buckets"], weights["out.bias"]
    match name:
        case "pickle":
            (student / WEIGHTS_FILE).write_bytes(pickle.dumps({"weight": out}))
        case "cut":
            (student / WEIGHTS_FILE).write_bytes((student / WEIGHTS_FILE).read_bytes()[:-9])
        case "header":
            (student / WEIGHTS_FILE).write_bytes(b"\xff" * 64)
        case "path":
            save_file(weights | {"../../policy.toml": out}, student / WEIGHTS_FILE)
        case "shape":
            change(student, **{"out.bias": np.zeros(len(out) + 1, out.dtype)})
        case "dtype":
            change(student, **{"out.bias": out.astype(np.float64)})
        case "scalar":
            change(student, weight=np.array(1, np.float32))
        case "nan":
            change(student, **{"out.bias": np.full_like(out, np.nan)})
        case "words":
            change(student, **{"features.buckets": words[::-1].copy()})
        case "word out of order":
            words[1:4] = 2**31 - 1, 2 - 2**31, -1  # steps up, where a difference overflows
            change(student, **{"features.buckets": words})
        case "far word":
            change(student, **{"features.buckets": words + 10**6})


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("pickle", "be a safetensors file"),
        ("cut", "be a safetensors file"),
        ("header", "be a safetensors file"),
        ("path", "names of weights"),
        ("shape", "dtype and shape of out.bias"),
        ("dtype", "dtype and shape of out.bias"),
        ("scalar", "dtype and shape of"),
        ("nan", "be finite"),
        ("words", "make up a classifier"),
        ("word out of order", "make up a classifier"),
        ("far word", "make up a classifier"),
    ],
)
def test_what_is_no_student_is_refused(name, reason, student, ask, folder):
    spoil(student, name)
    assert reason in str(refusal_reason(send(ask, student)))
    assert not [path for path in folder.client(0).iterdir() if "student" in path.name]
    assert refusal_reason(ask("evaluate.student")) is not None


def test_blocks_are_taken_in_order_and_never_beyond_the_announced_size(student, ask, folder):
    assert "follow the 0 bytes" in str(refusal_reason(send(ask, student, start=1)))
    assert "be at most" in str(refusal_reason(send(ask, student, size=MAX_STUDENT_BYTES + 1)))
    assert "of 9" in str(refusal_reason(send(ask, student, size=9)))
    assert "announced digest" in str(refusal_reason(send(ask, student, sha256="0" * 64)))
    assert not (folder.client(0) / "student.part").exists()


def test_a_client_that_is_killed_while_it_measures_needs_the_last_block_alone(
    student, ask, folder, tmp_path, monkeypatch
):
    """That is what a server sends again where no reply comes."""
    home, left = folder.client(0), tmp_path / "left"
    rows = Client.load_private_data

    def keep_disk(client: Client, name: str) -> dict[str, list[Any]]:
        if not left.exists():
            shutil.copytree(home, left)
        return rows(client, name)

    monkeypatch.setattr(Client, "load_private_data", keep_disk)
    assert refusal_reason(send(ask, student, 5000)) is None
    measured = read_json(home / "student.json")
    assert not (home / "student.part").exists() and not (left / "student.json").exists()
    shutil.rmtree(home)
    left.rename(home)
    *_, last = iter_student_chunks(student, 5000)
    assert refusal_reason(ask("query.send_student", **last)) is None
    assert read_json(home / "student.json") == measured


def test_a_student_of_another_build_is_refused(student, ask, folder, tmp_path):
    other = make_student(tmp_path / "other", folder, num_features=2048)
    assert "by the agreed scenario" in str(refusal_reason(send(ask, other)))


def test_one_student_is_measured_and_no_second(student, ask, folder):
    assert refusal_reason(send(ask, student)) is None
    change(student, **{"out.bias": load_file(student / WEIGHTS_FILE)["out.bias"] + 1})
    assert "be the one that this client has taken" in str(refusal_reason(send(ask, student)))


def test_a_teacher_that_is_trained_later_makes_room_for_no_second_student(student, ask, folder):
    """A teacher that cannot be trained would else let any number of them in."""
    private = folder.client(0) / "private.jsonl"
    private.write_text("")
    assert refusal_reason(send(ask, student)) is None
    told = parse_metrics(ask("evaluate.student"))
    assert told["num_samples"] > 0 and refusal_reason(ask("train.teacher")) is not None
    change(student, **{"out.bias": load_file(student / WEIGHTS_FILE)["out.bias"] + 1})
    assert "be the one that this client has taken" in str(refusal_reason(send(ask, student)))


def test_a_student_without_an_answer_for_a_row_tells_no_more_of_it(student, ask, folder):
    """Figures that were missing altogether would say that some row holds a word."""
    texts = read_rows(folder.client(0) / "test.jsonl")["text"]
    word = classifier.load_classifier(student).featurize(texts[:1]).columns[0]
    arrays = {name: 0 * array for name, array in load_file(student / WEIGHTS_FILE).items()}
    arrays["features.buckets"] = load_file(student / WEIGHTS_FILE)["features.buckets"]
    arrays["features.idf"] += 1
    arrays["weight"][word, 0] = arrays["bias"][0] = 3e38
    arrays["out.weight"][:, 0] = 1e-38
    save_file(arrays, student / WEIGHTS_FILE)
    assert np.isnan(trainer.predict_proba(classifier.load_classifier(student), texts[:1])).all()
    assert refusal_reason(send(ask, student)) is None
    told = parse_metrics(ask("evaluate.student"))
    labels = len(read_json(folder.client(0) / "client.json")["class_names"])
    assert (told["num_samples"], told["nll"]) == (len(texts), round(np.log(labels), 3))


def test_reply_is_the_same_whatever_the_student_says_of_private_rows(student, ask, folder):
    """Else a server could ask about single rows where a guarantee lets no average out."""
    replies = []
    for rows in ({"text": ["a"], "label": [0]}, {"text": ["a"], "label": [99]}, {}):
        write_rows(folder.client(0) / "test.jsonl", rows)
        replies.append(encode_content(send(ask, student)))
        (folder.client(0) / "student.json").unlink()
    assert replies[0] == replies[1] == replies[2]


def test_under_a_guarantee_the_figures_stay(student, ask, folder):
    policy = PrivacyPolicy(mechanism={"name": "dp-sgd", "noise_multiplier": 4.0, "steps": 1})
    write_policy(folder.client(0), policy)
    assert refusal_reason(send(ask, student)) is None
    assert "PolicyError" in str(refusal_reason(ask("evaluate.student")))
    assert read_json(folder.client(0) / "student.json")["student"]["num_samples"] > 0
    (entry,) = read_ledger(folder.client(0) / "ledger.jsonl")
    assert (entry["kind"], entry["metric_names"]) == ("send_student", ["bytes"])


def test_a_real_client_takes_no_student_unless_its_operator_says_so(deployed, folder, tmp_path):
    run, student = "aaaaaaaaaaaa/0", make_student(tmp_path / "student", folder)
    (fields,) = iter_student_chunks(student, 2**30)
    assert "agreed scenario" in str(
        refusal_reason(deployed.ask(run, "query.send_student", **fields))
    )
    file = deployed.home(run) / "client.json"
    write_json(file, read_json(file) | {"student": SETTINGS})
    assert "allow_student_evaluation" in str(
        refusal_reason(deployed.ask(run, "query.send_student", **fields))
    )
    deployed.protect(run, allow_student_evaluation=True)
    assert refusal_reason(deployed.ask(run, "query.send_student", **fields)) is None
    assert parse_metrics(deployed.ask(run, "evaluate.student"))["num_samples"] > 0
    assert read_metadata(deployed.home(run) / "student").kind == "bow"
    deployed.protect(run, allow_student_evaluation=False)
    assert "allow_student_evaluation" in str(refusal_reason(deployed.ask(run, "evaluate.student")))
