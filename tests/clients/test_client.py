"""Tests for a classification client's predictions, bias vectors and follow-up queries."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from clients.client import Client, load_client
from clients.teachers.classifier_client import ClassifierClient
from fedkd._utils.arrays import Float32Array
from fedkd._utils.files import read_json, write_json
from fedkd.data.types.storage import fingerprint
from fedkd.errors import DataError, PolicyError, ReleaseError
from fedkd.federation.protocol.messages import read_refusal
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.hf.sentence_encoder import SentenceEncoder
from tests.clients.conftest import DeployedClient
from tests.errors import assert_refused, raises
from tests.federation.step_requests import SEND, label_chunks
from tests.tiny_bert import write_tiny_bert


@pytest.fixture
def client(run_dir) -> Client:
    return load_client(run_dir.client(0))


@pytest.fixture
def teacher(client) -> ClassifierClient:
    return ClassifierClient(client)


def test_prediction_chunks_match_full_predictions_without_retraining(client, teacher):
    texts = client.public_inputs("transfer")
    transfer_id = fingerprint(texts)
    whole = teacher.release_predictions("transfer", (0, len(texts)), transfer_id)
    trained = (client.folder / "teacher.json").stat().st_mtime_ns
    part = ClassifierClient(load_client(client.folder)).release_predictions(
        "transfer", (10, 20), transfer_id
    )
    np.testing.assert_array_equal(part.arrays["probs"], whole.arrays["probs"][10:20])
    assert part.row_range == (10, 20) and part.label_id == fingerprint(client.config.class_names)
    assert teacher.train() and (client.folder / "teacher.json").stat().st_mtime_ns == trained


def test_deployed_client_caches_embeddings_across_runs(
    prepared: RunDirectory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    embedded: Counter[str] = Counter()

    def count(encoder: SentenceEncoder, texts: Sequence[str], tokens: int) -> Float32Array:
        embedded.update(texts)
        return np.array([[len(text)] * encoder.embedding_dim for text in texts], np.float32)

    monkeypatch.setattr(SentenceEncoder, "embed_fixed_shapes", count)
    deployed = DeployedClient(tmp_path / "state", prepared)
    bert = write_tiny_bert(tmp_path / "bert", ["a text"])
    for run in ("one/0", "one/1", "two/0"):
        client_dir = deployed.directory(run)
        teacher = {"model": "encoder", "name": bert, "max_steps": 1}
        write_json(
            client_dir / "client.json", read_json(client_dir / "client.json") | {"teacher": teacher}
        )
        client = load_client(client_dir)
        transfer_id = fingerprint(client.public_inputs("transfer"))
        ClassifierClient(client).release_predictions("transfer", (0, 50), transfer_id)
    texts = {*client.load_private_data("private").inputs, *client.public_inputs("transfer")}
    # Open-set training also embeds the public texts, into the separate private cache.
    assert embedded == Counter(texts) + Counter(client.public_inputs("transfer"))


@pytest.mark.parametrize("rows", [(0, 0), (5, 4), (-1, 3), (0, 151)])
def test_empty_or_out_of_bounds_sample_range_is_rejected(rows, client, teacher):
    transfer_id = fingerprint(client.public_inputs("transfer"))
    with raises(ReleaseError, key="row_range", value=rows):
        teacher.release_predictions("transfer", rows, transfer_id)


def test_class_bias_estimate_sums_to_one_and_argmax_variant_uses_smoothed_counts(client, teacher):
    mean = teacher.bias()
    file = client.folder / "client.json"
    write_json(file, read_json(file) | {"bias_estimator": "argmax"})
    counts = ClassifierClient(load_client(client.folder)).bias()
    num_inputs, num_classes = client.config.num_bias_inputs, len(client.config.class_names)
    np.testing.assert_allclose([mean.sum(), counts.sum()], 1, rtol=1e-5)
    assert counts.min() >= 1 / (num_inputs + num_classes) - 1e-9
    np.testing.assert_allclose(
        counts * (num_inputs + num_classes), np.rint(counts * (num_inputs + num_classes)), atol=1e-2
    )


def test_class_bias_estimate_from_a_single_random_input_sums_to_one(client):
    for seed in range(3):
        one = replace(client, config=replace(client.config, num_bias_inputs=1, seed=seed))
        bias = ClassifierClient(one).bias()
        assert bias.sum(dtype=float) == pytest.approx(1, abs=1e-6)


def test_training_without_private_data_reports_the_missing_file(client, teacher):
    (client.folder / "private.jsonl").unlink()
    with raises(DataError, code="missing_client_data", value="private.jsonl"):
        teacher.train()


def test_lelp_pseudo_subclass_request_requires_all_ensemble_soft_labels(send_request):
    first, _ = label_chunks("subclasses_1", 0, np.zeros((150, 7)), 1400)
    assert read_refusal(send_request(SEND, **first)) is None
    assert_refused(send_request("subclasses_1"), ReleaseError, key="subclasses_1")


def test_deployed_client_refuses_embedding_and_lelp_requests_outside_its_scenario(deployed):
    for name, key in (
        ("subclasses_1", "subclasses_1"),
        ("embeddings_1", "step"),
        ("subclasses_2", "step"),
    ):
        assert_refused(deployed.request("job/0", name), ReleaseError, key=key)


def test_client_limits_size_and_number_of_stored_soft_label_sets(send_request, run_dir):
    def send(value, rows=150, name="subclasses_1"):
        return send_request(SEND, **label_chunks(name, 0, np.full((rows, 7), value))[0])

    assert_refused(send(0, rows=151), ReleaseError, key="size")
    assert_refused(send(0, name="subclasses_2"), ReleaseError, key="round")
    assert [read_refusal(send(0)) for _ in range(2)] == [None, None]
    assert_refused(send(1), PolicyError, key="subclasses_1")
    assert len(list((run_dir.client(0) / "inputs").rglob("*.bin"))) == 1
