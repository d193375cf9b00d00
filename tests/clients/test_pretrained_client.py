"""Tests for clients with a pretrained teacher."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from clients.classification import pretrained
from clients.client import load_client
from fedkd._utils.files import read_json, read_jsonl, read_rows, write_json
from fedkd.errors import ModelError, PolicyError
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.protocol.messages import parse_release, read_refusal
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.teachers.predictions_file import PredictionsFileTeacher
from fedkd.models.teachers.prompt import CausalLMTeacher
from server.classification.store import PredictionStore
from server.store import PublicSet
from tests.clients.conftest import SendRequest
from tests.errors import assert_refused
from tests.fake_endpoint import TOKENS, Reply, listing, serve

SetTeacher = Callable[..., None]


@pytest.fixture
def set_teacher(run_dir: RunDirectory) -> SetTeacher:
    """A function that replaces the first client's teacher configuration."""

    def change(**teacher: Any) -> None:
        file = run_dir.client(0) / "client.json"
        write_json(file, read_json(file) | {"teacher": teacher})

    return change


@pytest.fixture
def file_teacher_texts(run_dir: RunDirectory, set_teacher: SetTeacher) -> list[str]:
    """Set up a predictions file with class 0 for every second transfer text; return all texts."""
    texts = read_rows(run_dir.public / "transfer.jsonl")["text"]
    class_names = load_client(run_dir.client(0)).config.class_names
    columns = {label: [float(label == class_names[0])] * len(texts[::2]) for label in class_names}
    file = run_dir.root / "predictions.parquet"
    pq.write_table(pa.table({"text": texts[::2]} | columns), file)
    set_teacher(model="predictions", path=str(file))
    return texts


def test_endpoint_teacher_receives_only_public_texts(
    run_dir: RunDirectory, set_teacher: SetTeacher, send_request: SendRequest
) -> None:
    class_names = load_client(run_dir.client(0)).config.class_names
    with serve(
        lambda prompt, index: listing(**{class_names[0]: 0.7, class_names[1]: 0.2})
    ) as server:
        set_teacher(model="endpoint", url=server.url, name="m", calibrate=False)
        for message in ("query.describe", "train", "predict_transfer", "evaluate"):
            assert read_refusal(send_request(message)) is None
    public = read_rows(run_dir.public / "transfer.jsonl")["text"]
    start = f"Choose the label of each text: {', '.join(class_names)}.\n\nText: "
    assert {prompt.removeprefix(start).removesuffix("\nLabel:") for prompt in server.prompts} == {
        *public
    }
    wire = b"".join(server.received).decode()
    private = set(read_rows(run_dir.client(0) / "private.jsonl")["text"]) - set(public)
    local_test = set(read_rows(run_dir.client(0) / "test.jsonl")["text"]) - set(public)
    assert private and local_test and not any(text in wire for text in private | local_test)
    (usage,) = {
        e["processing"] for e in read_jsonl(run_dir.client(0) / "ledger.jsonl") if e["row_range"]
    }
    assert set(re.findall(r"\d+", usage)) == {"50", str(50 * TOKENS)}
    bodies = sum(len(body) for body in server.received if body.startswith(b"{"))
    headers = b"".join(part for part in server.received if not part.startswith(b"{")).decode()
    allowed = ("POST", "Host", "Accept", "Connection", "User-Agent", "Content-", "\r\n")
    assert bodies and all(line.startswith(allowed) for line in headers.splitlines(keepends=True))


@pytest.mark.slow
def test_endpoint_teacher_resumes_after_outage_without_repeating_requests(
    run_dir: RunDirectory, set_teacher: SetTeacher, send_request: SendRequest
) -> None:
    class_names = load_client(run_dir.client(0)).config.class_names
    down, served = range(60, 70), []

    def respond(prompt: str, index: int) -> Reply:
        if index in down:
            return 503, {}, {}
        served.append(prompt)
        return listing(**{class_names[0]: 0.7, class_names[1]: 0.2})

    with serve(respond) as server:
        set_teacher(model="endpoint", url=server.url, name="m", calibrate=False, max_retries=0)
        while len(server.prompts) < down[-1]:
            assert_refused(send_request("predict_transfer"), ModelError, code="endpoint_failed")
        assert read_refusal(send_request("predict_transfer")) is None
    assert len(served) == len(set(served)) == 150


