"""A prediction depends only on its own sample, for every kind of student.

The samples are chosen to tempt a model into learning from its batch. The texts share a footer and
differ in length, the rows have gaps and unseen categories, and the images differ in brightness.
"""

from functools import partial

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn.ensemble import HistGradientBoostingClassifier
from sklearn.linear_model import LogisticRegression
from sklearn.tree import DecisionTreeClassifier
from torch import nn

import fedkd
from fedkd.data.schema import draft_schema
from fedkd.data.types.array import Arrays
from fedkd.data.types.spec import InputSpec
from fedkd.models import MODELS, is_pretrained
from fedkd.models.onnx_export import export_onnx
from fedkd.models.onnx_inference import predict_onnx
from fedkd.topics.model.network import build_network
from fedkd.topics.model.settings import TopicArchitecture
from tests.models.conftest import sentences
from tests.models.tiny_backbone import save_checkpoint
from tests.models.tiny_model2vec import save_model2vec
from tests.tiny_bert import write_tiny_bert
from tests.tiny_llama import write_tiny_llama

TEXTS, Y = sentences(40)
RNG = np.random.default_rng(0)
FOOTER = "\nThe usual plain box came on monday"
NEW_TEXTS = [text + FOOTER for text in sentences(12, seed=1)[0]] + ["", "lovely " * 50]
# Only one code is not a number, so a reader could take it for a typo in a numeric column.
CODES = ["V45", *map(str, range(101, 140))]
TABLE = pd.DataFrame(
    {"dose": Y + RNG.random(40), "code": np.array(["V45", "E11", "101"])[Y], "note": TEXTS}
)
NEW_ROWS = pd.DataFrame(
    {"dose": [np.nan, 1e6, *3 * RNG.random(38)], "code": CODES, "note": TEXTS[::-1]}
)
PIXELS = (80 * Y[:, None, None, None] + RNG.integers(0, 90, (40, 16, 16, 3))).astype(np.uint8)
DEEP_PIXELS = np.stack(
    [RNG.integers(0, white, (16, 16, 3), np.uint16) for white in (255, 1023, 4095, 65535)]
)
SIGNALS = (Y[:, None, None] + RNG.normal(size=(40, 2, 5))).astype(np.float32)
# The transfer set, and the samples to predict.
DATA = {
    "text": (TEXTS, NEW_TEXTS),
    "pair": (list(zip(TEXTS, TEXTS[::-1], strict=True)), [(t, t[:9]) for t in NEW_TEXTS[:12]]),
    "table": (TABLE, NEW_ROWS),
    "image": (PIXELS, [PIXELS[0] // 9, PIXELS[1, :9, :, 0], *PIXELS[2:6]]),
    "deep image": (PIXELS.astype(np.uint16) * 16, DEEP_PIXELS),
    "deep image for 8 bits": (PIXELS, DEEP_PIXELS),
    "array": (Arrays(SIGNALS), 3 * SIGNALS[:6]),
    "tensor": (torch.from_numpy(SIGNALS), torch.from_numpy(3 * SIGNALS[:6])),
}
SHORT = {"max_steps": 4, "learning_rate": 0.02}
BOW = {"model": "bow", "num_features": 1024, **SHORT}
MLP = {"model": "mlp", "hidden_sizes": [8], **SHORT}
CNN = {"model": "cnn", "channels": [4], "hidden_size": 8, "max_steps": 4}
SMALL_TRANSFORMER = {"num_layers": 1, "hidden_size": 16, "num_heads": 2, "vocab_size": 300}


def normalizing_net() -> nn.Module:
    """Return a module whose outputs depend on the batch unless it is in evaluation mode."""
    return nn.Sequential(nn.BatchNorm1d(2), nn.Flatten(), nn.Dropout(0.5), nn.Linear(10, 3))


def resnet(folder) -> str:
    save_checkpoint(folder)
    return str(folder)


bert = partial(write_tiny_bert, texts=TEXTS)
llama = partial(write_tiny_llama, texts=TEXTS)


def classifier(data, settings, checkpoint=None, *, folder, drafts_schema=False):
    """Distill a tiny student. ``checkpoint`` writes a pretrained model, and returns its name."""
    transfer, _ = DATA[data]
    fedkd.register(normalizing_net, "normalizing_net")
    settings = settings() if callable(settings) else settings
    if checkpoint:
        settings = settings | {"name": checkpoint(folder / "checkpoint")}
    options = {"input_column": list(TABLE)} if data == "table" else {}
    if drafts_schema:
        options["schema"] = draft_schema([TABLE])
    return fedkd.distill([np.eye(3)[Y]], transfer, settings, method="kd", progress=False, **options)


def personalized(data, settings, *, folder):
    """Give the site other labels than the student learned, so that its own model has weight."""
    student = classifier(data, settings, folder=folder)
    local = fedkd.personalize(student, DATA[data][0], (Y + 1) % 3, settings)
    assert local.blend.weight > 0
    return local


def topic_model(data, inputs, checkpoint=None, *, folder):
    """Return random clusters or, for the ``inputs`` of a neural topic model, a random network."""
    words = tuple(sorted(set(" ".join(TEXTS).split())))
    encoder = checkpoint(folder / "checkpoint") if checkpoint else None
    rng = np.random.default_rng(0)
    components = rng.dirichlet(np.ones(len(words)), 3)
    assigner = rng.normal(0, 0.1, (3, 32 if encoder else len(words)))
    if inputs:
        architecture = TopicArchitecture(inputs, len(words), 3, 32 if encoder else 0, (8,))
        assigner = build_network(architecture, 0)
    return fedkd.TopicModel(words, np.ones(len(words)), components, assigner, encoder)


# How each student is made, the name of its data, and further arguments.
STUDENTS = {
    "bow": (classifier, "text", BOW),
    "bow, pairs": (classifier, "pair", BOW),
    "encoder": (classifier, "text", {"model": "encoder", **SHORT}, bert),
    "encoder, pairs": (classifier, "pair", {"model": "encoder", **SHORT}, bert),
    "encoder, static": (classifier, "text", {"model": "encoder", **SHORT}, save_model2vec),
    "transformer": (classifier, "text", {"model": "transformer", **SMALL_TRANSFORMER, **SHORT}),
    "transformer, decoder": (classifier, "text", {"model": "transformer", "max_steps": 2}, llama),
    "mlp": (classifier, "table", MLP),
    "mlp, drafted schema": (partial(classifier, drafts_schema=True), "table", MLP),
    "mlp, arrays": (classifier, "array", MLP),
    "sklearn": (classifier, "table", LogisticRegression),
    "sklearn, tree": (classifier, "table", DecisionTreeClassifier),
    "sklearn, boosting": (
        classifier,
        "table",
        partial(HistGradientBoostingClassifier, max_iter=3, min_samples_leaf=2),
    ),
    "cnn": (classifier, "image", CNN),
    "cnn, 12 bits": (classifier, "deep image", CNN),
    "cnn, no pixel range": (classifier, "deep image for 8 bits", CNN),
    "backbone": (classifier, "image", {"model": "backbone", **SHORT}, resnet),
    "backbone, fine-tuned": (
        classifier,
        "image",
        {"model": "backbone", "fine_tune": True, "max_steps": 2},
        resnet,
    ),
    "module": (classifier, "array", {"model": "module", "factory": "normalizing_net", **SHORT}),
    "module, in memory": (classifier, "tensor", lambda: {"model": normalizing_net(), **SHORT}),
    "personalized, texts": (personalized, "text", BOW),
    "personalized, table": (personalized, "table", MLP),
    "topic clusters": (topic_model, "text", None),
    "topic clusters, encoder": (topic_model, "text", None, bert),
    "topic network": (topic_model, "text", "bow"),
    "topic network, encoder": (topic_model, "text", "combined", bert),
}
EXPORTED = ("bow", "encoder", "transformer", "mlp", "cnn, no pixel range")
FAST = ("bow", "mlp", "cnn, no pixel range", "topic clusters", "topic network")
CASES = [
    *(
        pytest.param(name, "python", marks=() if name in FAST else pytest.mark.slow)
        for name in STUDENTS
    ),
    *(pytest.param(name, "onnx", marks=pytest.mark.slow) for name in EXPORTED),
]


@pytest.mark.parametrize(("name", "runtime"), CASES)
def test_prediction_is_the_same_alone_and_in_any_batch(name, runtime, tmp_path):
    make, data, *arguments = STUDENTS[name]
    (tmp_path / "checkpoint").mkdir()
    student = make(data, *arguments, folder=tmp_path)
    predict = student.predict_proba
    if runtime == "onnx":
        student.save(tmp_path / "student")
        export_onnx(tmp_path / "student", file := tmp_path / "export/model.onnx")
        predict = partial(predict_onnx, file)
    _, samples = DATA[data]
    together = predict(samples)
    alone = np.concatenate([predict(samples[row : row + 1]) for row in range(len(samples))])
    np.testing.assert_allclose(alone, together, atol=1e-5)
    np.testing.assert_allclose(predict(samples[1::2]), together[1::2], atol=1e-5)
    assert np.ptp(together, axis=0).max() > 1e-4, "constant predictions would pass trivially"


def test_decimal_comma_of_another_row_does_not_decide_an_ambiguous_number():
    spec = InputSpec("table", ["dose", "age"], {"columns": ["dose", "age"], "categorical": []})
    for doses in (["1,200"], ["1,200", "1,5"]):
        with pytest.raises(ValueError, match=r"'dose'.*1,200"):
            spec.read(pd.DataFrame({"dose": doses, "age": 30}), "inputs")


def test_categories_keep_their_spelling_in_a_table_without_numbers():
    names = ["ward", "bed"]
    spec = InputSpec("table", names, {"columns": names, "categorical": names})
    assert spec.read(pd.DataFrame({"ward": ["01"], "bed": ["true"]}), "inputs")[0] == ("01", "true")


def test_every_kind_of_student_has_a_case():
    assert {name for name in MODELS.builtin_paths if not is_pretrained(name)} <= STUDENTS.keys()
