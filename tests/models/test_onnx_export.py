"""Tests of exporting students to ONNX."""

import os
from pathlib import Path

import numpy as np
import pytest
import torch

from fedkd import personalize
from fedkd.app.run.classifier_task import write_onnx_readme
from fedkd.data.types import to_inputs
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.errors import ModelError
from fedkd.models import onnx_export
from fedkd.models.base import Classifier
from fedkd.models.bow.model import BagOfWords
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.transformer import Transformer
from fedkd.models.onnx_export import TOLERANCE, export_onnx
from fedkd.models.onnx_inference import predict_onnx
from fedkd.models.output_layout import DEFAULT_LAYOUT, OutputLayout
from fedkd.models.personalization.blend import Blend
from fedkd.models.personalization.classifier import PersonalizedClassifier
from fedkd.models.subclass_head import MarginalizedClassifier
from fedkd.models.tabular.mlp import MLP
from fedkd.models.training import trainer
from fedkd.models.training.embeddings import last_layer
from fedkd.models.vision.backbone import BackboneModel
from tests.errors import raises
from tests.models.tiny_backbone import IMAGES, save_checkpoint

from .conftest import LABELS, sentences

TEXTS, _ = sentences(60)
EDGE_CASES = [
    *("", " ", "\n\t", "\x00", "[PAD]", "[UNK] [CLS] box [SEP]", "Ærø ﬁ ½ \u202ebox", "漢字 👍🏽"),
    *("box " * 40, "x" * 3000, "the\u00a0box\u200bcame"),
]
VECTORS = to_inputs(np.random.default_rng(0).normal(size=(60, 3)))


