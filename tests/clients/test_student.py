"""Tests for receiving an untrusted student model and evaluating it on a client."""

import pickle
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from flwr.app import RecordDict
from safetensors.numpy import load_file, save_file

from clients.client import Client
from clients.received_student import MAX_STUDENT_BYTES
from fedkd._utils.file_hashes import hash_file
from fedkd._utils.files import read_json, write_json
from fedkd._utils.json_lines import read_rows, write_rows
from fedkd.errors import BudgetError, PolicyError, ReleaseError
from fedkd.federation._flower.serde import encode_content
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.protocol.messages import parse_metrics, parse_release, read_refusal
from fedkd.federation.run_directory import RunDirectory
from fedkd.metrics.additive import scores_from_sums
from fedkd.models import parse_model, saved_classifier
from fedkd.models.serialization import WEIGHTS_FILE, read_metadata
from fedkd.models.spec import ModelSpec
from fedkd.models.training import trainer
from tests.errors import assert_refused
from tests.federation.step_requests import FINAL_STUDENT, SEND, STEP, iter_student_chunks

SETTINGS = {"model": "bow", "epochs": 2, "hidden_size": 4, "num_features": 4096}


def make_student(directory: Path, run_dir: RunDirectory, **changes: Any) -> Path:
    """Train and save a student whose vocabulary extends beyond the transfer set."""
    model = parse_model(ModelSpec(**SETTINGS | changes), "student")
    labels = read_json(run_dir.client(0) / "client.json")["class_names"]
    texts = [*read_rows(run_dir.public / "transfer.jsonl")["text"], "words nobody else has here"]
    student = model.build(len(labels), seed=3, public_inputs=texts, fit_inputs=texts)
    targets = np.arange(len(texts)) % len(labels)
    trainer.fit(student, texts, trainer.hard_label_loss(targets), model, seed=3)
    student.save(directory, labels)
    return directory


@pytest.fixture
def student(tmp_path, run_dir) -> Path:
    """Enable student evaluation on the first client and return a saved student's directory."""
    file = run_dir.client(0) / "client.json"
    write_json(file, read_json(file) | {"student": SETTINGS})
    return make_student(tmp_path / "student", run_dir)


def evaluate(send_request, student: Path) -> RecordDict:
    sha256 = hash_file(student / WEIGHTS_FILE)
    return send_request(STEP, "evaluate", step="evaluation", sha256=sha256)


def parse_scores(reply: RecordDict) -> dict[str, float]:
    return scores_from_sums(parse_release(reply, "evaluate").arrays)


def send_student(
    send_request, student: Path, chunk_size: int = 2**30, **changes: Any
) -> RecordDict:
    for fields in iter_student_chunks(student, chunk_size):
        reply = send_request(SEND, f"send/{fields['start']}", **FINAL_STUDENT | fields | changes)
    return reply


def test_client_evaluates_student_and_keeps_the_exact_metrics_to_itself(
    student, send_request, run_dir
):
    local_test = read_rows(run_dir.client(0) / "test.jsonl")
    probs = trainer.predict_proba(saved_classifier.load_classifier(student), local_test["text"])
    accuracy = (probs.argmax(axis=1) == local_test["label"]).mean()
    size = (student / WEIGHTS_FILE).stat().st_size
    assert parse_metrics(send_student(send_request, student, 5000)) == {"bytes": size}
    metrics = parse_scores(evaluate(send_request, student))
    assert metrics["num_samples"] == len(local_test["text"])
    assert 0 < abs(metrics["accuracy"] - accuracy) * metrics["num_samples"] < 10
    saved = read_json(run_dir.client(0) / "student.json")
    assert saved["student"]["accuracy"] == pytest.approx(accuracy)
    teacher = parse_metrics(send_request("evaluate"))
    assert 0 < abs(teacher["accuracy"] - saved["local_only"]["accuracy"]) * len(probs) < 10
    assert np.array_equal(
        trainer.predict_proba(
            saved_classifier.load_classifier(run_dir.client(0) / "student"), local_test["text"]
        ),
        probs,
    )
    again = [
        send_request(SEND, **FINAL_STUDENT, **fields)
        for fields in iter_student_chunks(student, 5000)
    ]
    assert [parse_metrics(reply)["bytes"] for reply in again] == [*range(5000, size, 5000), size]


