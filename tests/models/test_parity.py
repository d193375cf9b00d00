"""Pretrained models give the outputs of Transformers, PEFT and sentence-transformers."""

import shutil
from pathlib import Path

import numpy as np
import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file
from sentence_transformers import SentenceTransformer
from sentence_transformers.sentence_transformer import modules as st
from sklearn.preprocessing import normalize
from transformers import AutoModelForSequenceClassification as AutoClassifier

import fedkd
from fedkd._utils.files import read_json, write_json
from fedkd.cache.keys import digest
from fedkd.errors import ModelError
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.hub import local_model_files
from fedkd.models.hf.sentence_encoder import load_sentence_encoder
from fedkd.models.hf.transformer import Transformer
from fedkd.models.onnx_export import TOLERANCE, export_onnx
from fedkd.models.teachers.frozen import FrozenTeacher
from tests.errors import raises
from tests.hub import MINILM, SST2, from_hub
from tests.models.families import BASE_CONFIG, FAMILIES
from tests.models.random_student import save_random

from .conftest import make, sentences

TEXTS = [*sentences(8)[0], "a box", "the thing", " The BOX 漢字 ", "a [SEP]", "", "a box " * 40]
WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *sorted(set(" ".join(TEXTS[:10]).split()))]
OTHERS = ("albert", "convbert", "deberta-v2", "electra", "fnet", "modernbert", "mpnet")
ARCHITECTURES = FAMILIES | dict.fromkeys(OTHERS, BASE_CONFIG)
FORMATS = ("safetensors", "sharded", "pickle", "float16", "bfloat16", "adapter")
SOAK = pytest.mark.soak


def save_classifier(folder: Path, family: str = "bert", form: str = "safetensors"):
    """Save a tiny three-class model with a cased tokenizer, and return the model."""
    vocab = {word: index for index, word in enumerate(WORDS)}
    options = {"do_lower_case": False, "model_max_length": 32, "eos_token": "[SEP]"}
    if family not in ("bert", "albert", "gpt2", "xlnet"):
        options["model_input_names"] = ["input_ids", "attention_mask"]
    transformers.BertTokenizer(vocab, **options).save_pretrained(folder)
    ids = {"pad_token_id": None if family == "gpt2" else 0, "eos_token_id": 3, "vocab_size": 64}
    config = transformers.AutoConfig.for_model(family, num_labels=3, **ids, **ARCHITECTURES[family])
    torch.manual_seed(0)
    model = perturb(AutoClassifier.from_config(config))
    if form == "adapter":
        model.save_pretrained(base := folder.with_name("base"))
        lora = peft.LoraConfig(task_type="SEQ_CLS", target_modules="all-linear")
        lora.fan_in_fan_out = family == "gpt2"  # Its linear layers store transposed weights.
        lora.modules_to_save = {"t5": ["classification_head"], "xlnet": ["logits_proj"]}.get(family)
        model = perturb(peft.get_peft_model(AutoClassifier.from_pretrained(base), lora))
    model.to(getattr(torch, form, torch.float32))
    model.save_pretrained(folder, max_shard_size="20KB" if form == "sharded" else "1GB")
    if form == "pickle":
        (folder / "model.safetensors").unlink()
        torch.save(model.state_dict(), folder / "pytorch_model.bin")
    return model


def perturb(model):
    """Make the outputs depend on the input much more than after the usual initialization."""
    for weight in model.parameters():
        weight.data += 0.15 * weight.requires_grad * torch.randn_like(weight)
    return model.eval()


def edit_json(file: Path, **values) -> None:
    write_json(file, read_json(file) | values)


@torch.no_grad()
def assert_same_probabilities(name, model, tokenizer_dir=None, texts=TEXTS) -> None:
    tokenizer = transformers.AutoTokenizer.from_pretrained(tokenizer_dir or name)
    rows = [tokenizer(text, truncation=True, return_tensors="pt") for text in texts]
    valid = [row.input_ids.numel() > 0 for row in rows]  # the library fails without tokens
    expected = torch.cat([model(**r).logits.softmax(1) for r in rows if r.input_ids.numel()])
    actual = FrozenTeacher(name=str(name)).predict_raw(texts)[1]
    assert np.ptp(actual, axis=0).max() > 1e-3
    np.testing.assert_allclose(actual[valid], expected, atol=1e-5)


