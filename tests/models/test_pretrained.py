"""Tests of the transformer and encoder models and their tokenization."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from transformers import AutoModel, AutoModelForSequenceClassification, AutoTokenizer

from fedkd._utils.files import write_json
from fedkd.errors import ModelError
from fedkd.models import saved_classifier
from fedkd.models.hf import hub
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.loading import token_limit
from fedkd.models.hf.sentence_encoder import SentenceEncoder, embed_texts, load_sentence_encoder
from fedkd.models.hf.tokenization import tokenize, train_tokenizer
from fedkd.models.hf.transformer import Transformer
from fedkd.models.training import trainer
from tests.cache.tiny import tiny
from tests.errors import raises

from .conftest import LABELS, make, sentences

TEXTS, Y_TRUE = sentences(50)


def copy_without(folder: str, target: Path, *files: str) -> str:
    shutil.copytree(folder, target, ignore=shutil.ignore_patterns(*files))
    return str(target)


@pytest.mark.slow
@pytest.mark.parametrize("pretrained", [True, False])
def test_saved_model_predicts_identically_in_transformers(
    pretrained: bool, tiny_bert: str, tmp_path: Path
):
    size = (
        {"name": tiny_bert}
        if pretrained
        else {"num_layers": 1, "hidden_size": 16, "vocab_size": 300}
    )
    model = Transformer(epochs=2, max_length=16, **size)
    built = make(model, TEXTS)
    trainer.fit(built, TEXTS, trainer.hard_label_loss(Y_TRUE), model, seed=0)
    built.save(tmp_path, LABELS)
    tokenizer = AutoTokenizer.from_pretrained(tmp_path)
    plain = AutoModelForSequenceClassification.from_pretrained(tmp_path).eval()
    texts = [*TEXTS, "Ünusual 文字 " * 40]
    with torch.no_grad():
        logits = plain(
            **tokenizer(texts, padding=True, truncation=True, return_tensors="pt")
        ).logits
    np.testing.assert_allclose(
        torch.softmax(logits.double(), dim=-1).numpy(),
        trainer.predict_proba(built, texts),
        atol=1e-6,
    )
    assert plain.config.id2label == dict(enumerate(LABELS))


def test_fine_tuning_reuses_backbone_and_reinitializes_head(tmp_path: Path):
    model = Transformer(
        num_layers=1, hidden_size=16, vocab_size=300, max_steps=5, learning_rate=0.01
    )
    trained = make(model, TEXTS)
    trainer.fit(trained, TEXTS, trainer.hard_label_loss(Y_TRUE), model, seed=0)
    trained.save(tmp_path, LABELS)
    initialized = make(Transformer(name=str(tmp_path)), TEXTS)
    backbones = (dict(built.module.bert.named_parameters()) for built in (trained, initialized))
    for (name, old), (_, new) in zip(*(backbone.items() for backbone in backbones), strict=True):
        assert torch.equal(old, new), name
    assert not torch.allclose(
        trained.module.classifier.weight, initialized.module.classifier.weight
    )


def test_tokenizer_is_trained_only_on_public_texts():
    private = ["zyzzyva zyzzyva zyzzyva quixotry quixotry"] * 50
    model = Transformer(num_layers=1, hidden_size=16, vocab_size=400)
    built = model.build(3, seed=0, public_inputs=TEXTS, fit_inputs=private)
    public_only = train_tokenizer(TEXTS, 400, 128)
    assert built.tokenizer.get_vocab() == public_only.get_vocab()
    with raises(ModelError, key="public_inputs"):
        model.build(3, seed=0, public_inputs=["", " "], fit_inputs=private)


def test_tokenizer_round_trip_is_lossless_except_for_case():
    tokenizer = train_tokenizer(TEXTS, 300, 128)
    tokens = tokenize(tokenizer, ["Ünusual 文字 🙂", ""], 128)
    assert tokenizer.decode(tokens.fields["input_ids"][0], skip_special_tokens=True) == (
        " ünusual 文字 🙂"
    )
    assert tokens.lengths.tolist()[1] == 2


def test_batches_are_dynamically_padded_and_truncated():
    tokens = tokenize(
        train_tokenizer(TEXTS, 300, 128), ["box", "the box on monday", "box " * 99], 9
    )
    assert tokens.batch(np.array([0, 1]))["input_ids"].shape[1] == tokens.lengths[1] < 9
    mask = tokens.batch(np.array([2, 0]))["attention_mask"]
    assert mask.sum(dim=1).tolist() == [9, tokens.lengths[0]]


def test_mean_pooling_ignores_padding(tiny_bert: str):
    encoder = load_sentence_encoder(tiny_bert, 32)
    backbone, tokenizer = (
        AutoModel.from_pretrained(tiny_bert),
        AutoTokenizer.from_pretrained(tiny_bert),
    )
    actual = encoder.encode(TEXTS)
    for index in (0, 7, 21):
        with torch.no_grad():
            states = backbone(**tokenizer(TEXTS[index], return_tensors="pt")).last_hidden_state
        np.testing.assert_allclose(actual[index], states[0].mean(dim=0), atol=1e-5)


@pytest.mark.slow
def test_encoder_fingerprint_depends_on_weights_and_max_length_but_not_path(
    tiny_bert: str, tmp_path: Path
):
    copy = copy_without(tiny_bert, tmp_path / "copy")
    assert (
        load_sentence_encoder(copy, 32).fingerprint
        == load_sentence_encoder(tiny_bert, 32).fingerprint
    )
    assert (
        load_sentence_encoder(copy, 16).fingerprint != load_sentence_encoder(copy, 32).fingerprint
    )
    backbone = AutoModel.from_pretrained(tiny_bert)
    with torch.no_grad():
        next(backbone.parameters())[0, 0] += 1
    backbone.save_pretrained(tmp_path / "copy")
    assert (
        load_sentence_encoder(copy, 32).fingerprint
        != load_sentence_encoder(tiny_bert, 32).fingerprint
    )


def test_load_classifier_rejects_missing_or_modified_encoder(tiny_bert: str, tmp_path: Path):
    model = EncoderModel(name=copy_without(tiny_bert, tmp_path / "body"), max_length=32)
    built = make(model, TEXTS)
    assert isinstance(built.encoder, SentenceEncoder)
    built.save(tmp_path / "head", LABELS)
    shutil.rmtree(tmp_path / "body")
    with raises(ModelError, key="model.name", code="missing_directory"):
        saved_classifier.load_classifier(tmp_path / "head")
    bundled_dir = tmp_path / "head" / "encoder"
    copy_without(tiny_bert, bundled_dir)
    assert np.array_equal(
        trainer.predict_proba(saved_classifier.load_classifier(tmp_path / "head"), TEXTS),
        trainer.predict_proba(built, TEXTS),
    )
    tokenizer = train_tokenizer(["other words entirely"], 290, 64)
    tokenizer.save_pretrained(bundled_dir)
    with raises(ModelError, key="encoder"):
        saved_classifier.load_classifier(tmp_path / "head")


def test_embed_texts_returns_one_float64_vector_per_text(tiny_bert: str, tmp_path: Path):
    vectors = embed_texts(tiny_bert, LABELS, tmp_path)
    assert vectors.shape == (3, 32)
    assert vectors.dtype == np.float64


@pytest.mark.parametrize("kind", [EncoderModel, Transformer])
@pytest.mark.parametrize(
    ("missing", "file"),
    [
        (("config.json",), "config.json"),
        (("tokenizer*", "vocab*"), "tokenizer.json"),
        (("*.safetensors",), "model.safetensors"),
    ],
)
def test_missing_model_file_is_reported(
    kind: type[EncoderModel | Transformer],
    missing: tuple[str, ...],
    file: str,
    tiny_bert: str,
    tmp_path: Path,
):
    folder = copy_without(tiny_bert, tmp_path / "part", *missing)
    with raises(ModelError, key="model.name", code="missing_file") as caught:
        make(kind(name=folder), TEXTS)
    assert file in caught.value.message  # The hint always lists all required files.


@pytest.mark.parametrize("file", ["config.json", "tokenizer.json", "model.safetensors"])
def test_corrupt_model_file_is_reported(file: str, tiny_bert: str, tmp_path: Path):
    folder = copy_without(tiny_bert, tmp_path / "part")
    (Path(folder) / file).write_text("{")
    with raises(ModelError, key="model.name", code="unreadable_file") as caught:
        make(EncoderModel(name=folder), TEXTS)
    assert file in caught.value.message


@pytest.mark.parametrize("key", ["student", "teacher"])
def test_new_revision_on_the_hub_gives_a_new_run(key, tiny_bert, tmp_path, monkeypatch) -> None:
    def folder(commit: str) -> Path:
        snapshot = tmp_path / "models--owner--bert" / "snapshots" / commit
        shutil.copytree(tiny_bert, snapshot, dirs_exist_ok=True)
        monkeypatch.setattr(hub, "download_model", lambda *_: snapshot)
        return tiny(tmp_path, {key: {"model": "encoder", "name": "owner/bert"}}).folder()

    assert folder("old") == folder("old") != folder("new")


@pytest.mark.parametrize(("kind", "limit"), [("bert", 40), ("roberta", 38), ("mpnet", 38)])
def test_token_limit_accounts_for_position_offset(kind: str, limit: int) -> None:
    config = SimpleNamespace(model_type=kind, max_position_embeddings=40, pad_token_id=1)
    tokenizer = SimpleNamespace(model_max_length=10**30)
    assert token_limit(tokenizer, config, 128) == limit
    assert token_limit(tokenizer, config, 16) == 16


@pytest.mark.parametrize(
    ("settings", "token"),
    [
        ({"pooling_mode_cls_token": True, "pooling_mode_mean_tokens": False}, 0),
        ({"pooling_mode_mean_tokens": True, "pooling_mode_max_tokens": False}, None),
    ],
)
def test_encoder_supports_legacy_pooling_config(
    settings: dict[str, object], token: int | None, tiny_bert: str, tmp_path: Path
) -> None:
    folder = Path(copy_without(tiny_bert, tmp_path / "model"))
    write_json(folder / "1_Pooling" / "config.json", settings | {"word_embedding_dimension": 32})
    modules = [
        {"name": kind, "path": path, "type": f"sentence_transformers.models.{kind}"}
        for kind, path in (("Transformer", ""), ("Pooling", "1_Pooling"))
    ]
    write_json(folder / "modules.json", modules)
    encoder = load_sentence_encoder(str(folder), 32)
    (vector,) = encoder.encode(TEXTS[:1])
    with torch.inference_mode():
        (states,) = (
            encoder.network[0]
            .model(**encoder.tokenizer(TEXTS[:1], return_tensors="pt"))
            .last_hidden_state
        )
    expected = states.mean(dim=0) if token is None else states[token]
    np.testing.assert_allclose(vector, expected, atol=1e-5)
    assert encoder.fingerprint != load_sentence_encoder(tiny_bert, 32).fingerprint