def test_student_is_evaluated_without_subnormal_numbers_under_dp(
    student, send_request, run_dir, monkeypatch
):
    """They are slow, and a crafted student can produce them for one chosen sample."""
    if not torch.set_flush_denormal(False):
        pytest.skip("This CPU cannot flush subnormal numbers.")
    write_policy(
        run_dir.client(0), PrivacyPolicy(mechanism={"name": "dp-sgd", "noise_multiplier": 1})
    )
    products = []

    def evaluate_subnormal(client, nesting):
        products.append(float(torch.tensor(1e-30) * 1e-10))
        return {}

    monkeypatch.setattr("clients.received_student._evaluate", evaluate_subnormal)
    send_student(send_request, student)
    assert products == [0]


def replace_weights(student: Path, **arrays: Any) -> None:
    """Overwrite tensors in a saved student's weights file."""
    weights = load_file(student / WEIGHTS_FILE)
    save_file(weights | arrays, student / WEIGHTS_FILE)


def corrupt(student: Path, name: str) -> None:
    """Corrupt a saved student's weights file in the named way."""
    weights = load_file(student / WEIGHTS_FILE)
    words, out = weights["features.buckets"], weights["out.bias"]
    match name:
        case "pickle":
            (student / WEIGHTS_FILE).write_bytes(pickle.dumps({"weight": out}))
        case "truncated":
            (student / WEIGHTS_FILE).write_bytes((student / WEIGHTS_FILE).read_bytes()[:-9])
        case "header":
            (student / WEIGHTS_FILE).write_bytes(b"\xff" * 64)
        case "path":
            save_file(weights | {"../../policy.toml": out}, student / WEIGHTS_FILE)
        case "shape":
            replace_weights(student, **{"out.bias": np.zeros(len(out) + 1, out.dtype)})
        case "dtype":
            replace_weights(student, **{"out.bias": out.astype(np.float64)})
        case "scalar":
            replace_weights(student, weight=np.array(1, np.float32))
        case "nan":
            replace_weights(student, **{"out.bias": np.full_like(out, np.nan)})
        case "reversed buckets":
            replace_weights(student, **{"features.buckets": words[::-1].copy()})
        case "overflowing buckets":
            words[1:4] = 2**31 - 1, 2 - 2**31, -1  # Looks sorted if int32 differences overflow.
            replace_weights(student, **{"features.buckets": words})
        case "out-of-range buckets":
            replace_weights(student, **{"features.buckets": words + 10**6})


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("pickle", {"code": "invalid_safetensors"}),
        ("truncated", {"code": "invalid_safetensors"}),
        ("header", {"code": "invalid_safetensors"}),
        ("path", {"code": "tensor_names"}),
        ("shape", {"key": "out.bias", "code": "tensor_shape"}),
        ("dtype", {"key": "out.bias", "code": "tensor_shape"}),
        ("scalar", {"code": "tensor_shape"}),
        ("nan", {"key": "out.bias", "code": "not_finite"}),
        ("reversed buckets", {"code": "invalid_classifier"}),
        ("overflowing buckets", {"code": "invalid_classifier"}),
        ("out-of-range buckets", {"code": "invalid_classifier"}),
    ],
)
def test_malformed_student_weights_are_refused(name, expected, student, send_request, run_dir):
    corrupt(student, name)
    assert_refused(send_student(send_request, student), ReleaseError, **expected)
    assert not [path for path in run_dir.client(0).iterdir() if "student" in path.name]
    assert_refused(evaluate(send_request, student), ReleaseError, key="student")


