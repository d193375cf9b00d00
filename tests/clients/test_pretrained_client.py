"""A client whose teacher exists already: what leaves it, and what never does."""

from __future__ import annotations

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
from fedkd.privacy.policy import write_policy
from fedkd.protocol.messages import parse_release, refusal_reason
from fedkd.run_directory import RunDirectory
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.teachers.predictions_file import PredictionsFileTeacher
from fedkd.teachers.prompt import CausalLMTeacher
from server.classification.store import PredictionStore
from server.store import PublicSet
from tests.clients.conftest import Ask
from tests.fake_endpoint import TOKENS, Reply, listing, serve

Teach = Callable[..., None]


@pytest.fixture
def teach(folder: RunDirectory) -> Teach:
    """Give the first client another teacher."""

    def change(**teacher: Any) -> None:
        file = folder.client(0) / "client.json"
        write_json(file, read_json(file) | {"teacher": teacher})

    return change


@pytest.fixture
def answers(folder: RunDirectory, teach: Teach) -> list[str]:
    """A teacher that knows every second transfer row, and says the first label of each."""
    texts = read_rows(folder.public / "transfer.jsonl")["text"]
    labels = load_client(folder.client(0)).config.class_names
    columns = {label: [float(label == labels[0])] * len(texts[::2]) for label in labels}
    file = folder.root / "answers.parquet"
    pq.write_table(pa.table({"text": texts[::2]} | columns), file)
    teach(model="predictions", path=str(file))
    return texts


def test_only_public_texts_cross_the_wire(folder: RunDirectory, teach: Teach, ask: Ask) -> None:
    labels = load_client(folder.client(0)).config.class_names
    with serve(lambda prompt, number: listing(**{labels[0]: 0.7, labels[1]: 0.2})) as server:
        teach(model="endpoint", url=server.url, name="m", calibrate=False)
        for message in ("describe", "train.teacher", "query.predict", "evaluate.teacher"):
            assert refusal_reason(ask(message if "." in message else f"query.{message}")) is None
    public = read_rows(folder.public / "transfer.jsonl")["text"]
    start = f"Choose the label of each text: {', '.join(labels)}.\n\nText: "
    assert {prompt.removeprefix(start).removesuffix("\nLabel:") for prompt in server.prompts} == {
        *public
    }
    wire = b"".join(server.received).decode()
    private = set(read_rows(folder.client(0) / "private.jsonl")["text"]) - set(public)
    own_test = set(read_rows(folder.client(0) / "test.jsonl")["text"]) - set(public)
    assert private and own_test and not any(text in wire for text in private | own_test)
    (price,) = {
        e["processing"] for e in read_jsonl(folder.client(0) / "ledger.jsonl") if e["row_range"]
    }
    assert price == f"50 requests and {50 * TOKENS} tokens at an endpoint"
    bodies = sum(len(body) for body in server.received if body.startswith(b"{"))
    heads = b"".join(part for part in server.received if not part.startswith(b"{")).decode()
    known = ("POST", "Host", "Accept", "Connection", "User-Agent", "Content-", "\r\n")
    assert bodies and all(line.startswith(known) for line in heads.splitlines(keepends=True))


def test_an_endpoint_that_was_down_goes_on_where_it_was(
    folder: RunDirectory, teach: Teach, ask: Ask
) -> None:
    labels = load_client(folder.client(0)).config.class_names
    down, answered = range(60, 70), []

    def answer(prompt: str, number: int) -> Reply:
        if number in down:
            return 503, {}, {}
        answered.append(prompt)
        return listing(**{labels[0]: 0.7, labels[1]: 0.2})

    with serve(answer) as server:
        teach(model="endpoint", url=server.url, name="m", calibrate=False, max_retries=0)
        for _ in down:
            assert "status 503" in str(refusal_reason(ask("query.predict")))
        assert refusal_reason(ask("query.predict")) is None
    assert len(answered) == len(set(answered)) == 150


def test_a_client_reads_its_private_rows_once_and_only_to_show_some(
    folder: RunDirectory, teach: Teach, monkeypatch: pytest.MonkeyPatch
) -> None:
    read: list[Path] = []
    monkeypatch.setattr(pretrained, "read_rows", lambda file: read.append(file) or read_rows(file))
    client = load_client(folder.client(0))
    private = client.load_private_data("private")
    for _ in range(3):
        assert not pretrained.teacher_context(client, PredictionsFileTeacher(path="a.csv")).examples
        home = pretrained.teacher_context(client, CausalLMTeacher(name="a", shots_per_class=2))
    assert len(read) == 1
    counts = Counter(label for _, label in home.examples)
    assert counts == {label: min(2, private["label"].count(label)) for label in counts}
    assert set(home.examples) <= set(zip(private["text"], private["label"], strict=True))


def test_rows_without_an_answer_are_absent_at_the_server(
    folder: RunDirectory, answers: list[str], ask: Ask
) -> None:
    config = load_client(folder.client(0)).config
    content = ask("query.predict", "answer")
    release = parse_release(content, "answer")
    assert release.arrays["probs"][:, 0].tolist() == [1.0, 0.0] * 25
    store = PredictionStore(
        folder.transfer_predictions,
        PublicSet("transfer", answers, 50),
        release.label_id,
        len(config.class_names),
    )
    store.check(config.name, release, (0, 50))
    store.add(config.name, release, (0, 50))
    intake = store.load_predictions({config.name: 1})
    assert intake.mask is not None
    assert intake.mask[0, :50].tolist() == [True, False] * 25
    assert store.count_abstentions(config.name) == 25


@pytest.mark.parametrize(
    ("mechanism", "absent"),
    [({"name": "argmax"}, 25), ({"name": "laplace", "noise_scale": 1.0}, 0)],
    ids=["no guarantee", "a guarantee"],
)
def test_a_guarantee_covers_which_answers_are_missing(
    mechanism: dict[str, Any], absent: int, folder: RunDirectory, answers: list[str], ask: Ask
) -> None:
    write_policy(folder.client(0), PrivacyPolicy(mechanism=mechanism))
    probs = np.asarray(parse_release(ask("query.predict", "a"), "a").arrays["probs"], np.float64)
    assert int((~probs.any(axis=1)).sum()) == absent


def test_another_version_of_the_teacher_answers_anew(
    folder: RunDirectory, answers: list[str], ask: Ask
) -> None:
    first = parse_release(ask("query.predict", "a"), "a").arrays["probs"]
    file = folder.root / "answers.parquet"
    table = pq.read_table(file)
    pq.write_table(table.rename_columns([table.column_names[0], *table.column_names[:0:-1]]), file)
    assert np.array_equal(
        parse_release(ask("query.predict", "b"), "b").arrays["probs"], first[:, ::-1]
    )


def test_private_training_is_refused_with_the_reason(
    folder: RunDirectory, answers: list[str], ask: Ask
) -> None:
    write_policy(folder.client(0), PrivacyPolicy(mechanism={"name": "dp-sgd"}, epsilon=3))
    assert "was trained before, without it" in str(refusal_reason(ask("train.teacher")))


def test_it_tells_its_size_or_none(folder: RunDirectory, answers: list[str], teach: Teach) -> None:
    client = load_client(folder.client(0))
    assert client.describe()["num_samples"] == 0 and client.num_samples > 0
    teach(**client.config.teacher.settings, num_train_samples=500)
    assert load_client(folder.client(0)).describe()["num_samples"] == 500
