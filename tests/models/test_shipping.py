"""A saved transformer predicts in Transformers as it does in fedkd, or does not load there."""

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers as hf

import fedkd
from fedkd._utils.files import write_json
from fedkd.app.run.calibrate import calibrate_student
from fedkd.app.run.task_type import task_from_student
from fedkd.calibration import Calibration
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.errors import ModelError
from fedkd.models.bow.model import BagOfWords
from fedkd.models.determinism import fork_rng
from fedkd.models.hf.transformer import Transformer
from fedkd.models.output_layout import OutputLayout
from fedkd.models.personalization.blend import Blend
from fedkd.models.personalization.classifier import PersonalizedClassifier
from fedkd.models.safe_load import load_untrusted_weights, pack_weights
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.single_module import as_transformer
from fedkd.models.subclass_head import MarginalizedClassifier
from fedkd.models.training.trainer import predict_proba
from tests.errors import raises
from tests.hub import DISTILBERT, MINILM, from_hub
from tests.models.checkpoints import write_base
from tests.models.families import FAMILIES

from .conftest import LABELS, sentences

TEXTS, Y_TRUE = sentences(60)
PROBES = [*TEXTS[:6], " ".join(TEXTS * 2), "a [SEP] box </s> 漢字"]
TOLERANCE = 1e-3
WITHOUT_FEDKD = """
import json, sys
sys.modules["fedkd"] = None  # makes every import of fedkd fail
from transformers import pipeline
texts, code = json.load(sys.stdin)
answers = pipeline("text-classification", "../student")(texts, top_k=None, truncation=True)
exec(code, scope := {})
onnx = [dict(zip(scope["labels"], row)) for row in scope["probabilities"].tolist()]
print(json.dumps([[{x["label"]: x["score"] for x in row} for row in answers], onnx]))
"""


def random_student(folder: Path, family: str, pooling: str | None = None, size=3, **settings):
    model = Transformer(
        name=write_base(folder / "base", family, pooling), max_length=32, **settings
    )
    student = model.build(size, seed=0, public_inputs=TEXTS, fit_inputs=TEXTS)
    with fork_rng(0):
        for weight in student.module.parameters():
            weight.data += 0.2 * torch.randn_like(weight)
    return student


def save(student, folder: Path) -> Path:
    TrainedClassifier(student, LABELS).save(folder)
    return folder


def save_as_in_0_6(student, folder: Path) -> None:
    """Write a sentence encoder's backbone into the student's root, beside its modules."""
    student.save(folder, LABELS)
    student.module.backbone.save_pretrained(folder)
    stock = "sentence_transformers.sentence_transformer.modules"
    modules = [{"name": "0", "path": "", "type": f"{stock}.Transformer"}]
    for path, module in zip(
        ("1_Pooling", "2_LayerNorm", "3_Dense"), student.module.head, strict=True
    ):
        (folder / path).mkdir(exist_ok=True)
        module.save(str(folder / path))
        modules.append({"name": path, "path": path, "type": f"{stock}.{path[2:]}"})
    write_json(folder / "modules.json", modules)
    with (folder / "README.md").open("a") as card:
        card.write("\n## Usage without fedkd\n\n```python\nSentenceTransformer\n```\n")


def in_pipeline(folder: Path, **options) -> np.ndarray:
    classify = hf.pipeline("text-classification", str(folder), **options)
    answers = classify(PROBES, top_k=None, truncation=True)
    scores = [{item["label"]: item["score"] for item in row} for row in answers]
    return np.array([[row[name] for name in LABELS] for row in scores])


def run_example(card: Path, folder: Path) -> np.ndarray:
    code = card.read_text().rpartition("```python\n")[2].partition("```")[0]
    exec(code.replace("this folder", str(folder)).replace('["a text"]', repr(PROBES)), scope := {})
    return np.array(scope["probabilities"].tolist())


