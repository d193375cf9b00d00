"""Laws of the two kinds that stand on transformers."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import huggingface_hub.constants
import numpy as np
import pytest
import torch
from transformers import AutoModel, AutoModelForSequenceClassification, AutoTokenizer

from fedkd._utils.files import write_json, write_text
from fedkd.errors import ModelError
from fedkd.models import classifier
from fedkd.models.hf import hub
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.loading import resolve_model_dir, token_limit
from fedkd.models.hf.sentence_encoder import SentenceEncoder, embed_texts, load_sentence_encoder
from fedkd.models.hf.tokenization import tokenize, train_tokenizer
from fedkd.models.hf.transformer import Transformer
from fedkd.training import trainer
from tests.fake_hub import serve_hub

from .conftest import LABELS, make, sentences

TEXTS, TRUTH = sentences(50)


def copy_without(folder: str, target: Path, *files: str) -> str:
    shutil.copytree(folder, target, ignore=shutil.ignore_patterns(*files))
    return str(target)


@pytest.mark.parametrize("named", [True, False])
def test_plain_transformers_give_the_same_probabilities(
    named: bool, tiny_bert: str, tmp_path: Path
):
    size = {"name": tiny_bert} if named else {"num_layers": 1, "hidden_size": 16, "vocab_size": 300}
    model = Transformer(epochs=2, max_length=16, **size)
    built = make(model, TEXTS)
    trainer.fit(built, TEXTS, trainer.hard_label_loss(TRUTH), model, seed=0)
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


def test_a_finished_classifier_lends_its_body_and_not_its_head(tmp_path: Path):
    model = Transformer(
        num_layers=1, hidden_size=16, vocab_size=300, max_steps=5, learning_rate=0.01
    )
    finished = make(model, TEXTS)
    trainer.fit(finished, TEXTS, trainer.hard_label_loss(TRUTH), model, seed=0)
    finished.save(tmp_path, LABELS)
    begun = make(Transformer(name=str(tmp_path)), TEXTS)
    bodies = (dict(built.module.bert.named_parameters()) for built in (finished, begun))
    for (name, old), (_, new) in zip(*(body.items() for body in bodies), strict=True):
        assert torch.equal(old, new), name
    assert not torch.allclose(finished.module.classifier.weight, begun.module.classifier.weight)


def test_a_tokenizer_is_trained_on_public_text_alone():
    private = ["zyzzyva zyzzyva zyzzyva quixotry quixotry"] * 50
    model = Transformer(num_layers=1, hidden_size=16, vocab_size=400)
    built = model.build(3, seed=0, public_texts=TEXTS, fit_texts=private)
    alone = train_tokenizer(TEXTS, 400, 128)
    assert built.tokenizer.get_vocab() == alone.get_vocab()
    with pytest.raises(ModelError, match="hold text to train a tokenizer on"):
        model.build(3, seed=0, public_texts=["", " "], fit_texts=private)


def test_the_trained_tokenizer_loses_nothing_but_case():
    tokenizer = train_tokenizer(TEXTS, 300, 128)
    rows = tokenize(tokenizer, ["Ünusual 文字 🙂", ""], 128)
    assert tokenizer.decode(rows.ids[: rows.lengths[0]], skip_special_tokens=True) == (
        " ünusual 文字 🙂"
    )
    assert rows.lengths.tolist()[1] == 2


def test_batches_are_padded_to_their_own_longest_row_and_cut_at_the_limit():
    rows = tokenize(train_tokenizer(TEXTS, 300, 128), ["box", "the box on monday", "box " * 99], 9)
    assert rows.batch(np.array([0, 1]))["input_ids"].shape[1] == rows.lengths[1] < 9
    mask = rows.batch(np.array([2, 0]))["attention_mask"]
    assert mask.sum(dim=1).tolist() == [9, rows.lengths[0]]


def test_an_embedding_is_the_mean_over_a_texts_own_tokens(tiny_bert: str):
    encoder = load_sentence_encoder(tiny_bert, 32)
    body, tokenizer = AutoModel.from_pretrained(tiny_bert), AutoTokenizer.from_pretrained(tiny_bert)
    found = encoder.encode(TEXTS)
    for row in (0, 7, 21):
        with torch.no_grad():
            states = body(**tokenizer(TEXTS[row], return_tensors="pt")).last_hidden_state
        np.testing.assert_allclose(found[row], states[0].mean(dim=0), atol=1e-5)


def test_what_an_embedding_depends_on_is_in_the_identity(tiny_bert: str, tmp_path: Path):
    copy = copy_without(tiny_bert, tmp_path / "copy")
    assert (
        load_sentence_encoder(copy, 32).fingerprint
        == load_sentence_encoder(tiny_bert, 32).fingerprint
    )
    assert (
        load_sentence_encoder(copy, 16).fingerprint != load_sentence_encoder(copy, 32).fingerprint
    )
    body = AutoModel.from_pretrained(tiny_bert)
    with torch.no_grad():
        next(body.parameters())[0, 0] += 1
    body.save_pretrained(tmp_path / "copy")
    load_sentence_encoder.cache_clear()
    assert (
        load_sentence_encoder(copy, 32).fingerprint
        != load_sentence_encoder(tiny_bert, 32).fingerprint
    )


def test_a_head_is_not_loaded_onto_another_encoder(tiny_bert: str, tmp_path: Path):
    model = EncoderModel(name=copy_without(tiny_bert, tmp_path / "body"), max_length=32)
    built = make(model, TEXTS)
    assert isinstance(built.encoder, SentenceEncoder)
    built.save(tmp_path / "head", LABELS)
    shutil.rmtree(tmp_path / "body")
    load_sentence_encoder.cache_clear()
    with pytest.raises(ModelError, match="be a folder that exists"):
        classifier.load_classifier(tmp_path / "head")
    beside = tmp_path / "head" / "encoder"
    copy_without(tiny_bert, beside)
    assert np.array_equal(
        trainer.predict_proba(classifier.load_classifier(tmp_path / "head"), TEXTS),
        trainer.predict_proba(built, TEXTS),
    )
    tokenizer = train_tokenizer(["other words entirely"], 290, 64)
    tokenizer.save_pretrained(beside)
    load_sentence_encoder.cache_clear()
    with pytest.raises(ModelError, match="be the one that the head was trained on"):
        classifier.load_classifier(tmp_path / "head")


def test_label_names_can_be_embedded(tiny_bert: str, tmp_path: Path):
    vectors = embed_texts(tiny_bert, LABELS, tmp_path)
    assert vectors.shape == (3, 32)
    assert vectors.dtype == np.float64


@pytest.mark.parametrize("kind", [EncoderModel, Transformer])
@pytest.mark.parametrize(
    ("missing", "named"),
    [
        (("config.json",), "config.json"),
        (("tokenizer*", "vocab*"), "tokenizer.json"),
        (("*.safetensors",), "model.safetensors"),
    ],
)
def test_a_missing_file_is_named(
    kind: type[EncoderModel | Transformer],
    missing: tuple[str, ...],
    named: str,
    tiny_bert: str,
    tmp_path: Path,
):
    folder = copy_without(tiny_bert, tmp_path / "part", *missing)
    with pytest.raises(ModelError, match=rf"to hold {named}.*Try name = './part', a folder with"):
        make(kind(name=folder), TEXTS)


@pytest.mark.parametrize("file", ["config.json", "tokenizer.json", "model.safetensors"])
def test_a_damaged_file_is_named(file: str, tiny_bert: str, tmp_path: Path):
    folder = copy_without(tiny_bert, tmp_path / "part")
    (Path(folder) / file).write_text("{")
    with pytest.raises(ModelError, match=f"hold a readable {file}"):
        make(EncoderModel(name=folder), TEXTS)


@pytest.fixture
def ask_hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    """Make a hub of an address, and forget what others have fetched."""

    def ask(address: str) -> None:
        constants = huggingface_hub.constants
        monkeypatch.setattr(constants, "ENDPOINT", address)
        template = "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", address + template)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)

    return ask


def test_a_model_of_the_hub_comes_once_with_what_is_needed(
    ask_hub: Callable[[str], None],
    tiny_bert: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(hub, "LARGE_DOWNLOAD_BYTES", 1000)
    folder = Path(copy_without(tiny_bert, tmp_path / "own"))
    write_json(folder / "1_Pooling" / "config.json", {"pooling_mode": "cls"})
    needed = {file.relative_to(folder).as_posix() for file in folder.rglob("*.*")}
    for other in ("pytorch_model.bin", "onnx/model.onnx", "README.md"):
        write_text(folder / other, "not needed")
    with serve_hub("somebody/bert", folder) as (address, sent):
        ask_hub(address)
        first = resolve_model_dir("somebody/bert")
        assert set(sent) == needed and len(sent) == len(needed)
        size = (folder / "model.safetensors").stat().st_size / 1e6
        assert f"Downloading somebody/bert from the hub: {size:.0f} MB" in capfd.readouterr().err
        with pytest.raises(ModelError, match="which does not have it, or not for everybody"):
            resolve_model_dir("somebody/else")
    assert (first / "1_Pooling" / "config.json").is_file()
    hub.download_model.cache_clear()
    assert resolve_model_dir("somebody/bert") == first  # the hub is gone
    assert not capfd.readouterr().err


def test_an_unreachable_hub_says_how_to_use_a_local_copy(ask_hub: Callable[[str], None]) -> None:
    ask_hub("http://127.0.0.1:9")
    with pytest.raises(
        ModelError, match=r"cannot be reached.*hf download nobody/nothing --local-dir nothing"
    ):
        make(EncoderModel(name="nobody/nothing"), TEXTS)
    with pytest.raises(ModelError, match="be a folder that exists"):
        make(Transformer(name="./not/here"), TEXTS)


@pytest.mark.parametrize(("kind", "most"), [("bert", 40), ("roberta", 38), ("mpnet", 38)])
def test_texts_are_cut_to_the_positions_that_are_left(kind: str, most: int) -> None:
    config = SimpleNamespace(model_type=kind, max_position_embeddings=40, pad_token_id=1)
    tokenizer = SimpleNamespace(model_max_length=10**30)
    assert token_limit(tokenizer, config, 128) == most
    assert token_limit(tokenizer, config, 16) == 16


@pytest.mark.parametrize(
    ("settings", "token"),
    [
        ({"pooling_mode_cls_token": True, "pooling_mode_mean_tokens": False}, 0),
        ({"pooling_mode_mean_tokens": True, "pooling_mode_max_tokens": False}, None),
    ],
)
def test_an_older_encoder_is_read_as_it_was_trained_to_be(
    settings: dict[str, object], token: int | None, tiny_bert: str, tmp_path: Path
) -> None:
    folder = Path(copy_without(tiny_bert, tmp_path / "own"))
    write_json(folder / "1_Pooling" / "config.json", settings | {"word_embedding_dimension": 32})
    modules = [
        {"name": kind, "path": path, "type": f"sentence_transformers.models.{kind}"}
        for kind, path in (("Transformer", ""), ("Pooling", "1_Pooling"))
    ]
    write_json(folder / "modules.json", modules)
    own = load_sentence_encoder(str(folder), 32)
    (vector,) = own.encode(TEXTS[:1])
    with torch.inference_mode():
        (states,) = own.backbone(**own.tokenizer(TEXTS[:1], return_tensors="pt")).last_hidden_state
    expected = states.mean(dim=0) if token is None else states[token]
    np.testing.assert_allclose(vector, expected, atol=1e-5)
    assert (own.fingerprint == load_sentence_encoder(tiny_bert, 32).fingerprint) == (token is None)