def test_private_data_is_read_once_and_only_for_few_shot_examples(
    run_dir: RunDirectory, set_teacher: SetTeacher, monkeypatch: pytest.MonkeyPatch
) -> None:
    read: list[Path] = []
    monkeypatch.setattr(pretrained, "read_rows", lambda file: read.append(file) or read_rows(file))
    client = load_client(run_dir.client(0))
    private = client.load_private_data("private")
    for _ in range(3):
        assert not pretrained.teacher_context(client, PredictionsFileTeacher(path="a.csv")).examples
        context = pretrained.teacher_context(client, CausalLMTeacher(name="a", shots_per_class=2))
    assert len(read) == 1
    counts = Counter(label for _, label in context.examples)
    assert counts == {label: min(2, private["label"].count(label)) for label in counts}
    assert set(context.examples) <= set(zip(private["inputs"], private["label"], strict=True))


def test_missing_predictions_are_masked_as_abstentions_on_the_server(
    run_dir: RunDirectory, file_teacher_texts: list[str], send_request: SendRequest
) -> None:
    config = load_client(run_dir.client(0)).config
    content = send_request("predict_transfer", "predict")
    release = parse_release(content, "predict")
    assert release.arrays["probs"][:, 0].tolist() == [1.0, 0.0] * 25
    store = PredictionStore(
        run_dir.transfer_predictions,
        PublicSet("transfer", file_teacher_texts, 50),
        release.label_id,
        len(config.class_names),
    )
    store.check(config.name, release, (0, 50))
    store.add(config.name, release, (0, 50))
    predictions = store.load_predictions({config.name: 1})
    assert predictions.mask is not None
    assert predictions.mask[0, :50].tolist() == [True, False] * 25
    assert store.count_abstentions(config.name) == 25


@pytest.mark.parametrize(
    ("mechanism", "absent"),
    [({"name": "hard-labels"}, 25), ({"name": "noisy-label", "noise_scale": 1.0}, 0)],
    ids=["without DP", "with DP"],
)
@pytest.mark.usefixtures("hard_labels", "noisy_label")
def test_dp_mechanism_hides_which_predictions_are_missing(
    mechanism: dict[str, Any],
    absent: int,
    run_dir: RunDirectory,
    file_teacher_texts: list[str],
    send_request: SendRequest,
) -> None:
    write_policy(run_dir.client(0), PrivacyPolicy(mechanism=mechanism))
    probs = np.asarray(
        parse_release(send_request("predict_transfer", "a"), "a").arrays["probs"], np.float64
    )
    assert int((~probs.any(axis=1)).sum()) == absent


def test_changing_the_predictions_file_invalidates_cached_predictions(
    run_dir: RunDirectory, file_teacher_texts: list[str], send_request: SendRequest
) -> None:
    first = parse_release(send_request("predict_transfer", "a"), "a").arrays["probs"]
    file = run_dir.root / "predictions.parquet"
    table = pq.read_table(file)
    pq.write_table(table.rename_columns([table.column_names[0], *table.column_names[:0:-1]]), file)
    assert np.array_equal(
        parse_release(send_request("predict_transfer", "b"), "b").arrays["probs"], first[:, ::-1]
    )


def test_dp_sgd_is_refused_for_a_pretrained_teacher(
    run_dir: RunDirectory, file_teacher_texts: list[str], send_request: SendRequest
) -> None:
    write_policy(run_dir.client(0), PrivacyPolicy(mechanism={"name": "dp-sgd"}, epsilon=3))
    assert_refused(send_request("train"), PolicyError, key="mechanism")


def test_pretrained_client_reports_configured_training_size_or_zero(
    run_dir: RunDirectory, file_teacher_texts: list[str], set_teacher: SetTeacher
) -> None:
    client = load_client(run_dir.client(0))
    assert client.describe()["num_samples"] == 0 and client.num_samples > 0
    set_teacher(**client.config.teacher.settings, num_train_samples=500)
    assert load_client(run_dir.client(0)).describe()["num_samples"] == 500


def test_pretrained_client_keeps_its_size_private_if_the_schema_gives_the_transfer_set(
    run_dir: RunDirectory, file_teacher_texts: list[str]
) -> None:
    file = run_dir.client(0) / "client.json"
    write_json(file, read_json(file) | {"sampling": {"num_samples": 10, "statistic": ""}})
    client = load_client(run_dir.client(0))
    assert client.describe()["num_samples"] == 0 and client.num_samples > 0
