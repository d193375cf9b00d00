"""Pretrained classifiers give their embeddings, and so can teach with LELP."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from peft import LoraConfig, get_peft_model
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    GPT2Config,
    GPT2ForSequenceClassification,
    pipeline,
)

import fedkd
from fedkd.errors import FedkdError, ModelError
from fedkd.models.teachers.frozen import FrozenTeacher
from fedkd.models.teachers.text_classifier import TextClassifier
from tests.errors import raises
from tests.tiny_bert import write_tiny_bert

CLASSES = ["bad", "good"]
TEXTS = [f"a {CLASSES[i % 2]} price {i}{' indeed' * (i % 3)}" for i in range(60)]
FRAME = pd.DataFrame({"text": TEXTS, "label": CLASSES * 30})
LELP = {"name": "lelp", "splitter": "pca", "num_subclasses": 2}
STUDENT = {"model": "bow", "hidden_size": 8, "max_steps": 5}


@pytest.fixture
def model(tmp_path, monkeypatch):
    """A classifier in training mode, which is also saved in "model"."""
    monkeypatch.chdir(tmp_path)
    write_tiny_bert(Path("model"), TEXTS)
    labels = {"id2label": dict(enumerate(CLASSES)), "label2id": {"bad": 0, "good": 1}}
    result = AutoModelForSequenceClassification.from_pretrained("model", **labels)
    for weight in result.parameters():
        torch.nn.init.normal_(weight, std=0.5)
    result.save_pretrained("model")
    return result.train()


def scenario(method=LELP):
    return {
        "data": {
            "source": {"train": FRAME[:50], "test": FRAME[50:]},
            "transfer": {"from": "train", "max_samples": 30},
        },
        "clients": {"count": 2},
        "student": STUDENT,
        "method": [method],
        "algorithm": [{"name": "one-shot"}],
        "aggregation": {"instance_weights": "none"},
        "run": {"baselines": False},
    }


def released(result, kind):
    folder = result.seeds[0].transfer_predictions
    return [np.load(file) for file in sorted(folder.glob(f"*/{kind}-*.npy"))]


def test_embeddings_are_the_pooled_outputs_without_dropout(model):
    embeddings, head = FrozenTeacher(name="model").embed(TEXTS)
    batch = AutoTokenizer.from_pretrained("model")(TEXTS, padding=True, return_tensors="pt")
    pooled = model.eval().base_model(**batch).pooler_output
    np.testing.assert_allclose(embeddings, pooled.detach(), atol=1e-5)
    np.testing.assert_allclose(head, model.classifier.weight.detach())


def test_an_offloaded_head_gives_its_weights_and_stays_offloaded(model):
    expected = FrozenTeacher(name="model").embed(TEXTS)
    places = {"bert": "cpu", "dropout": "cpu", "classifier": "disk"}
    split = type(model).from_pretrained("model", device_map=places, offload_folder="offloaded")
    actual = TextClassifier(split, AutoTokenizer.from_pretrained("model"), 16).embed(TEXTS)
    for part, expected_part in zip(actual, expected, strict=True):
        np.testing.assert_allclose(part, expected_part, atol=1e-5)
    assert split.classifier.weight.is_meta


@pytest.mark.parametrize("has_adapter", [False, True])
def test_a_decoder_is_embedded_at_the_token_that_it_classifies(model, has_adapter):
    tokenizer = AutoTokenizer.from_pretrained("model")
    sizes = {"n_embd": 8, "n_layer": 1, "n_head": 1, "vocab_size": len(tokenizer)}
    # The model skips a final token that is also its padding token.
    last = tokenizer(TEXTS[0]).input_ids[-1]
    decoder = GPT2ForSequenceClassification(GPT2Config(**sizes, pad_token_id=last))
    if has_adapter:
        decoder = get_peft_model(decoder, LoraConfig(task_type="SEQ_CLS", fan_in_fan_out=True))
        torch.nn.init.normal_(decoder.score.modules_to_save["default"].weight)
    classifier = TextClassifier(decoder, tokenizer, batch_size=4)
    embeddings, head = classifier.embed(TEXTS)
    np.testing.assert_allclose(embeddings @ head.T, classifier.logits(TEXTS), atol=1e-5)


@pytest.mark.slow
def test_a_saved_student_has_embeddings_unless_it_is_linear(tmp_path):
    probs = np.tile(np.eye(2), (30, 1))
    for size in (0, 8):
        student = {"model": "bow", "hidden_size": size}
        fedkd.distill([probs], TEXTS, student, class_names=CLASSES).save(tmp_path / str(size))
    embeddings, head = FrozenTeacher(name=str(tmp_path / "8")).embed(TEXTS)
    assert (embeddings.shape, head.shape) == ((60, 8), (2, 8))
    with raises(ModelError, code="no_embeddings"):
        FrozenTeacher(name=str(tmp_path / "0")).embed(TEXTS)


@pytest.mark.slow
def test_directory_and_pipeline_release_the_same_subclasses(model, tmp_path, monkeypatch):
    monkeypatch.setenv("FEDKD_CACHE", str(tmp_path / "cache"))
    teachers = ("model", pipeline("text-classification", model, tokenizer="model"))
    first, second = (released(fedkd.run(scenario(), teachers=t), "subclasses") for t in teachers)
    assert np.shape(first) == (2, 30, 2, 2)
    np.testing.assert_allclose(first, second, atol=2e-3)
    # Each client rotates its own axes, although the cache shares their teacher's predictions.
    assert not np.allclose(*first, atol=0.01)


@pytest.mark.slow
def test_fit_teaches_with_a_pretrained_classifier(model):
    overrides = {"data.transfer": {"from": "train", "max_samples": 20}}
    options = {"teachers": "model", "student": STUDENT, "method": LELP, "overrides": overrides}
    result = fedkd.fit([FRAME[:30], FRAME[30:]], "label", text="text", **options)
    assert len(released(result, "subclasses")) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "allow", [["defaults", "-pretrained_embeddings"], ["predictions", "embeddings"]]
)
def test_simulated_policy_must_allow_a_pretrained_teachers_embeddings(model, allow, monkeypatch):
    with raises(ModelError, key="teacher.model"):
        fedkd.plan(scenario(), {"privacy.allow": allow}, teachers="model")
    advised = [allow[0], "embeddings", "pretrained_embeddings"]
    fedkd.plan(scenario(), {"privacy.allow": advised}, teachers="model")
    monkeypatch.setattr("fedkd.app.prepare.classifier_data._check_last_layers", lambda *_, **k: 0)
    with pytest.raises(FedkdError):  # The clients refuse it themselves.
        fedkd.run(scenario(), {"privacy.allow": allow}, teachers="model")
    assert not list(Path().rglob("subclasses-*.npy"))


def test_check_refuses_a_teacher_without_embeddings(model):
    def function(texts):
        return [{"bad": 0.4, "good": 0.6}] * len(texts)

    with raises(ModelError, key="teacher.model", code="no_embeddings"):
        fedkd.plan(scenario(), teachers=function)
    fedkd.plan(scenario({"name": "kd"}), teachers=function)
    fedkd.plan(scenario(), teachers="model")