def test_student_chunk_with_wrong_offset_size_or_hash_is_refused(student, send_request, run_dir):
    assert_refused(send_student(send_request, student, start=1), ReleaseError, key="start")
    assert_refused(
        send_student(send_request, student, size=MAX_STUDENT_BYTES + 1), ReleaseError, key="size"
    )
    assert_refused(send_student(send_request, student, size=9), ReleaseError, key="start")
    assert_refused(send_student(send_request, student, sha256="0" * 64), ReleaseError, key="sha256")
    assert not (run_dir.client(0) / "student.part").exists()


def test_client_killed_during_student_evaluation_resumes_from_last_chunk(
    student, send_request, run_dir, tmp_path, monkeypatch
):
    """The server resends only the chunk that got no reply."""
    directory, snapshot = run_dir.client(0), tmp_path / "left"
    load_private_data = Client.load_private_data

    def snapshot_and_load(client: Client, name: str) -> dict[str, list[Any]]:
        if not snapshot.exists():
            shutil.copytree(directory, snapshot)
        return load_private_data(client, name)

    monkeypatch.setattr(Client, "load_private_data", snapshot_and_load)
    assert read_refusal(send_student(send_request, student, 5000)) is None
    metrics = read_json(directory / "student.json")
    assert not (directory / "student.part").exists() and not (snapshot / "student.json").exists()
    shutil.rmtree(directory)
    snapshot.rename(directory)
    *_, last = iter_student_chunks(student, 5000)
    assert read_refusal(send_request(SEND, **FINAL_STUDENT, **last)) is None
    assert read_json(directory / "student.json") == metrics


def test_student_with_different_architecture_is_refused(student, send_request, run_dir, tmp_path):
    other = make_student(tmp_path / "other", run_dir, num_features=2048)
    assert_refused(send_student(send_request, other), ReleaseError, key="structure")


def test_client_refuses_second_student_in_the_same_run(student, send_request, run_dir):
    assert read_refusal(send_student(send_request, student)) is None
    replace_weights(student, **{"out.bias": load_file(student / WEIGHTS_FILE)["out.bias"] + 1})
    assert_refused(send_student(send_request, student), PolicyError, key="student")


def test_failed_teacher_training_does_not_allow_evaluating_a_second_student(
    student, send_request, run_dir
):
    private = run_dir.client(0) / "private.jsonl"
    private.write_text("")
    assert read_refusal(send_student(send_request, student)) is None
    metrics = parse_scores(evaluate(send_request, student))
    assert metrics["num_samples"] > 0 and read_refusal(send_request("train")) is not None
    replace_weights(student, **{"out.bias": load_file(student / WEIGHTS_FILE)["out.bias"] + 1})
    assert_refused(send_student(send_request, student), PolicyError, key="student")


def test_nan_student_predictions_are_scored_as_uniform(student, send_request, run_dir):
    """Missing metrics would reveal that a test sample contains the word that triggers the NaN."""
    texts = read_rows(run_dir.client(0) / "test.jsonl")["text"]
    word = saved_classifier.load_classifier(student).featurize(texts[:1]).matrix.indices[0]
    arrays = {name: 0 * array for name, array in load_file(student / WEIGHTS_FILE).items()}
    arrays["features.buckets"] = load_file(student / WEIGHTS_FILE)["features.buckets"]
    arrays["features.idf"] += 1
    arrays["features.idf"][word] = 100  # It dominates the text, so that the sum below overflows.
    arrays["weight"][word, 0] = arrays["bias"][0] = 3e38
    arrays["out.weight"][:, 0] = 1e-38
    save_file(arrays, student / WEIGHTS_FILE)
    assert np.isnan(
        trainer.predict_proba(saved_classifier.load_classifier(student), texts[:1])
    ).all()
    assert read_refusal(send_student(send_request, student)) is None
    metrics = parse_scores(evaluate(send_request, student))
    labels = len(read_json(run_dir.client(0) / "client.json")["class_names"])
    assert metrics["num_samples"] == len(texts)
    assert metrics["nll"] == pytest.approx(np.log(labels), abs=20 / len(texts))


