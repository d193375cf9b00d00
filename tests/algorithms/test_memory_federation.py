"""On the same data, the tests' ``MemoryFederation`` gives the results of the real runtime."""

import numpy as np
import pytest

import fedkd
from fedkd.algorithms.anchored import TEACHING, VALIDATION
from fedkd.models.training.trainer import predict_proba
from fedkd.students.student_trainer import read_test_probabilities
from tests.algorithms.anchored.skewed_federation import (
    FAST,
    held_out_losses,
    kept_round,
    skewed,
    teachers,
    validators,
)
from tests.algorithms.replay import in_memory
from tests.end_to_end.small import run
from tests.federation.toy import EXAMPLES, toy

pytestmark = pytest.mark.usefixtures("small_clusters")

SHORT = {"algorithm.rounds": 2, "algorithm.epochs": 1, "clients.count": 2}
CASES = {
    "add": {},
    "fd": SHORT,
    "ktpfl": SHORT | {"plugins": [EXAMPLES / "ktpfl.py"], "data.transfer.max_samples": 60},
}


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_algorithm_without_a_student_returns_the_same_arrays(tmp_path, name):
    real = fedkd.run(toy(tmp_path, name) | CASES[name])
    arrays = in_memory(real.seeds[0], tmp_path / "memory").run()
    np.testing.assert_equal(arrays, dict(real.arrays))


@pytest.mark.whole_run
def test_anchored_rounds_have_the_same_clients_losses_and_student(tmp_path):
    algorithm = {"rounds": 2, "clients_per_round": 2}
    model = FAST | {"max_steps": 15}
    real = run(skewed(tmp_path, algorithm=algorithm, teacher=model, student=model))
    federation = in_memory(real, tmp_path / "memory")
    federation.run()
    for index in (1, 2):
        assert list(federation.totals[TEACHING, index].clients) == teachers(real, index)
        assert list(federation.totals[VALIDATION, index + 1].clients) == validators(real, index)
    result = federation.students.result
    assert [entry.loss for entry in result.history] == held_out_losses(real)
    assert result.best == kept_round(real)
    np.testing.assert_array_equal(result.soft_labels, np.load(real.soft_labels))
    probs = predict_proba(federation.students.final, real.public_inputs("test"))
    np.testing.assert_allclose(probs, read_test_probabilities(real, "cross-entropy"), atol=1e-6)
