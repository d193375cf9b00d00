"""A linear teacher is one Newton step, which does not depend on how the samples are split."""

import numpy as np
import pytest
import torch
from scipy.special import softmax

from fedkd.algorithms import Facts
from fedkd.algorithms.anchored import TEACHING, AnchoredRounds
from fedkd.data.types.text import Texts
from fedkd.generators.perturbation import Perturbation
from fedkd.models.bow.model import BagOfWords
from fedkd.models.training import linear_teacher
from fedkd.models.training.common_norm import common_norm, featurize_common
from fedkd.models.training.linear_teacher import LinearTeacher
from fedkd.models.training.rare_features import drop_rare_features
from fedkd.models.training.trainer import predict_logits
from fedkd.pipeline.local_data import LocalData
from tests.algorithms.anchored import reference_rounds
from tests.memory_federation import MemoryClient, MemoryFederation, as_sent

MODEL = BagOfWords(num_features=2**10)


def corpus(seed, count, num_words=30):
    """Return texts of digits, which have no trigrams, and a label that follows their first word."""
    words = np.random.default_rng(seed).integers(num_words, size=(count, 4))
    return Texts([" ".join(map(str, row)) for row in words]), words[:, 0] % 3


def student_of(queries, seed=0):
    student = MODEL.build(3, seed=0, fit_inputs=queries)
    for weight in student.module.parameters():
        weight.copy_(torch.tensor(np.random.default_rng(seed).normal(size=weight.shape)))
    return student


def teacher(student, queries, texts, labels, share=1.0):
    private = student.featurize(texts)
    return LinearTeacher(student, queries, private, labels, share=share, l2_strength=1)


@pytest.mark.parametrize("shared", ["", " 1 2 3 4 5 6 7 8"])  # a mean that the queries lack
@pytest.mark.parametrize("num_queries", [60, 400])
@pytest.mark.parametrize("seed", range(3))
def test_teacher_equals_the_reference(seed, num_queries, shared, monkeypatch):
    monkeypatch.setattr(linear_teacher, "NUM_POWER_ITERATIONS", 100)  # as exact as the reference
    queries, _ = corpus(seed, num_queries)
    texts, labels = corpus(seed + 10, 50)
    texts = Texts([text + shared for text in texts])
    student = student_of(queries, seed)
    features = (student.featurize(x).matrix.toarray().astype(float) for x in (queries, texts))
    weights = np.vstack([weight.numpy() for weight in student.module.parameters()])
    expected = reference_rounds.linear_teacher(
        *features, labels, weights, num_private=500, l2_strength=1, rank=96
    )
    actual = teacher(student, queries, texts, labels, share=0.1).logits.numpy()
    change = expected - predict_logits(student, queries)
    assert np.linalg.norm(actual - expected) < 0.02 * np.linalg.norm(change)


def test_steps_of_single_class_clients_add_up_to_the_pooled_step():
    queries, _ = corpus(0, 200)
    texts, labels = corpus(1, 90)
    student = student_of(queries)
    anchor = predict_logits(student, queries)
    parts = [np.flatnonzero(labels == label) for label in range(3)]
    steps = [
        teacher(student, queries, texts[rows], labels[rows], len(rows) / 90).logits.numpy() - anchor
        for rows in parts
    ]
    pooled = teacher(student, queries, texts, labels).logits.numpy() - anchor
    assert np.abs(pooled).max() > 1
    np.testing.assert_allclose(sum(steps), pooled, atol=1e-3)


def test_words_that_all_private_texts_share_do_not_make_the_step_overshoot(monkeypatch):
    queries, _ = corpus(0, 400)
    texts, _ = corpus(1, 200)
    texts = Texts([f"{text} 1 2 3 4 5 6 7 8" for text in texts])
    student = MODEL.build(3, seed=0, fit_inputs=queries)

    def largest_logit():
        return teacher(student, queries, texts, np.zeros(200, int), share=0.1).logits.max()

    guarded = largest_logit()
    monkeypatch.setattr(linear_teacher, "MEAN_CURVATURE", 0)
    assert 0 < guarded < largest_logit() / 10


def test_clients_and_rounds_share_one_decomposition(monkeypatch):
    calls = []
    decompose = torch.linalg.eigh
    monkeypatch.setattr(torch.linalg, "eigh", lambda x: calls.append(x) or decompose(x))
    queries, _ = corpus(77, 100)
    for seed in range(3):
        teacher(student_of(queries, seed), queries, *corpus(seed, 20))
    assert len(calls) == 1
    teacher(student_of(queries), queries[::-1], *corpus(0, 20))
    assert len(calls) == 2