def assert_served(folder: Path, expected: np.ndarray) -> None:
    assert np.ptp(expected, axis=0).max() > 3 * TOLERANCE, "the texts must matter"
    np.testing.assert_allclose(in_pipeline(folder), expected, atol=TOLERANCE)
    np.testing.assert_allclose(run_example(folder / "README.md", folder), expected, atol=TOLERANCE)


def assert_not_served(folder: Path) -> None:
    with pytest.raises((OSError, ValueError)):
        hf.pipeline("text-classification", str(folder))
    with pytest.raises((OSError, ValueError)):
        hf.AutoModelForSequenceClassification.from_pretrained(folder)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "pooling", "lora_rank"),
    [
        ("bert", "mean", None),
        ("bert", "mean", 2),
        ("bert", "cls", None),
        ("roberta", "mean", None),
        ("xlm-roberta", "cls", None),
        ("camembert", "mean", None),
        *((family, None, None) for family in ("bert", "distilbert", "gpt2", "xlnet", "bart", "t5")),
    ],
)
def test_pipeline_gives_the_students_probabilities(family, pooling, lora_rank, tmp_path):
    student = random_student(tmp_path, family, pooling, lora_rank=lora_rank)
    assert_served(save(student, tmp_path / "student"), predict_proba(student, PROBES))


@pytest.mark.slow
def test_t5_trains_and_predicts_although_a_text_contains_its_end_token(tmp_path):
    pieces = ["<pad>", "</s>", "<unk>", "▁", *"abcdefghijklmnopqrstuvwxyz"]
    tokenizer = hf.T5Tokenizer([(piece, -1.0) for piece in pieces], extra_ids=0)
    tokenizer.save_pretrained(tmp_path / "base")
    config = hf.T5Config(vocab_size=len(tokenizer), **FAMILIES["t5"])
    hf.T5Model(config).save_pretrained(tmp_path / "base")
    settings = {"model": "transformer", "name": str(tmp_path / "base"), "max_length": 32}
    texts = [f"</s> {TEXTS[0]}", *TEXTS[1:]]
    student = fedkd.distill([np.eye(3)[Y_TRUE]], texts, settings, class_names=LABELS, epochs=1)
    student.save(folder := tmp_path / "student")
    np.testing.assert_allclose(student.predict_proba(PROBES), in_pipeline(folder), atol=1e-5)


@pytest.mark.parametrize(("family", "pooling"), [("bert", "mean"), ("roberta", "cls")])
def test_loading_recovers_a_sentence_encoders_weights_exactly(family, pooling, tmp_path):
    student = random_student(tmp_path, family, pooling)
    sent = pack_weights(save(student, tmp_path / "student"))
    load_untrusted_weights(tmp_path / "student", sent, ())
    loaded = load_classifier(tmp_path / "student").module.state_dict()
    assert loaded.keys() == student.module.state_dict().keys()
    for name, weight in student.module.state_dict().items():
        assert "pooler" in name or weight.equal(loaded[name]), name


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
def test_sentence_encoder_is_served_in_half_precision(dtype, tmp_path):
    student = random_student(tmp_path, "bert", "mean")
    served = in_pipeline(save(student, tmp_path / "student"), dtype=dtype)
    tolerance = 8 * torch.finfo(getattr(torch, dtype)).eps
    np.testing.assert_allclose(served, predict_proba(student, PROBES), atol=tolerance)


@pytest.mark.slow
def test_further_training_in_transformers_applies_in_fedkd_too(tmp_path):
    student = random_student(tmp_path, "bert", "mean")
    folder = save(student, tmp_path / "student")
    model = hf.AutoModelForSequenceClassification.from_pretrained(folder)
    batch = hf.AutoTokenizer.from_pretrained(folder)(TEXTS, padding=True, return_tensors="pt")
    optimizer = torch.optim.AdamW(model.parameters(), 5e-5)
    losses = []
    for _ in range(5):
        optimizer.zero_grad()
        loss = model(**batch, labels=torch.from_numpy(Y_TRUE)).loss
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    assert losses == sorted(losses, reverse=True)
    model.save_pretrained(folder)
    assert_served(folder, predict_proba(load_classifier(folder), PROBES))