def test_reply_to_student_upload_is_independent_of_local_test_data(student, send_request, run_dir):
    """Otherwise the server could probe test samples even if the policy withholds metrics."""
    replies = []
    for rows in ({"text": ["a"], "label": [0]}, {"text": ["a"], "label": [99]}, {}):
        write_rows(run_dir.client(0) / "test.jsonl", rows)
        replies.append(encode_content(send_student(send_request, student)))
        (run_dir.client(0) / "student.json").unlink()
    assert replies[0] == replies[1] == replies[2]


def test_student_metrics_are_withheld_under_differential_privacy(student, send_request, run_dir):
    policy = PrivacyPolicy(mechanism={"name": "dp-sgd", "noise_multiplier": 4.0, "steps": 1})
    write_policy(run_dir.client(0), policy)
    assert read_refusal(send_student(send_request, student)) is None
    assert_refused(evaluate(send_request, student), ReleaseError, key="step")
    assert read_json(run_dir.client(0) / "student.json")["student"]["num_samples"] > 0
    (entry,) = read_ledger(run_dir.client(0) / "ledger.jsonl")
    assert (entry["kind"], entry["metric_names"]) == ("send", ["bytes"])


def test_deployed_client_requires_opt_in_for_student_evaluation(deployed, run_dir, tmp_path):
    run, student = "aaaaaaaaaaaa/0", make_student(tmp_path / "student", run_dir)
    (fields,) = iter_student_chunks(student, 2**30)
    assert_refused(
        deployed.request(run, SEND, **FINAL_STUDENT, **fields), ReleaseError, key="round"
    )
    file = deployed.directory(run) / "client.json"
    write_json(file, read_json(file) | {"student": SETTINGS})
    reply = deployed.request(run, SEND, **FINAL_STUDENT, **fields)
    assert_refused(reply, PolicyError, key="allow.student_evaluation")
    deployed.set_policy(run, allow=["defaults", "student_evaluation"])
    assert read_refusal(deployed.request(run, SEND, **FINAL_STUDENT, **fields)) is None
    assert parse_scores(evaluate(partial(deployed.request, run), student))["num_samples"] > 0
    assert read_metadata(deployed.directory(run) / "student").kind == "bow"
    deployed.set_policy(run, allow=["defaults", "-student_evaluation"])
    assert_refused(
        evaluate(partial(deployed.request, run), student),
        PolicyError,
        key="allow.student_evaluation",
    )


def test_evaluation_is_only_of_the_received_student_and_needs_evaluate_requests(
    student, send_request, run_dir
):
    assert read_refusal(send_student(send_request, student)) is None
    other = send_request(STEP, step="evaluation", sha256="0" * 64)
    assert_refused(other, ReleaseError, key="student")
    write_policy(run_dir.client(0), PrivacyPolicy(allow=("student_evaluation", "exact_statistics")))
    assert_refused(evaluate(send_request, student), PolicyError, key="allow.test_metrics")


@pytest.mark.parametrize("is_listed", [False, True])
def test_noisy_evaluation_needs_a_listed_share_and_remaining_budget(
    is_listed, student, send_request, run_dir
):
    mechanism = {"name": "gaussian", "noise_multiplier": 1.0}
    statistics = [{"name": "evaluation"}] * is_listed
    policy = PrivacyPolicy(mechanism=mechanism, epsilon=1.0, statistics=statistics)
    write_policy(run_dir.client(0), policy)
    assert read_refusal(send_student(send_request, student)) is None
    error, key = (BudgetError, "epsilon") if is_listed else (ReleaseError, "step")
    assert_refused(evaluate(send_request, student), error, key=key)