def random_student(kind: str, tiny_bert: str, layout: OutputLayout) -> tuple[Classifier, list[str]]:
    """Return a small student with random weights and valid inputs for it."""
    small = {"num_layers": 1, "hidden_size": 16, "num_heads": 2, "vocab_size": 300}
    model = {
        "bow": lambda: BagOfWords(hidden_size=8),
        "mlp": lambda: MLP(hidden_sizes=(5,)),
        "encoder": lambda: EncoderModel(name=tiny_bert, hidden_size=8, max_length=16),
        "transformer": lambda: Transformer(max_length=16, **small),
    }[kind]()
    texts = VECTORS if kind == "mlp" else [*TEXTS, *EDGE_CASES]
    inner = model.build(layout.num_outputs(3), seed=0, public_inputs=texts, fit_inputs=texts)
    generator = torch.Generator().manual_seed(0)
    with torch.no_grad():
        for weight in inner.module.parameters():
            weight.add_(torch.randn(weight.shape, generator=generator), alpha=0.5)
    student = inner if layout == DEFAULT_LAYOUT else MarginalizedClassifier(3, inner, layout)
    return student, texts


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "layout"),
    [
        ("bow", OutputLayout(2, 3)),
        pytest.param("mlp", OutputLayout(1, 2, temperature=4.0), marks=pytest.mark.slow),
        pytest.param("encoder", OutputLayout(1, 2), marks=pytest.mark.slow),
        pytest.param("transformer", DEFAULT_LAYOUT, marks=pytest.mark.slow),
    ],
)
def test_onnx_export_matches_pytorch_predictions(
    kind: str,
    layout: OutputLayout,
    tiny_bert: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    student, texts = random_student(kind, tiny_bert, layout)
    student.save(tmp_path / "student", LABELS)
    file = tmp_path / "export" / "model.onnx"
    export = export_onnx(tmp_path / "student", file)
    write_onnx_readme(export)
    assert export.max_abs_error <= TOLERANCE
    assert str(Path(torch.__file__).parent).encode() not in file.read_bytes(), "no local paths"
    expected = trainer.predict_proba(student, texts)
    assert np.ptp(expected, axis=0).min() > 1e-3, (
        "constant predictions would make this test vacuous"
    )
    actual = predict_onnx(file, texts)
    np.testing.assert_allclose(actual, expected, atol=TOLERANCE)
    monkeypatch.chdir(file.parent)
    code = Path("model.md").read_text(encoding="utf-8").split("```")[1].removeprefix("python")
    namespace: dict[str, object] = {}
    monkeypatch.delenv("ORT_DISABLE_TELEMETRY")  # ONNX Runtime has started by now.
    exec(code, namespace)
    assert os.environ["ORT_DISABLE_TELEMETRY"] == "1"
    assert namespace["labels"] == list(LABELS)
    example = [0.0] * 3 if kind == "mlp" else "a text"
    np.testing.assert_allclose(
        namespace["probabilities"], trainer.predict_proba(student, [example]), atol=TOLERANCE
    )


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bow", "transformer"])
def test_weights_above_the_limit_of_one_file_are_stored_beside_it(
    kind, tiny_bert, tmp_path, monkeypatch
):
    monkeypatch.setattr(onnx_export, "MAX_EMBEDDED_BYTES", 1000)
    student, texts = random_student(kind, tiny_bert, DEFAULT_LAYOUT)
    student.save(tmp_path / "student", LABELS)
    write_onnx_readme(export_onnx(tmp_path / "student", tmp_path / "export" / "model.onnx"))
    moved = (tmp_path / "export").rename(tmp_path / "moved")
    largest = max(weight.nbytes for weight in student.module.state_dict().values())
    assert (moved / "model.onnx.data").stat().st_size >= largest
    assert "model.onnx.data" in (moved / "model.md").read_text(encoding="utf-8")
    expected = trainer.predict_proba(student, texts)
    np.testing.assert_allclose(predict_onnx(moved / "model.onnx", texts), expected, atol=TOLERANCE)


def test_onnx_export_rejects_wrong_extension(tmp_path: Path) -> None:
    with raises(ModelError, key="file", suggestion="model.onnx"):
        export_onnx(tmp_path, tmp_path / "model.bin")


@pytest.mark.slow
def test_onnx_export_does_not_overwrite_other_tokenizer(tiny_bert: str, tmp_path: Path) -> None:
    student, _ = random_student("encoder", tiny_bert, DEFAULT_LAYOUT)
    student.save(tmp_path / "student", LABELS)
    (tmp_path / "tokenizer.json").write_text("{}")
    with raises(ModelError, key="file", value=str(tmp_path / "model.onnx"), suggestion=None):
        export_onnx(tmp_path / "student", tmp_path / "model.onnx")
    assert (tmp_path / "tokenizer.json").read_text() == "{}"
    assert not (tmp_path / "model.onnx").exists()


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("kind", ["transformer", "lora", "encoder", "backbone", "tuned backbone"])
def test_bfloat16_student_is_exported_in_float32(kind: str, tiny_bert: str, tmp_path: Path) -> None:
    save_checkpoint(tmp_path / "resnet")
    text = {"name": tiny_bert, "max_length": 16, "dtype": "bfloat16"}
    image = {"name": str(tmp_path / "resnet"), "dtype": "bfloat16"}
    model, inputs = {
        "transformer": (Transformer(**text), TEXTS),
        "lora": (Transformer(**text, lora_rank=2), TEXTS),
        "encoder": (EncoderModel(**text), TEXTS),
        "backbone": (BackboneModel(**image), IMAGES),
        "tuned backbone": (BackboneModel(**image, fine_tune=True), IMAGES),
    }[kind]
    student = model.build(3, seed=0, public_inputs=inputs, fit_inputs=inputs)
    last_layer(student).weight.data.normal_(std=0.5)
    student.save(tmp_path / "student", LABELS)
    export = export_onnx(tmp_path / "student", file := tmp_path / "export" / "model.onnx")
    error = np.abs(predict_onnx(file, inputs) - trainer.predict_proba(student, inputs)).max()
    assert export.max_abs_error < 1e-5 < error < 0.05, "only the student computes in bfloat16"


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "layout"),
    [
        ("bow", OutputLayout(2, 3)),
        pytest.param("encoder", DEFAULT_LAYOUT, marks=pytest.mark.slow),
    ],
)
def test_client_model_is_exported_unless_it_blends_two_models(
    kind: str, layout: OutputLayout, tiny_bert: str, tmp_path: Path
) -> None:
    student, texts = random_student(kind, tiny_bert, layout)
    file = tmp_path / "export" / "model.onnx"
    blend = PersonalizedClassifier(student, student, Blend((0.0, 1.0, 2.0), weight=0.5))
    blend.save(tmp_path / "blend", LABELS)
    with raises(ModelError, key="student"):
        export_onnx(tmp_path / "blend", file)

    labels = ["fine"] * 50 + ["bad"] * 10
    local = personalize(TrainedClassifier(student, LABELS), TEXTS, labels, teacher=None)
    local.save(tmp_path / "local")
    export_onnx(tmp_path / "local", file)
    shared = trainer.predict_proba(student, texts)
    expected = local.blend.apply(shared)
    assert np.abs(expected - shared).max() > 0.1
    np.testing.assert_allclose(predict_onnx(file, texts), expected, atol=TOLERANCE)
