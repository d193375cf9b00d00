"""Rounded students compress well, predict as before, and are the ones that the server measures."""

from copy import deepcopy

import numpy as np
import pytest
import torch
from scipy.special import softmax

from fedkd._utils.compression import compress
from fedkd.algorithms import Facts
from fedkd.algorithms.anchored import AnchoredRounds
from fedkd.data.types.image import Images
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import Texts
from fedkd.models.bow.model import BagOfWords
from fedkd.models.featurized import VectorInputs
from fedkd.models.tabular.mlp import MLP
from fedkd.models.training.rounding import round_weights
from fedkd.models.training.trainer import as_inputs, predict_logits
from fedkd.models.vision.cnn import CNN
from tests.memory_federation import MemoryClient, MemoryFederation

NUM_CLASSES = 4
RNG = np.random.default_rng(0)
TEXTS = Texts([" ".join(f"w{word}" for word in row) for row in RNG.integers(500, size=(200, 8))])
ROWS = TableRows.from_arrays({f"x{column}": RNG.normal(size=200) for column in range(300)})
MODELS = {
    "bow": (BagOfWords(), TEXTS),
    "hidden layer": (BagOfWords(hidden_size=16), TEXTS),
    "table": (MLP(), ROWS),
    "linear table": (MLP(hidden_sizes=()), ROWS),
}


def build(model, samples, std=0.1):
    student = model.build(NUM_CLASSES, seed=0, public_inputs=samples, fit_inputs=samples)
    generator = torch.Generator().manual_seed(0)
    for weights in student.module.parameters():
        weights.data.normal_(std=std, generator=generator)
    return student


def changed_tensors(student, inputs) -> set[str]:
    before = deepcopy(student.module.state_dict())
    round_weights(student, inputs)
    return {name for name, t in student.module.state_dict().items() if not t.equal(before[name])}


def compressed_fraction(student) -> float:
    data = max(student.module.parameters(), key=torch.numel).detach().numpy().tobytes()
    return len(compress(data, itemsize=4)) / len(data)


@pytest.mark.parametrize("name", MODELS)
def test_rounding_shrinks_the_weights_and_preserves_the_logits(name):
    model, samples = MODELS[name]
    student = build(model, samples)
    expected = predict_logits(student, samples)
    assert compressed_fraction(student) > 0.8

    changed = changed_tensors(student, as_inputs(student, samples))

    assert compressed_fraction(student) < 0.5
    assert np.std(predict_logits(student, samples) - expected) <= 0.01
    assert changed <= {name for name, p in student.module.named_parameters() if p.ndim == 2}


@pytest.mark.parametrize(("scale", "is_rounded"), [(1, True), (30, True), (1e4, False)])
def test_small_weights_of_a_large_feature_survive(scale, is_rounded):
    student = build(MLP(hidden_sizes=()), ROWS, std=0.02)
    vectors = np.random.default_rng(0).normal(size=(200, 300)).astype(np.float32)
    vectors[:, 0] *= scale
    student.module.out.weight.data[:, 0] = torch.tensor([0.5, -0.3, 0.2, -0.7]) / scale
    inputs = VectorInputs(vectors)
    expected = predict_logits(student, inputs)

    assert bool(changed_tensors(student, inputs)) == is_rounded
    assert np.std(predict_logits(student, inputs) - expected) <= 0.01


def test_untrained_student_stays_at_zero():
    student = build(BagOfWords(), TEXTS, std=0)
    assert not changed_tensors(student, as_inputs(student, TEXTS))


def test_deep_network_stays_exact():
    images = Images.from_python(np.zeros((4, 16, 16), np.uint8), "images")
    student = build(CNN(), images, std=0.01)
    assert not changed_tensors(student, as_inputs(student, images))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["bow", "table"])
def test_server_measures_updates_from_the_rounded_student_that_it_sends(name, tmp_path):
    model, samples = MODELS[name]
    model = model.with_steps(16)
    logits = np.random.default_rng(0).normal(size=(len(samples), NUM_CLASSES))
    federation = MemoryFederation(
        AnchoredRounds(rounds=2),
        {"a": MemoryClient.of(samples, logits.argmax(axis=1), model)},
        Facts(NUM_CLASSES, len(samples)),
        tmp_path,
        samples,
        model=model,
        classifier=softmax(logits, axis=1),
    )
    federation.run()

    history = federation.students.result.history
    assert len(history) > 1
    for entry in history:
        sent = model.load(entry.student.folder)
        assert compressed_fraction(sent) < 0.5
        np.testing.assert_allclose(predict_logits(sent, samples), entry.student.logits, atol=1e-5)