def assert_same_embeddings(name, cache_dir: Path, texts=TEXTS) -> None:
    expected = normalize(SentenceTransformer(str(name), device="cpu").encode(texts, batch_size=1))
    for cache in (None, cache_dir):
        actual = load_sentence_encoder(str(name)).encode(texts, cache)
        np.testing.assert_allclose(normalize(actual), expected, atol=1e-5)


@pytest.mark.parametrize(
    ("family", "form"),
    [
        pytest.param(family, form, marks=() if i % len(FORMATS) == j else SOAK)
        for i, family in enumerate(ARCHITECTURES)
        for j, form in enumerate(FORMATS)
    ],
)
@pytest.mark.slow
def test_frozen_teacher_matches_transformers(family, form, tmp_path):
    if form == "pickle" and torch.__version__ < "2.10":
        pytest.skip("This version may not read pickles, as test_allow_list.py checks.")
    model = save_classifier(folder := tmp_path / "model", family, form)
    if form != "adapter":
        model = AutoClassifier.from_pretrained(folder, dtype=torch.float32)
    assert_same_probabilities(folder, model)


def test_multi_label_scores_are_normalized_sigmoids(tmp_path):
    save_classifier(tmp_path)
    edit_json(tmp_path / "config.json", problem_type="multi_label_classification")
    rows = transformers.pipeline("text-classification", str(tmp_path))("a box", top_k=None)
    scores = [[row["score"] for row in sorted(rows, key=lambda row: row["label"])]]
    actual = FrozenTeacher(name=str(tmp_path)).predict_raw(["a box"])[1]
    np.testing.assert_allclose(actual, normalize(scores, "l1"), atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    ["_module.", "_orig_mod.", {"vocab_size": 70}, *({"num_hidden_layers": n} for n in (1, 3))],
    ids=str,
)
def test_mismatched_weights_are_rejected_by_every_model_type(damage, tmp_path):
    weights, name = save_classifier(tmp_path).state_dict(), str(tmp_path)
    if isinstance(damage, str):
        save_file({damage + k: v for k, v in weights.items()}, tmp_path / "model.safetensors")
    else:
        edit_json(tmp_path / "config.json", **damage)
    with raises(ModelError, code="weights_mismatch", value=name):
        FrozenTeacher(name=name).predict_raw(TEXTS)
    for kind in (EncoderModel, Transformer):
        with raises(ModelError, code="weights_mismatch", value=name):
            make(kind(name=name), TEXTS)


def test_mismatched_head_is_only_rejected_where_it_is_used(tmp_path):
    save_classifier(tmp_path)
    edit_json(tmp_path / "config.json", id2label={"0": "a", "1": "b"}, label2id=None)
    with raises(ModelError, code="weights_mismatch", mentions="classifier.weight"):
        FrozenTeacher(name=str(tmp_path)).predict_raw(TEXTS)
    make(Transformer(name=str(tmp_path)), TEXTS)


@pytest.mark.parametrize("form", ["float16", "bfloat16"])
def test_half_precision_checkpoint_is_trained_in_float32(form, tmp_path):
    saved = save_classifier(tmp_path, form=form).float()
    module = make(Transformer(name=str(tmp_path)), TEXTS).module
    assert {weight.dtype for weight in module.parameters()} == {torch.float32}
    torch.testing.assert_close(module.bert.state_dict(), saved.bert.state_dict())