@pytest.mark.parametrize(("family", "pooling"), [("distilbert", None), ("roberta", "mean")])
def test_transformers_loads_the_head_without_dropout(family, pooling, tmp_path):
    folder = save(random_student(tmp_path, family, pooling), tmp_path / "student")
    model = hf.AutoModelForSequenceClassification.from_pretrained(folder)
    head = set(model.modules()) - set(model.base_model.modules())
    assert {layer.p for layer in head if isinstance(layer, torch.nn.Dropout)} == {0}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "pooling", "num_subclasses"),
    [
        ("mpnet", "mean", 1),
        ("bert", "max", 1),
        ("mpnet", "mean", 2),
        ("bert", "mean", 2),
        ("distilbert", None, 2),
    ],
)
def test_student_without_a_stock_form_does_not_load_in_transformers(
    family, pooling, num_subclasses, tmp_path
):
    student = random_student(tmp_path, family, pooling, 3 * num_subclasses)
    if num_subclasses > 1:
        student = MarginalizedClassifier(3, student, OutputLayout(1, num_subclasses, 4.0))
    folder = save(random_student(tmp_path / "earlier", "bert"), tmp_path / "student")
    assert_not_served(save(student, folder))
    expected = predict_proba(student, PROBES)
    np.testing.assert_allclose(run_example(folder / "README.md", folder), expected, atol=TOLERANCE)
    load_untrusted_weights(folder, pack_weights(folder), ())
    np.testing.assert_allclose(predict_proba(load_classifier(folder), PROBES), expected, atol=1e-6)


def test_student_that_transformers_would_mistake_for_another_is_refused(tmp_path):
    folder = save(random_student(tmp_path, "mpnet", "mean"), tmp_path / "student")
    hf.BertConfig().save_pretrained(folder)
    with raises(ModelError, key="config.json"):
        load_classifier(folder)
    (folder / "config.json").unlink()
    load_classifier(folder)


def test_student_is_neither_saved_nor_loaded_beside_an_adapter(tmp_path):
    student = random_student(tmp_path, "bert")
    write_json(save(student, tmp_path / "student") / "adapter_config.json", {})
    with raises(ModelError, code="foreign_files"):
        save(student, tmp_path / "student")
    with raises(ModelError, key="adapter_config.json"):
        load_classifier(tmp_path / "student")
    load_classifier(save(student, tmp_path / "new"))


def test_other_kind_of_student_leaves_no_checkpoint_of_the_one_it_replaces(tmp_path):
    folder = save(random_student(tmp_path, "bert"), tmp_path / "student")
    bag = BagOfWords().build(3, seed=0, public_inputs=TEXTS, fit_inputs=TEXTS)
    assert_not_served(save(bag, folder))


@pytest.mark.slow
def test_student_of_0_6_loads_and_becomes_a_checkpoint_when_saved_again(tmp_path):
    student = random_student(tmp_path, "bert", "mean")
    expected = predict_proba(student, PROBES)
    save_as_in_0_6(student, folder := tmp_path / "student")
    loaded = fedkd.load_student(folder)
    np.testing.assert_allclose(loaded.predict_proba(PROBES), expected, atol=1e-6)
    loaded.save(folder)
    assert_served(folder, expected)
    assert not (folder / "modules.json").exists()


