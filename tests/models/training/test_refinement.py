"""How anchored rounds continue from a fine-tuned student: gently, and without idle work."""

from pathlib import Path

import numpy as np
import pytest
import torch

from fedkd.app.run.runner import run_scenario
from fedkd.data.samples import Samples
from fedkd.data.types.text import Texts
from fedkd.models.bow.model import BagOfWords
from fedkd.models.hf.transformer import Transformer
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.training import anchored_teacher, trainer
from fedkd.models.training.minibatches import MinibatchLoop
from fedkd.pipeline.fitting import StudentSetup
from tests.cache.tiny import VALIDATED_SIZE, tiny, write_data
from tests.models.conftest import make, sentences
from tests.tiny_bert import write_tiny_bert

TEXTS, LABEL = sentences(240)


@pytest.mark.parametrize(
    ("start", "epochs", "rate", "steps"),
    [(None, None, 1e-4, 240), (Path(), None, 3e-5, 60), (Path(), 3, 3e-5, 180)],
)
def test_only_a_continued_student_takes_fewer_smaller_steps(tiny_bert, start, epochs, rate, steps):
    model = Transformer(name=tiny_bert, learning_rate=1e-4, epochs=epochs)
    settings = StudentSetup(model, 3, TEXTS, 0, init_from=start).for_round().model
    assert settings.peak_learning_rate == pytest.approx(rate)
    assert MinibatchLoop(make(model, TEXTS), None, None, settings, np.arange(950)).steps == steps


@pytest.mark.parametrize(("size", "first", "later"), [(64, 32, 8), (320, 100, 25), (640, 160, 40)])
def test_minimum_steps_at_most_double_the_passes(tiny_bert, monkeypatch, size, first, later):
    model = Transformer(name=tiny_bert, batch_size=16)
    assert model.for_client(size, 3).max_steps == first
    refining = StudentSetup(model, 3, TEXTS, 0, init_from=Path()).for_round().model
    assert refining.fixed_steps(size) == later
    steps = []
    monkeypatch.setattr(anchored_teacher, "training_step", lambda *_, **__: steps.append(1))
    private = Texts(["a"] * (size // 2))  # The other half of each batch are queries.
    task = anchored_teacher.AnchoredTask(
        private[:8], Samples.of(private, np.zeros(len(private), int)), 0.5, 0
    )
    task.teach_from_student(make(model, TEXTS), model)
    assert len(steps) == later


@pytest.mark.slow
@pytest.mark.parametrize("is_falling", [True, False])
def test_run_says_if_student_0_is_undertrained(tmp_path, monkeypatch, is_falling):
    data = Path(write_data(tmp_path / "data.csv", size=VALIDATED_SIZE))
    name = write_tiny_bert(tmp_path / "bert", [data.read_text()])
    monkeypatch.setattr(MinibatchLoop, "run", lambda *_: ([2.0, 1.0 if is_falling else 1.999], 1))
    changes = {
        "student": {"model": "transformer", "name": name, "epochs": 1},
        "method": [{"name": "cross-entropy"}],
        "student.num_features": None,
        "algorithm.rounds": 1,
    }
    (run,) = run_scenario(tiny(tmp_path, changes, public=True)).seeds
    assert [w.code for w in run.warnings()].count("still_improving") == is_falling


@pytest.mark.parametrize("model", [BagOfWords(), Transformer()])
def test_models_from_scratch_keep_their_settings(model):
    assert model.for_refinement() is model


@pytest.mark.parametrize("refines", [False, True])
def test_refinement_has_no_dropout_and_is_not_undone_by_early_stopping(tiny_bert, refines):
    model = Transformer(name=tiny_bert, epochs=1)
    student = make(model, TEXTS)
    before = trainer.predict_logits(student, TEXTS[:4])
    is_noiseless = []

    def loss(logits, indices):
        is_noiseless.append(np.allclose(logits.detach(), before[indices], atol=1e-6))
        return logits.sum()

    settings = model.for_refinement() if refines else model
    loop = MinibatchLoop(student, student.featurize(TEXTS), loss, settings, np.arange(4))
    loop.run(iter([1.0, 1.1]).__next__, 0, None)
    assert is_noiseless == [refines]
    assert np.array_equal(trainer.predict_logits(student, TEXTS[:4]), before) != refines


@pytest.mark.slow
def test_teacher_reads_each_text_once_with_little_padding_and_true_anchors(tiny_bert, monkeypatch):
    model = Transformer(name=tiny_bert)
    student = make(model, TEXTS)
    student.module.classifier.weight.data *= 100  # so that no anchor is close to uniform
    texts = Texts(["a " * (1 + i % 20) for i in range(640)])
    batches = []

    def record(teacher, inputs, loss, batch, *_, **__):
        logits = teacher.logits(inputs, batch).detach().requires_grad_()
        loss(logits, torch.from_numpy(batch)).backward()
        # An unchanged teacher is at the anchor's minimum, so only private texts have a gradient.
        assert logits.grad[batch < 400].abs().max() < 1e-5 < logits.grad[batch >= 400].abs().max()
        assert np.ptp(inputs.lengths[batch]) <= 5 < np.ptp(inputs.lengths)
        batches.append(batch)

    monkeypatch.setattr(anchored_teacher, "training_step", record)
    anchored_teacher.AnchoredTask(
        texts[:400], Samples.of(texts[400:], LABEL), 0.5, 0
    ).teach_from_student(student, model)
    assert sorted(i for i in np.concatenate(batches) if i >= 400) == list(range(400, 640))


@pytest.mark.slow
@pytest.mark.parametrize("calibration", [{}, {"calibration": "none"}])
def test_student_is_not_fine_tuned_on_its_own_calibrated_outputs(tmp_path, calibration):
    data = Path(write_data(tmp_path / "data.csv", size=VALIDATED_SIZE))
    name = write_tiny_bert(tmp_path / "bert", [data.read_text()])
    changes = {
        "student": {"model": "transformer", "name": name, "max_steps": 2},
        "method": [{"name": "cross-entropy", **calibration}],
        "student.num_features": None,
        "algorithm.rounds": 1,
    }
    (run,) = run_scenario(tiny(tmp_path, changes, public=True)).seeds
    first, final = (load_classifier(f.student("cross-entropy")) for f in (run.at_round(0), run))
    pairs = zip(first.module.bert.parameters(), final.module.bert.parameters(), strict=True)
    assert all(a.equal(b) for a, b in pairs)
    if not calibration:
        probs = trainer.predict_proba(final, run.public_inputs("transfer"))
        np.testing.assert_allclose(probs, np.load(run.soft_labels), atol=0.05)