@pytest.mark.parametrize("l2_strength", [0, 1])
@pytest.mark.parametrize(
    "queries", [["1 2"], ["1 2"] * 300, [""] * 300, ["", "1 2", "1 2", "3"] * 50], ids=range(4)
)
def test_duplicate_and_empty_queries_give_a_step_toward_the_labels(queries, l2_strength):
    queries = Texts(queries)
    student = MODEL.build(3, seed=0, fit_inputs=queries)
    own = student.featurize(Texts(["1 2", "1 2 3", ""])), np.zeros(3, int)
    probs = LinearTeacher(student, queries, *own, share=1, l2_strength=l2_strength).probabilities(2)
    np.testing.assert_allclose(probs.sum(axis=1), 1, atol=1e-5)
    assert (probs[:, 0] > 1 / 3).all()


@pytest.mark.parametrize(("num_teachers", "takes_one_step"), [(10, True), (2, False)])
def test_only_rounds_of_small_clients_take_one_step(num_teachers, takes_one_step):
    queries, _ = corpus(0, 100)
    texts, labels = corpus(1, 100)
    data = LocalData(texts, labels, Perturbation(bytes(32)), (), min_frequency=1, holds_out=False)
    options = {"share": 0.1, "temperature": 2, "seed": 0, "num_teachers": num_teachers}
    probs = data.teach(student_of(queries), MODEL, MODEL, queries, **options)
    step = teacher(student_of(queries), queries, texts, labels, share=0.1)
    assert np.allclose(probs, step.probabilities(2), atol=1e-5) == takes_one_step


def test_text_keeps_its_size_without_its_rare_words():
    texts = Texts([f"1 2 {100 + 2 * row} {101 + 2 * row}" for row in range(20)])
    common = drop_rare_features(MODEL, texts, 2)
    norm = common_norm(MODEL, texts, common)  # Three of a text's seven n-grams are common.
    assert norm == pytest.approx((3 / 7) ** (2 / 3), abs=0.025)
    features = featurize_common(student_of(texts), common, norm).matrix.toarray()
    np.testing.assert_allclose(np.linalg.norm(features, axis=1), norm, rtol=1e-5)
    assert common_norm(MODEL, texts, texts) == 1


def blind_rounds(folder, rate, *, are_linear, **settings):
    """Run rounds in which two clients together ask for ``rate`` times the way to a goal."""
    goal = softmax(0.02 * np.random.default_rng(0).normal(size=(40, 3)), axis=1)

    def teach(_, student):
        anchor = softmax(student.logits / 2, axis=1)
        return {"probs": as_sent(anchor) + rate / 2 * (goal - anchor)}

    uniform = np.full(goal.shape, 1 / 3)
    clients = {name: MemoryClient(100, probs=uniform, replies={TEACHING: teach}) for name in "ab"}
    facts = Facts(3, len(goal), skips_validation=True)
    federation = MemoryFederation(AnchoredRounds(**settings), clients, facts, folder)
    federation.students.are_linear = are_linear
    federation.run()
    result = federation.students.result
    anchors = [softmax(entry.student.logits / 2, axis=1) for entry in result.history]
    return result, [goal - anchor for anchor in anchors], anchors


@pytest.mark.parametrize("rate", [0.4, 1.5, 3, 5])
def test_steps_without_validation_equal_the_reference(tmp_path, rate):
    result, gaps, anchors = blind_rounds(tmp_path, rate, are_linear=True, rounds=3)
    difference = result.history[1].student.logits - result.history[0].student.logits
    expected = reference_rounds.secant_step(anchors[1], rate * gaps[1], difference, 0.5)
    assert (result.updates[1].step_size, result.updates[1].momentum) == (0.5, 0)
    assert (result.updates[2].step_size, result.updates[2].momentum) == pytest.approx(
        expected, 1e-3
    )


def test_rounds_that_overshoot_recover_without_validation(tmp_path):
    _, fixed, _ = blind_rounds(tmp_path / "fixed", 5, are_linear=False)
    _, adapted, _ = blind_rounds(tmp_path / "adapted", 5, are_linear=True)
    assert np.abs(fixed[-1]).mean() > 2 * np.abs(fixed[0]).mean()
    assert np.abs(adapted[-1]).mean() < 0.1 * np.abs(adapted[0]).mean()


def test_no_client_can_shrink_the_steps_of_bounded_rounds(tmp_path):
    result, _, _ = blind_rounds(tmp_path, 5, are_linear=True, bounded=True)
    assert {(update.step_size, update.momentum) for update in result.updates.values()} == {(0.5, 0)}
