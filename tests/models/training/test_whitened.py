"""Whitened steps of a table network, for anchored teachers and for the students of many rows."""

from copy import deepcopy

import numpy as np
import pytest

from fedkd._utils.arrays import softmax
from fedkd._utils.gradient_steps import StepCounter, use_counter
from fedkd.data.samples import Samples
from fedkd.data.types import to_inputs
from fedkd.models.head import capture_inputs
from fedkd.models.tabular.mlp import MLP
from fedkd.models.training import trainer
from fedkd.models.training.anchored_teacher import AnchoredTask
from fedkd.models.training.checkpoints import checkpointing
from fedkd.models.training.minibatches import training_step
from fedkd.models.training.whitened import MAX_INPUTS, WhitenedSGD
from fedkd.models.training.whitened_teacher import WhitenedSchedule
from fedkd.pipeline.fitting import StudentSetup
from tests.models.training.interruptions import Killed, count_epochs

RNG = np.random.default_rng(0)
X = RNG.normal(size=(400, 1)) + 0.3 * RNG.normal(size=(400, 4))  # strongly correlated columns
Y = (X[:, 0] > X[:, 1]).astype(np.int64)
ROWS = to_inputs(X)
ALL = np.arange(len(X))
SMALL = MLP(hidden_sizes=(8,))


def network(settings=SMALL):
    return settings.sized_for(200).build(2, seed=0, public_inputs=ROWS)


def teach(settings=SMALL, share=0.5, student=None):
    """Return how a teacher changes the first 300 rows' probabilities, and its number of steps."""
    student = student or network(settings)
    anchor = softmax(trainer.predict_logits(student, ROWS[:300]), 2)
    task = AnchoredTask(ROWS[:300], Samples.of(ROWS[300:], Y[300:]), share, seed=0)
    with use_counter(counter := StepCounter()):
        return task.teach_from_student(student, settings) - anchor, counter.total


def test_first_step_moves_each_unit_by_the_learning_rate_along_its_least_squares_fit():
    model = network()
    inputs = model.featurize(ROWS)
    layer = model.module.hidden[0]
    residuals = Y - trainer.predict_proba(model, ROWS)[:, 1]
    before = deepcopy(layer)
    optimizer = WhitenedSGD(model, inputs, ALL, learning_rate=0.01, ridge=0.0)
    with capture_inputs(layer) as captured:
        training_step(model, inputs, trainer.hard_label_loss(Y), ALL, optimizer)
    (features,) = captured
    change = (layer(features) - before(features)).detach().numpy()[:, -1]  # of the second class
    design = np.column_stack([features, np.ones(len(X))])
    fitted = design @ np.linalg.lstsq(design, residuals)[0]
    np.testing.assert_allclose(change, 0.01 * fitted / np.sqrt(np.mean(fitted**2)), atol=1e-5)


def test_teacher_reaches_the_optimum_of_adams_long_schedule_in_a_third_of_the_default_one():
    optimum, _ = teach(MLP(hidden_sizes=(8,), max_steps=300, learning_rate=0.03))
    change, num_steps = teach()
    assert num_steps == 40
    assert np.abs(change - optimum).mean() < 0.25 * np.abs(optimum).mean()


@pytest.mark.parametrize(
    ("settings", "num_steps"),
    [
        ({"max_steps": 7}, 7),
        ({"learning_rate": 0.02}, 60),
        ({"hidden_sizes": (MAX_INPUTS + 1,)}, 60),
        ({"epochs": 3}, 4),
    ],
)
def test_tuned_or_wide_teachers_keep_adams_steps(settings, num_steps):
    assert teach(MLP(**{"hidden_sizes": (8,)} | settings), share=0.01)[1] == num_steps


def test_tiny_teachers_move_in_proportion_to_their_share():
    small, smaller = (np.abs(teach(share=share)[0]).mean() for share in (0.004, 0.001))
    assert 3 < small / smaller < 5


@pytest.mark.parametrize("num_samples", [1, 100, 3000, 30_000])
def test_teacher_reads_each_sample_about_equally_often(num_samples):
    schedule = WhitenedSchedule.of(num_samples, share=0.05)
    batches = schedule.batches(np.array([0]), 1 + np.arange(num_samples), np.random.default_rng(0))
    counts = np.bincount(np.concatenate(batches), minlength=1 + num_samples)[1:]
    assert counts.min() >= max(counts.max() - 1, 1)


def test_standardized_queries_are_shared_only_by_networks_with_the_same_input_layer():
    queries, private = ROWS[:300], ROWS[300:]
    for num_rows in (200, 200, 10_000):  # The last one has bins.
        model = SMALL.sized_for(num_rows).build(2, seed=0, public_inputs=ROWS)
        layers, inputs = model.standardized(queries, private)
        model.module.out.bias.data[0] += 1
        expected = trainer.predict_logits(model, ROWS)
        np.testing.assert_array_equal(trainer.predict_logits(layers, inputs), expected)
        inputs.values[:] = 0


def test_overflowing_student_diverges_instead_of_raising():
    student = network()
    student.module.hidden[0].weight.data.fill_(1e38)
    with np.errstate(invalid="ignore"):
        assert not np.isfinite(teach(student=student)[0]).all()


def test_whitened_fit_resumes_exactly(tmp_path):
    def fit():
        model = network()
        inputs = model.featurize(ROWS)
        optimizer = WhitenedSGD(model, inputs, ALL, learning_rate=0.03)
        loss = trainer.hard_label_loss(Y)
        with checkpointing(tmp_path, str):
            trainer.fit(model, inputs, loss, SMALL.with_steps(8), seed=0, optimizer=optimizer)
        return softmax(trainer.predict_logits(model, ROWS))

    expected = fit()
    with count_epochs(kill_after=2), pytest.raises(Killed):
        fit()
    with count_epochs() as epochs:
        np.testing.assert_array_equal(fit(), expected)
    assert len(epochs) == 2


@pytest.mark.parametrize(
    ("settings", "num_private", "may_whiten"),
    [
        ({}, 24_000, True),
        ({}, 6000, False),
        ({"max_steps": 800}, 24_000, False),
        ({"weight_decay": 0.1}, 24_000, False),
    ],
)
def test_only_untuned_students_of_many_rows_are_whitened(settings, num_private, may_whiten):
    setup = StudentSetup(MLP(**settings), 2, ROWS, 0, num_private=num_private)
    assert setup.for_round().may_whiten == may_whiten
