"""Images in the forms that users have, image classifiers as teachers, and moved image students."""

import shutil
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
import transformers as hf

import fedkd
from fedkd.errors import StructuredError
from fedkd.models.safe_load import architecture_hash
from tests.errors import raises
from tests.models.tiny_backbone import IMAGES, PIXELS, Y_TRUE, save_checkpoint

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
PATHS = [f"sea lion {label}/{index}.PNG" for index, label in enumerate(Y_TRUE)]
TABLE = pd.DataFrame({"text": PATHS, "label": Y_TRUE})
CNN = {"model": "cnn", "channels": [2], "epochs": 1}


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "call",
    [
        lambda: fedkd.fit([TABLE.rename(columns={"text": "file"})] * 2, student=CNN),
        lambda: fedkd.fit([(list(map(Path, PATHS)), Y_TRUE)] * 2),
        lambda: fedkd.fit([PATHS] * 2, topics=2),
        lambda: fedkd.plan({"data.source": TABLE, "clients.count": 2}),
        lambda: fedkd.plan({"data": {"source": TABLE, "input_type": "table"}, "clients.count": 2}),
        lambda: fedkd.distill([np.eye(2)[Y_TRUE]], PATHS),
    ],
)
def test_image_paths_never_become_text(call):
    with raises(StructuredError, code="image_paths"):
        call()


@pytest.mark.slow
@pytest.mark.parametrize(
    "to_site", [lambda x, y: (x, y), lambda x, y: pd.DataFrame({"photo": x, "label": y})]
)
def test_fit_reads_pil_images(to_site):
    sites = [to_site([image.rotate(angle) for image in IMAGES], Y_TRUE) for angle in (90, 180)]
    overrides = {"data.transfer.source": list(IMAGES), "run.baselines": False}
    student = fedkd.fit(sites, teachers=CNN, student=CNN, overrides=overrides).student
    assert student.spec.input_type == "image" and len(student.predict(list(IMAGES))) == 20


@pytest.mark.slow
def test_image_classifier_teaches_with_its_own_preprocessing():
    model, processor = save_checkpoint("model")
    expected = model(**processor(list(IMAGES), return_tensors="pt")).logits.softmax(1).detach()
    custom = type("Custom", (hf.ImageClassificationPipeline,), {"__module__": __name__})
    pipelines = [
        hf.pipeline("image-classification", "model", pipeline_class=c) for c in (None, custom)
    ]
    for teacher in ("model", *pipelines):
        for images in (list(IMAGES), PIXELS):
            student = fedkd.distill([teacher], images, CNN, prior_strength=0)
            np.testing.assert_allclose(student.soft_labels, expected, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("is_pickle", [False, True])
def test_student_on_a_local_backbone_can_be_moved(is_pickle, tmp_path):
    model, _ = save_checkpoint("model")
    if is_pickle:
        torch.save(
            model.state_dict(), Path("model/model.safetensors").rename("model/pytorch_model.bin")
        )
    settings = {"model": "backbone", "name": str(tmp_path / "model"), "epochs": 1}
    student = fedkd.distill([np.eye(2)[Y_TRUE]], PIXELS, settings)
    local = fedkd.personalize(student, PIXELS, Y_TRUE, teacher=None)
    student.save("saved/student")
    local.save("saved/local")
    structure = architecture_hash(Path("saved/student"))
    shutil.rmtree("model")
    moved = Path("saved").rename("moved")
    for name, original in (("student", student), ("local", local)):
        fedkd.load_student(moved / name).save(moved / name)
        actual = fedkd.load_student(moved / name).predict_proba(PIXELS)
        np.testing.assert_allclose(actual, original.predict_proba(PIXELS), atol=1e-6)
    assert architecture_hash(moved / "student") == structure  # Clients accept it as a parent.
    assert not any(str(tmp_path) in file.read_text() for file in moved.rglob("*.json"))