@pytest.mark.slow
def test_adapter_is_loaded_on_a_headless_base_model(tmp_path):
    """The adapter has five classes, added tokens, no tokenizer and a relative base path."""
    base, folder = tmp_path / "base", tmp_path / "adapter"
    save_classifier(base).bert.save_pretrained(base)
    model = AutoClassifier.from_pretrained(base, num_labels=5)
    model.resize_token_embeddings(70)
    model = perturb(peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS")))
    model.save_pretrained(folder, save_embedding_layers=True)
    edit_json(folder / "adapter_config.json", base_model_name_or_path="./base")
    assert_same_probabilities(folder, model, base)
    tuned = make(Transformer(name=str(folder)), TEXTS).module
    torch.testing.assert_close(tuned.bert.state_dict(), model.merge_and_unload().bert.state_dict())

    before = digest(teacher := FrozenTeacher(name=str(folder)))
    edit_json(base / "config.json", hidden_act="relu")
    assert digest(teacher) != before
    assert base / "config.json" in local_model_files([str(folder)]).values()

    weights = load_file(file := folder / "adapter_model.safetensors")
    save_file({k: v.clone() for k, v in weights.items() if "lora_B" not in k}, file)
    with raises(ModelError, value=str(folder), mentions="lora_B"):
        teacher.predict_raw(TEXTS)
    save_file({f"_orig_mod.{key}": torch.zeros(1) for key in weights}, file)
    with raises(ModelError, value=str(folder), code="weights_mismatch", mentions="wrapper."):
        teacher.predict_raw(TEXTS)
    shutil.rmtree(base)
    with raises(ModelError, code="missing_directory", value="./base"):
        teacher.predict_raw(TEXTS)


def test_downloaded_adapter_cannot_name_a_local_base_model(tmp_path):
    save_classifier(folder := tmp_path / "snapshots" / "commit", form="adapter")
    with raises(ModelError, code="model_not_found"):
        FrozenTeacher(name=str(folder)).files()


def save_encoder(folder: Path, case: str) -> Path:
    """Save a sentence-transformers model with the features that ``case`` mentions."""
    save_classifier(base := folder.with_suffix(".base"))
    if "chat" in case:
        template = "{% for m in messages %}the {{ m.content }} box{% endfor %}"
        (base / "chat_template.jinja").write_text(template)
    modules = [st.Transformer(str(base)), st.Pooling(32, include_prompt="unpooled" not in case)]
    if "static" in case:
        modules = [st.StaticEmbedding(modules[0].tokenizer, embedding_dim=32)]
    model = SentenceTransformer(modules=[*modules, st.Normalize()], prompts={"query": "a thing "})
    model.default_prompt_name = "query" if "prompt" in case else None
    model.truncate_dim = 8 if "truncated" in case else None
    if "adapter" in case:
        model.add_adapter(peft.LoraConfig(init_lora_weights=False))
    model.save(str(folder), create_model_card=False)
    if "lowercase" in case:
        edit_json(folder / "sentence_bert_config.json", do_lower_case=True, max_seq_length=9)
    return folder


COMBINED = ("unpooled prompt, lowercase, truncated", "static, prompt")


@pytest.mark.parametrize("case", [*COMBINED, "chat", "adapter"])
@pytest.mark.slow
def test_encoder_and_its_saved_copy_match_sentence_transformers(case, tmp_path):
    folder = save_encoder(tmp_path / "model", case)
    assert_same_embeddings(folder, tmp_path / "cache")
    student = save_random(tmp_path / "student", EncoderModel(name=str(folder)))
    original, copy = (load_sentence_encoder(str(f)) for f in (folder, student / "sentence_modules"))
    np.testing.assert_allclose(copy.encode(TEXTS), original.encode(TEXTS), atol=1e-5)
    logits = SentenceTransformer(str(student)).encode(TEXTS[:11], convert_to_tensor=True)
    actual = fedkd.load_student(student).output_probabilities(TEXTS[:11])
    np.testing.assert_allclose(actual, logits.softmax(1), atol=1e-4)


@pytest.mark.slow
def test_encoder_fingerprint_covers_preprocessing(tmp_path):
    cases = ("plain", "prompt", "unpooled prompt", "lowercase", "truncated")
    encoders = (load_sentence_encoder(str(save_encoder(tmp_path / c, c)), 9) for c in cases)
    assert len({encoder.fingerprint for encoder in encoders}) == len(cases)


@SOAK
@pytest.mark.parametrize("case", ["prompt, lowercase, truncated", "static, prompt"])
def test_onnx_export_includes_the_encoders_preprocessing(case, tmp_path):
    model = EncoderModel(name=str(save_encoder(tmp_path / "model", case)))
    student = save_random(tmp_path / "student", model)
    assert export_onnx(student, tmp_path / "export" / "model.onnx").max_abs_error <= TOLERANCE


@SOAK
@pytest.mark.parametrize("family", sorted(ARCHITECTURES.keys() - {"fnet", "convbert"}))
def test_encoder_architecture_matches_sentence_transformers(family, tmp_path):
    """FNet and ConvBERT depend on the padding in the library too."""
    save_classifier(tmp_path / "model", family)
    assert_same_embeddings(tmp_path / "model", tmp_path / "cache")


@SOAK
@pytest.mark.parametrize(
    "name", [SST2, MINILM, "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2"]
)
def test_real_model_matches_its_library(name, tmp_path):
    texts = [*TEXTS[7:], "อาหารอร่อยมาก", "यह फ़िल्म अच्छी है", "so good " * 100 + "awful " * 400]
    if from_hub(name) == SST2:
        assert_same_probabilities(name, AutoClassifier.from_pretrained(name), texts=texts)
    else:
        assert_same_embeddings(name, tmp_path, texts)