@pytest.mark.slow
@pytest.mark.parametrize(("family", "is_old"), [("bert", False), ("bert", True), ("mpnet", False)])
def test_calibration_reaches_a_sentence_encoders_head(family, is_old, tmp_path):
    student = random_student(tmp_path, family, "mean")
    (save_as_in_0_6 if is_old else save)(student, tmp_path / "student")
    rows = [f"{text},{LABELS[label]}\n" for text, label in zip(TEXTS, Y_TRUE, strict=True)]
    (tmp_path / "rows.csv").write_text("".join(["text,label\n", *rows]))
    folder = tmp_path / "calibrated"
    calibrate_student(tmp_path / "student", str(tmp_path / "rows.csv"), folder, "text", "label")
    before = predict_proba(student, PROBES)
    expected = Calibration.load(folder).apply(before)
    assert np.abs(expected - before).max() > 0.05
    np.testing.assert_allclose(
        fedkd.load_student(folder).predict_proba(PROBES), expected, atol=1e-5
    )
    np.testing.assert_allclose(run_example(folder / "README.md", folder), expected, atol=TOLERANCE)


@pytest.mark.slow
@pytest.mark.parametrize(("family", "pooling"), [("bert", "mean"), ("distilbert", None)])
def test_client_model_with_only_intercepts_is_a_checkpoint(family, pooling, tmp_path):
    student = TrainedClassifier(random_student(tmp_path, family, pooling), LABELS)
    shared = student.predict_proba(PROBES)
    local = fedkd.personalize(student, TEXTS, ["fine"] * 40 + ["bad", "good"] * 10, teacher=None)
    local.save(tmp_path / "local")
    assert_served(tmp_path / "local", local.blend.apply(shared))
    assert local.describe() == local.blend.describe()
    np.testing.assert_array_equal(student.predict_proba(PROBES), shared)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "weight", "is_one_network"),
    [("bert", 1, True), ("bert", 0.5, False), ("gpt2", 0, False)],
)
def test_blend_is_a_checkpoint_only_if_it_is_one_network(family, weight, is_one_network, tmp_path):
    own = random_student(tmp_path / "own", "distilbert") if weight else None
    blend = Blend((1.0, 0.0, -1.0), weight)
    model = PersonalizedClassifier(random_student(tmp_path, family), own, blend)
    folder = save(as_transformer(model) or model, tmp_path / "local")
    if is_one_network:
        assert_served(folder, predict_proba(model, PROBES))
    else:
        assert_not_served(folder)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["gpt2", "bart"])
def test_onnx_example_tokenizes_like_the_student(family, tmp_path, monkeypatch):
    student = random_student(tmp_path, family)
    folder = save(student, tmp_path / "student")
    task_from_student(folder).export_student(folder, tmp_path / "onnx/model.onnx")
    monkeypatch.chdir(tmp_path / "onnx")
    served = run_example(Path("model.md"), folder)
    np.testing.assert_allclose(served, predict_proba(student, PROBES), atol=1e-4)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("name", [MINILM, DISTILBERT])
def test_real_student_is_served_by_pipeline_and_onnx_without_fedkd(name, tmp_path):
    settings = {"model": "transformer", "name": from_hub(name), "max_steps": 3, "max_length": 64}
    student = fedkd.distill([np.eye(3)[Y_TRUE]], TEXTS, settings, class_names=LABELS)
    student.save(folder := tmp_path / "student")
    task_from_student(folder).export_student(folder, tmp_path / "onnx/model.onnx")
    texts = [*PROBES, "", "It was a plain but lovely box, and it came broken."]
    code = (tmp_path / "onnx/model.md").read_text().split("```")[1].removeprefix("python")
    output = subprocess.check_output(
        [sys.executable, "-c", WITHOUT_FEDKD],
        input=json.dumps([texts, code.replace('["a text"]', repr(texts))]),
        text=True,
        cwd=tmp_path / "onnx",
    )
    expected = student.predict_proba(texts)
    assert np.ptp(expected, axis=0).min() > 0.3
    for answers in json.loads(output.splitlines()[-1]):
        served = [[row[label] for label in student.classes_] for row in answers]
        np.testing.assert_allclose(served, expected, atol=TOLERANCE)
