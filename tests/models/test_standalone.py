"""The documented examples reproduce a student's probabilities without fedkd."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import fedkd
from fedkd.app.run.calibrate import calibrate_student
from fedkd.app.run.task_type import task_from_student
from fedkd.models import standalone
from fedkd.models.bow.model import BagOfWords
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.transformer import Transformer
from fedkd.models.output_layout import OutputLayout
from tests.models.random_student import TEXTS, Y_TRUE, save_random
from tests.models.tiny_model2vec import save_model2vec

from .conftest import LABELS

PROBES = [*TEXTS[:5], " A LÓVELY Box, box! ", " ".join(TEXTS), "漢字"]
RUNNER = """
import json, sys
sys.modules["fedkd"] = None  # makes every import of fedkd fail
results = []
for code in json.load(sys.stdin):
    exec(code, scope := {})
    results.append(scope["probabilities"].tolist())
print(json.dumps(results))
"""


def example(folder: Path) -> str:
    """Return the code that a student's model card leads to."""
    text, file = (folder / "README.md").read_text(), folder / "onnx" / "model.onnx"
    if "--onnx" in text:
        task_from_student(folder).export_student(folder, file)
        text = file.with_suffix(".md").read_text().replace(file.name, str(file))
    code = text.rpartition("```python\n")[2].partition("```")[0]
    return code.replace("this folder", str(folder)).replace('["a text"]', repr(PROBES))


@pytest.mark.slow
@pytest.mark.long
def test_model_card_examples_reproduce_student_predictions_without_fedkd(tiny_bert, tmp_path):
    base, lelp = {"name": tiny_bert, "max_length": 16}, OutputLayout(2, 2, 4.0)
    folders = [
        save_random(tmp_path / "linear", EncoderModel(hidden_size=0, **base)),
        save_random(tmp_path / "lelp", EncoderModel(hidden_size=64, **base), lelp),
        save_random(
            tmp_path / "joint",
            EncoderModel(hidden_size=64, **base),
            OutputLayout(1, 2),
        ),
        save_random(tmp_path / "frozen", EncoderModel(name=save_model2vec(tmp_path / "static"))),
        save_random(tmp_path / "bert", Transformer(**base)),
        save_random(tmp_path / "bert-lelp", Transformer(**base), lelp),
        tmp_path / "calibrated",
    ]
    rows = [f"{text},{LABELS[label]}\n" for text, label in zip(TEXTS, Y_TRUE, strict=True)]
    (tmp_path / "rows.csv").write_text("".join(["text,label\n", *rows]))
    calibrate_student(folders[1], str(tmp_path / "rows.csv"), folders[-1], "text", "label")
    assert not any("onnxruntime" in example(folder) for folder in folders)
    folders.append(save_random(tmp_path / "bow", BagOfWords()))
    codes = json.dumps([example(folder) for folder in folders])
    output = subprocess.check_output([sys.executable, "-c", RUNNER], input=codes, text=True)
    for folder, actual in zip(folders, json.loads(output.splitlines()[-1]), strict=True):
        student = fedkd.load_student(folder)
        expected = student.output_probabilities(PROBES)
        np.testing.assert_allclose(actual, expected, atol=1e-4, err_msg=folder.name)


@pytest.mark.slow
def test_sentence_transformers_config_is_omitted_if_predictions_differ(
    tiny_bert, tmp_path, monkeypatch
):
    wrong = SimpleNamespace(Linear=torch.nn.Linear, ReLU=torch.nn.Tanh)
    monkeypatch.setattr(standalone, "nn", wrong)
    save_random(tmp_path, EncoderModel(name=tiny_bert, hidden_size=64))
    assert not (tmp_path / "modules.json").exists()
    assert len(fedkd.load_student(tmp_path).predict(PROBES)) == len(PROBES)


@pytest.mark.slow
def test_student_does_not_need_the_original_encoder(tiny_bert, tmp_path):
    static = save_model2vec(tmp_path / "static")
    for encoder in (shutil.copytree(tiny_bert, tmp_path / "bert"), static):
        model, folder = EncoderModel(name=str(encoder), max_length=16), tmp_path / "student"
        model.build(3, seed=0, public_inputs=TEXTS, fit_inputs=TEXTS).save(folder, LABELS)
        expected = fedkd.load_student(folder).output_probabilities(PROBES)
        standalone.make_standalone(folder)
        shutil.rmtree(encoder)
        standalone.make_standalone(folder)  # as calibration does
        actual = fedkd.load_student(folder).output_probabilities(PROBES)
        np.testing.assert_array_equal(actual, expected)
        assert not any(str(tmp_path) in file.read_text() for file in folder.rglob("*.json"))


@pytest.mark.slow
def test_only_the_last_rounds_student_is_saved_with_its_sentence_encoder(tiny_bert, tmp_path):
    model = {"model": "encoder", "name": tiny_bert, "epochs": 1}
    scenario = {
        "name": "small",
        "data": {
            "source": "generated:moods",
            "max_samples": 120,
            "transfer": {"from": "train", "max_samples": 40, "num_augmented": 0},
        },
        "clients": {"count": 2, "evaluate_student": True},
        "method": [{"name": "cross-entropy"}],
        "algorithm": {"rounds": 2},
        "run": {"output_dir": str(tmp_path), "baselines": False},
    }
    fedkd.run(scenario | {"teacher": model, "student": model})
    (student,) = tmp_path.glob("small/*/0/student")
    assert {path.resolve().parent for path in tmp_path.rglob("*_modules")} == {student.resolve()}
    assert not any(tiny_bert in file.read_text() for file in student.rglob("*.json"))


@pytest.mark.slow
@pytest.mark.parametrize("target", ["copy", "student"])
def test_loaded_student_is_saved_with_its_encoder_even_in_place(tiny_bert, tmp_path, target):
    student = fedkd.load_student(save_random(tmp_path / "student", EncoderModel(name=tiny_bert)))
    expected = student.predict_proba(PROBES)
    student.save(tmp_path / target)
    moved = (tmp_path / target).rename(tmp_path / "moved")
    shutil.rmtree(tmp_path / "student", ignore_errors=True)
    np.testing.assert_array_equal(fedkd.load_student(moved).predict_proba(PROBES), expected)
