"""A client's teacher: trained once, asked once, and the same bytes for the same question."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from clients.classification.client import ClassifierClient
from clients.client import Client, load_client
from fedkd._utils.arrays import Float32Array
from fedkd._utils.files import read_json, write_json
from fedkd.errors import DataError, PolicyError, ReleaseError
from fedkd.models.hf.sentence_encoder import SentenceEncoder
from fedkd.protocol.release import fingerprint
from fedkd.run_directory import RunDirectory
from fedkd.subclass.assignment import SubclassConfig
from fedkd.subclass.query import encode_membership
from tests.clients.conftest import DeployedClient
from tests.tiny_bert import write_tiny_bert


@pytest.fixture
def client(folder) -> Client:
    return load_client(folder.client(0))


@pytest.fixture
def teacher(client) -> ClassifierClient:
    return ClassifierClient(client)


def test_answers_are_slices_of_one_reading(client, teacher):
    texts = client.public_texts("transfer")
    known = fingerprint(texts)
    whole = teacher.release_predictions("transfer", (0, len(texts)), known)
    trained = (client.folder / "teacher.json").stat().st_mtime_ns
    part = ClassifierClient(load_client(client.folder)).release_predictions(
        "transfer", (10, 20), known
    )
    np.testing.assert_array_equal(part.arrays["probs"], whole.arrays["probs"][10:20])
    assert part.row_range == (10, 20) and part.label_id == fingerprint(client.config.class_names)
    assert teacher.train() and (client.folder / "teacher.json").stat().st_mtime_ns == trained


def test_a_real_client_embeds_each_text_once_for_all_its_runs(
    prepared: RunDirectory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    embedded: Counter[str] = Counter()

    def count(encoder: SentenceEncoder, texts: Sequence[str]) -> Float32Array:
        embedded.update(texts)
        return np.array([[len(text)] * encoder.embedding_dim for text in texts], np.float32)

    monkeypatch.setattr(SentenceEncoder, "embed_batch_invariant", count)
    here = DeployedClient(tmp_path / "state", prepared)
    bert = write_tiny_bert(tmp_path / "bert", ["a text"])
    for run in ("one/0", "one/1", "two/0"):
        home = here.home(run)
        teacher = {"model": "encoder", "name": bert, "max_steps": 1}
        write_json(home / "client.json", read_json(home / "client.json") | {"teacher": teacher})
        client = load_client(home)
        known = fingerprint(client.public_texts("transfer"))
        ClassifierClient(client).release_predictions("transfer", (0, 50), known)
    texts = {text for name in ("private", "transfer") for text in client.texts(name)}
    assert embedded == Counter(texts)


@pytest.mark.parametrize("rows", [(0, 0), (5, 4), (-1, 3), (0, 151)])
def test_rows_that_are_not_there_are_refused(rows, client, teacher):
    known = fingerprint(client.public_texts("transfer"))
    with pytest.raises(ReleaseError, match="rows"):
        teacher.release_predictions("transfer", rows, known)


def test_a_bias_vector_counts_or_averages_what_random_inputs_say(client, teacher):
    known = fingerprint(client.public_texts("transfer"))
    mean = teacher.release_bias(known).arrays["bias"]
    file = client.folder / "client.json"
    write_json(file, read_json(file) | {"bias_estimator": "argmax"})
    counts = ClassifierClient(load_client(client.folder)).release_bias(known).arrays["bias"]
    inputs, labels = client.config.num_bias_inputs, len(client.config.class_names)
    np.testing.assert_allclose([mean.sum(), counts.sum()], 1, rtol=1e-5)
    assert counts.min() >= 1 / (inputs + labels) - 1e-9
    np.testing.assert_allclose(
        counts * (inputs + labels), np.rint(counts * (inputs + labels)), atol=1e-2
    )


def test_a_bias_vector_of_one_random_text_is_a_distribution_too(client):
    known = fingerprint(client.public_texts("transfer"))
    for seed in range(3):
        one = replace(client, config=replace(client.config, num_bias_inputs=1, seed=seed))
        bias = ClassifierClient(one).release_bias(known).arrays["bias"]
        assert bias.sum(dtype=float) == pytest.approx(1, abs=1e-6)


def test_without_private_rows_it_says_which_file_is_missing(client, teacher):
    (client.folder / "private.jsonl").unlink()
    with pytest.raises(DataError, match=r"private\.jsonl"):
        teacher.train()


def test_a_follow_up_question_needs_the_whole_consensus(client, teacher):
    known = fingerprint(client.public_texts("transfer"))
    fields = SubclassConfig().to_fields() | {
        "kind": "subclasses",
        "name": "subclasses-0123456789ab",
    }
    with pytest.raises(ReleaseError, match="consensus"):
        teacher.release_follow_up(fields, (0, 5), known)


def test_a_real_client_answers_the_follow_up_questions_of_its_scenario_alone(client):
    teacher = ClassifierClient(replace(client, config=replace(client.config, deployed=True)))
    known = fingerprint(client.public_texts("transfer"))
    write_json(
        client.folder / "allowed-queries.json",
        [{"kind": "subclasses", **SubclassConfig().to_fields()}],
    )
    for kind, split, reason in (
        ("subclasses", SubclassConfig(), "consensus"),
        ("embeddings", SubclassConfig(), "agreed scenario"),
        ("subclasses", SubclassConfig(subclasses=9), "agreed scenario"),
    ):
        fields = split.to_fields() | {"kind": kind, "name": f"{kind}-0123456789ab"}
        with pytest.raises(ReleaseError, match=reason):
            teacher.release_follow_up(fields, (0, 5), known)


def test_a_consensus_cannot_fill_the_disk_or_be_any_number_of_others(client):
    real = ClassifierClient(replace(client, config=replace(client.config, deployed=True)))
    asked = [
        {"kind": kind, **SubclassConfig().to_fields()} for kind in ("subclasses", "embeddings")
    ]
    write_json(client.folder / "allowed-queries.json", asked)

    def send(number: int, start: int, rows: int) -> object:
        block = encode_membership(np.zeros((rows, len(client.config.class_names)), np.float16))
        name = f"subclasses-{number:012x}"
        return real.receive_consensus({"name": name, "start": start, "membership": block})

    taken = (0, 20, 40), (0, 20, 40), (1, 0, 150), (2, 0, 1)
    assert [send(*block) for block in taken] == [{"num_samples": rows} for *_, rows in taken]
    for start, rows in ((20, 39), (0, 21), (140, 11), (-1, 1), (10**9, 1)):
        with pytest.raises(ReleaseError, match="rows"):
            send(0, start, rows)
    with pytest.raises(PolicyError, match="one of the first 3"):
        send(3, 0, 150)
    stored = [file.name for file in (client.folder / "consensus").rglob("*.npy")]
    assert sorted(stored) == ["000000000000.npy", "000000000000.npy", "000000000020.npy"]
